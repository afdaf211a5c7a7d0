//! The problems of standbys that are behind or missing.

use skep_proto::pb::{self, StandbyState};

use super::Finding;
use super::pace::slow_pace;
use crate::words::{Tone, duration};

/// Volumes that share one problem.
struct StandbyGroup<'a> {
    standby: &'a pb::Standby,
    /// Sorted by name, so that the first one gives the problem a stable id.
    volumes: Vec<&'a pb::VolumeBackup>,
}

impl StandbyGroup<'_> {
    fn takes(&self, volume: &pb::VolumeBackup, standby: &pb::Standby) -> bool {
        match (self.standby.state(), standby.state()) {
            (StandbyState::Behind, StandbyState::Behind) => self.standby.id == standby.id,
            (StandbyState::Missing, StandbyState::Missing) => {
                self.volumes[0].node == volume.node && self.standby.cause == standby.cause
            }
            _ => false,
        }
    }

    fn subject(&self) -> String {
        let names = Vec::from_iter(self.volumes.iter().map(|it| it.volume.as_str()));
        let noun = if names.len() == 1 { "volume" } else { "volumes" };
        format!("{noun} {} on {}", names.join(", "), self.volumes[0].node_name)
    }

    /// Says what a recovery without the standby would take.
    fn fallback(&self, now: u64) -> String {
        let oldest = self.volumes.iter().map(|it| it.saved_at()).min().flatten();
        let Some(saved_at) = oldest else { return "a recovery has no snapshot to take either".to_owned() };
        let age = duration(now.saturating_sub(saved_at));
        let slowest = self.volumes.iter().filter_map(|it| slow_pace(it)).max_by_key(|pace| pace.period_ms);
        let pace = slowest.map(|pace| format!("; snapshots are taken only {pace}")).unwrap_or_default();
        format!("a recovery would take the last snapshot, which is {age} old{pace}")
    }

    fn finding(&self, now: u64) -> Finding {
        let (standby, subject) = (self.standby, self.subject());
        let [behind_id, missing_id] = ids(self.volumes[0]);
        let node = &standby.node_name;
        let (id, title, effect) = match (standby.state(), standby.saved_at) {
            (StandbyState::Missing, _) => (missing_id, format!("There is no standby of {subject}"), self.fallback(now)),
            (_, 0) => {
                let effect = format!("node {node} has no whole copy, so {}", self.fallback(now));
                (behind_id, format!("The standby of {subject} cannot fill"), effect)
            }
            (_, saved_at) => {
                let effect = format!("the copy on node {node} is {} old", duration(now.saturating_sub(saved_at)));
                (behind_id, format!("The standby of {subject} is behind"), effect)
            }
        };
        let reason = if standby.cause.is_empty() { effect } else { format!("{}; {effect}", standby.cause) };
        // The restart of a node causes both states for a short time.
        Finding::new(id, Tone::Warning, title, "/ui/backups").because(&reason, &standby.advice).passing(true)
    }
}

/// Returns the ids of the problems that can begin with this volume: for a standby that is behind, and a missing one.
pub(super) fn ids(volume: &pb::VolumeBackup) -> [String; 2] {
    ["standby", "no-standby"].map(|kind| format!("{kind}/{}", volume.name))
}

/// Returns whether a volume has a standby in this state.
pub(super) fn has_state(volume: &pb::VolumeBackup, state: StandbyState) -> bool {
    volume.standby.as_ref().is_some_and(|standby| standby.state() == state)
}

/// Returns one problem for each standby that is behind, and one for each node and cause of missing ones.
pub(super) fn of_volumes(volumes: &[pb::VolumeBackup], now: u64) -> Vec<Finding> {
    let has_problem =
        |it: &&pb::VolumeBackup| has_state(it, StandbyState::Behind) || has_state(it, StandbyState::Missing);
    let mut volumes = Vec::from_iter(volumes.iter().filter(has_problem));
    volumes.sort_by_key(|it| &it.name);
    let mut groups = Vec::<StandbyGroup<'_>>::new();
    for volume in volumes {
        let Some(standby) = &volume.standby else { continue };
        match groups.iter_mut().find(|group| group.takes(volume, standby)) {
            Some(group) => group.volumes.push(volume),
            None => groups.push(StandbyGroup { standby, volumes: vec![volume] }),
        }
    }
    groups.iter().map(|group| group.finding(now)).collect()
}

#[cfg(test)]
mod tests {
    use StandbyState::{Behind, Current, Filling, Missing, Waiting};

    use super::*;
    use crate::rules::of_backups;

    fn volume(name: &str, node: &str, state: StandbyState, id: &str, cause: &str) -> pb::VolumeBackup {
        let standby = pb::Standby {
            id: id.into(),
            node_name: "n3".into(),
            state: state.into(),
            cause: cause.into(),
            advice: "add a node".into(),
            ..Default::default()
        };
        pb::VolumeBackup {
            name: name.into(),
            volume: name.into(),
            node: node.into(),
            node_name: node.into(),
            standby: Some(standby),
            ..Default::default()
        }
    }

    #[test]
    fn problem_names_the_volume_the_age_the_cause_and_the_advice() {
        let behind = "The standby of volume db on n1 is behind: no room; the copy on node n3 is 3 minutes old";
        let empty = "The standby of volume db on n1 cannot fill: no room; node n3 has no whole copy, so a recovery has \
                     no snapshot to take either";
        let missing = "There is no standby of volume db on n1: no room; a recovery would take the last snapshot, which \
                       is 40 seconds old";
        for (state, saved_at, snapshot_at, expected) in [
            (Filling, 0, 0, None),
            (Current, 199_000, 0, None),
            (Waiting, 1_000, 0, None),
            (Behind, 1_000, 0, Some(behind)),
            (Behind, 0, 0, Some(empty)),
            (Missing, 0, 160_000, Some(missing)),
        ] {
            let mut volume = volume("db", "n1", state, "a", "no room");
            volume.standby.as_mut().unwrap().saved_at = saved_at;
            volume.repositories = vec![pb::RepositoryStatus { saved_at: snapshot_at, ..Default::default() }];
            let found = of_volumes(&[volume], 200_000);
            assert_eq!(found.first().map(|it| format!("{}: {}", it.title, it.reason)).as_deref(), expected);
            assert!(found.iter().all(|it| it.advice == "add a node" && it.tone == Tone::Warning));
        }
    }

    #[test]
    fn volumes_share_the_problem_of_one_standby_or_of_one_node_and_cause() {
        for (state, (node, id, cause), expected) in [
            (Behind, ("n1", "a", "full"), &["standby/db"][..]),
            (Behind, ("n1", "b", "full"), &["standby/db", "standby/wal"]),
            (Missing, ("n1", "b", "full"), &["no-standby/db"]),
            (Missing, ("n2", "a", "full"), &["no-standby/db", "no-standby/wal"]),
            (Missing, ("n1", "a", "down"), &["no-standby/db", "no-standby/wal"]),
        ] {
            let found = of_volumes(&[volume("wal", node, state, id, cause), volume("db", "n1", state, "a", "full")], 0);
            assert_eq!(Vec::from_iter(found.iter().map(|it| it.id.as_str())), expected);
            assert_eq!(found[0].title.contains("volumes db, wal on n1"), expected.len() == 1);
        }
    }

    #[test]
    fn missing_standby_and_its_slow_snapshots_are_one_problem() {
        let pace = pb::SnapshotPace {
            period_ms: 420_000,
            limit: pb::PaceLimit::Work.into(),
            usual_cost: Some(pb::SnapshotCost { work_ms: 80_400, pause_ms: 0 }),
            is_for_recovery: true,
            ..Default::default()
        };
        let repositories = vec![pb::RepositoryStatus { saved_at: 1, ..Default::default() }];
        let volume = pb::VolumeBackup { pace: Some(pace), repositories, ..volume("db", "n1", Missing, "", "full") };
        let found = of_backups(&[], &[volume]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].reason.contains("snapshots are taken only every 7 minutes"), "{found:?}");
    }
}

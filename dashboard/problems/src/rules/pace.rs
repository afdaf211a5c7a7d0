//! The snapshots that are rarer than intended. That is a problem if a stack relies on `recover_after`, and else a note.

use skep_proto::pb;

use super::Finding;
use super::backups::long_pause_ms;
use super::standbys::has_state;
use super::tracking::lack_of_tracking;
use crate::words::Tone;

/// Returns the pace of a volume, if its cost has slowed it.
pub(super) fn slow_pace(volume: &pb::VolumeBackup) -> Option<&pb::SnapshotPace> {
    volume.pace.as_ref().filter(|pace| pace.cause().is_some())
}

/// Volumes that get their snapshots together, and so share one message.
struct SlowVolumes<'a> {
    first: &'a pb::VolumeBackup,
    names: Vec<&'a str>,
    pace: &'a pb::SnapshotPace,
}

impl SlowVolumes<'_> {
    fn subject(&self) -> String {
        let noun = if self.names.len() == 1 { "volume" } else { "volumes" };
        format!("{noun} {} on {}", self.names.join(", "), self.first.node_name)
    }

    fn advice(&self) -> &'static str {
        self.pace.cause().map_or("", |cause| cause.advice())
    }
}

/// Returns the slow volumes that no problem about their pause or their standby names.
fn slow_volumes(volumes: &[pb::VolumeBackup]) -> Vec<SlowVolumes<'_>> {
    let mut all = Vec::<SlowVolumes<'_>>::new();
    for volume in volumes.iter().filter(|it| long_pause_ms(it).is_none() && !has_state(it, pb::StandbyState::Missing)) {
        let Some(pace) = slow_pace(volume) else { continue };
        match all.iter_mut().find(|it| it.first.node == volume.node && it.pace == pace) {
            Some(known) => known.names.push(&volume.volume),
            None => all.push(SlowVolumes { first: volume, names: vec![&volume.volume], pace }),
        }
    }
    all
}

/// Returns a problem for the volumes whose recovery would lose more than about a minute of writes.
pub(super) fn of_recoveries(volumes: &[pb::VolumeBackup]) -> Vec<Finding> {
    let finding = |slow: SlowVolumes<'_>| {
        let pace = slow.pace;
        let title = format!("A recovery of {} loses {}", slow.subject(), pace.loss_text());
        let pause = pace.other_pause().map(|pause| format!(" ({pause})")).unwrap_or_default();
        let lack = lack_of_tracking(slow.first);
        let reason = format!("`recover_after` asks for a snapshot each minute, but gets one {pace}{pause}{lack}");
        let advice = format!(
            "{}, or accept the loss with `x-skep: {{backup: {{schedule: \"@every {}m\"}}}}` on each volume",
            slow.advice(),
            pace.period().as_secs() / 60
        );
        let filling = slow.first.standby.as_ref().filter(|it| it.state() == pb::StandbyState::Filling);
        let advice = filling.map_or(advice, |it| format!("wait until the standby on node {} has filled", it.node_name));
        Finding::new(format!("pace/{}", slow.first.name), Tone::Warning, title, "/ui/backups").because(&reason, &advice)
    };
    slow_volumes(volumes).into_iter().filter(|it| it.pace.is_for_recovery).map(finding).collect()
}

/// Returns a note for the other slow volumes.
pub(super) fn notes(volumes: &[pb::VolumeBackup]) -> Vec<String> {
    let note = |slow: SlowVolumes<'_>| {
        let lack = lack_of_tracking(slow.first);
        format!(
            "the snapshots of {} are taken only {}{lack}; to get more, {}",
            slow.subject(),
            slow.pace,
            slow.advice()
        )
    };
    slow_volumes(volumes).into_iter().filter(|it| !it.pace.is_for_recovery).map(note).collect()
}

#[cfg(test)]
mod tests {
    use pb::PaceLimit;

    use super::*;
    use crate::rules::of_backups;

    #[test]
    fn slow_pace_is_named_once() {
        let note = "the snapshots of volumes db, wal on n1 are taken only every 7 minutes, because each snapshot \
                    pauses the services for 1.7s; to get more, set `tar_command`";
        let problem = "A recovery of volumes db, wal on n1 loses up to 9 minutes of writes: `recover_after` asks for a \
                       snapshot each minute, but gets one every 7 minutes, because each snapshot takes 1m20s (each \
                       snapshot pauses the services for 1.7s)";
        let pause = ", and the volume gets a snapshot only every 7 minutes, because each";
        for (limit, is_for_recovery, has_long_pause, expected) in [
            (PaceLimit::None, false, false, &[][..]),
            (PaceLimit::None, true, false, &[]),
            (PaceLimit::Pause, false, false, &[note]),
            (PaceLimit::Pause, false, true, &[pause, pause]),
            (PaceLimit::Work, true, false, &[problem]),
            (PaceLimit::Work, true, true, &[problem]),
        ] {
            let usual_cost = Some(pb::SnapshotCost { work_ms: 80_400, pause_ms: 1_712 });
            let pace = pb::SnapshotPace { period_ms: 420_000, usual_cost, is_for_recovery, ..Default::default() };
            let volumes = ["db", "wal"].map(|name| pb::VolumeBackup {
                name: name.into(),
                volume: name.into(),
                node_name: "n1".into(),
                repositories: vec![pb::RepositoryStatus { wanted_since: 1, has_long_pause, ..Default::default() }],
                pace: Some(pb::SnapshotPace { limit: limit.into(), ..pace.clone() }),
                ..Default::default()
            });
            let mut texts = notes(&volumes);
            texts.extend(of_backups(&[], &volumes).iter().map(|it| format!("{}: {}", it.title, it.reason)));
            assert_eq!(texts.len(), expected.len(), "{texts:?}");
            assert!(texts.iter().zip(expected).all(|(text, part)| text.contains(part)), "{texts:?}");
        }
    }
}

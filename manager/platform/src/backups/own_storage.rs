//! Keeps a volume out of a target whose files it holds. The node finds that out at a snapshot.
//!
//! The finding stays until the volume's settings exclude the target, or a user adds the target again.

use skep_proto::model::NodeId;
use skep_proto::pb;
use skep_proto::pb::backup_record::Record;

use skep_manager_state::store::{Change, State};

/// Returns whether a volume with this source holds the files of a target.
pub(super) fn holds(state: &State, source: &str, target: &str) -> bool {
    holders(state, target).any(|it| it.source == source)
}

fn holders<'a>(state: &'a State, target: &'a str) -> impl Iterator<Item = &'a pb::VolumeBackup> {
    state.volume_backups().filter(move |it| it.is_protected() && it.status(target).is_some_and(|it| it.holds_target))
}

/// Ends the snapshots of a volume that holds a target. They go to no target in the swarm, because two
/// such targets would also store each other without end.
pub(super) fn skip_held_targets(state: &State, record: &mut pb::VolumeBackup) {
    let mut is_holder = false;
    for status in &mut record.repositories {
        status.holds_target &= status.is_wanted();
        is_holder |= status.holds_target;
    }
    if !is_holder {
        return;
    }
    for status in &mut record.repositories {
        if holders(state, &status.target).next().is_some() {
            status.stop_wanting();
        }
    }
}

/// Returns the volumes and the places that a report marks.
fn marked(report: &pb::BackupJobReport) -> Vec<(&str, &pb::JobRepository)> {
    let volumes = report.result.iter().flat_map(|it| &it.volumes);
    let places =
        volumes.flat_map(|volume| volume.repositories.iter().map(move |place| (volume.backup.as_str(), place)));
    places.filter(|(_, place)| place.holds_target).collect()
}

/// Returns the changes that store the findings of a report, and take their places out of its job.
pub(super) fn findings(state: &State, node: NodeId, report: &pb::BackupJobReport) -> Vec<Change> {
    let marked = marked(report);
    let job = state.backup_jobs_on(node).find(|it| it.id == report.id && it.kind() == pb::BackupJobKind::Snapshot);
    let (Some(mut job), false) = (job.cloned(), marked.is_empty()) else { return Vec::new() };
    let mut changes = Vec::new();
    for volume in &mut job.volumes {
        let Some(mut record) = state.volume_backup(&volume.backup).cloned() else { continue };
        let is_held =
            |target: &str| marked.iter().any(|(backup, it)| *backup == record.name && it.target_name() == target);
        let count = volume.repositories.len();
        volume.repositories.retain(|place| !is_held(place.target_name()));
        if volume.repositories.len() == count {
            continue;
        }
        for status in record.repositories.iter_mut().filter(|status| is_held(&status.target)) {
            status.holds_target = true;
            status.stop_wanting();
            status.forget_failures();
            job.notices.push(format!(
                "volume {} holds the files of target {}, so it is not stored there",
                volume.volume, status.target
            ));
        }
        changes.push(Change::put_backup(Record::Volume(record)));
    }
    changes.push(Change::put_backup(Record::Job(job)));
    changes
}

/// Returns a report without the places that [`findings`] has taken out. A job that has stored nothing fails.
pub(super) fn remainder(report: &pb::BackupJobReport) -> pb::BackupJobReport {
    let mut rest = report.clone();
    if let Some((job, (_, first))) = rest.result.as_mut().zip(marked(report).first()) {
        job.volumes.iter_mut().for_each(|volume| volume.repositories.retain(|place| !place.holds_target));
        if job.volumes.iter().all(|volume| volume.repositories.is_empty()) {
            job.error = format!("target {}: {}", first.target_name(), first.error);
        }
    }
    rest
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::backups::tests::lead;
    use crate::backups::{jobs, targets};
    use crate::fixture::World;
    use crate::fixture_database::add_database;

    /// Returns a world whose node has found the target in the volume `db`, and has stored `db2`.
    fn world_after_a_finding() -> World {
        let mut world = World::new(2);
        add_database(&mut world, "");
        let mut job = lead(&mut world).remove(0);
        let node = job.node_id();
        let place = &mut job.volumes.iter_mut().find(|it| it.volume == "db").unwrap().repositories[0];
        place.holds_target = true;
        place.error = "it holds the target".to_owned();
        let report =
            pb::BackupJobReport { id: job.id.clone(), phase: job.phase, result: Some(job), ..Default::default() };
        world.apply(findings(&world.state, node, &report));
        world.apply(jobs::after_report(&world.state, node, &remainder(&report), world.now));
        world
    }

    fn volumes_of_the_next_snapshot(world: &mut World) -> Vec<String> {
        world.wait(Duration::from_secs(3_600));
        let volumes = lead(world).into_iter().flat_map(|job| job.volumes);
        let mut names: Vec<String> = volumes.filter(|it| !it.repositories.is_empty()).map(|it| it.volume).collect();
        names.sort();
        names
    }

    #[test]
    fn volume_that_holds_the_target_is_skipped_without_a_failure() {
        let mut world = world_after_a_finding();
        let statuses = world.state.volume_backups().flat_map(|it| &it.repositories);
        let found: Vec<_> = statuses.map(|it| (it.holds_target, it.has_snapshot(), it.failures)).collect();
        assert_eq!(found, [(true, false, 0), (false, true, 0)]);
        assert_eq!(volumes_of_the_next_snapshot(&mut world), ["db2"]);
        assert!(holds(&world.state, "db", "safe"));
    }

    #[test]
    fn volume_is_examined_again_after_the_target_was_added_again() {
        let mut world = world_after_a_finding();
        world.apply(targets::storing(&world.state, world.state.backup_target("safe").unwrap()));
        assert_eq!(volumes_of_the_next_snapshot(&mut world), ["db", "db2"]);
    }
}

//! Decides which targets a restore or an export reads, and when it need not wait for a silent one.

use skep_proto::pb;

use super::{SnapshotError, targets};
use skep_manager_state::store::State;

/// Returns the target of a snapshot, and with `uses_others` then the others that may have its data.
/// Each has the id of that moment, or the empty text.
pub(super) fn places(
    state: &State,
    snapshot: &pb::VolumeSnapshot,
    found: &pb::VolumeSnapshots,
    uses_others: bool,
) -> Result<Vec<(pb::BackupTarget, String)>, SnapshotError> {
    let mut places = vec![(targets::find(state, &snapshot.target)?.clone(), snapshot.id.clone())];
    let record = state.volume_backup(&snapshot.backup);
    for target in state.backup_targets().filter(|it| it.name != snapshot.target && uses_others) {
        let listed = || found.snapshots.iter().filter(|it| it.backup == snapshot.backup && it.target == target.name);
        let has_saved = record.and_then(|it| it.status(&target.name)).is_some_and(|it| it.has_snapshot());
        if has_saved || listed().next().is_some() {
            let same = listed().find(|it| it.order() == snapshot.order() && it.created_at == snapshot.created_at);
            places.push((target.clone(), same.map(|it| it.id.clone()).unwrap_or_default()));
        }
    }
    Ok(places)
}

/// Returns whether the targets that have not answered yet cannot change the choice of a snapshot.
pub(super) fn is_enough(
    state: &State,
    names: &[String],
    selector: &pb::SnapshotSelector,
    listed: &[pb::VolumeSnapshot],
) -> bool {
    if !selector.means_newest() {
        return listed.iter().any(|it| it.id.starts_with(&selector.snapshot));
    }
    // The managers know no older snapshots, and restored ones do not even know the newest.
    selector.before == 0
        && state.backup_targets().all(pb::BackupTarget::is_active)
        && names.iter().filter_map(|name| state.volume_backup(name)).all(|record| has_newest(record, listed))
}

/// Returns the target of the snapshot with the selector's id, if it has listed none of its partners. A safety
/// snapshot may be in this target alone.
pub(super) fn awaited_target(
    selector: &pb::SnapshotSelector,
    own: &[pb::VolumeSnapshot],
    relatives: &[pb::VolumeSnapshot],
) -> Option<String> {
    let asked = own.iter().find(|it| !selector.means_newest() && it.id.starts_with(&selector.snapshot))?;
    let has_answered = relatives.iter().any(|it| it.target == asked.target);
    (!asked.partners.is_empty() && !has_answered).then(|| asked.target.clone())
}

fn has_newest(record: &pb::VolumeBackup, listed: &[pb::VolumeSnapshot]) -> bool {
    let Some(newest) = record.saved_at() else { return listed.iter().any(|it| it.backup == record.name) };
    let mut statuses = record.repositories.iter().filter(|it| it.saved_at == newest);
    statuses.any(|status| listed.iter().any(|it| it.id == status.snapshot))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_of_an_id_waits_for_the_partners_in_its_target() {
        let snapshot = |target: &str| pb::VolumeSnapshot {
            id: "ab".into(),
            target: target.into(),
            partners: vec!["wal".into()],
            ..Default::default()
        };
        for (id, answered, expected) in [("a", "near", Some("far")), ("a", "far", None), ("", "near", None)] {
            let selector = pb::SnapshotSelector { snapshot: id.into(), ..Default::default() };
            let awaited = awaited_target(&selector, &[snapshot("far")], &[snapshot(answered)]);
            assert_eq!(awaited.as_deref(), expected, "{id} {answered}");
        }
    }

    #[test]
    fn silent_target_counts_only_if_it_alone_has_the_newest_snapshot() {
        for (own_time, silent_time, listed, expected) in
            [(2, 2, "own", true), (2, 1, "own", true), (1, 2, "own", false), (2, 2, "older", false), (0, 0, "x", true)]
        {
            let status =
                |id: &str, saved_at| pb::RepositoryStatus { snapshot: id.into(), saved_at, ..Default::default() };
            let repositories = vec![status("own", own_time), status("silent", silent_time)];
            let record = pb::VolumeBackup { repositories, ..Default::default() };
            let snapshot = pb::VolumeSnapshot { id: listed.into(), ..Default::default() };
            assert_eq!(has_newest(&record, &[snapshot]), expected, "{own_time} {silent_time} {listed}");
            assert!(!has_newest(&record, &[]));
        }
    }
}

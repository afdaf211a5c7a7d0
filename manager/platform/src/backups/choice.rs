//! Decides which volumes and which snapshot a request means. It never guesses between two copies.

use std::collections::BTreeSet;

use skep_proto::pb::{self, BackupJobKind as Kind, BackupJobPhase as Phase};

use super::coverage::{covered, groups};
use super::restored::utc_time;
use super::{SnapshotError, holders, lost_copies};
use skep_manager_state::store::State;

/// Maximum number of copies that a message names.
const NAMED_MAX: usize = 5;

/// Returns the beginning of a snapshot's id, as restic shows it.
pub(super) fn short_id(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

/// Returns whether a caller with these stacks may see a record. No stacks means all. A record that only
/// says that a volume gets no snapshots is hidden.
pub(super) fn is_visible(stacks: &[String], record: &pb::VolumeBackup) -> bool {
    (record.lost_copy.is_some() || !super::retention::only_excludes(record)) && is_among(stacks, &record.stack)
}

pub(super) fn is_among(stacks: &[String], stack: &str) -> bool {
    stacks.is_empty() || stacks.iter().any(|it| it.eq_ignore_ascii_case(stack))
}

/// Returns the records that a selector means, among those of some stacks.
pub(super) fn records<'a>(
    state: &'a State,
    selector: &pb::SnapshotSelector,
    stacks: &[String],
) -> Result<Vec<&'a pb::VolumeBackup>, SnapshotError> {
    let pb::SnapshotSelector { volume, node, target, .. } = selector;
    if state.backup_targets().next().is_none() {
        let text = "find a backup target: the swarm has none; add one with `skep backup-target add`";
        return Err(SnapshotError::Refused(text.to_owned()));
    }
    if !target.is_empty() {
        super::targets::find(state, target)?;
    }
    let visible = || state.volume_backups().filter(|it| is_visible(stacks, it));
    let named = visible().filter(|it| volume.is_empty() || it.volume == *volume || it.name == *volume);
    let is_meant = |it: &&pb::VolumeBackup| match node.as_str() {
        "" => it.name == *volume || !lost_copies::is_unsaved(it),
        _ => it.node_name == *node && (!lost_copies::is_unsaved(it) || lost_copies::holder(state, it).is_some()),
    };
    let found: Vec<_> = named.filter(is_meant).collect();
    if found.is_empty() && !(volume.is_empty() && node.is_empty()) {
        let place = if node.is_empty() { String::new() } else { format!(" on node {node}") };
        let advice = match visible().find(|it| it.volume == format!("{}_{volume}", it.stack)) {
            Some(meant) => format!("its full name may be {}", meant.volume),
            None if visible().next().is_none() => {
                "a volume gets them once a service has files in it; those of a lost swarm need `skep restore --from`"
                    .to_owned()
            }
            None => "a volume gets them once a service has files in it; see `skep volume snapshot ls`".to_owned(),
        };
        return Err(SnapshotError::Missing(format!("find snapshots of volume {volume}{place}: {advice}")));
    }
    Ok(found)
}

/// Returns the other volumes that a restore of these may need: those with snapshots of the same moment,
/// and those of the same tasks.
pub(super) fn relatives(state: &State, names: &[String], found: &pb::VolumeSnapshots) -> Vec<String> {
    let mut all: BTreeSet<&String> = found.snapshots.iter().flat_map(|it| &it.partners).collect();
    let copies = covered(state);
    for group in groups(state, &copies, false) {
        let members = || group.iter().filter_map(|copy| state.backup_of_data(copy.id)).map(|it| &it.name);
        if members().any(|name| names.contains(name)) {
            all.extend(members());
        }
    }
    all.into_iter().filter(|name| !names.contains(name)).cloned().collect()
}

/// Keeps the snapshots of the selector's targets, each with the partners that must return with it.
///
/// A missing partner does not count if it does not use the target. Without an id, neither does a partner that has
/// later got snapshots alone, because it would go back in time.
pub(super) fn narrow(state: &State, selector: &pb::SnapshotSelector, found: &mut pb::VolumeSnapshots) {
    found.snapshots.retain(|it| selector.allows_target(&it.target));
    let all = found.snapshots.clone();
    for snapshot in &mut found.snapshots {
        let order = snapshot.order();
        let pb::VolumeSnapshot { backup, target, partners, .. } = snapshot;
        partners.retain(|name| {
            let own = || all.iter().filter(|it| it.backup == *name);
            let is_expected = own().any(|it| it.order() == order)
                || state
                    .volume_backup(name)
                    .is_some_and(|it| it.repositories.is_empty() || it.status(target).is_some());
            let mut later = own().filter(|it| it.order() > order && selector.allows_time(it.created_at));
            let has_left = later.any(|it| it.target == *target && !it.partners.contains(backup));
            is_expected && !(has_left && selector.means_newest())
        });
    }
}

/// Returns a snapshot and those of its partners, or `None` if one is missing.
pub(super) fn moment<'s>(
    found: &'s pb::VolumeSnapshots,
    first: &'s pb::VolumeSnapshot,
) -> Option<Vec<&'s pb::VolumeSnapshot>> {
    let partner = |name: &String| {
        let same = found.snapshots.iter().filter(|it| it.backup == *name && it.order() == first.order());
        same.max_by_key(|it| it.target == first.target)
    };
    [Some(first)].into_iter().chain(first.partners.iter().map(partner)).collect()
}

/// Returns the snapshot of `names` that a selector means. Each kind of restore chooses here.
///
/// The default is the newest one within the selector's time, also if it is empty. With `is_whole`, its
/// partners must exist.
pub(super) fn snapshot<'s>(
    state: &State,
    selector: &pb::SnapshotSelector,
    names: &[String],
    found: &'s pb::VolumeSnapshots,
    is_whole: bool,
) -> Result<&'s pb::VolumeSnapshot, SnapshotError> {
    let pb::SnapshotSelector { volume, snapshot: id, .. } = selector;
    let text = |reason: &str| format!("choose a snapshot of volume {volume}: {reason}");
    let ask = |reason: &str| {
        SnapshotError::Refused(text(&format!("{reason}; give an id from `skep volume snapshot ls {volume}`")))
    };
    let is_default = selector.means_newest();
    if selector.before > 0 && !is_default {
        return Err(SnapshotError::Invalid(text("the request has an id and a time; give only one of them")));
    }
    let listed: Vec<_> = found.snapshots.iter().filter(|it| names.contains(&it.backup)).collect();
    let all = candidates(state, selector, &listed);
    let is_complete = |it: &'s pb::VolumeSnapshot| !is_whole || moment(found, it).is_some();
    let Some(best) = all.iter().copied().max_by_key(|it| (is_complete(it), it.order(), it.created_at)) else {
        let oldest = listed.iter().map(|it| it.created_at).min();
        let absent = holders::absent_history(state, names).next().map(|(_, text)| text);
        return Err(match (found.errors.first().or(absent.as_ref()), oldest) {
            (Some(error), _) => SnapshotError::Refused(text(error)),
            _ if !is_default => {
                SnapshotError::Missing(text(&format!("none has the id {id}; see `skep volume snapshot ls {volume}`")))
            }
            (None, Some(time)) => {
                SnapshotError::Missing(text(&format!("its oldest one is from {}; give a later time", utc_time(time))))
            }
            (None, None) => SnapshotError::Missing(text("it has none yet")),
        });
    };
    if !is_default {
        return if all.iter().all(|it| it.id == best.id) { Ok(best) } else { Err(ask("several ids begin like this")) };
    }
    // A copy whose snapshots are all later than the time is no candidate.
    let is_unlisted = |name: &String| {
        let has_saved = state.volume_backup(name).is_some_and(|it| it.has_snapshot());
        has_saved && is_current(state, name) && listed.iter().all(|it| it.backup != *name)
    };
    if all.iter().any(|it| it.backup != best.backup) || names.iter().any(is_unlisted) {
        return Err(ask(&format!("several copies with this name have snapshots ({})", newest_of_each(state, &all))));
    }
    // Only a run that has failed halfway may be skipped.
    let is_unread = |it: &&pb::VolumeSnapshot| {
        it.order() > best.order() && (!found.errors.is_empty() || it.partners != best.partners)
    };
    if is_newest_missing(state, selector, &best.backup, found) || all.iter().any(is_unread) {
        let cause = found.errors.first().map_or("the target does not list it", String::as_str);
        return Err(ask(&format!("the newest one cannot be read ({cause})")));
    }
    Ok(best)
}

/// Returns whether no restore of other data has taken the place of a record.
fn is_current(state: &State, name: &str) -> bool {
    state.volume_backup(name).is_some_and(|record| !record.is_replaced)
}

/// Returns whether a restore has taken a volume back to a time before this snapshot. The restored files may need
/// minutes for their own snapshot, and a recovery must not undo the restore meanwhile.
fn is_undone(state: &State, snapshot: &pb::VolumeSnapshot) -> bool {
    let data_id = state.volume_backup(&snapshot.backup).map(|record| record.data_id);
    let restores = state.backup_jobs().filter(|it| it.kind() == Kind::Restore && it.phase() == Phase::Done);
    restores.filter(|job| snapshot.order() < (job.epoch, job.version)).flat_map(|job| &job.volumes).any(|volume| {
        let is_later = volume.repositories.first().is_some_and(|place| place.saved_at < snapshot.created_at);
        is_later && volume.backup == snapshot.backup && Some(volume.data_id) == data_id
    })
}

/// Returns the listed snapshots that a selector can mean.
fn candidates<'s>(
    state: &State,
    selector: &pb::SnapshotSelector,
    listed: &[&'s pb::VolumeSnapshot],
) -> Vec<&'s pb::VolumeSnapshot> {
    let mut all = Vec::from_iter(listed.iter().copied().filter(|it| selector.allows_time(it.created_at)));
    if !selector.means_newest() {
        all.retain(|it| it.id.starts_with(&selector.snapshot));
        return all;
    }
    let has_time = selector.before > 0;
    if let Some(last) = all.iter().filter(|it| is_current(state, &it.backup)).map(|it| it.order()).max() {
        // At an earlier time, a replaced copy may have been the one in use.
        let was_lost = |name: &str| state.volume_backup(name).is_some_and(|it| it.lost_copy.is_some());
        let was_in_use = |it: &pb::VolumeSnapshot| has_time && it.order() > last && !was_lost(&it.backup);
        all.retain(|it| is_current(state, &it.backup) || was_in_use(it));
    }
    // The snapshot before a restore has the data that a user has given up.
    let is_given_up = |it: &&pb::VolumeSnapshot| it.cause() == pb::SnapshotCause::Restore || is_undone(state, it);
    if !has_time && !all.iter().all(is_given_up) {
        all.retain(|it| !is_given_up(it));
    }
    all
}

/// Names the newest snapshot of each copy. The snapshots are in their order.
fn newest_of_each(state: &State, snapshots: &[&pb::VolumeSnapshot]) -> String {
    let mut seen = BTreeSet::new();
    let mut texts = Vec::new();
    for snapshot in snapshots.iter().rev().filter(|it| seen.insert(it.backup.clone())).take(NAMED_MAX) {
        let is_current = state.volume_backup(&snapshot.backup).is_some_and(|it| it.is_protected());
        let copy = if is_current { "the current" } else { "an earlier" };
        texts.push(format!("{} is the newest of {copy} copy on {}", short_id(&snapshot.id), snapshot.node_name));
    }
    texts.join(", ")
}

/// Returns whether the managers know a snapshot of a record that fits the selector, and is newer than all listed ones.
fn is_newest_missing(state: &State, selector: &pb::SnapshotSelector, name: &str, found: &pb::VolumeSnapshots) -> bool {
    let record = state.volume_backup(name);
    let statuses = || record.iter().flat_map(|it| &it.repositories).filter(|it| selector.allows_target(&it.target));
    let newest = statuses().map(|it| it.saved_at).filter(|at| selector.allows_time(*at)).max().unwrap_or(0);
    let is_newest = |id: &str| statuses().any(|status| status.saved_at == newest && status.snapshot == id);
    !found.snapshots.iter().any(|it| it.backup == name && (is_newest(&it.id) || it.created_at >= newest))
}

#[cfg(test)]
mod tests;

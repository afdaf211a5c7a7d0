//! Decides which volumes and which snapshot a request means. It never guesses between two copies.

use std::collections::BTreeSet;

use skep_proto::pb;

use super::SnapshotError;
use super::coverage::{covered, groups};
use crate::store::State;

/// Maximum number of copies that a message names.
const NAMED_MAX: usize = 5;

/// Returns the beginning of a snapshot's id, as restic shows it.
pub(super) fn short_id(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

/// Returns whether a caller with these stacks may see a record. No stacks means all.
pub(super) fn is_visible(stacks: &[String], record: &pb::VolumeBackup) -> bool {
    stacks.is_empty() || stacks.iter().any(|stack| stack.eq_ignore_ascii_case(&record.stack))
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
    let found: Vec<_> = named.filter(|it| node.is_empty() || it.node_name == *node).collect();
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

/// Lets each snapshot do without the missing partners that do not use its target.
pub(super) fn drop_foreign_partners(state: &State, found: &mut pb::VolumeSnapshots) {
    let listed: BTreeSet<_> = found.snapshots.iter().map(|it| (it.backup.clone(), it.order())).collect();
    for snapshot in &mut found.snapshots {
        let order = snapshot.order();
        let target = &snapshot.target;
        snapshot.partners.retain(|name| {
            listed.contains(&(name.clone(), order))
                || state.volume_backup(name).is_some_and(|it| it.repositories.is_empty() || it.status(target).is_some())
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

/// Returns the snapshot of `names` that a selector means. With `is_whole`, the default is the newest one
/// whose partners exist.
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
    let is_default = id.is_empty() || id == "latest";
    let mut all: Vec<_> = found.snapshots.iter().filter(|it| names.contains(&it.backup)).collect();
    all.retain(|it| is_default || it.id.starts_with(id));
    let is_current = |name: &str| state.volume_backup(name).is_some_and(|it| !it.is_replaced);
    if is_default && all.iter().any(|it| is_current(&it.backup)) {
        all.retain(|it| is_current(&it.backup));
    }
    // An emptied spool must not take the database of its task back in time.
    let rank = |it: &&'s pb::VolumeSnapshot| {
        let parts = if is_whole { moment(found, it) } else { Some(vec![*it]) };
        (parts.map(|parts| parts.iter().any(|part| part.files > 0)), it.order(), it.created_at)
    };
    let Some(best) = all.iter().copied().max_by_key(rank) else {
        return Err(match found.errors.first() {
            Some(error) => SnapshotError::Refused(text(error)),
            None if is_default => SnapshotError::Missing(text("it has none yet")),
            None => {
                SnapshotError::Missing(text(&format!("none has the id {id}; see `skep volume snapshot ls {volume}`")))
            }
        });
    };
    if !is_default {
        return if all.iter().all(|it| it.id == best.id) { Ok(best) } else { Err(ask("several ids begin like this")) };
    }
    let has_saved =
        |name: &String| is_current(name) && state.volume_backup(name).is_some_and(|it| it.saved_at().is_some());
    if all.iter().any(|it| it.backup != best.backup) || names.iter().any(|it| *it != best.backup && has_saved(it)) {
        return Err(ask(&format!("several copies with this name have snapshots ({})", newest_of_each(state, &all))));
    }
    // Only a run that has failed halfway may be skipped.
    let is_unread = |it: &&pb::VolumeSnapshot| {
        let is_skipped = is_whole && it.order() > best.order() && moment(found, it).is_none();
        is_skipped && (!found.errors.is_empty() || it.partners != best.partners)
    };
    if is_newest_missing(state, &selector.target, &all) || all.iter().any(is_unread) {
        let cause = found.errors.first().map_or("the target does not list it", String::as_str);
        return Err(ask(&format!("the newest one cannot be read ({cause})")));
    }
    Ok(best)
}

/// Names the newest snapshot of each copy. The snapshots are in their order.
fn newest_of_each(state: &State, snapshots: &[&pb::VolumeSnapshot]) -> String {
    let mut seen = BTreeSet::new();
    let mut texts = Vec::new();
    for snapshot in snapshots.iter().rev().filter(|it| seen.insert(it.backup.clone())).take(NAMED_MAX) {
        let is_current = state.volume_backup(&snapshot.backup).is_some_and(|it| it.protected_since > 0);
        let copy = if is_current { "the current" } else { "an earlier" };
        texts.push(format!("{} is the newest of {copy} copy on {}", short_id(&snapshot.id), snapshot.node_name));
    }
    texts.join(", ")
}

/// Returns whether the managers know a newer snapshot than these of one volume.
fn is_newest_missing(state: &State, target: &str, listed: &[&pb::VolumeSnapshot]) -> bool {
    let record = listed.first().and_then(|it| state.volume_backup(&it.backup));
    let statuses =
        || record.iter().flat_map(|it| &it.repositories).filter(|it| target.is_empty() || it.target == target);
    let newest = statuses().map(|it| it.saved_at).max().unwrap_or(0);
    let is_newest = |id: &str| statuses().any(|status| status.saved_at == newest && status.snapshot == id);
    !listed.iter().any(|it| is_newest(&it.id) || it.created_at >= newest)
}

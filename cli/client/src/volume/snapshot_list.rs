//! Lists the snapshots of volumes, and frees those of removed stacks.

use std::collections::BTreeMap;

use anyhow::anyhow;
use jiff::Timestamp;
use serde_json::json;
use skep_proto::model::backup::REMOVED_KEPT_DAYS;
use skep_proto::pb::{self, SnapshotCause};

use super::backup_jobs::follow;
use super::snapshot::age;
use crate::connect::Daemon;
use crate::error::all;
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::format::units::decimal_size;
use crate::list::ListFlags;
use crate::output::{print, print_to_stderr, width, zone};
use crate::prune::is_confirmed;

const COLUMNS: [Column; 11] = [
    Column { header: "ID", field: "ID" },
    Column { header: "VOLUME", field: "Volume" },
    Column { header: "COPY", field: "Copy" },
    Column { header: "NODE", field: "Node" },
    Column { header: "TARGET", field: "Target" },
    Column { header: "CREATED AT", field: "CreatedAt" },
    Column { header: "FILES", field: "Files" },
    Column { header: "SIZE", field: "Size" },
    Column { header: "ADDED", field: "Added" },
    Column { header: "CHANGED", field: "Changed" },
    Column { header: "REASON", field: "Reason" },
];

const REMOVED_COLUMNS: [Column; 8] = [
    Column { header: "STACK", field: "Stack" },
    Column { header: "VOLUME", field: "Volume" },
    Column { header: "NODE", field: "Node" },
    Column { header: "TARGET", field: "Target" },
    Column { header: "SNAPSHOTS", field: "Snapshots" },
    Column { header: "LAST SNAPSHOT", field: "LastSnapshot" },
    Column { header: "SIZE", field: "Size" },
    Column { header: "DAYS LEFT", field: "DaysLeft" },
];

/// The records of the volumes, by their names.
type Records = BTreeMap<String, pb::VolumeBackup>;

/// The snapshots that a volume of a removed stack has in one target.
struct Leftover<'a> {
    record: &'a pb::VolumeBackup,
    newest: &'a pb::VolumeSnapshot,
    ids: Vec<String>,
}

async fn records(daemon: &Daemon) -> anyhow::Result<Records> {
    let volumes = daemon.backups().list_volume_backups(pb::ListVolumeBackupsRequest {}).await?.into_inner().volumes;
    Ok(volumes.into_iter().map(|it| (it.name.clone(), it)).collect())
}

fn leftovers<'a>(records: &'a Records, snapshots: &'a [pb::VolumeSnapshot]) -> Vec<Leftover<'a>> {
    let mut all = BTreeMap::new();
    for newest in snapshots {
        let Some(record) = records.get(&newest.backup).filter(|it| it.is_left_over) else { continue };
        let key = (&record.stack, &record.name, &newest.target);
        let leftover = all.entry(key).or_insert_with(|| Leftover { record, newest, ids: Vec::new() });
        leftover.newest = newest;
        leftover.ids.push(newest.id.clone());
    }
    all.into_values().collect()
}

fn unread(errors: &[String]) -> Vec<anyhow::Error> {
    errors.iter().map(|error| anyhow!("list the snapshots of {error}")).collect()
}

/// Prints a row for each snapshot. With `removed`, prints one for each volume of a removed stack.
///
/// # Errors
/// If a filter is invalid, or a target cannot be read.
pub(super) async fn list(
    daemon: &Daemon,
    selector: pb::SnapshotSelector,
    removed: bool,
    flags: &ListFlags,
) -> anyhow::Result<()> {
    let filters = flags.filters(&["id", "volume"])?;
    let is_wanted =
        |it: &pb::VolumeSnapshot| filters.is_prefix("id", &it.id) && filters.is_prefix("volume", &it.volume);
    let found = daemon.backups().list_snapshots(selector).await?.into_inner();
    let records = records(daemon).await?;
    let mut left = leftovers(&records, &found.snapshots);
    left.retain(|it| is_wanted(it.newest));
    if removed {
        let rows = left.iter().map(Leftover::row).collect();
        flags.show_whole(&Listing { columns: &REMOVED_COLUMNS, rows, id_field: "Volume" })?;
        return all(unread(&found.errors));
    }
    let mut last = BTreeMap::new();
    let mut rows = Vec::new();
    for snapshot in &found.snapshots {
        let before = last.insert((&snapshot.backup, &snapshot.target), snapshot);
        if is_wanted(snapshot) {
            rows.push(row(snapshot, before, records.get(&snapshot.backup).is_some_and(|it| it.is_protected())));
        }
    }
    flags.show_whole(&Listing { columns: &COLUMNS, rows, id_field: "ID" })?;
    if !left.is_empty() && flags.is_table() && width().is_some() {
        let size = decimal_size(left.iter().map(|it| it.newest.stored_bytes).sum());
        print_to_stderr(&format!("NOTICE: the snapshots of removed stacks take {size}; see `--removed`"))?;
    }
    all(unread(&found.errors))
}

/// Deletes all snapshots of some removed stacks, or of all.
///
/// # Errors
/// If a named stack has none, or if snapshots stay.
pub(super) async fn prune(daemon: &Daemon, stacks: &[String], force: bool) -> anyhow::Result<()> {
    let mut records = records(daemon).await?;
    records.retain(|_, it| it.is_left_over && (stacks.is_empty() || stacks.contains(&it.stack)));
    if let Some(stack) = stacks.iter().find(|stack| records.values().all(|it| it.stack != **stack)) {
        anyhow::bail!(
            "prune stack {stack}: it still exists, or has no snapshots; see `skep volume snapshot ls --removed`"
        );
    }
    let mut found = pb::VolumeSnapshots::default();
    for name in records.keys() {
        let selector = pb::SnapshotSelector { volume: name.clone(), ..Default::default() };
        let mut part = daemon.backups().list_snapshots(selector).await?.into_inner();
        found.snapshots.append(&mut part.snapshots);
        found.errors.append(&mut part.errors);
    }
    let left = leftovers(&records, &found.snapshots);
    let texts: Vec<String> = left.iter().map(Leftover::text).collect();
    if !force && !left.is_empty() && !is_confirmed(&Vec::from_iter(texts.iter().map(String::as_str))).await? {
        return Ok(());
    }
    let mut errors = unread(&found.errors);
    for (leftover, text) in left.iter().zip(&texts) {
        match leftover.remove(daemon).await {
            Ok(()) => print(&format!("Deleted {text}\n"))?,
            Err(error) => errors.push(error),
        }
    }
    all(errors)
}

impl Leftover<'_> {
    fn text(&self) -> String {
        let pb::VolumeSnapshot { volume, target, stored_bytes, .. } = self.newest;
        format!("all snapshots of volume {volume} in {target} ({})", decimal_size(*stored_bytes))
    }

    fn row(&self) -> Row {
        let counted = self.record.status(&self.newest.target).filter(|it| it.removed_counted_at > 0);
        Row::new(json!({
            "DaysLeft": counted.map(|it| REMOVED_KEPT_DAYS.saturating_sub(it.removed_days).to_string()).unwrap_or_default(),
            "Stack": self.record.stack,
            "Volume": self.record.volume,
            "Node": self.newest.node_name,
            "Target": self.newest.target,
            "Snapshots": self.ids.len(),
            "LastSnapshot": age(self.newest.created_at),
            "Size": decimal_size(self.newest.stored_bytes),
        }))
    }

    async fn remove(&self, daemon: &Daemon) -> anyhow::Result<()> {
        let request = pb::RemoveSnapshotsRequest { volume: self.record.name.clone(), ids: self.ids.clone() };
        let mut jobs = daemon.backups().remove_snapshots(request).await?.into_inner().jobs;
        follow(daemon, &mut jobs, true).await
    }
}

/// Describes the difference to the snapshot before. The stored bytes alone would not show deleted files.
fn change(snapshot: &pb::VolumeSnapshot, before: Option<&pb::VolumeSnapshot>) -> String {
    let Some(before) = before else { return "first".to_owned() };
    let sign = |new: u64, old: u64| if new < old { '-' } else { '+' };
    let files = snapshot.files.abs_diff(before.files);
    let bytes = snapshot.size_bytes.abs_diff(before.size_bytes);
    let size = format!("{}{}", sign(snapshot.size_bytes, before.size_bytes), decimal_size(bytes));
    match (files, bytes, snapshot.added_bytes) {
        (0, 0, 0) => "nothing".to_owned(),
        (0, 0, _) => "content".to_owned(),
        (0, ..) => size,
        _ => format!(
            "{}{files} {}, {size}",
            sign(snapshot.files, before.files),
            if files == 1 { "file" } else { "files" }
        ),
    }
}

fn row(snapshot: &pb::VolumeSnapshot, before: Option<&pb::VolumeSnapshot>, is_current: bool) -> Row {
    let time = i64::try_from(snapshot.created_at).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let reason = match snapshot.cause() {
        SnapshotCause::Unspecified => "",
        SnapshotCause::Schedule => "scheduled",
        SnapshotCause::User => "manual",
        SnapshotCause::Removal => "before removal",
        SnapshotCause::Restore => "before restore",
        SnapshotCause::Job => "before job",
    };
    Row::new(json!({
        "ID": format!("{:.8}", snapshot.id),
        "Volume": snapshot.volume,
        "Copy": if is_current { "current" } else { "earlier" },
        "Node": snapshot.node_name,
        "Target": snapshot.target,
        "CreatedAt": time.unwrap_or_default().to_zoned_datetime(zone()).strftime("%Y-%m-%d %H:%M:%S %Z").to_string(),
        "CreatedSince": age(snapshot.created_at),
        "Files": snapshot.files,
        "Size": decimal_size(snapshot.size_bytes),
        "Added": decimal_size(snapshot.added_bytes),
        "Changed": change(snapshot, before),
        "Reason": reason,
        "Repository": snapshot.repository,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_shows_deleted_files_too() {
        let snapshot = |(files, size_bytes, added_bytes)| pb::VolumeSnapshot {
            files,
            size_bytes,
            added_bytes,
            ..Default::default()
        };
        let before = snapshot((10, 900, 500));
        for (after, expected) in [
            ((10, 900, 0), "nothing"),
            ((10, 900, 70), "content"),
            ((10, 950, 70), "+50B"),
            ((11, 950, 70), "+1 file, +50B"),
            ((0, 0, 9), "-10 files, -900B"),
        ] {
            assert_eq!(change(&snapshot(after), Some(&before)), expected);
        }
    }
}

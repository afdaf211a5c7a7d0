//! Refuses a restore that would bring nothing back, if no user has chosen its snapshot.
//!
//! A snapshot follows a mistake within minutes, so the newest one often has the mistake too. The leader sees whether
//! it has lost its files. Only the node can compare it with the present files.

use skep_common::terminal::quote;
use skep_proto::pb;

use super::choice::{moment, short_id};
use super::restore::RestoreDraft;
use super::restored::{snapshots_of_job, utc_time};
use super::{SnapshotError, holders, safety};
use skep_manager_state::feature;

/// Maximum number of earlier snapshots that a refusal names.
const LISTED_MAX: usize = 5;

/// A program may go on to write its log after a deletion. So a snapshot also counts as emptied if one of the week
/// before it has this many times its files or its bytes.
const EMPTIED_FACTOR: u64 = 10;
const WEEK_MS: u64 = 7 * 24 * 3_600_000;

impl RestoreDraft<'_> {
    /// Returns a job that its node checks, or the refusal of an empty snapshot.
    pub(super) fn unless_futile(&self, mut job: pb::BackupJob) -> Result<pb::BackupJob, SnapshotError> {
        let selector = self.request.snapshot.clone().unwrap_or_default();
        let is_chosen = !selector.snapshot.is_empty() || selector.before > 0;
        let is_under_way = job.version > 0;
        if is_chosen || is_under_way || !self.is_in_place() || self.is_of_whole_swarm() || !self.keeps_its_data(&job) {
            return Ok(job);
        }
        let Some(&newest) = snapshots_of_job(&job, &self.found.snapshots).first() else { return Ok(job) };
        let volume = &job.volumes[0].volume;
        let refusal = |fault: &str| {
            let id = short_id(&newest.id);
            format!("its newest snapshot {id} {fault}, so nothing was changed; {}", self.choices(volume, newest))
        };
        if self.is_emptied(newest) {
            let fault = if newest.files == 0 { "has no files" } else { "has lost nearly all files" };
            return Err(SnapshotError::Refused(format!("restore volume {volume}: {}", refusal(fault))));
        }
        if self.state.feature_level() >= feature::NEWEST {
            job.error_if_unchanged = Some(refusal("equals the present files"));
        }
        Ok(job)
    }

    fn is_emptied(&self, snapshot: &pb::VolumeSnapshot) -> bool {
        let is_recent = |it: &&pb::VolumeSnapshot| {
            it.backup == snapshot.backup
                && it.order() < snapshot.order()
                && snapshot.created_at.saturating_sub(it.created_at) < WEEK_MS
        };
        let dwarfs = |it: &pb::VolumeSnapshot| {
            it.files / EMPTIED_FACTOR > snapshot.files || it.size_bytes / EMPTIED_FACTOR > snapshot.size_bytes
        };
        snapshot.files == 0 || self.found.snapshots.iter().filter(is_recent).any(dwarfs)
    }

    /// Returns whether each volume of a job replaces the very copy that its snapshot is of. Otherwise, the job brings
    /// back a lost or removed copy, or takes its services to another node.
    fn keeps_its_data(&self, job: &pb::BackupJob) -> bool {
        job.volumes.iter().all(|volume| {
            let Some(record) = self.state.volume_backup(&volume.backup) else { return false };
            let is_here = safety::present_on(self.state, record).is_some_and(|node| node.id == job.node_id());
            is_here && !record.is_replaced && volume.replaced_ids == [record.data_id]
        })
    }

    /// Names the earlier snapshots with files. Of several in a row with the same files, it names the last one.
    fn choices(&self, volume: &str, newest: &pb::VolumeSnapshot) -> String {
        let is_earlier = |it: &&pb::VolumeSnapshot| it.backup == newest.backup && it.order() < newest.order();
        let mut earlier = Vec::from_iter(self.found.snapshots.iter().filter(is_earlier));
        earlier.sort_by_key(|it| it.order());
        earlier.dedup_by_key(|it| it.order());
        let mut texts = Vec::new();
        let mut next = newest;
        for snapshot in earlier.into_iter().rev() {
            let differs =
                next.added_bytes > 0 || (next.files, next.size_bytes) != (snapshot.files, snapshot.size_bytes);
            let is_usable = !self.is_emptied(snapshot) && moment(self.found, snapshot).is_some();
            if differs && is_usable && texts.len() < LISTED_MAX {
                let (id, time) = (short_id(&snapshot.id), utc_time(snapshot.created_at));
                let unit = if snapshot.files == 1 { "file" } else { "files" };
                texts.push(format!("{id} of {time} ({} {unit})", snapshot.files));
            }
            next = snapshot;
        }
        let volume = quote(volume);
        let choice = format!("run `skep volume snapshot restore {volume} ID` with");
        let all = format!("`skep volume snapshot ls {volume}`");
        if texts.is_empty() {
            let absent = holders::absent_history(self.state, std::slice::from_ref(&newest.backup)).next();
            let reason = absent.map_or_else(|| "no earlier one has other files".to_owned(), |(_, text)| text);
            return format!("{reason}; to restore one anyway, {choice} an id from {all}");
        }
        format!("{choice} one of these: {}; {all} has all", texts.join(", "))
    }
}

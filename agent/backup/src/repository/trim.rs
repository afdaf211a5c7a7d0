//! Measures the room that each snapshot takes, and frees room at once and with little copying.
//!
//! A trim is a prune without a grace period. It repacks the emptiest packs first, and only as many at a
//! time as the target has room for. It leaves a mark that says when the next one is worth its cost.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::Repository;
use super::inventory::{Inventory, TrimMark};
use super::lock::{LockMode, RepoLock};
use super::prune::{PruneReport, Pruner, Waste, all_top_trees, mark_used};
use super::reader::BlobReader;
use super::{RepoFiles, SnapshotFile};
use crate::error::Result;
use crate::format::{ContentId, JsonTime};
use crate::job::Meter;

/// A pack with a smaller used share is repacked even below the goal. That frees more than it copies.
const USED_PERCENT_MIN: u64 = 40;

/// The next snapshot waits for a trim. So it ends after this time, with batches of this size, once there is room.
const TIME_MAX: Duration = Duration::from_secs(30);
const BATCH_BYTES_MAX: u64 = 512 << 20;

/// The size of a repository, and the mark of its last trim.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepositorySpace {
    /// The size of all packs.
    pub stored_bytes: u64,
    /// The size above which the next trim is due. It is 0 before the first one.
    pub trim_above_bytes: u64,
    /// The time since the last trim, by the clock of this machine.
    pub untrimmed: Duration,
}

/// The limits of a trim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrimGoal {
    /// The trim repacks until the packs have this size, or until little of them is unused.
    pub stored_bytes: u64,
    /// The copies of a repacking do not take the packs above this size.
    pub peak_bytes: u64,
    /// The next trim is due when the packs have grown by this much.
    pub growth_bytes: u64,
}

impl Repository {
    /// Returns the size of the repository. It reads no index and no tree.
    ///
    /// # Errors
    /// If the target fails, the repository is missing, or the key is wrong.
    pub async fn space(&self) -> Result<RepositorySpace> {
        self.run(&Meter::default(), |files| {
            let Inventory { stored, notes, .. } = Inventory::load(files)?;
            let TrimMark { at, next_above_bytes } = notes.trim.unwrap_or_default();
            let untrimmed = JsonTime::now().0.duration_since(at.0).unsigned_abs();
            Ok(RepositorySpace { stored_bytes: stored.values().sum(), trim_above_bytes: next_above_bytes, untrimmed })
        })
        .await
    }

    /// Returns for each of these snapshots the stored bytes that it needs, and that none before it in the list needs.
    ///
    /// # Errors
    /// If a trim would fail too: the target takes no lock, hides a snapshot, or has lost data of one.
    pub async fn usage(&self, snapshots: &[ContentId], meter: &Meter) -> Result<Vec<u64>> {
        let snapshots = snapshots.to_vec();
        self.run(meter, move |files| usage(files, &snapshots)).await
    }

    /// Frees the space of unused data at once. `expected` is as for [`Self::prune`]. No other program may add
    /// files without a lock meanwhile.
    ///
    /// # Errors
    /// Like [`Self::prune`].
    pub async fn trim(&self, expected: &[ContentId], goal: TrimGoal, meter: &Meter) -> Result<PruneReport> {
        let expected = expected.to_vec();
        self.run(meter, move |files| trim(Pruner::open(files, &expected)?, goal)).await
    }
}

fn usage(files: &RepoFiles, snapshots: &[ContentId]) -> Result<Vec<u64>> {
    let _lock = RepoLock::acquire(files, LockMode::Exclusive)?;
    all_top_trees(files, snapshots)?;
    let reader = BlobReader::new(files, &Inventory::load(files)?)?;
    let mut used = vec![false; reader.places.len()];
    snapshots.iter().map(|id| mark_used(&reader, SnapshotFile::load(files, *id)?.tree, 0, &mut used)).collect()
}

fn trim(mut pruner: Pruner<'_>, goal: TrimGoal) -> Result<PruneReport> {
    let began = Instant::now();
    let waste = pruner.waste();
    pruner.remove_unused(waste.iter().filter(|(_, it)| **it == Waste::Whole).map(|(id, _)| *id).collect())?;
    let mut partly_used = pruner.partly_used();
    // Small packs are cheap to copy, whatever their used share.
    let is_cheap = |pack: &PackUse| pack.is_small || pack.used_bytes * 100 < pack.blob_bytes * USED_PERCENT_MIN;
    partly_used.retain(|pack| is_cheap(pack) || pack.used_bytes * 10 < pack.blob_bytes * 9);
    partly_used.sort_by_key(|pack| (!is_cheap(pack), pack.used_bytes * 1_000 / pack.blob_bytes));
    let mut open = partly_used.into_iter().peekable();
    loop {
        let mut stored = pruner.stored_bytes();
        // Without a new mark, the trim after the next snapshot continues.
        if began.elapsed() > TIME_MAX && stored.saturating_add(goal.growth_bytes) <= goal.peak_bytes {
            return pruner.finish();
        }
        let mut spare = goal.peak_bytes.saturating_sub(stored).min(BATCH_BYTES_MAX);
        let mut batch = BTreeSet::new();
        while let Some(pack) = open.next_if(|it| it.used_bytes <= spare && (is_cheap(it) || stored > goal.stored_bytes))
        {
            spare -= pack.used_bytes;
            stored = stored.saturating_sub(pack.blob_bytes.saturating_sub(pack.used_bytes));
            batch.insert(pack.id);
        }
        if batch.is_empty() {
            break;
        }
        pruner.remove(batch)?;
    }
    let next_above_bytes = pruner.stored_bytes().saturating_add(goal.growth_bytes);
    pruner.notes.trim = Some(TrimMark { at: JsonTime::now(), next_above_bytes });
    pruner.finish()
}

/// An intact pack with data that a snapshot needs.
pub(super) struct PackUse {
    pub(super) id: ContentId,
    pub(super) used_bytes: u64,
    pub(super) blob_bytes: u64,
    /// Whether it is one of too many small packs.
    pub(super) is_small: bool,
}

//! Freezes the state, so that a snapshot gets a point-in-time view while the store continues to
//! change. This does not copy the whole state.
//!
//! Nodes and services are reference-counted, so it is cheap to keep their old versions (see
//! `HeadChunks`). The tasks are in one table, and the snapshot reads this table in sections. Tasks use
//! copy-on-write: when a task first changes during the snapshot, the store saves a copy of the old
//! record for the snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::model::Task;

use super::state::State;
use super::task_table::Handle;

/// Identifies one frozen state (a point-in-time view). Ids are compared by pointer. A counter would
/// not work as an id, because installing a snapshot would reset it.
#[derive(Clone, Debug, Default)]
pub(super) struct FrozenId(Arc<()>);

impl PartialEq for FrozenId {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// The tasks of the cluster at one Raft index.
#[derive(Clone, Debug)]
pub(super) struct FrozenState {
    /// The id of this frozen state.
    id: FrozenId,
    /// Length of the task table when the state was frozen. Records at later positions were added
    /// afterwards.
    positions: usize,
    /// Old records of the tasks that have changed since the state was frozen. `None` means that the
    /// position was empty.
    preserved: BTreeMap<Handle, Option<Box<Task>>>,
}

impl State {
    /// Freezes the current tasks. There can be several frozen states, because a snapshot and a
    /// backup may be written at the same time.
    pub(super) fn freeze(&mut self) -> FrozenId {
        let id = FrozenId::default();
        self.frozen.push(FrozenState { id: id.clone(), positions: self.tasks.positions(), preserved: BTreeMap::new() });
        id
    }

    /// Removes a frozen state and returns it. The caller should unlock the store before it drops
    /// the result, because dropping can take a while.
    #[must_use]
    pub(super) fn thaw(&mut self, id: &FrozenId) -> Option<FrozenState> {
        let position = self.frozen.iter().position(|frozen| frozen.id == *id)?;
        Some(self.frozen.remove(position))
    }

    /// Reads the tasks in `count` rows of a frozen task table, starting at row `from`. Also returns
    /// the next row to read, if any. Returns `None` if the frozen state is gone because a snapshot
    /// from another manager was installed.
    pub(super) fn frozen_tasks(&self, id: &FrozenId, from: usize, count: usize) -> Option<(Vec<&Task>, Option<usize>)> {
        let frozen = self.frozen.iter().find(|frozen| frozen.id == *id)?;
        let end = from.saturating_add(count).min(frozen.positions);
        let tasks = (from..end).filter_map(|position| match frozen.preserved.get(&Handle::new(position)) {
            Some(preserved) => preserved.as_deref(),
            None => self.tasks.at_position(position),
        });
        Some((tasks.collect(), (end < frozen.positions).then_some(end)))
    }

    /// Saves a copy of a task's current record for all unfinished snapshots and backups. Must be
    /// called before the record changes.
    pub(super) fn preserve(&mut self, handle: Handle) {
        for frozen in self.frozen.iter_mut().filter(|frozen| handle.position() < frozen.positions) {
            let now = || self.tasks.at_position(handle.position()).map(|task| Box::new(task.clone()));
            frozen.preserved.entry(handle).or_insert_with(now);
        }
    }
}

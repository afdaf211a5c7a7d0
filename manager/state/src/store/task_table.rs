//! Stores all tasks in one dense table. The store's indexes refer to tasks by four-byte handles, so
//! a lookup is a single array access.
//!
//! Tasks take most of a manager's memory, because there can be a million of them. Each task is
//! stored once, as a record in a vector. An ordered map finds the record for a task id, and every
//! other index contains a [`Handle`] of the record. The records of one slot form a linked list,
//! oldest first. A vector for each slot would waste memory: a slot has only a few tasks, so the
//! vector's overhead would be larger than its contents.

use std::collections::BTreeMap;

use skep_proto::model::{Task, TaskId};

/// The position of a task's record in the table. Another manager may store the same task at another
/// position. So decisions must not depend on handles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Handle(u32);

impl Handle {
    /// The null handle. It marks the end of a linked list.
    pub(super) const NONE: Self = Self(u32::MAX);

    /// Returns the position of the record in the table.
    pub(super) fn position(self) -> usize {
        usize::try_from(self.0).expect("32 bits fit into usize")
    }

    /// Returns the handle of the record at a position.
    pub(super) fn new(position: usize) -> Self {
        Self(u32::try_from(position).expect("four billion tasks do not fit into memory"))
    }
}

#[derive(Clone, Debug)]
struct TaskRow {
    task: Task,
    /// The next newer task in the same slot.
    younger: Handle,
}

/// The table of all tasks.
#[derive(Clone, Debug, Default)]
pub(super) struct TaskTable {
    records: Vec<Option<TaskRow>>,
    /// Free records that can be used again.
    free: Vec<Handle>,
    ids: BTreeMap<TaskId, Handle>,
}

impl TaskTable {
    /// Returns the number of tasks.
    pub(super) fn len(&self) -> usize {
        self.ids.len()
    }

    /// Returns the length of the table, including free records.
    pub(super) fn positions(&self) -> usize {
        self.records.len()
    }

    /// Returns the task at a position, or `None` if the record is free.
    pub(super) fn at_position(&self, position: usize) -> Option<&Task> {
        self.records.get(position)?.as_ref().map(|record| &record.task)
    }

    /// Returns the handle of a task.
    pub(super) fn find(&self, id: TaskId) -> Option<Handle> {
        self.ids.get(&id).copied()
    }

    /// Returns all tasks, ordered by id.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Task> {
        self.ids.values().map(|&handle| self.get(handle))
    }

    /// Returns the task of a handle.
    pub(super) fn get(&self, handle: Handle) -> &Task {
        &self.record(handle).task
    }

    /// Returns the task of a handle, so that the caller can change it.
    pub(super) fn get_mut(&mut self, handle: Handle) -> &mut Task {
        &mut self.record_mut(handle).task
    }

    /// Returns the next newer task in the same slot, or [`Handle::NONE`].
    pub(super) fn younger(&self, handle: Handle) -> Handle {
        self.record(handle).younger
    }

    /// Returns the task with the handle `oldest`, followed by all newer tasks in the same slot.
    pub(super) fn linked_from(&self, oldest: Handle) -> impl Iterator<Item = &Task> {
        let some = |handle: Handle| (handle != Handle::NONE).then_some(handle);
        let handles = std::iter::successors(some(oldest), move |&handle| some(self.younger(handle)));
        handles.map(|handle| self.get(handle))
    }

    /// Sets the link to the next newer task in the same slot.
    pub(super) fn set_younger(&mut self, handle: Handle, younger: Handle) {
        self.record_mut(handle).younger = younger;
    }

    /// Returns the handle that the next new task will get.
    pub(super) fn next_handle(&self) -> Handle {
        self.free.last().copied().unwrap_or_else(|| Handle::new(self.records.len()))
    }

    /// Adds a task. The task's id must not be in the table yet.
    pub(super) fn insert(&mut self, task: Task) -> Handle {
        let handle = self.next_handle();
        self.ids.insert(task.id, handle);
        let record = Some(TaskRow { task, younger: Handle::NONE });
        match self.free.pop() {
            Some(_) => self.records[handle.position()] = record,
            None => self.records.push(record),
        }
        handle
    }

    /// Removes a task. Its record can be used again.
    pub(super) fn remove(&mut self, handle: Handle) -> Task {
        let record = self.records[handle.position()].take().expect("a handle in an index refers to a task");
        self.ids.remove(&record.task.id);
        self.free.push(handle);
        record.task
    }

    fn record(&self, handle: Handle) -> &TaskRow {
        self.records[handle.position()].as_ref().expect("a handle in an index refers to a task")
    }

    fn record_mut(&mut self, handle: Handle) -> &mut TaskRow {
        self.records[handle.position()].as_mut().expect("a handle in an index refers to a task")
    }
}

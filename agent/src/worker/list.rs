//! Builds the task list that the agent stores on disk.

use std::sync::Arc;

use skep_proto::model::{DesiredState, NodeId, TaskId, TaskState, TaskStatus};

use super::{Worker, WorkerTask};
use crate::assignment::TaskAssignment;
use crate::order::{TaskOrder, Template};
use crate::record::{EncodedList, encode_record};

/// Estimated size of an encoded task in bytes.
const TASK_BYTES: usize = 160;

/// A task as it is stored on disk.
#[derive(Clone, Debug, PartialEq)]
pub struct TaskRecord {
    /// The assignment.
    pub assignment: TaskAssignment,
    /// The last known status of the task.
    pub status: TaskStatus,
}

/// The complete task list as it is stored on disk.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TaskList {
    /// Templates that the tasks use.
    pub templates: Vec<Arc<Template>>,
    /// The tasks.
    pub records: Vec<TaskRecord>,
}

impl TaskList {
    /// Returns the tasks whose programs may have run, with those that have not ended last.
    pub(crate) fn started(&self, node: NodeId) -> Vec<TaskOrder> {
        self.orders(node, |record| {
            record.assignment.desired >= DesiredState::Running && record.status.state != TaskState::Rejected
        })
    }

    /// Like [`Self::started`], but only the tasks whose programs are known to have run.
    pub(crate) fn executed(&self, node: NodeId) -> Vec<TaskOrder> {
        self.orders(node, |record| !record.status.container_id.is_empty())
    }

    fn orders(&self, node: NodeId, is_wanted: fn(&TaskRecord) -> bool) -> Vec<TaskOrder> {
        let mut records: Vec<&TaskRecord> = self.records.iter().filter(|record| is_wanted(record)).collect();
        records.sort_by_key(|record| (!record.status.state.is_terminal(), record.assignment.generation));
        let order = |TaskRecord { assignment, .. }: &TaskRecord| {
            let template = self.templates.iter().find(|template| template.key() == assignment.template)?;
            let TaskAssignment { task, slot, named_after, .. } = *assignment;
            Some(TaskOrder { task, slot, node, template: Arc::clone(template), named_after })
        };
        records.into_iter().filter_map(order).collect()
    }
}

impl Worker {
    /// Returns the task list to write to disk. While the node is leaving the cluster, the list also
    /// contains the tasks that were already removed. The managers still assign these tasks. So
    /// after a crash, the agent would treat an unlisted task as new and start it again.
    #[must_use]
    pub fn list(&self) -> TaskList {
        let mut templates = self.used_templates();
        let mut records: Vec<_> = self.tasks.iter().map(|(id, held)| record(*id, held)).collect();
        let is_unused = |old: &&Arc<Template>| self.specs.get(&old.key()).is_none_or(|spec| spec.uses == 0);
        templates.extend(self.before_leaving.templates.iter().filter(is_unused).cloned());
        let is_removed = |old: &&TaskRecord| !self.tasks.contains_key(&old.assignment.task);
        records.extend(self.before_leaving.records.iter().filter(is_removed).cloned());
        TaskList { templates, records }
    }

    /// Does the same as [`Worker::list`], but encodes the tasks. Only changed tasks are encoded
    /// again.
    pub(crate) fn encoded_list(&mut self) -> EncodedList {
        if !self.before_leaving.records.is_empty() {
            return (&self.list()).into();
        }
        let mut records = Vec::with_capacity(self.tasks.len() * TASK_BYTES);
        for (id, held) in &mut self.tasks {
            let bytes = held.encoded.take().unwrap_or_else(|| encode_record(&record(*id, held)));
            debug_assert_eq!(bytes, encode_record(&record(*id, held)), "a task changes only in a step");
            records.extend_from_slice(&bytes);
            held.encoded = Some(bytes);
        }
        EncodedList { templates: self.used_templates(), records }
    }

    fn used_templates(&self) -> Vec<Arc<Template>> {
        let used = self.specs.values().filter(|spec| spec.uses > 0);
        used.filter_map(|spec| spec.body.as_ref().ok().cloned()).collect()
    }
}

fn record(task: TaskId, held: &WorkerTask) -> TaskRecord {
    let WorkerTask { machine, slot, template, .. } = held;
    let (desired, generation) = (machine.desired(), machine.generation());
    let assignment =
        TaskAssignment { task, template: *template, slot: *slot, desired, generation, named_after: held.named_after };
    TaskRecord { assignment, status: machine.stored_status() }
}

//! Computes the assignment messages for a node. The messages contain only the task changes that
//! were not sent yet, and their size is limited.

use std::collections::{BTreeMap, BTreeSet};

use crate::data::KeptHostnames;
use prost::Message;
use skep_proto::model::backup::TRIAL_LABEL;
use skep_proto::model::data::{JOB_LABEL, REPLICAS_LABEL};
use skep_proto::model::image::UNPROVEN_LABEL;
use skep_proto::model::stop::LONG_GRACE_LABEL;
use skep_proto::model::{DesiredState, Mode, NodeId, Service, ServiceId, Slot, Task, TaskId, TaskState};
use skep_proto::pb;

use skep_manager_state::store::{ChangedTasks, State};

/// Maximum number of tasks in one message. This many tasks need about 40 KiB, not counting their
/// specs.
pub(crate) const PAGE_TASKS_MAX: usize = 512;
/// Maximum size of the specs in one message, in bytes. A larger spec gets its own message. gRPC
/// allows much larger messages.
pub(crate) const PAGE_BYTES_MAX: usize = 1 << 20;

/// The assignments that a session has already sent to its agent.
#[derive(Clone, Debug, Default)]
pub struct SentAssignments {
    /// The tasks that were sent. The value is the last desired state that was sent for the task.
    tasks: BTreeMap<TaskId, DesiredState>,
    /// Tasks that have ended, and whose logs the agent must keep.
    kept: BTreeSet<TaskId>,
    /// Tasks that the agent has reported as ended in this session.
    ended: BTreeSet<TaskId>,
    /// Specs that were sent, by service and spec version.
    templates: BTreeSet<(ServiceId, u64)>,
    /// Whether the session has sent the complete set of assignments.
    complete: bool,
    /// The tasks whose specs the agent has from an earlier session. Only the complete set uses them.
    pub(super) running: BTreeSet<TaskId>,
}

/// The instruction to the agent for one task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TaskInstruction {
    /// Bring the task to this state and keep it there.
    Run(DesiredState),
    /// Keep the task's logs. The task has ended, but users may still read its logs.
    KeepLogs,
    /// Stop the task and remove everything that belongs to it.
    Remove,
}

fn instruction(task: &Task) -> TaskInstruction {
    let state = task.status.state;
    if state < TaskState::Assigned || state == TaskState::Orphaned {
        // The managers marked this task as ended while its node was unreachable. If the task still
        // runs on the node, the task must stop.
        return TaskInstruction::Remove;
    }
    match (state.is_terminal(), task.desired) {
        (true, DesiredState::Remove) => TaskInstruction::Remove,
        (true, _) => TaskInstruction::KeepLogs,
        (false, desired) => TaskInstruction::Run(desired),
    }
}

impl SentAssignments {
    /// Returns the messages that the agent needs, and records them as sent. The first call returns
    /// the complete set of assignments, in at least one message. Later calls return only
    /// differences, or nothing.
    pub fn refresh(&mut self, node: NodeId, state: &State) -> Vec<pb::Assignments> {
        let complete = !self.complete;
        let mut pages = PageBuilder::new(complete);
        let mut gone = self.known();
        for task in state.tasks_on(node) {
            let instruction = instruction(task);
            if instruction != TaskInstruction::Remove {
                gone.remove(&task.id);
            }
            self.send_task(task, instruction, state, &mut pages);
        }
        for id in gone {
            self.drop_task(id, &mut pages);
        }
        self.complete = true;
        self.running.clear();
        self.forget_templates(state);
        pages.finish()
    }

    /// Like [`Self::refresh`], but where possible checks only the tasks that `news` lists as
    /// changed. So the cost of an update does not grow with the number of tasks on the node.
    pub fn update(&mut self, node: NodeId, state: &State, news: &ChangedTasks) -> Vec<pb::Assignments> {
        let ChangedTasks::Known(changed) = news else { return self.refresh(node, state) };
        if !self.complete || state.node(node).is_none() {
            return self.refresh(node, state);
        }
        let (mut pages, mut has_gone) = (PageBuilder::new(false), false);
        for &id in changed {
            match state.task(id).filter(|task| task.node == Some(node)).map(|task| (task, instruction(task))) {
                Some((task, instruction)) if instruction != TaskInstruction::Remove => {
                    self.send_task(task, instruction, state, &mut pages)
                }
                _ => has_gone |= self.drop_task(id, &mut pages),
            }
        }
        if has_gone {
            self.forget_templates(state);
        }
        pages.finish()
    }

    /// Removes a task that no longer belongs to the node. Returns whether the agent knew the task.
    fn drop_task(&mut self, id: TaskId, pages: &mut PageBuilder) -> bool {
        let is_known = self.tasks.remove(&id).is_some() | self.kept.remove(&id);
        self.ended.remove(&id);
        if is_known {
            pages.removed(id);
        }
        is_known
    }

    /// Records that the agent reported the end of a task.
    pub(crate) fn task_ended(&mut self, task: TaskId) {
        if !self.complete || self.tasks.contains_key(&task) {
            self.ended.insert(task);
        }
    }

    fn known(&self) -> BTreeSet<TaskId> {
        self.tasks.keys().chain(&self.kept).copied().collect()
    }

    fn send_task(&mut self, task: &Task, instruction: TaskInstruction, state: &State, pages: &mut PageBuilder) {
        match instruction {
            TaskInstruction::Remove => {}
            TaskInstruction::KeepLogs if self.complete => {
                // Nothing to do for a task that was never sent to the agent, because the agent has
                // no logs for it.
                if self.tasks.remove(&task.id).is_some() {
                    self.kept.insert(task.id);
                    // If the agent has not reported the end of the task, the task may still run on
                    // the node and must stop.
                    if !self.ended.remove(&task.id) {
                        pages.task(assignment(task, task.desired.max(DesiredState::Shutdown)), None);
                    }
                }
            }
            TaskInstruction::KeepLogs => {
                self.kept.insert(task.id);
                pages.kept(task.id);
            }
            TaskInstruction::Run(desired) => {
                if self.tasks.insert(task.id, desired) != Some(desired) {
                    let key = (task.service, task.spec_version);
                    let fresh = !self.running.contains(&task.id) && self.templates.insert(key);
                    let template =
                        fresh.then(|| state.service(key.0).and_then(|s| template(state, s, key.1))).flatten();
                    let named_after = state.task_named_after(task).map(|first| first.to_bytes()).unwrap_or_default();
                    pages.task(pb::Assignment { named_after, ..assignment(task, desired) }, template);
                }
            }
        }
    }

    /// Forgets the specs that are no longer in the cluster state, because no task can use them
    /// again. Otherwise the set of sent specs would grow until the session ends.
    fn forget_templates(&mut self, state: &State) {
        let exists = |(service, version): &(ServiceId, u64)| {
            state.service(*service).is_some_and(|s| s.revisions.contains_key(version))
        };
        self.templates.retain(exists);
    }
}

fn assignment(task: &Task, desired: DesiredState) -> pb::Assignment {
    let slot = match task.slot {
        Slot::Replica(number) => number,
        Slot::Node(_) => 0,
    };
    pb::Assignment {
        task: task.id.to_bytes(),
        service_id: task.service.to_bytes(),
        spec_version: task.spec_version,
        slot,
        desired: pb::DesiredState::from(desired).into(),
        generation: task.meta.version,
        named_after: Vec::new(),
    }
}

fn template(state: &State, service: &Service, spec_version: u64) -> Option<pb::TaskTemplate> {
    let revision = service.revisions.get(&spec_version)?;
    let mut spec = pb::TaskSpec::from(&revision.task);
    // Insert the job's environment variables first, so that the user's variables override them.
    if let (Mode::ReplicatedJob { total_completions, .. }, Some(container)) = (service.spec.mode, &mut spec.container) {
        let total = service.completions(spec_version).unwrap_or(total_completions);
        let own = ["SKEP_JOB_INDEX={{.Task.Index}}".to_owned(), format!("SKEP_JOB_COMPLETIONS={total}")];
        container.env.splice(..0, own);
    }
    let mut service_labels = service.spec.labels.clone();
    for (label, holds) in [
        (JOB_LABEL, service.spec.mode.is_job()),
        (REPLICAS_LABEL, matches!(service.spec.mode, Mode::Replicated { replicas: 2.. })),
        (LONG_GRACE_LABEL, service.grants_long_grace(&revision.task)),
    ] {
        match holds {
            true => service_labels.insert(label.to_owned(), String::new()),
            false => service_labels.remove(label),
        };
    }
    service_labels.remove(UNPROVEN_LABEL);
    if revision.task.is_confined() {
        let names = Vec::from_iter(super::borrowed_images::unproven(state, service, &revision.task.container));
        if !names.is_empty() {
            service_labels.insert(UNPROVEN_LABEL.to_owned(), names.join(","));
        }
    }
    match state.trial_reach() {
        Some(targets) => service_labels.insert(TRIAL_LABEL.to_owned(), targets.join(",")),
        None => service_labels.remove(TRIAL_LABEL),
    };
    Some(pb::TaskTemplate {
        service_id: service.id.to_bytes(),
        spec_version,
        service_name: service.spec.name.as_str().to_owned(),
        service_labels,
        spec: Some(spec),
        ports: revision.ports.iter().map(Into::into).collect(),
    })
}

/// Splits the assignments into messages of limited size.
struct PageBuilder {
    done: Vec<pb::Assignments>,
    open: pb::Assignments,
    bytes: usize,
}

impl PageBuilder {
    fn new(complete: bool) -> Self {
        Self { done: Vec::new(), open: pb::Assignments { complete, ..Default::default() }, bytes: 0 }
    }

    /// Starts a new message if `bytes` more bytes do not fit into the current message.
    fn room(&mut self, bytes: usize) {
        let count = self.open.tasks.len() + self.open.removed.len() + self.open.kept.len();
        if count > 0 && (count >= PAGE_TASKS_MAX || self.bytes + bytes > PAGE_BYTES_MAX) {
            let next = pb::Assignments { complete: self.open.complete, ..Default::default() };
            self.done.push(std::mem::replace(&mut self.open, next));
            self.bytes = 0;
        }
        self.bytes += bytes;
    }

    fn task(&mut self, task: pb::Assignment, template: Option<pb::TaskTemplate>) {
        self.room(template.as_ref().map_or(0, Message::encoded_len));
        self.open.templates.extend(template);
        self.open.tasks.push(task);
    }

    fn kept(&mut self, task: TaskId) {
        self.room(0);
        self.open.kept.push(task.to_bytes());
    }

    fn removed(&mut self, task: TaskId) {
        self.room(0);
        self.open.removed.push(task.to_bytes());
    }

    fn finish(mut self) -> Vec<pb::Assignments> {
        let empty = self.open.tasks.is_empty() && self.open.removed.is_empty() && self.open.kept.is_empty();
        self.open.complete_end = self.open.complete;
        if self.open.complete || !empty {
            self.done.push(self.open);
        }
        self.done
    }
}

#[cfg(test)]
mod tests;

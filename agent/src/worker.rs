//! Manages all tasks of this node. The worker is a state machine without I/O. Its inputs are
//! assignments from the managers and results from the executor. Its outputs are the next steps.
//!
//! - The managers first send the complete set of assignments, split into several messages. After
//!   that they send only changes. The worker handles the tasks in each message immediately. When
//!   the whole set has arrived, the worker removes the local tasks that are not in the set.
//! - The worker keeps a task template while a task uses it. The worker also keeps an unused
//!   template until the current session ends, because the manager sends each template only once per
//!   session.
//! - After a restart, the worker reads the tasks from disk and compares them with the existing
//!   containers. The worker removes containers whose task is not on disk. If the managers assign
//!   such a task again, the task waits until its old container is gone.
//! - A task starts only after the tasks that it replaces on its data have ended (`handover.rs`).
//! - The worker never restarts a task. Tasks keep running while the managers are unreachable. The
//!   exception is a *fenced* task, which has the setting
//!   [`OnDisconnect::StopAfter`](skep_proto::model::OnDisconnect). A fenced task starts only while
//!   the node has contact with a leader, and stops after a certain time without contact
//!   ([`LeaderContact`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_proto::convert::ConvertError;
use skep_proto::model::{DesiredState, Moment, NodeId, PublishMode, TaskId, TaskState, TaskStatus};

use crate::assignment::{Assignments, TaskAssignment};
use crate::contact::LeaderContact;
use crate::order::{Recovered, TaskOrder, Template, TemplateKey};
use crate::task::{TaskEffect, TaskInput, TaskMachine};
pub use list::{TaskList, TaskRecord};
use unclaimed::Unclaimed;

/// Maximum number of unused templates to keep during a session. Above this limit, the worker evicts
/// the templates with the oldest spec versions. A service that is updated every minute reaches the
/// limit after four hours. If the manager refers to an evicted template, the agent begins a new
/// session to get it again.
pub(crate) const IDLE_TEMPLATES_MAX: usize = 256;

/// An action for a task.
#[derive(Clone, Debug, PartialEq)]
pub enum WorkerEffect {
    /// Fetch the image and create the container.
    Prepare(TaskOrder),
    /// Cancel a task's prepare or start step if it is waiting, for example for a download.
    CancelStep(TaskId),
    /// Start the program.
    Start(TaskId),
    /// Wait for the end of the program, then send [`TaskInput::Exited`].
    Wait(TaskId),
    /// Stop the program, and kill it after this grace period.
    Stop(TaskId, Duration),
    /// Remove the container.
    Remove(TaskId),
    /// Report the status to the managers. If the flag is `true`, send the report only after the
    /// task list is on disk.
    Report(TaskId, bool),
    /// The task no longer exists, so do not report it.
    Forget(TaskId),
    /// Write the task list. If the value is `true`, write as soon as possible, because a report is
    /// waiting for the write.
    Persist(bool),
    /// Begin a new session, because a task refers to an unknown template. The manager then sends
    /// all assignments again (a full sync). If a template is missing during a full sync, the worker
    /// refuses the task instead, because another full sync would contain the same data. The worker
    /// also needs a full sync after it has removed a task that was assigned again.
    Resync,
}

#[derive(Debug)]
struct WorkerTask {
    machine: TaskMachine,
    slot: u32,
    template: TemplateKey,
    named_after: Option<TaskId>,
    /// The cached encoding of this task for the task list file. Each step clears the cache.
    encoded: Option<Box<[u8]>>,
}

#[derive(Debug)]
struct StoredTemplate {
    body: Result<Arc<Template>, ConvertError>,
    uses: usize,
}

/// The tasks of one node.
#[derive(Debug)]
pub struct Worker {
    node: NodeId,
    tasks: BTreeMap<TaskId, WorkerTask>,
    specs: BTreeMap<TemplateKey, StoredTemplate>,
    listed: Option<BTreeSet<TaskId>>,
    timers: BTreeSet<(Moment, TaskId)>,
    unclaimed: Unclaimed,
    contact: LeaderContact,
    /// Tasks that stop when the node is disconnected for too long.
    fenced: BTreeSet<TaskId>,
    /// Tasks that wait until a predecessor has stopped writing their data.
    successors: BTreeSet<TaskId>,
    /// Whether the tasks come from the disk, and no manager has listed them since. The disk does not
    /// say which of them must go.
    is_unconfirmed: bool,
    /// Tasks that the managers have assigned again during their removal, as after a restore.
    reassigned: BTreeSet<TaskId>,
    /// The started tasks that the last full sync did not list. Restored managers can assign such a task
    /// again, and store its earlier reports. It must not run twice.
    started_unlisted: BTreeSet<TaskId>,
    /// Snapshot of the task list from just before the node began to leave the cluster.
    before_leaving: TaskList,
}

impl Worker {
    /// Creates a worker without tasks.
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            tasks: BTreeMap::new(),
            specs: BTreeMap::new(),
            listed: None,
            timers: BTreeSet::new(),
            unclaimed: Unclaimed::default(),
            contact: LeaderContact::default(),
            fenced: BTreeSet::new(),
            successors: BTreeSet::new(),
            is_unconfirmed: false,
            reassigned: BTreeSet::new(),
            started_unlisted: BTreeSet::new(),
            before_leaving: TaskList::default(),
        }
    }

    /// Restores the tasks of an earlier daemon from the task list and the existing containers.
    pub fn restore(&mut self, now: Moment, list: TaskList, found: Vec<(TaskId, Recovered)>) -> Vec<WorkerEffect> {
        self.is_unconfirmed = true;
        for template in list.templates {
            self.specs.insert(template.key(), StoredTemplate { body: Ok(template), uses: 0 });
        }
        for record in list.records {
            let TaskAssignment { desired, generation, .. } = record.assignment;
            self.insert_task(&record.assignment, TaskMachine::restored(desired, generation, &record.status));
        }
        let mut found: BTreeMap<TaskId, Recovered> = found.into_iter().collect();
        let ids: Vec<TaskId> = self.tasks.keys().copied().collect();
        let mut effects: Vec<WorkerEffect> =
            ids.into_iter().flat_map(|id| self.recover(now, id, found.remove(&id))).collect();
        effects.extend(found.into_keys().map(|id| self.remove_unclaimed(id)));
        effects
    }

    /// Restores one task after a daemon restart. If the task's template is missing on disk, the
    /// worker refuses the task, and the managers will replace it. A template can be missing only if
    /// the task list on disk is damaged.
    fn recover(&mut self, now: Moment, id: TaskId, found: Option<Recovered>) -> Vec<WorkerEffect> {
        let mut effects = Vec::new();
        if self.tasks.get(&id).is_some_and(|held| self.template(held).is_none()) {
            effects = self.step(now, id, TaskInput::Refused("its spec is not on this node's disk".to_owned()));
        }
        let begun = self.tasks.get(&id).is_some_and(|held| held.machine.may_run());
        if let Some(after) = self.stops_after(id).filter(|_| begun) {
            // If the disconnect timeout has already expired, stop the task now, even if the node is
            // about to reconnect.
            effects.extend(self.stop_if_disconnected(now, id, after));
        }
        effects.extend(self.step(now, id, TaskInput::Recovered(found)));
        effects
    }

    /// Begins a new session. The session starts with a full sync of the assignments.
    pub fn begin_session(&mut self) {
        self.listed = None;
        self.specs.retain(|_, spec| spec.uses > 0);
        self.contact.begin_session();
    }

    /// Returns the tasks whose templates the next session need not send. After a restart there are none,
    /// because an older daemon may have stored only a part of a template.
    pub(crate) fn running(&self) -> impl Iterator<Item = TaskId> {
        let runs = |held: &WorkerTask| held.machine.state() == TaskState::Running && !held.machine.is_forgetting();
        self.tasks.iter().filter(move |(_, held)| !self.is_unconfirmed && runs(held)).map(|(id, _)| *id)
    }

    /// Handles a message with assignments.
    pub fn receive(&mut self, now: Moment, assignments: Assignments) -> Vec<WorkerEffect> {
        for (key, body) in assignments.templates {
            let uses = self.specs.get(&key).map_or(0, |spec| spec.uses);
            self.specs.insert(key, StoredTemplate { body: body.map(Arc::new), uses });
        }
        if assignments.complete {
            let listed = self.listed.get_or_insert_default();
            listed.extend(assignments.tasks.iter().map(|t| t.task).chain(assignments.kept.iter().copied()));
        }
        let mut effects: Vec<WorkerEffect> = assignments.tasks.iter().flat_map(|task| self.assign(now, task)).collect();
        effects.extend(assignments.kept.into_iter().flat_map(|id| self.stop_ended(now, id)));
        let mut gone: Vec<TaskId> = assignments.removed;
        if assignments.complete_end {
            self.is_unconfirmed = false;
            gone.extend(self.unlisted());
            self.started_unlisted = gone
                .iter()
                .copied()
                .filter(|id| self.tasks.get(id).is_some_and(|it| it.machine.state() >= TaskState::Starting))
                .collect();
        }
        effects.extend(gone.into_iter().flat_map(|id| self.step(now, id, TaskInput::Forget(false))));
        effects.extend(self.release_successors(now));
        self.drop_idle_specs();
        effects
    }

    /// Stops a running task that the managers have marked as ended. This happens if the managers
    /// replaced the task while the node was disconnected.
    fn stop_ended(&mut self, now: Moment, id: TaskId) -> Vec<WorkerEffect> {
        let lives = self.tasks.get(&id).filter(|held| !held.machine.state().is_terminal());
        let generation = lives.map(|held| held.machine.generation());
        let order = generation.map(|generation| TaskInput::Desired(DesiredState::Shutdown, generation));
        order.map(|order| self.step(now, id, order)).unwrap_or_default()
    }

    /// Returns the tasks that were missing from the complete set of assignments.
    fn unlisted(&mut self) -> Vec<TaskId> {
        let listed = self.listed.take().unwrap_or_default();
        self.tasks.keys().filter(|id| !listed.contains(id)).copied().collect()
    }

    fn assign(&mut self, now: Moment, order: &TaskAssignment) -> Vec<WorkerEffect> {
        if let Some(held) = self.tasks.get(&order.task) {
            if held.machine.is_forgetting() {
                self.reassigned.insert(order.task);
            }
            return self.step(now, order.task, TaskInput::Desired(order.desired, order.generation));
        }
        let input = match self.specs.get(&order.template).map(|spec| &spec.body) {
            _ if self.started_unlisted.contains(&order.task) => {
                TaskInput::Refused("it has already ended on this node".to_owned())
            }
            Some(Ok(_)) => TaskInput::Desired(order.desired, order.generation),
            Some(Err(error)) => TaskInput::Refused(error.to_string()),
            None if self.listed.is_none() => return vec![WorkerEffect::Resync],
            None => TaskInput::Refused("the manager did not send its spec".to_owned()),
        };
        self.insert_task(order, TaskMachine::new(order.desired, order.generation, now));
        let mut effects = vec![WorkerEffect::Persist(true), WorkerEffect::Report(order.task, true)];
        if self.fenced.contains(&order.task) {
            effects.extend(self.update_start_gate(now, order.task));
        }
        effects.extend(self.step(now, order.task, input));
        effects
    }

    fn insert_task(&mut self, order: &TaskAssignment, machine: TaskMachine) {
        if let Some(spec) = self.specs.get_mut(&order.template) {
            spec.uses += 1;
        }
        let TaskAssignment { slot, template, named_after, .. } = *order;
        self.tasks.insert(order.task, WorkerTask { machine, slot, template, named_after, encoded: None });
        self.fence(order.task);
    }

    /// Returns the longest time that a task may take to stop.
    pub(crate) fn longest_grace(&self) -> Duration {
        self.tasks.keys().map(|id| self.grace(*id, false)).max().unwrap_or_default()
    }

    /// Stops and removes all tasks. With `hurry`, they get no grace period.
    pub(crate) fn forget_all(&mut self, now: Moment, hurry: bool) -> Vec<WorkerEffect> {
        self.before_leaving = self.list();
        let ids: Vec<TaskId> = self.tasks.keys().copied().collect();
        ids.into_iter().flat_map(|id| self.step(now, id, TaskInput::Forget(hurry))).collect()
    }

    /// Passes an input to a task. Ignores inputs for tasks that were already removed. If the input
    /// is the result of stopping or removing a leftover container, `unclaimed.rs` handles it
    /// instead. So such a result never reaches a new task with the same id.
    pub fn step(&mut self, now: Moment, id: TaskId, input: TaskInput) -> Vec<WorkerEffect> {
        if let Some(effects) = self.unclaimed_step(id, &input) {
            return effects;
        }
        self.hold_for_predecessors(id);
        let Some(held) = self.tasks.get_mut(&id) else { return Vec::new() };
        held.encoded = None;
        let (effects, has_ended) = (held.machine.step(now, input), held.machine.state().is_terminal());
        let mut effects: Vec<_> = effects.into_iter().filter_map(|effect| self.translate(id, effect)).collect();
        if !self.tasks.contains_key(&id) && self.reassigned.remove(&id) {
            effects.push(WorkerEffect::Resync);
        }
        if has_ended {
            effects.extend(self.release_successors(now));
        }
        effects
    }

    fn translate(&mut self, id: TaskId, effect: TaskEffect) -> Option<WorkerEffect> {
        if self.waits_for_unclaimed(id, effect) {
            return None;
        }
        Some(match effect {
            TaskEffect::Prepare => WorkerEffect::Prepare(self.order(id)?),
            TaskEffect::CancelStep => WorkerEffect::CancelStep(id),
            TaskEffect::Start => WorkerEffect::Start(id),
            TaskEffect::Wait => WorkerEffect::Wait(id),
            TaskEffect::Stop(hurry) => WorkerEffect::Stop(id, self.grace(id, hurry)),
            TaskEffect::Remove => WorkerEffect::Remove(id),
            TaskEffect::Report => WorkerEffect::Report(id, self.ended(id)),
            TaskEffect::Persist(soon) => WorkerEffect::Persist(soon),
            TaskEffect::WakeAt(at) => {
                self.timers.insert((at, id));
                return None;
            }
            TaskEffect::Forgotten => {
                self.drop_task(id);
                WorkerEffect::Forget(id)
            }
        })
    }

    fn ended(&self, id: TaskId) -> bool {
        self.tasks.get(&id).is_some_and(|held| held.machine.state().is_terminal())
    }

    fn order(&self, id: TaskId) -> Option<TaskOrder> {
        let held = self.tasks.get(&id)?;
        let template = self.template(held)?;
        Some(TaskOrder {
            task: id,
            slot: held.slot,
            node: self.node,
            template: Arc::clone(template),
            named_after: held.named_after,
        })
    }

    fn template(&self, held: &WorkerTask) -> Option<&Arc<Template>> {
        self.specs.get(&held.template).and_then(|spec| spec.body.as_ref().ok())
    }

    fn drop_task(&mut self, id: TaskId) {
        self.fenced.remove(&id);
        let Some(held) = self.tasks.remove(&id) else { return };
        if let Some(spec) = self.specs.get_mut(&held.template) {
            spec.uses -= 1;
        }
    }

    fn drop_idle_specs(&mut self) {
        if self.specs.len() <= IDLE_TEMPLATES_MAX {
            return;
        }
        let mut idle: Vec<(u64, TemplateKey)> =
            self.specs.iter().filter(|(_, spec)| spec.uses == 0).map(|(key, _)| (key.1, *key)).collect();
        idle.sort_unstable();
        let excess = idle.len().saturating_sub(IDLE_TEMPLATES_MAX);
        for (_, key) in idle.into_iter().take(excess) {
            self.specs.remove(&key);
        }
    }

    /// Passes a tick to all tasks whose timer is due.
    pub fn tick(&mut self, now: Moment) -> Vec<WorkerEffect> {
        let mut effects = Vec::new();
        while let Some(&(at, id)) = self.timers.first().filter(|(at, _)| *at <= now) {
            self.timers.remove(&(at, id));
            effects.extend(self.step(now, id, TaskInput::Tick));
        }
        effects
    }

    /// Returns the time when [`Worker::tick`] must be called next.
    #[must_use]
    pub fn wake_at(&self) -> Option<Moment> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Returns the status to report, with the host-mode ports of a running task. Returns `None` if
    /// the task is being removed.
    #[must_use]
    pub fn status(&self, id: TaskId) -> Option<TaskStatus> {
        let held = self.tasks.get(&id).filter(|held| !held.machine.is_forgetting())?;
        let mut status = held.machine.status();
        if status.state == TaskState::Running && status.ports.is_empty() {
            let ports = self.template(held).map(|template| template.ports.iter());
            status.ports = ports.into_iter().flatten().filter(|port| port.mode == PublishMode::Host).copied().collect();
        }
        Some(status)
    }

    /// Returns the ids of all tasks in ascending order.
    pub fn ids(&self) -> impl Iterator<Item = TaskId> {
        self.tasks.keys().copied()
    }

    /// Returns the number of tasks, including ended ones.
    #[must_use]
    pub fn len(&self) -> usize {
        self.tasks.len()
    }

    /// Returns whether there are no tasks and no unclaimed containers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty() && self.unclaimed.is_empty()
    }
}

mod fence;
mod handover;
mod list;
#[cfg(test)]
mod tests;
mod unclaimed;

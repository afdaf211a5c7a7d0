//! Reports the progress of a service: how many of its tasks run with the newest spec, and why other
//! tasks do not run.

mod job;
mod paused;
mod restarts;
mod tally;
mod warnings;

use skep_proto::model::stack::stack_of;
use skep_proto::model::{
    DesiredState, Freshness, Mode, Node, NodeId, NodeState, Service, ServiceId, Slot, Task, TaskFailure, TaskId,
    TaskState, UpdateState,
};
use skep_proto::pb;

pub use super::data::check_external_volumes;
pub use job::JobCount;
pub use restarts::{follows_failure, watch_restarts};
pub use tally::{ServiceTally, tally_services};
pub use warnings::service_warnings;
pub use warnings::{affinity_warning, can_have_warnings, confinement_warning, spec_warnings};

use super::single_writer::wait_reason;
use crate::data::warnings as data;
use crate::fit::NodeFit;
use crate::successors::places;
use crate::waits::TaskWaits;
use skep_manager_state::store::{ImageSet, ImageSupply, LeaderState, State};

/// Maximum number of slots that are listed in a progress report. Most terminals cannot show more
/// lines. The totals in the report include all slots.
pub(crate) const SLOTS_SHOWN_MAX: usize = 64;

/// With more nodes that take no tasks, the scheduler's counts explain a missing replica.
const AWAY_NAMED_MAX: usize = 3;

/// How many tasks of a service should run, and how many run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskCount {
    /// Number of slots that should have a running task.
    pub desired: u32,
    /// Number of slots with a running task. Tasks on disconnected nodes do not count.
    pub running: u32,
}

/// Creates the progress report of one service.
struct ServiceProgressBuilder<'a> {
    state: &'a State,
    leader_state: &'a LeaderState,
    freshness: Freshness<'a>,
}

/// Returns the task counts for `skep service ls`. They include tasks of older spec versions,
/// because these tasks still run during an update.
#[must_use]
pub fn count_tasks(state: &State, service: &Service) -> TaskCount {
    let running = state.slots(service.id).filter(|(_, tasks)| tasks.iter().any(|it| is_running(state, it))).count();
    TaskCount { desired: desired(state, service), running: to_u32(running) }
}

/// Returns the progress of a service. The field `removed` is set if the service does not exist.
#[must_use]
pub fn service_progress(state: &State, leader_state: &LeaderState, id: ServiceId) -> pb::ServiceProgress {
    let Some(service) = state.service(id) else {
        return pb::ServiceProgress { removed: true, converged: true, ..Default::default() };
    };
    let mut progress =
        job::progress(state, leader_state, service).unwrap_or_else(|| task_progress(state, leader_state, service));
    let has_no_task = progress.slots.iter().all(|slot| slot.state() == pb::TaskState::Shutdown);
    if let Some(error) = hold_reason(state, service).filter(|_| has_no_task) {
        progress.slots =
            vec![pb::SlotProgress { slot: 1, state: pb::TaskState::New.into(), error, ..Default::default() }];
    }
    progress
}

/// Counts a service as converged if its missing replicas only wait for a node. Returns the warning for that.
pub fn accept_absent_replicas(state: &State, service: &Service, progress: &mut pb::ServiceProgress) -> Option<String> {
    if !places::lacks_only_nodes(state, service, progress) {
        return None;
    }
    progress.converged = true;
    let counts = format!("service {} runs {} of {} replicas", service.spec.name, progress.running, progress.desired);
    let away = state.nodes().filter(|node| !node.accepts_tasks() && service.spec.task.placement.allows(node));
    let mut away = Vec::from_iter(away.map(|node| format!("node {} {}", node.description.hostname, node.absence())));
    away.sort();
    if (1..=AWAY_NAMED_MAX).contains(&away.len()) {
        return Some(format!("{counts}, because {}", away.join(" and ")));
    }
    Some(format!(
        "{counts}: {}",
        skep_proto::verdict::service::reasons(progress).into_iter().next().unwrap_or_default()
    ))
}

/// Returns a message if a service of a stack has no tasks because of its `depends_on`.
fn hold_reason(state: &State, service: &Service) -> Option<String> {
    let name = stack_of(&service.spec.labels).filter(|_| !service.removing)?;
    let dependencies = state.stack(name)?.1.dependencies_of(service.id)?;
    let others: Vec<&str> = dependencies.iter().map(|other| other.service.as_str()).collect();
    let is_deploying = state.stack(name)?.1.state() == Some(pb::StackState::Deploying);
    let advice = if is_deploying { "" } else { "; `skep stack deploy` can change that" };
    Some(format!("stack {name} starts this service after {}{advice}", others.join(", ")))
}

/// Returns the progress of a service that is not a job.
fn task_progress(state: &State, leader_state: &LeaderState, service: &Service) -> pb::ServiceProgress {
    let builder = ServiceProgressBuilder::new(state, leader_state, service);
    let mut progress =
        pb::ServiceProgress { spec_version: service.spec_version, removing: service.removing, ..Default::default() };
    for (slot, tasks) in state.slots(service.id) {
        builder.add(slot, &tasks, &mut progress);
    }
    if !service.removing {
        progress.desired = desired(state, service);
        let served = progress.running + progress.done;
        let update = service.update_status.as_ref();
        let stays_up = update.is_some_and(|update| update.state == UpdateState::Completed && update.failure.is_none());
        let is_complete = served == progress.desired || state.is_asleep(service);
        progress.converged = stays_up && is_complete && progress.leftover == 0;
        let goes_on = update.is_some_and(|update| update.replaces && update.state == UpdateState::Updating);
        let failure = update.and_then(|update| update.failure.as_ref()).filter(|_| !goes_on);
        progress.failure = failure.map(|failure| failure_progress(state, failure));
        if let Some(rollback) = service.rollback() {
            progress.rollback = Some(pb::Rollback { from: rollback.from, to: rollback.to, cause: None });
            progress.rollback_cause = rollback.cause.as_ref().map(|cause| failure_progress(state, cause));
        }
        if let Some(update) = update.filter(|update| update.replaces) {
            progress.update = pb::UpdateState::from(update).into();
            progress.update_message.clone_from(&update.message);
            progress.stopped_first = update.stopped_first;
            progress.paused = paused::progress(state, service);
            explain_minimum(state, service, &mut progress);
        }
    }
    progress
}

/// Says that an update keeps old tasks, because other replicas have no node.
fn explain_minimum(state: &State, service: &Service, progress: &mut pb::ServiceProgress) {
    let minimum = service.spec.min_available.in_update(progress.desired);
    if progress.leftover == 0 || minimum == 0 || count_tasks(state, service).running > minimum {
        return;
    }
    let is_unplaced = |slot: &&mut pb::SlotProgress| slot.state() == pb::TaskState::Pending && !slot.error.is_empty();
    if let Some(slot) = progress.slots.iter_mut().find(is_unplaced) {
        slot.error += &format!(" (until then, min_available keeps {minimum} old tasks running)");
    }
}

/// Returns the number of slots that should have a running task.
fn desired(state: &State, service: &Service) -> u32 {
    match (service.removing || state.is_asleep(service), service.spec.mode) {
        (true, _) => 0,
        (false, Mode::Replicated { replicas } | Mode::ReplicatedJob { total_completions: replicas, .. }) => replicas,
        (false, Mode::Global | Mode::GlobalJob) => {
            to_u32(state.nodes().filter(|node| node.accepts_tasks() && state.needs_global_task(service, node)).count())
        }
    }
}

impl<'a> ServiceProgressBuilder<'a> {
    fn new(state: &'a State, leader_state: &'a LeaderState, service: &'a Service) -> Self {
        Self { state, leader_state, freshness: service.freshness() }
    }

    fn add(&self, slot: Slot, tasks: &[&Task], progress: &mut pb::ServiceProgress) {
        let here = || tasks.iter().filter(|task| !is_on_lost_node(self.state, task));
        let runs = here().any(|task| self.runs(task) && has_contact(self.state, task)) && self.is_counted(slot);
        progress.running += u32::from(runs);
        progress.leftover += to_u32(here().filter(|task| self.is_leftover(slot, task)).count());
        let live = tasks.iter().rev().find(|task| task.desired.is_live());
        let ended = tasks.last().filter(|last| self.is_counted(slot) && self.has_ended(last, live));
        progress.ended += u32::from(ended.is_some());
        progress.done += u32::from(ended.is_some_and(|last| last.status.state == TaskState::Complete));
        // Skip slots that no longer belong to the service. This happens after the service was
        // scaled down, or after the slot's node was drained.
        let last = tasks.last().filter(|task| task.desired != DesiredState::Remove && self.is_counted(slot));
        if let (Some(task), true) = (live.or(last), progress.slots.len() < SLOTS_SHOWN_MAX) {
            let mut shown = self.slot_progress(slot, task, tasks);
            if let Some(failure) = self.leader_state.notes.check_failure(task.id) {
                failure.clone_into(&mut shown.error);
            }
            progress.slots.push(shown);
        }
    }

    /// Returns whether the service needs a running task in this slot. Returns false for a global
    /// service's slot on a paused node, even if an old task still runs there.
    fn is_counted(&self, slot: Slot) -> bool {
        match slot {
            Slot::Replica(_) => true,
            Slot::Node(node) => self.state.node(node).is_some_and(|node| node.accepts_tasks()),
        }
    }

    fn runs(&self, task: &Task) -> bool {
        task.desired == DesiredState::Running && task.status.state == TaskState::Running && self.is_current(task)
    }

    /// Returns whether the task still runs but must stop or be replaced. Ignores an outdated global
    /// task on a paused node, because it cannot be replaced until the node accepts tasks again.
    fn is_leftover(&self, slot: Slot, task: &Task) -> bool {
        let state = task.status.state;
        let exists = task.node.is_some() && state >= TaskState::Assigned && !state.is_terminal();
        exists && (!task.desired.is_live() || (!self.is_current(task) && self.is_counted(slot)))
    }

    /// Returns whether the slot's last task has ended and will not be replaced. The orchestrator
    /// stops an ended task and creates its replacement in one transaction. So if no replacement
    /// exists now, none will come.
    fn has_ended(&self, last: &Task, live: Option<&&Task>) -> bool {
        let by_itself = last.status.state.has_ended_by_itself();
        live.is_none() && by_itself && last.desired == DesiredState::Shutdown && self.is_current(last)
    }

    fn is_current(&self, task: &Task) -> bool {
        self.freshness.is_current(task, || node_of(self.state, task))
    }

    /// Explains why a task is not running. Returns the first of these that exists: the task's own
    /// error, the reason why the task waits, or the error of the slot's previous task. The previous
    /// task's error helps in a crash loop, where the newest task often has no error yet.
    fn error<'b>(&'b self, task: &'b Task, slot_tasks: &[&'b Task]) -> (&'b str, pb::TaskErrorCause) {
        let status = self.leader_state.status(task);
        if !status.error.is_empty() || status.state >= TaskState::Running {
            return (&status.error, status.cause);
        }
        let waiting = || self.leader_state.waiting(self.state, task);
        let died = || slot_tasks.iter().rev().find(|t| t.status.state.is_terminal() && self.is_current(t));
        let waiting = if status.state == TaskState::Pending { waiting() } else { node_problem(self.state, task) };
        let explains = |t: &&&Task| !data::has_chosen_since(self.state, t) && !t.status.is_killed_at_stop();
        match waiting {
            Some(reason) => (reason, pb::TaskErrorCause::Unspecified),
            None => died().filter(explains).map(|t| (&*t.status.error, t.status.cause)).unwrap_or_default(),
        }
    }

    /// Returns a message if the update of a slot waits for a node whose daemon is away.
    fn away_reason(&self, newest: &Task, slot_tasks: &[&Task]) -> Option<String> {
        let old = slot_tasks.iter().find(|task| task.is_live() && !self.is_current(task))?;
        let node = if self.runs(newest) {
            self.state.away_router(self.state.service(old.service)?)
        } else {
            self.state.away_obstacle(newest)
        };
        Some(format!("waits for node {}, whose daemon is away", node?.description.hostname))
    }

    /// Returns a message if the update of a slot waits for an image.
    fn fetch_reason(&self, task: &Task) -> Option<String> {
        let service = self.state.service(task.service).filter(|_| task.is_live() && !self.is_current(task))?;
        let mut fetches = self.leader_state.fetches.of(ImageSet::of(service.id, &service.spec.task.container));
        let (node, _) = fetches.find(|(_, supply)| matches!(supply, ImageSupply::Fetching(_)))?;
        Some(format!("runs until node {} has the new image", self.state.node(node)?.description.hostname))
    }

    /// Returns whether a task has no node only because its predecessor has not stopped yet.
    fn awaits_predecessor(&self, task: &Task) -> bool {
        let old = task.replaces.and_then(|id| self.state.task(id)).filter(|_| task.status.state == TaskState::Pending);
        old.is_some_and(|old| old.holds_resources() && places::takes_place_of(self.state, task, old))
    }

    fn slot_progress(&self, slot: Slot, task: &Task, slot_tasks: &[&Task]) -> pb::SlotProgress {
        let status = self.leader_state.status(task);
        let held = wait_reason(self.state, task).or_else(|| placement_reason(self.state, task));
        let held = held.or_else(|| retry_reason(self.state, task).filter(|_| status.error.is_empty()));
        let held = held.or_else(|| self.away_reason(task, slot_tasks)).or_else(|| self.fetch_reason(task));
        let (error, data_wait) = match held {
            Some(reason) => (reason, data_choices(self.state, task)),
            None if self.awaits_predecessor(task) => Default::default(),
            None => {
                let (error, cause) = self.error(task, slot_tasks);
                let is_missing = cause == pb::TaskErrorCause::DataMissing;
                (error.to_owned(), is_missing.then(|| pb::DataWait { has_copy: true, ..Default::default() }))
            }
        };
        let state = pb::TaskState::from(status.state).into();
        pb::SlotProgress { state, error, data_wait, ..slot_place(self.state, slot, task.id, task.node) }
    }
}

/// Returns the progress of a slot with only its task and its node.
fn slot_place(state: &State, slot: Slot, task: TaskId, node: Option<NodeId>) -> pb::SlotProgress {
    pb::SlotProgress {
        slot: if let Slot::Replica(number) = slot { number } else { 0 },
        task: task.to_bytes(),
        node: node.map(NodeId::to_bytes).unwrap_or_default(),
        node_name: node.and_then(|id| state.node(id)).map(|it| it.description.hostname.clone()).unwrap_or_default(),
        ..Default::default()
    }
}

fn failure_progress(state: &State, failure: &TaskFailure) -> pb::SlotProgress {
    let place = slot_place(state, failure.slot, failure.task, failure.node);
    pb::SlotProgress { state: pb::TaskState::Failed.into(), error: failure.reason.clone(), ..place }
}

/// Returns a message if the task is the next try of a rollout that still ignores failures.
fn retry_reason(state: &State, task: &Task) -> Option<String> {
    let delay = task.start_after.filter(|_| task.desired == DesiredState::Ready)?.since(task.meta.created_at);
    let service = state.service(task.service).filter(|it| it.update_status.is_some() && it.may_retry())?;
    let ended = state.task(task.replaces?)?;
    let why = match ended.status.state {
        TaskState::Failed => &*ended.status.error,
        TaskState::Complete => "task: exit code 0",
        _ => return None,
    };
    let (delay, limit) = (delay.as_millis().div_ceil(1000), service.retry_time(ended).as_secs());
    Some(format!("{why}; next try after {delay}s (new tasks are retried for up to {limit}s)"))
}

fn node_of<'a>(state: &'a State, task: &Task) -> Option<&'a Node> {
    task.node.and_then(|node| state.node(node)).map(AsRef::as_ref)
}

/// Returns the problem that the task's node has reported. The node starts no tasks while it has a
/// problem.
fn node_problem<'a>(state: &'a State, task: &Task) -> Option<&'a str> {
    node_of(state, task).map(|node| node.description.trouble.as_str()).filter(|trouble| !trouble.is_empty())
}

/// Returns whether the task's node is connected to the managers. Without a connection, the managers
/// cannot know whether the task runs.
fn has_contact(state: &State, task: &Task) -> bool {
    node_of(state, task).is_some_and(Node::has_contact)
}

/// Returns whether a task should run, and is known to run.
fn is_running(state: &State, task: &Task) -> bool {
    task.desired.is_live() && task.status.state == TaskState::Running && has_contact(state, task)
}

/// Returns whether the node of the task is down or removed. A service can converge even if a task
/// on such a node has not stopped.
fn is_on_lost_node(state: &State, task: &Task) -> bool {
    let down = |node| state.node(node).is_none_or(|node| node.status.state == NodeState::Down);
    task.node.is_some_and(down)
}

/// Converts a count for a reply.
pub fn to_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Returns a message if the task was preempted, or if it must wait for the node where its data is
/// stored.
#[must_use]
pub fn placement_reason(state: &State, task: &Task) -> Option<String> {
    if task.is_preempted {
        return Some("preempted by a task with a higher priority".to_owned());
    }
    let service = state.service(task.service).filter(|_| task.status.state == TaskState::Pending)?;
    super::handover::wait_reason(state, task).or_else(|| Some(data::wait_reason(state, service, task)?.to_string()))
}

/// Returns the choices of a user, if only its data keeps a task from a node.
fn data_choices(state: &State, task: &Task) -> Option<pb::DataWait> {
    let is_pending = task.status.state == TaskState::Pending && !task.is_preempted;
    if !is_pending || wait_reason(state, task).is_some() || super::handover::wait_reason(state, task).is_some() {
        return None;
    }
    data::wait_reason(state, state.service(task.service)?, task)?.choices()
}

/// Returns why the newest task of a slot does not run, or an empty text.
pub(crate) fn slot_reason(state: &State, leader_state: &LeaderState, service: &Service, task: &Task) -> String {
    let tasks: Vec<&Task> = state.slot(service.id, task.slot).collect();
    ServiceProgressBuilder::new(state, leader_state, service).slot_progress(task.slot, task, &tasks).error
}

#[cfg(test)]
mod tests;

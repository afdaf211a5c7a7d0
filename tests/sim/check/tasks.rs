//! Checks the stored tasks.

use std::collections::BTreeSet;

use skep_manager::store::{State, TaskPlacement};
use skep_proto::model::{DesiredState, NodeId, ServiceId, Task, TaskId, TaskState};

use super::super::time::{Micros, SECOND};
use super::{InvariantChecker, Verdict, Violation, violated};

/// Maximum time between creating a plan and committing it. The checker accepts a plan that was
/// correct at most this long ago. For example, a plan adds a second task to a slot because a node
/// is down. The checker accepts this plan even if the node returns before the commit.
const PLAN_AGE_MAX: Micros = 15 * SECOND;

/// The last seen state of a task.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SeenTask {
    state: TaskState,
    pub(super) desired: DesiredState,
    node: Option<NodeId>,
    /// The current version of the task. `version_before` is the previous version. A missing version
    /// is 0.
    version: u64,
    version_before: u64,
}

impl SeenTask {
    /// Returns whether the managers have asked this running task to stop since the previous check.
    /// A preemption does not count.
    fn was_stopped(self, now: &Task) -> bool {
        let is_asked = self.desired.is_live() && now.desired == DesiredState::Shutdown;
        let has_failed = !matches!(now.status.state, TaskState::Running | TaskState::Shutdown);
        is_asked && !now.is_preempted && self.state == TaskState::Running && !has_failed && now.status.error.is_empty()
    }
}

/// Maximum number of stored tasks. It is several times the highest number that was ever seen with
/// 100 nodes.
const TASKS_MAX: usize = 5_000;

/// A loop that creates tasks without end must fail the test. Otherwise every event would become
/// slower, and the test would hang.
pub(super) fn invariant_task_count_is_bounded(state: &State) -> Verdict {
    match state.task_count() {
        count if count > TASKS_MAX => violated("task_count_is_bounded", format!("there are {count} tasks")),
        _ => Ok(()),
    }
}

impl InvariantChecker {
    /// Checks all tasks of a service, and fills two output parameters. `nodes` receives the nodes
    /// of the tasks. `ended` receives the tasks that were just reported as ended by their nodes.
    pub(super) fn check_service(
        &mut self,
        state: &State,
        service: ServiceId,
        nodes: &mut BTreeSet<NodeId>,
        ended: &mut Vec<TaskId>,
    ) -> Verdict {
        if state.service(service).is_some_and(|service| service.rollout().start_first) {
            self.start_first_at.insert(service, self.now);
        }
        let before = self.service_tasks.remove(&service).unwrap_or_default();
        let (mut present, mut stopped) = (BTreeSet::new(), Vec::new());
        for (_, tasks) in state.slots(service) {
            for &task in &tasks {
                present.insert(task.id);
                nodes.extend(task.node);
                let seen = self.tasks.get(&task.id).copied();
                if self.check_task(state, task)? {
                    ended.push(task.id);
                }
                self.record_run(state, task, seen.map(|seen| seen.state));
                stopped.extend(seen.filter(|seen| seen.was_stopped(task)).map(|_| task));
            }
            // In a job, a slot can have one task for each run. So check each run separately.
            let mut tasks = tasks;
            tasks.sort_by_key(|task| task.job_iteration);
            for tasks in tasks.chunk_by(|a, b| a.job_iteration == b.job_iteration) {
                self.invariant_slot_has_one_task_desired_running(tasks)?;
                invariant_slot_has_one_task_being_prepared(tasks)?;
            }
        }
        if let Some((job, status)) = state.service(service).and_then(|job| Some((job, job.job_status.as_ref()?))) {
            self.jobs.check(state, job, status)?;
            stopped.clear();
        }
        if let Some(service) = state.service(service) {
            self.networks.record_service(service);
            self.invariant_update_respects_its_parallelism(state, service, &stopped)?;
            stopped.retain(|task| self.updates.get(&service.id).is_some_and(|slots| slots.is_down(task.slot)));
            self.rollouts.check(state, service, &stopped)?;
        } else {
            self.updates.remove(&service);
        }
        for id in before.difference(&present) {
            nodes.extend(self.tasks.remove(id).and_then(|seen| seen.node));
            self.removed_tasks.insert(*id);
        }
        if !present.is_empty() {
            self.service_tasks.insert(service, present);
        }
        Ok(())
    }

    /// Compares a task with its last seen state. Returns whether the task's node has just reported
    /// it as ended.
    fn check_task(&mut self, state: &State, task: &Task) -> Result<bool, Violation> {
        self.invariant_removed_task_never_returns(task)?;
        let before = self.tasks.get(&task.id).copied();
        if let Some(before) = before {
            invariant_observed_states_never_go_back(task, before)?;
            invariant_desired_states_never_go_back(task, before)?;
            invariant_task_stays_on_its_node(task, before)?;
        }
        if before.is_none() && self.may_be_extra(state, task) {
            self.allowed_extras.insert(task.id);
        }
        let was = before.map_or(TaskState::New, |before| before.state);
        if was < TaskState::Assigned && task.status.state >= TaskState::Assigned {
            self.networks.record_task(state, task);
        }
        if was < TaskState::Running && task.status.running_since.is_some() {
            let verdict = self.volumes.invariant_slot_stays_with_its_volumes(state, task);
            // A node that was frozen starts a replaced task before it hears of that.
            if task.desired.is_live() {
                verdict?;
            }
        }
        let (now, desired) = (task.status.state, task.desired);
        let version = task.meta.version;
        let version_before =
            before.map_or(0, |seen| if seen.version == version { seen.version_before } else { seen.version });
        self.tasks.insert(task.id, SeenTask { state: now, desired, node: task.node, version, version_before });
        let ends = now.is_terminal() && before.is_none_or(|before| !before.state.is_terminal());
        Ok(ends && is_reported_by_node(task))
    }

    /// Returns whether the task may run at the same time as another task of its slot. This is
    /// allowed with `start-first`, during rebalancing, or if the other task's node is unavailable.
    /// A replacement task inherits this permission from the task that it replaces.
    fn may_be_extra(&self, state: &State, task: &Task) -> bool {
        let recent = |at: Option<&Micros>| at.is_some_and(|at| self.now - at <= PLAN_AGE_MAX);
        let starts_first = recent(self.start_first_at.get(&task.service));
        let others = state.slot(task.service, task.slot).filter(|other| other.id != task.id);
        let is_unavailable = |node: NodeId| {
            recent(self.unavailable_at.get(&node)) || state.node(node).is_none_or(|node| node.must_evict_tasks())
        };
        let follows = task.replaces.is_some_and(|before| self.allowed_extras.contains(&before));
        follows || starts_first || task.is_move || others.filter_map(|other| other.node).any(is_unavailable)
    }

    /// The store must refuse a placement if the task has changed since the scheduler read it.
    pub(crate) fn invariant_placement_uses_the_current_task_version(
        &self,
        placed: &[TaskPlacement],
        index: u64,
    ) -> Verdict {
        for TaskPlacement { task, if_version, .. } in placed {
            let Some(seen) = self.tasks.get(task).filter(|seen| seen.version == index) else { continue };
            if seen.version_before != 0 && seen.version_before != *if_version {
                let details =
                    format!("task {task}: planned at version {if_version}, committed at {}", seen.version_before);
                return violated("placement_uses_the_current_task_version", details);
            }
        }
        Ok(())
    }

    /// Task ids are random and never used again. If a removed task came back, it would be started
    /// twice.
    fn invariant_removed_task_never_returns(&self, task: &Task) -> Verdict {
        match self.removed_tasks.contains(&task.id) {
            true => violated("removed_task_never_returns", format!("task {} was removed but exists again", task.id)),
            false => Ok(()),
        }
    }

    /// Two tasks of one slot must not run at the same time, because they could damage their common
    /// data. [`InvariantChecker::may_be_extra`] describes the exceptions.
    fn invariant_slot_has_one_task_desired_running(&self, tasks: &[&Task]) -> Verdict {
        let wanted = tasks.iter().filter(|t| t.desired == DesiredState::Running && !t.status.state.is_terminal());
        for task in wanted.skip(1) {
            if !self.allowed_extras.contains(&task.id) {
                let all: Vec<_> = tasks.iter().map(|t| (t.id, t.desired, t.status.state, t.node)).collect();
                let details = format!("task {} is a second task in {:?}: {all:?}", task.id, task.slot);
                return violated("slot_has_one_task_desired_running", details);
            }
        }
        Ok(())
    }
}

/// Returns whether the final state of a task was reported by its node. If the managers have set the
/// final state themselves, the program may still be running.
fn is_reported_by_node(task: &Task) -> bool {
    let verdict = task.status.state == TaskState::Rejected && &*task.status.message == "placement no longer allowed";
    let has_left = &*task.status.error == "its node has left the swarm";
    task.node.is_some() && (task.status.state != TaskState::Orphaned || has_left) && !verdict
}

/// A slot must not have two tasks whose desired state is READY. Only one of them could start, and
/// the choice would be random.
fn invariant_slot_has_one_task_being_prepared(tasks: &[&Task]) -> Verdict {
    let ready = tasks.iter().filter(|t| t.desired == DesiredState::Ready && !t.status.state.is_terminal());
    match ready.count() {
        0 | 1 => Ok(()),
        more => violated("slot_has_one_task_being_prepared", format!("{more} tasks in {:?}", tasks[0].slot)),
    }
}

/// The observed state of a task must only move forward. Otherwise an ended task would seem to run
/// again.
fn invariant_observed_states_never_go_back(task: &Task, before: SeenTask) -> Verdict {
    let (was, is) = (before.state, task.status.state);
    match is >= was {
        true => Ok(()),
        false => violated("observed_states_never_go_back", format!("task {}: {was:?} to {is:?}", task.id)),
    }
}

/// The desired state of a task must only move forward. For example, after SHUTDOWN it must not
/// return to RUNNING, because the agent may have stopped the task already.
fn invariant_desired_states_never_go_back(task: &Task, before: SeenTask) -> Verdict {
    let (was, is) = (before.desired, task.desired);
    match is >= was {
        true => Ok(()),
        false => violated("desired_states_never_go_back", format!("task {}: {was:?} to {is:?}", task.id)),
    }
}

/// A task must stay on its node. On another node, it would run a second time.
fn invariant_task_stays_on_its_node(task: &Task, before: SeenTask) -> Verdict {
    match before.node {
        Some(was) if task.node != Some(was) => {
            violated("task_stays_on_its_node", format!("task {}: {was} to {:?}", task.id, task.node))
        }
        _ => Ok(()),
    }
}

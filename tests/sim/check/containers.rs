//! Compares the running programs with the state that the managers store.

use std::collections::BTreeMap;

use skep_manager::store::State;
use skep_proto::model::{NodeId, TaskId, TaskState};

use super::super::agent::SimAgent;
use super::super::executor::Phase;
use super::super::time::{Micros, SECOND};
use super::{InvariantChecker, Verdict, violated};

/// Maximum delay until the agent has recorded a task start on disk. If the power fails during this
/// delay, the agent may start the task again. The limit allows for three causes: the agent's
/// deliberate delay (see `write_schedule.rs`), slow or retried writes, and a frozen machine.
const WRITE_DELAY_MAX: Micros = 15 * SECOND;

/// Where and when a task was started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TaskStart {
    node: NodeId,
    at: Micros,
    /// Whether the machine lost power right after the task started. If so, the agent may not have
    /// recorded the start on disk.
    is_forgotten: bool,
}

impl InvariantChecker {
    /// Records the start of a program.
    pub(crate) fn record_start(&mut self, node: NodeId, task: TaskId) -> Verdict {
        self.invariant_task_is_started_only_once(node, task)?;
        self.starts.insert(task, TaskStart { node, at: self.now, is_forgotten: false });
        Ok(())
    }

    /// Records a power cut. After a power cut, the agent may forget recently started tasks and
    /// start them again. A start is recent until [`WRITE_DELAY_MAX`] after the task has passed its
    /// first health check.
    pub(crate) fn record_power_cut(&mut self, agent: &SimAgent) {
        for (task, start) in self.starts.iter_mut().filter(|(_, start)| start.node == agent.node) {
            let healthy_at = agent.executor.healthy.get(task);
            start.is_forgotten |= healthy_at.is_none_or(|at| self.now - start.at.max(*at) <= WRITE_DELAY_MAX);
        }
    }

    /// A task may run only once. A second run would repeat the work, although the restart policy
    /// did not ask for it.
    fn invariant_task_is_started_only_once(&self, node: NodeId, task: TaskId) -> Verdict {
        match self.starts.get(&task) {
            Some(start) if start.node != node => {
                let details = format!("task {task} was started on {} and again on {node}", start.node);
                violated("task_is_started_only_once", details)
            }
            Some(start) if !start.is_forgotten => {
                violated("task_is_started_only_once", format!("task {task} was started twice on {node}"))
            }
            _ => Ok(()),
        }
    }
}

/// In a single-writer service, two tasks of one slot must never run at the same time, not even on
/// different machines.
pub(crate) fn invariant_single_writer_never_runs_twice(agents: &[SimAgent], task: TaskId) -> Verdict {
    let here = agents.iter().find_map(|agent| agent.executor.containers.get(&task)?.single);
    let Some(single) = here else { return Ok(()) };
    for agent in agents {
        for (other, container) in &agent.executor.containers {
            let same = container.single.is_some_and(|it| it.slot == single.slot) && *other != task;
            if same && container.phase == Phase::Running {
                let details =
                    format!("task {task} of {:?} was started while {other} runs on {}", single.slot, agent.node);
                return violated("single_writer_never_runs_twice", details);
            }
        }
    }
    Ok(())
}

/// After a node has reported that a task has ended, the task must not be running. Otherwise the
/// slot would have two running tasks, because the report makes the managers start a replacement.
pub(crate) fn invariant_ended_task_does_not_run(agents: &[SimAgent], state: &State, task: TaskId) -> Verdict {
    let node = state.task(task).and_then(|task| task.node);
    let agent = agents.iter().find(|agent| Some(agent.node) == node);
    let container = agent.and_then(|agent| agent.executor.containers.get(&task));
    match container.map(|container| &container.phase) {
        Some(Phase::Running) => {
            let details = format!("task {task} was reported as ended but runs on {node:?}");
            violated("ended_task_does_not_run", details)
        }
        _ => Ok(()),
    }
}

/// When the managers acknowledge a report, all its task states must already be stored. The agent
/// never resends an acknowledged report, so any unstored state would be lost.
pub(crate) fn invariant_acknowledged_reports_are_stored(
    node: NodeId,
    state: &State,
    acknowledged: &[(TaskId, TaskState)],
) -> Verdict {
    for (id, reported) in acknowledged {
        let stored = state.task(*id).filter(|task| task.node == Some(node));
        if let Some(task) = stored.filter(|task| task.status.state < *reported) {
            let details = format!("task {id} was reported as {reported:?} but is stored as {:?}", task.status.state);
            return violated("acknowledged_reports_are_stored", details);
        }
    }
    Ok(())
}

/// Updates, DNS records and `depends_on` wait until a task is RUNNING. So an agent must not report
/// this state before the health check has passed, not even after an agent restart.
pub(crate) fn invariant_task_runs_only_after_its_health_check(
    healthy: &BTreeMap<TaskId, Micros>,
    reported: &[(TaskId, TaskState)],
) -> Verdict {
    match reported.iter().find(|(task, state)| *state == TaskState::Running && !healthy.contains_key(task)) {
        Some((task, _)) => violated("task_runs_only_after_its_health_check", format!("task {task} is reported")),
        None => Ok(()),
    }
}

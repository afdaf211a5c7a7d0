//! Reports whether a change of a node's availability, such as a drain, is complete. The report
//! lists each task that must still leave the node or start on it, and explains why the task waits.

use std::collections::{BTreeMap, BTreeSet};

use skep_manager_swarm::data::FirstWrites;
use skep_manager_swarm::data::LeftFiles;
use skep_manager_swarm::fit::NodeFit;
use skep_manager_swarm::successors::{ImageNeeds, awaits_node};
use skep_manager_swarm::waits::TaskWaits;
use skep_proto::model::{Availability, DesiredState, Mode, Node, NodeId, NodeState, Service, Slot, Task, TaskState};
use skep_proto::pb;

use super::service_progress::count_tasks;
use super::service_progress::placement_reason;
use skep_manager_state::store::{ImageSupply, LeaderState, State};

/// Maximum number of tasks that are listed in a progress report. Most terminals cannot show more
/// lines. The totals in the report include all tasks.
pub(crate) const MOVES_SHOWN_MAX: usize = 64;

/// A slot that has waited for a node counts as failed after this many failures in a row. A program may fail once or twice
/// until its database is ready.
const FAILURES_MAX: u32 = 3;

/// Returns the progress of a node. A node that does not exist is reported as converged.
#[must_use]
pub(crate) fn node_progress(state: &State, leader_state: &LeaderState, id: NodeId) -> pb::NodeProgress {
    let Some(node) = state.node(id) else {
        return pb::NodeProgress { removed: true, converged: true, ..Default::default() };
    };
    let availability = pb::Availability::from(node.spec.availability).into();
    let mut builder = NodeProgressBuilder {
        state,
        leader_state,
        node,
        progress: pb::NodeProgress { availability, ..Default::default() },
    };
    match node.spec.availability {
        Availability::Drain => builder.add_leaving(),
        Availability::Active => builder.add_arriving(),
        Availability::Pause => {}
    }
    let converged = builder.progress.remaining == 0 && builder.progress.starting == 0;
    let is_drained = converged && node.spec.availability == Availability::Drain;
    let left_files = if is_drained { files_left_on(state, id) } else { Vec::new() };
    pb::NodeProgress { converged, left_files, ..builder.progress }
}

fn files_left_on(state: &State, node: NodeId) -> Vec<String> {
    let services: BTreeSet<_> = state.tasks_on(node).map(|task| task.service).collect();
    let all = services.into_iter().filter_map(|id| state.service(id)).flat_map(|service| state.left_files(service));
    all.filter(|(on, _)| *on == node).map(|(_, sentence)| sentence).take(MOVES_SHOWN_MAX).collect()
}

struct NodeProgressBuilder<'a> {
    state: &'a State,
    leader_state: &'a LeaderState,
    node: &'a Node,
    progress: pb::NodeProgress,
}

impl<'a> NodeProgressBuilder<'a> {
    /// Adds two kinds of tasks to the report: tasks that are still on the drained node, and
    /// replacements on other nodes that are not running yet.
    fn add_leaving(&mut self) {
        let mut tasks: Vec<&Task> = self.state.tasks_on(self.node.id).collect();
        tasks.sort_by_key(|task| (task.service, task.slot, task.meta.created_at));
        let down = self.node.status.state == NodeState::Down;
        let (mut seen, mut supplies) = (BTreeSet::new(), BTreeMap::new());
        for task in tasks {
            self.progress.unconfirmed += u32::from(task.holds_resources() && down);
            if task.holds_resources() && !down {
                self.progress.remaining += 1;
                let why = match supplies.entry(task.service).or_insert_with(|| self.supply(task)) {
                    ImageSupply::Fetching(next) if task.is_live() => {
                        let name = self.state.node(*next).map_or("", |node| &node.description.hostname);
                        format!("runs until node {name} has its image")
                    }
                    ImageSupply::Failed(_, why) if task.is_live() => {
                        self.progress.failed += 1;
                        format!("stays, because {why}")
                    }
                    _ => self.stay_reason(task),
                };
                self.add_move(task, why);
            } else if let Some(next) = self.replacement(task).filter(|next| seen.insert(next.id)) {
                self.add_moved(next);
            }
        }
    }

    fn supply(&self, task: &Task) -> ImageSupply {
        let (fetches, now) = (&self.leader_state.fetches, skep_manager_state::sys::now());
        let service = self.state.service(task.service);
        service.map(|it| ImageNeeds::of(self.state, it, fetches, now).supply(fetches)).unwrap_or_default()
    }

    /// Returns the replacement of a task, if the replacement does not run yet.
    fn replacement(&self, task: &Task) -> Option<&'a Task> {
        let next = self.state.slot(task.service, task.slot).find(|next| next.replaces == Some(task.id))?;
        (next.is_live() && next.status.state < TaskState::Running).then_some(next)
    }

    /// Adds the replacement task `next` to the report. The task that it replaces has already left
    /// the drained node. If no node can run `next`, the drain still counts as complete, because
    /// waiting would not help.
    fn add_moved(&mut self, next: &Task) {
        let ends_by_itself = placement_reason(self.state, next).is_none()
            && self.leader_state.placement_wait(self.state, next)
                == Some(&skep_manager_state::store::PlacementWait::FirstWrites);
        match self.waiting(next) {
            Some(reason) if !ends_by_itself => {
                self.progress.unschedulable += 1;
                let why = placement_reason(self.state, next);
                let why = why.unwrap_or_else(|| format!("has stopped, and waits for a node: {reason}"));
                self.add_move(next, why);
            }
            _ => {
                self.progress.starting += 1;
                self.add_move(next, "has stopped, and does not run elsewhere yet".to_owned());
            }
        }
    }

    /// Returns the reason why the scheduler found no node for the task. Returns `None` if the task
    /// has a node, or if the scheduler has not tried yet.
    fn waiting(&self, task: &Task) -> Option<String> {
        let waits = task.node.is_none();
        let reason = waits.then(|| self.leader_state.waiting(self.state, task)).flatten()?;
        Some(placement_reason(self.state, task).unwrap_or_else(|| reason.to_owned()))
    }

    /// Returns the reason why a task is still on the node.
    fn stay_reason(&self, task: &Task) -> String {
        if let Some(node) = self.state.away_obstacle(task) {
            return format!("waits for node {}, whose daemon is away", node.description.hostname);
        }
        if !task.desired.is_live() {
            return "is being stopped".to_owned();
        }
        let newer: Vec<&Task> =
            self.state.slot(task.service, task.slot).skip_while(|other| other.id != task.id).skip(1).collect();
        let next = newer.iter().rev().find(|next| next.is_live());
        let failed = newer.iter().rev().find(|ended| ended.status.state.is_failure());
        // A service can require a minimum number of running tasks. Report this minimum as a reason
        // only if the replacement is stuck: it has no node, or an earlier replacement has failed.
        // Otherwise the old task stops as soon as its replacement runs.
        let is_held = failed.is_some() || next.is_none_or(|next| next.node.is_none());
        let minimum = if is_held { self.minimum_reason(task) } else { None };
        let failed = failed.map(|ended| format!("its replacement failed: {}", ended.status.error));
        let reasons: Vec<String> =
            failed.into_iter().chain(next.map(|next| self.describe_replacement(next))).chain(minimum).collect();
        if reasons.is_empty() { "waits for its turn".to_owned() } else { reasons.join("; ") }
    }

    fn describe_replacement(&self, next: &Task) -> String {
        let at = next.node.and_then(|node| self.state.node(node));
        match (at, self.waiting(next)) {
            (Some(node), _) => {
                let state = self.leader_state.status(next).state.name();
                format!("its replacement on {} is {state}", node.description.hostname)
            }
            (None, Some(reason)) => format!("its replacement has no node: {reason}"),
            (None, None) => "its replacement waits for a node".to_owned(),
        }
    }

    /// Returns a message if stopping this task would take the service below its minimum number of
    /// running tasks.
    fn minimum_reason(&self, task: &Task) -> Option<String> {
        let service = self.state.service(task.service)?;
        let Mode::Replicated { replicas } = service.spec.mode else { return None };
        let least = service.spec.min_available.of(replicas);
        let running = count_tasks(self.state, service).running;
        let holds = least > 0 && task.status.state == TaskState::Running && running <= least;
        let cause = match self.state.unbound_copy(task) {
            Some(_) => "; a task that may write local files stops first, unless they are a cache",
            _ => "",
        };
        holds.then(|| {
            format!(
                "{} must keep {least} of {replicas} tasks running, and only {running} run{cause}",
                service.spec.name
            )
        })
    }

    /// Reports the tasks that have waited for the node, and do not run yet.
    fn add_arriving(&mut self) {
        if self.node.accepts_tasks() {
            self.add_global_tasks();
        } else {
            self.progress.warnings.push(format!("node {} {}", self.node.description.hostname, self.node.absence()));
        }
        let (state, node) = (self.state, self.node);
        let waiting = state.unassigned().flat_map(|(_, tasks)| tasks).filter(|task| awaits_node(state, task, node));
        let placed =
            state.tasks_on(node.id).filter(|task| task.is_live() && task.holds_resources() && node.has_contact());
        let is_replica = |task: &&Task| {
            let service = state.service(task.service).filter(|it| matches!(it.spec.mode, Mode::Replicated { .. }));
            service.is_some() && task.status.state < TaskState::Running
        };
        for task in waiting.chain(placed).filter(is_replica) {
            let ended = task.replaces.and_then(|id| state.task(id)).filter(|old| old.status.state.is_failure());
            match ended.filter(|_| task.failures.in_a_row >= FAILURES_MAX) {
                Some(ended) => {
                    self.progress.failed += 1;
                    self.add_move(task, format!("keeps failing: {}", ended.status.error));
                }
                None => {
                    self.progress.starting += 1;
                    let why = match self.leader_state.status(task).state {
                        _ if !node.accepts_tasks() => "waits until the node is ready".to_owned(),
                        state => format!("is {}", state.name()),
                    };
                    self.add_move(task, why);
                }
            }
        }
        self.add_given_up();
    }

    /// Reports the replicas that have failed on the node before they ever ran, and get no successor.
    fn add_given_up(&mut self) {
        let state = self.state;
        for task in
            state.tasks_on(self.node.id).filter(|it| it.status.state.is_failure() && it.status.running_since.is_none())
        {
            let is_last = state.slot(task.service, task.slot).last().is_some_and(|last| last.id == task.id);
            let is_job = state.service(task.service).is_none_or(|service| service.spec.mode.is_job());
            if is_last
                && !is_job
                && task.desired == DesiredState::Shutdown
                && task.status.applied_at >= self.node.meta.updated_at
            {
                self.progress.failed += 1;
                self.add_move(task, format!("has failed: {}", task.status.error));
            }
        }
    }

    /// Reports the tasks of global services that are not running on the node yet.
    fn add_global_tasks(&mut self) {
        let wanted = |service: &&std::sync::Arc<Service>| {
            let wants = service.spec.mode == Mode::Global && !service.removing && service.ports_allocated();
            wants && !self.state.is_asleep(service) && self.state.needs_global_task(service, self.node)
        };
        let services: Vec<_> =
            self.state.global_services().filter_map(|id| self.state.service(id)).filter(wanted).cloned().collect();
        for service in services {
            let newest = self.state.slot(service.id, Slot::Node(self.node.id)).last();
            match newest {
                Some(task) if task.status.state == TaskState::Running && task.desired.is_live() => {}
                // Do not wait for this task, because it has ended and will never be replaced. The
                // orchestrator stops and replaces a task in one transaction. So if it wanted to
                // replace this task, the replacement would already exist.
                Some(task) if task.status.state.has_ended_by_itself() => {}
                Some(task) if task.is_live() => {
                    let why = self.waiting(task);
                    self.progress.starting += 1;
                    let state = self.leader_state.status(task).state;
                    self.add_move(task, why.unwrap_or_else(|| format!("is {}", state.name())));
                }
                _ => self.progress.starting += 1,
            }
        }
    }

    fn add_move(&mut self, task: &Task, why: String) {
        if self.progress.moves.len() == MOVES_SHOWN_MAX {
            return;
        }
        let slot = match task.slot {
            Slot::Replica(number) => number,
            Slot::Node(_) => 0,
        };
        let name = self.state.service(task.service).map(|service| service.spec.name.to_string());
        self.progress.moves.push(pb::MoveProgress {
            task: task.id.to_bytes(),
            service_name: name.unwrap_or_default(),
            slot,
            state: pb::TaskState::from(self.leader_state.status(task).state).into(),
            reason: why,
        });
    }
}

#[cfg(test)]
mod tests;

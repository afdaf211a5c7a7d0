//! Checks the state of the cluster after all faults have ended and the cluster has had time to
//! recover.

use skep_manager::data::DataBindings;
use skep_manager::data::NeededData;
use skep_manager::data::is_tied_to_data;
use skep_manager::store::{State, Store};
use skep_proto::model::{
    Availability, DesiredState, Mode, Moment, Node, NodeState, PublishMode, RestartCondition, Revision, Service, Slot,
    Task, TaskState, UpdateState,
};

use super::super::agent::SimAgent;
use super::super::executor::Phase;
use super::{Verdict, jobs, levels, networks, peers, placement, secrets, stacks, violated};

/// The final status of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SlotStatus {
    /// One task runs, and it has the current spec.
    Running,
    /// The last task has ended and must not be restarted.
    Finished,
    /// A task waits because no node can run it.
    Waiting,
    /// The running task has an old spec, because the update is stuck in another slot.
    Outdated,
    /// The slot needs no task.
    Empty,
    /// The orchestrator still has work to do.
    Unfinished,
}

/// Checks all invariants that hold only in a converged cluster. `now` is the leader's time.
pub(crate) fn check_converged(agents: &[SimAgent], store: &Store, now: Moment) -> Verdict {
    let state = store.read();
    levels::invariant_feature_level_is_raised_after_the_upgrade(&state)?;
    invariant_services_match_their_specs(&state)?;
    for status in state.services().filter(|it| !it.removing).filter_map(|it| it.job_status.as_ref()) {
        jobs::invariant_run_ends_at_its_time_limit(status, now)?;
    }
    placement::check_converged(&state, now)?;
    stacks::invariant_deploy_and_removal_end(&state)?;
    for agent in agents {
        invariant_departed_nodes_run_nothing(agent, &state)?;
    }
    for agent in agents.iter().filter(|agent| !agent.has_left) {
        invariant_reachable_nodes_are_ready(agent, &state)?;
        invariant_nodes_run_exactly_their_tasks(agent, &state)?;
        invariant_every_report_is_acknowledged(agent)?;
        networks::invariant_names_answer_only_with_ready_tasks(agent, &state)?;
        networks::invariant_node_keeps_only_its_own_networks(agent, &state)?;
        peers::invariant_nodes_know_each_other_or_neither(agent, agents, &state)?;
        secrets::invariant_following_task_gets_the_newest_version(agent, &state)?;
    }
    invariant_history_is_limited(&state)
}

/// Every service must run as its spec requires, unless this is impossible.
fn invariant_services_match_their_specs(state: &State) -> Verdict {
    const NAME: &str = "services_match_their_specs";
    for service in state.services().filter(|service| !state.is_held_by_stack(service)) {
        if service.removing && waits_for_lost_nodes(state, service) {
            continue;
        }
        if service.removing {
            return violated(NAME, format!("service {} was removed but still exists", service.id));
        }
        if let Some(status) = &service.job_status {
            jobs::invariant_jobs_make_progress(state, service, status)?;
            continue;
        }
        let slots: Vec<(Slot, Vec<&Task>)> = state.slots(service.id).collect();
        let statuses: Vec<(Slot, SlotStatus)> =
            slots.iter().map(|(slot, tasks)| (*slot, slot_status(state, service, tasks))).collect();
        let stuck = is_paused(service)
            || statuses.iter().any(|(_, status)| matches!(status, SlotStatus::Waiting | SlotStatus::Finished));
        invariant_update_ends(service, &statuses)?;
        let is_wrong =
            |status: &SlotStatus| *status == SlotStatus::Unfinished || (*status == SlotStatus::Outdated && !stuck);
        let is_paused_node = |slot: &Slot| matches!(slot, Slot::Node(node) if !accepts_tasks(state, *node));
        if let Some((slot, status)) = statuses.iter().find(|(slot, status)| is_wrong(status) && !is_paused_node(slot)) {
            return violated(
                NAME,
                format!("{slot:?} of {} is {status:?}: {}", service.id, describe_slot(state, service, *slot)),
            );
        }
        let is_filled = |slot: Slot| statuses.iter().any(|(s, status)| *s == slot && *status != SlotStatus::Empty);
        match service.spec.mode {
            Mode::Replicated { replicas } => {
                let filled = statuses.iter().filter(|(_, status)| *status != SlotStatus::Empty).count();
                if u32::try_from(filled) != Ok(replicas) {
                    return violated(
                        NAME,
                        format!("{filled} instead of {replicas} slots of {} are filled", service.id),
                    );
                }
            }
            Mode::Global => {
                let allowed = |node: &Node| service.current().task.placement.allows(node);
                let wanted = state
                    .nodes()
                    .filter(|node| node.accepts_tasks() && placement::allows_global_task(state, service, node));
                if let Some(node) = wanted.map(|node| node.id).find(|node| !is_filled(Slot::Node(*node))) {
                    return violated(NAME, format!("node {node} has no task of {}", service.id));
                }
                let barred =
                    |node: &&std::sync::Arc<Node>| node.spec.availability == Availability::Drain || !allowed(node);
                let has_live_task = |node: &Node| state.slot(service.id, Slot::Node(node.id)).any(Task::is_live);
                if let Some(node) = state.nodes().filter(barred).find(|node| has_live_task(node)) {
                    return violated(NAME, format!("node {} must not run a task of {}", node.id, service.id));
                }
            }
            Mode::ReplicatedJob { .. } | Mode::GlobalJob => {}
        }
    }
    Ok(())
}

/// An update with a deadline must complete or pause. Otherwise the user would wait forever. There
/// is one exception: if `min_available` blocks the update, an operator must act.
fn invariant_update_ends(service: &Service, statuses: &[(Slot, SlotStatus)]) -> Verdict {
    let is_open = service.update_status.as_ref().is_some_and(|it| it.replaces && it.state == UpdateState::Updating);
    let has_short_deadline = service.rollout().deadline < skep_proto::model::rollout::DEADLINE_DEFAULT;
    let needs_operator = service.spec.min_available != skep_proto::model::MinAvailable::default()
        && statuses.iter().any(|(_, status)| *status == SlotStatus::Waiting);
    if is_open && has_short_deadline && !needs_operator {
        return violated("update_ends", format!("{}: {statuses:?}; {:?}", service.id, service.update_status));
    }
    Ok(())
}

/// Returns whether all remaining tasks of a service are on lost nodes. A lost node is down, but has
/// not reported that it left. The managers cannot know whether such a machine is still running.
fn waits_for_lost_nodes(state: &State, service: &Service) -> bool {
    let mut tasks = state.slots(service.id).flat_map(|(_, tasks)| tasks);
    tasks.all(|task| {
        let node = task.node.and_then(|node| state.node(node));
        node.is_some_and(|node| node.status.state == NodeState::Down && !node.has_left())
    })
}

fn newest_task<'a>(tasks: &[&'a Task]) -> Option<&'a Task> {
    tasks.iter().rev().copied().find(|task| task.desired != DesiredState::Remove)
}

fn accepts_tasks(state: &State, node: skep_proto::model::NodeId) -> bool {
    state.node(node).is_some_and(|node| node.accepts_tasks())
}

fn slot_status(state: &State, service: &Service, tasks: &[&Task]) -> SlotStatus {
    let wanted: Vec<&Task> = tasks.iter().copied().filter(|task| task.desired.is_live()).collect();
    match wanted.as_slice() {
        [] => match newest_task(tasks) {
            Some(last) if is_finished(service, last) => SlotStatus::Finished,
            None => SlotStatus::Empty,
            // In a global service, an unneeded slot keeps its ended tasks. In a replicated service,
            // an unneeded slot must disappear.
            Some(last) if last.status.state.is_terminal() && matches!(last.slot, Slot::Node(_)) => SlotStatus::Empty,
            Some(_) => SlotStatus::Unfinished,
        },
        [only] if only.status.state == TaskState::Pending && !has_room(state, service, only) => SlotStatus::Waiting,
        [only] if is_running(only) && is_kept_by_minimum(state, service, only) => SlotStatus::Waiting,
        [only] if !runs_on_available_node(state, only) => SlotStatus::Unfinished,
        [only] if is_current(state, service, only) => SlotStatus::Running,
        // The update has failed in this slot. The new task has ended and is not restarted.
        [_] if newest_task(tasks).is_some_and(|last| !last.desired.is_live() && is_finished(service, last)) => {
            SlotStatus::Finished
        }
        [_] => SlotStatus::Outdated,
        // The old task keeps running while the new task waits to be scheduled. This can happen even
        // on a drained node, if `min_available` forbids stopping the old task first.
        [old, new] if is_running(old) && new.status.state == TaskState::Pending && !has_room(state, service, new) => {
            SlotStatus::Waiting
        }
        _ => SlotStatus::Unfinished,
    }
}

fn runs_on_available_node(state: &State, task: &Task) -> bool {
    let node = task.node.and_then(|node| state.node(node));
    let kept = node.is_some_and(|n| n.status.state != NodeState::Down && n.spec.availability != Availability::Drain);
    is_running(task) && kept
}

/// Returns whether `min_available` keeps a task on its drained node. A single writer or a task with
/// a writable mount must stop before its replacement starts, but `min_available` can forbid this stop.
fn is_kept_by_minimum(state: &State, service: &Service, task: &Task) -> bool {
    let Mode::Replicated { replicas } = service.spec.mode else { return false };
    let node = task.node.and_then(|node| state.node(node));
    let drained = node.is_some_and(|n| n.status.state != NodeState::Down && n.spec.availability == Availability::Drain);
    let revision = service.revisions.get(&task.spec_version);
    let single = revision.is_none_or(|own| own.task.is_single_writer()) || service.current().task.is_single_writer();
    let single = single || revision.into_iter().chain([service.current()]).any(|it| service.moves_stop_first(&it.task));
    let slots: Vec<Vec<&Task>> = state.slots(service.id).map(|(_, tasks)| tasks).collect();
    let finished = |tasks: &&Vec<&Task>| {
        !tasks.iter().any(|task| task.desired.is_live())
            && newest_task(tasks).is_some_and(|last| is_finished(service, last))
    };
    let finished = u32::try_from(slots.iter().filter(finished).count()).unwrap_or(u32::MAX);
    let least = service.spec.min_available.of(replicas.saturating_sub(finished));
    let available = slots.iter().filter(|tasks| tasks.iter().any(|task| is_running(task))).count();
    drained && single && u32::try_from(available).is_ok_and(|available| available <= least)
}

/// Returns whether the update is paused because a new task did not keep running.
pub(super) fn is_paused(service: &Service) -> bool {
    service.update_status.as_ref().is_some_and(|status| status.state == UpdateState::Paused)
}

fn is_running(task: &Task) -> bool {
    task.desired == DesiredState::Running && task.status.state == TaskState::Running
}

fn is_finished(service: &Service, last: &Task) -> bool {
    let policy = &service.current().task.restart;
    let declines = match policy.condition {
        RestartCondition::None => true,
        RestartCondition::OnFailure if last.status.state == TaskState::Complete => true,
        _ => policy.max_attempts.is_some() && (last.spec_version == service.spec_version || is_paused(service)),
    };
    let ended = matches!(last.status.state, TaskState::Complete | TaskState::Failed | TaskState::Rejected);
    ended && declines
}

/// Returns whether the task has the current spec. Outdated placement rules are ignored if the
/// task's node also satisfies the current rules.
pub(super) fn is_current(state: &State, service: &Service, task: &Task) -> bool {
    let current = service.current();
    let Some(revision) = service.revisions.get(&task.spec_version) else { return false };
    let mut moved = Revision::clone(revision);
    moved.task.placement = current.task.placement.clone();
    let node = task.node.and_then(|node| state.node(node));
    revision == current || (moved == **current && node.is_some_and(|node| current.task.placement.allows(node)))
}

/// Returns whether any node can run the task. The check does not use the scheduler or its counters.
pub(super) fn has_room(state: &State, service: &Service, task: &Task) -> bool {
    has_room_on(state, service, task, possible_nodes(state, service, task))
}

/// Returns whether one of these nodes can run the task.
pub(super) fn has_room_on<'a>(
    state: &State,
    service: &Service,
    task: &Task,
    mut nodes: impl Iterator<Item = &'a Node>,
) -> bool {
    let Some(revision) = service.revision_of(task) else { return true };
    nodes.any(|node| fits(state, (service, revision), node, |_| false))
}

/// Returns the candidate nodes for a pending task. If the task is bound to a node, returns only
/// that node. A task with volumes is treated as bound to the node that holds the volumes, even if
/// the spec allows the task to move later.
pub(super) fn possible_nodes<'a>(
    state: &'a State,
    service: &Service,
    task: &Task,
) -> impl Iterator<Item = &'a Node> + use<'a> {
    let only = task.node.or_else(|| state.volume_binding(service, task).map(|binding| binding.node));
    let needs = state.data_needs(service, task, Moment(0));
    let is_possible = move |node: &&Node| only.is_none_or(|only| only == node.id) && needs.lacking(node).is_none();
    state.nodes().map(|node| &**node).filter(is_possible)
}

/// Returns whether a task would fit on a node if all tasks that match `may_stop` were stopped.
pub(super) fn fits(
    state: &State,
    (service, revision): (&Service, &Revision),
    node: &Node,
    may_stop: impl Fn(&Task) -> bool,
) -> bool {
    if !node.accepts_tasks() || !revision.task.placement.allows(node) {
        return false;
    }
    let (mut memory, mut ports) = (revision.task.reservations.memory_bytes, Vec::new());
    for task in state.tasks_on(node.id).filter(|task| task.holds_resources() && !may_stop(task)) {
        let revision = state.service(task.service).and_then(|service| service.revisions.get(&task.spec_version));
        let Some(revision) = revision else { continue };
        memory += revision.task.reservations.memory_bytes;
        ports.extend(revision.ports.iter().filter(|port| port.mode == PublishMode::Host).map(|port| port.published));
    }
    let wanted = revision.ports.iter().filter(|port| port.mode == PublishMode::Host);
    memory <= node.description.resources.memory_bytes
        && wanted.map(|port| port.published).all(|port| !ports.contains(&port))
        && placement::accepts_neighbors(state, (service, revision), &placement::services_on(state, node.id))
}

fn describe_slot(state: &State, service: &Service, slot: Slot) -> String {
    let line = |task: &Task| {
        let (desired, status) = (task.desired, &task.status);
        let node = task.node.and_then(|node| state.node(node));
        let node = node.map(|node| (node.id, node.status.state, node.spec.availability));
        format!("{} v{} {desired:?} {:?} {:?} on {node:?}", task.id, task.spec_version, status.state, status.message)
    };
    let tasks: Vec<String> = state.slot(service.id, slot).map(line).collect();
    format!("{tasks:?}; spec v{} {:?}", service.spec_version, service.update_status)
}

/// A node must be ready if its agent can reach the leader. Otherwise its tasks are moved
/// unnecessarily.
fn invariant_reachable_nodes_are_ready(agent: &SimAgent, state: &State) -> Verdict {
    let known = state.node(agent.node).map(|node| node.status.state);
    match known {
        None | Some(NodeState::Ready) => Ok(()),
        Some(other) => violated("reachable_nodes_are_ready", format!("node {} is {other:?}", agent.node)),
    }
}

/// A node that has left the cluster must not run any task. The node reported all its tasks as
/// ended, so the managers have already started replacements.
fn invariant_departed_nodes_run_nothing(agent: &SimAgent, state: &State) -> Verdict {
    let was_heard = state.node(agent.node).is_some_and(|node| node.has_left());
    let runs = agent.executor.containers.iter().find(|(_, container)| container.phase == Phase::Running);
    match runs {
        Some((task, _)) if was_heard => {
            violated("departed_nodes_run_nothing", format!("task {task} runs on {}", agent.node))
        }
        _ => Ok(()),
    }
}

/// Each running program must belong to a task, or it would run forever. Each task that is stored as
/// running must really run, or there would be an unnoticed outage.
fn invariant_nodes_run_exactly_their_tasks(agent: &SimAgent, state: &State) -> Verdict {
    const NAME: &str = "nodes_run_exactly_their_tasks";
    let is_known = state.node(agent.node).is_some();
    if !is_known && !agent.has_left {
        return violated(NAME, format!("node {} was removed but does not know it", agent.node));
    }
    for (id, container) in &agent.executor.containers {
        let task = state.task(*id).filter(|task| is_known && task.node == Some(agent.node));
        let Some(task) = task else {
            return violated(
                NAME,
                format!("node {} has a container of task {id}, which does not belong to it", agent.node),
            );
        };
        if container.phase == Phase::Running && task.status.state != TaskState::Running {
            let status = &task.status;
            return violated(
                NAME,
                format!("task {id} runs on {} but is stored as {:?} {}", agent.node, status.state, status.message),
            );
        }
    }
    let reported = state.tasks_on(agent.node).filter(|task| task.status.state == TaskState::Running);
    for task in reported {
        let container = agent.executor.containers.get(&task.id);
        if container.is_none_or(|container| container.phase != Phase::Running) {
            return violated(NAME, format!("task {} is stored as running on {} but does not run", task.id, agent.node));
        }
    }
    Ok(())
}

/// The agent must have written its task list, and the managers must have acknowledged all reports.
/// Otherwise the agent would wait forever.
fn invariant_every_report_is_acknowledged(agent: &SimAgent) -> Verdict {
    let Some(daemon) = &agent.daemon else { return Ok(()) };
    let machine = &daemon.machine;
    let quiet = machine.reporter().is_quiet() && machine.writes().is_clean() && machine.session().is_open();
    if quiet { Ok(()) } else { violated("every_report_is_acknowledged", format!("node {}", agent.node)) }
}

/// The task history must be limited. Otherwise a service that fails for a month fills the memory of
/// the managers.
fn invariant_history_is_limited(state: &State) -> Verdict {
    let limit = state.cluster().map_or(5, |cluster| cluster.spec.task_history_limit);
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    for service in state.services() {
        // For a job, the history limit applies to each run. In addition, each run keeps its
        // successful task.
        let runs = service.job_status.as_ref().map(|status| status.runs.len());
        let limit = runs.map_or(limit, |runs| limit.saturating_add(2).saturating_mul(runs));
        for (slot, tasks) in state.slots(service.id) {
            let over = |task: &&Task| !task.desired.is_live() && task.status.state.is_terminal();
            let live = tasks.len() - tasks.iter().copied().filter(|task| over(task)).count();
            // A task on a node that is down may still run, so it does not count as history.
            let off = |task: &&&Task| {
                let node = task.node.and_then(|node| state.node(node));
                task.holds_resources() && node.is_some_and(|node| node.status.state == NodeState::Down)
            };
            let kept =
                tasks.len() - tasks.iter().filter(|task| task.desired == DesiredState::Remove).filter(off).count();
            // A slot may keep one task beyond the limit in three cases. A finished slot keeps its
            // last task. During an update, a slot keeps its old task in case the update fails. An
            // unscheduled slot with volumes keeps its last task, which records the node that has
            // the volumes.
            let is_open = service.update_status.as_ref().is_some_and(|status| status.state != UpdateState::Completed);
            let is_finished = newest_task(&tasks).is_some_and(|last| !last.desired.is_live());
            let waits_for_volumes = is_tied_to_data(service, service.current())
                && tasks.iter().any(|task| task.desired.is_live() && task.node.is_none());
            let record = usize::from(is_open) + usize::from(is_finished) + usize::from(waits_for_volumes);
            if kept > limit.max(live + record) {
                let details =
                    format!("{kept} tasks in {slot:?} of {}: {}", service.id, describe_slot(state, service, slot));
                return violated("history_is_limited", details);
            }
        }
    }
    Ok(())
}

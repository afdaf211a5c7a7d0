//! RPCs for tasks and logs.

use skep_manager_platform::history::LogSelection;
use skep_manager_swarm::waits::TaskWaits;
use std::cmp::Reverse;
use std::collections::BTreeSet;

use skep_common::label::has_label;
use skep_proto::model::{NodeId, Service, ServiceId, Task, TaskId, TaskState};
use skep_proto::pb;

use super::control::{PAGE_MAX, ReplyStream, stream_entries};
use crate::api::service_progress::placement_reason;
use crate::api::single_writer::wait_reason;
use crate::api::{ApiError, lookup, rollout};
use skep_manager_state::store::{LeaderState, State, StoreView};

pub(super) fn list(store: &StoreView, request: &pb::ListTasksRequest) -> Result<ReplyStream<pb::TaskEntry>, ApiError> {
    let ids = {
        let state = store.read();
        page(&state, requested_tasks(&state, request)?, request)
    };
    let convert = if request.with_spec { listed_entry_with_spec } else { entry };
    Ok(stream_entries(store.clone(), &ids, PAGE_MAX, convert))
}

pub(super) fn get(store: &StoreView, word: &str) -> Result<pb::TaskEntry, ApiError> {
    let state = store.read();
    let id = lookup::task(&state, word)?.id;
    Ok(entry_with_spec(&state, &store.leader_state(), id).ok_or_else(|| lookup::not_found("task", &id))?)
}

/// Finds the services and tasks whose logs are requested. Each name or id is first looked up as
/// a service, and then as a task.
pub(super) fn select_logs(store: &StoreView, request: pb::ServiceLogsRequest) -> Result<LogSelection, ApiError> {
    let state = store.read();
    let options = request.options.unwrap_or_default().with_defaults();
    let mut selection = LogSelection { services: Vec::new(), tasks: Vec::new(), options };
    for word in &request.refs {
        match lookup::service(&state, word) {
            Ok(service) => selection.services.push(service.id),
            Err(no_service) => match lookup::task(&state, word) {
                Ok(task) => selection.tasks.push(task.id),
                Err(_) => return Err(no_service.into()),
            },
        }
    }
    Ok(selection)
}

/// Returns the tasks of the requested services and nodes. If the request contains both services and
/// nodes, a task must match both filters.
fn requested_tasks(state: &State, request: &pb::ListTasksRequest) -> Result<Vec<TaskId>, ApiError> {
    let services: Result<BTreeSet<ServiceId>, _> =
        request.services.iter().map(|word| lookup::service(state, word).map(|service| service.id)).collect();
    let nodes: Result<BTreeSet<NodeId>, _> =
        request.nodes.iter().map(|word| lookup::node(state, word).map(|node| node.id)).collect();
    let (services, nodes) = (services?, nodes?);
    let on_node = |task: &&Task| nodes.is_empty() || task.node.is_some_and(|node| nodes.contains(&node));
    if services.is_empty() && request.service_labels.is_empty() && !request.only_current {
        return Ok(match nodes.is_empty() {
            true => state.tasks().map(|task| task.id).collect(),
            false => nodes.iter().flat_map(|&node| state.tasks_on(node)).map(|task| task.id).collect(),
        });
    }
    let named = services.iter().filter_map(|&id| state.service(id));
    let all = services.is_empty().then(|| state.services()).into_iter().flatten();
    let mut ids = Vec::new();
    for service in named.chain(all).filter(|service| has_labels(service, &request.service_labels)) {
        let freshness = service.freshness();
        let is_current = |task: &Task| match &service.job_status {
            Some(job) => job.runs.last().is_some_and(|run| run.iteration == task.job_iteration),
            None => freshness.is_current(task, || state.node(task.node?).map(AsRef::as_ref)),
        };
        let tasks = state.slots(service.id).flat_map(|(_, tasks)| tasks).filter(on_node);
        ids.extend(tasks.filter(|task| !request.only_current || is_current(task)).map(|task| task.id));
    }
    Ok(ids)
}

/// Applies the conditions on the state of the tasks, and then the limit.
fn page(state: &State, ids: Vec<TaskId>, request: &pb::ListTasksRequest) -> Vec<TaskId> {
    if !request.only_live && !request.only_failed && request.limit == 0 {
        return ids;
    }
    let has_failed = |task: &Task| matches!(task.status.state, TaskState::Failed | TaskState::Rejected);
    let tasks = ids.into_iter().filter_map(|id| state.task(id));
    let tasks =
        tasks.filter(|task| (!request.only_live || task.is_live()) && (!request.only_failed || has_failed(task)));
    if request.limit == 0 {
        return tasks.map(|task| task.id).collect();
    }
    let rank = |task: &Task| {
        let has_contact = task.node.and_then(|node| state.node(node)).is_some_and(|node| node.has_contact());
        let ended = (!task.is_live()).then_some(Reverse(task.meta.created_at));
        let service = state.service(task.service).map(|service| service.spec.name.as_str());
        (ended, has_contact && task.status.state == TaskState::Running, service, task.slot, task.id)
    };
    let mut ranks: Vec<_> = tasks.map(rank).collect();
    let end = request.offset.saturating_add(request.limit) as usize;
    if end < ranks.len() {
        ranks.select_nth_unstable(end);
        ranks.truncate(end);
    }
    ranks.sort_unstable();
    ranks.into_iter().skip(request.offset as usize).map(|(.., id)| id).collect()
}

/// Returns whether the service has all these labels. A label without `=` matches any value.
fn has_labels(service: &Service, wanted: &[String]) -> bool {
    wanted.iter().all(|label| has_label(&service.spec.labels, label))
}

/// Returns a task's list entry, or `None` if the task has ended and its service is removed. Such
/// tasks are hidden because they can make `docker stack rm --detach=false` hang. That command polls
/// the task list, and increments a counter for each response that contains an ended task. It exits
/// when the counter equals the number of listed tasks. So it never exits once the counter exceeds
/// that number.
fn listed_entry_with_spec(state: &State, leader_state: &LeaderState, id: TaskId) -> Option<pb::TaskEntry> {
    let task = state.task(id)?;
    let is_removed = state.service(task.service).is_none_or(|service| service.removing);
    if is_removed && task.status.state.is_terminal() { None } else { entry_with_spec(state, leader_state, id) }
}

fn entry_with_spec(state: &State, leader_state: &LeaderState, id: TaskId) -> Option<pb::TaskEntry> {
    let task = state.task(id)?;
    let revision = state.service(task.service).and_then(|service| service.revision_of(task));
    Some(pb::TaskEntry { spec: revision.map(|revision| (&revision.task).into()), ..entry(state, leader_state, id)? })
}

fn entry(state: &State, leader_state: &LeaderState, id: TaskId) -> Option<pb::TaskEntry> {
    let task = state.task(id)?;
    let service = state.service(task.service);
    let node = task.node.and_then(|id| state.node(id));
    let lost = node.filter(|node| !node.has_contact()).map(|node| &node.status);
    let revision = service.and_then(|service| service.revision_of(task));
    Some(pb::TaskEntry {
        task: Some(with_newest_status(state, task, leader_state)),
        service_name: service.map(|service| service.spec.name.to_string()).unwrap_or_default(),
        node_name: node.map(|node| node.description.hostname.clone()).unwrap_or_default(),
        image: revision.map(|revision| revision.task.container.image.clone()).unwrap_or_default(),
        ports: revision.iter().flat_map(|revision| &revision.ports).map(Into::into).collect(),
        next_step: rollout::next_step(state, task, skep_manager_state::sys::now()).unwrap_or_default(),
        node_down: lost.is_some(),
        node_down_since: lost.map_or(0, |status| status.since.0),
        node_down_reason: lost.map(|status| status.message.clone()).unwrap_or_default(),
        spec: None,
    })
}

/// Returns the task with its newest status. If the task is waiting, the status explains why.
fn with_newest_status(state: &State, task: &Task, leader_state: &LeaderState) -> pb::Task {
    let node = task.node.and_then(|node| state.node(node));
    let mut status = pb::TaskStatus::from(leader_state.status(task));
    let on_its_way = task.desired.is_live() && task.status.state < TaskState::Running;
    if status.error.is_empty() {
        status.error = placement_reason(state, task).unwrap_or_default();
    } else if let Some(cause) = placement_reason(state, task).filter(|_| task.is_preempted) {
        status.error = format!("{cause}; {}", status.error);
    }
    if on_its_way && status.error.is_empty() {
        let trouble =
            node.filter(|_| task.status.state > TaskState::Pending).map(|node| node.description.trouble.as_str());
        let waiting = || leader_state.waiting(state, task).unwrap_or_default();
        status.error = trouble.unwrap_or_else(waiting).to_owned();
    }
    if status.error.is_empty() {
        status.error = wait_reason(state, task).unwrap_or_default();
    }
    let waits = task.desired.is_live() && !status.error.is_empty() && task.status.state < TaskState::Running;
    let service = state.service(task.service).filter(|_| waits);
    if let Some(note) = service.and_then(|it| leader_state.recovery(it.spec.name.as_str())) {
        let rest = if note.stage() == pb::RecoveryStage::Held { &status.error } else { &note.advice };
        status.error = format!("{}; {rest}", note.text);
    }
    pb::Task { status: Some(status), ..pb::Task::from(task) }
}

#[cfg(test)]
mod tests {
    use skep_proto::model::Slot;

    use super::*;
    use crate::fixture::{World, replicated};

    #[test]
    fn docker_task_list_hides_ended_tasks_of_removed_services() {
        let mut world = World::new(1);
        let service = world.create(replicated(2));
        let tasks = [1, 2].map(|slot| world.task(service, Slot::Replica(slot)));
        world.place();
        world.run_agents();
        world.report(tasks[0], TaskState::Failed);
        let listed =
            |world: &World| tasks.map(|id| listed_entry_with_spec(&world.state, &LeaderState::default(), id).is_some());
        assert_eq!(listed(&world), [true, true]);
        world.remove(service);
        assert_eq!(listed(&world), [false, true]);
    }
}

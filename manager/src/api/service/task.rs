//! RPCs for tasks and logs.

use std::collections::BTreeSet;

use skep_proto::model::{NodeId, ServiceId, Task, TaskId, TaskState};
use skep_proto::pb;
use tonic::Status;

use super::control::{ControlService, LogSelection, PAGE_MAX, ReplyStream, stream_entries};
use crate::api::single_writer::wait_reason;
use crate::api::{ApiError, lookup, rollout};
use crate::store::{LeaderState, State};

impl ControlService {
    pub(super) fn tasks(&self, request: &pb::ListTasksRequest) -> Result<ReplyStream<pb::TaskEntry>, ApiError> {
        let ids = requested_tasks(&self.store.read(), request)?;
        Ok(stream_entries(self.store.clone(), &ids, PAGE_MAX, entry))
    }

    pub(super) fn task(&self, word: &str) -> Result<pb::TaskEntry, ApiError> {
        let state = self.store.read();
        let id = lookup::task(&state, word)?.id;
        Ok(entry(&state, &self.store.leader_state(), id).ok_or_else(|| lookup::not_found("task", &id))?)
    }

    pub(super) fn read_logs(
        &self,
        request: pb::ServiceLogsRequest,
    ) -> Result<ReplyStream<pb::ServiceLogsReply>, Status> {
        (self.logs)(self.select(request)?)
    }

    /// Finds the services and tasks whose logs are requested. Each word of the user is first looked
    /// up as a service, and then as a task.
    fn select(&self, request: pb::ServiceLogsRequest) -> Result<LogSelection, ApiError> {
        let state = self.store.read();
        let options = request.options.unwrap_or_default();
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
}

/// Returns the tasks of the requested services and nodes. If the request names both services and
/// nodes, only the tasks that belong to one of these services and run on one of these nodes are
/// returned.
fn requested_tasks(state: &State, request: &pb::ListTasksRequest) -> Result<Vec<TaskId>, ApiError> {
    let services: Result<BTreeSet<ServiceId>, _> =
        request.services.iter().map(|word| lookup::service(state, word).map(|service| service.id)).collect();
    let nodes: Result<BTreeSet<NodeId>, _> =
        request.nodes.iter().map(|word| lookup::node(state, word).map(|node| node.id)).collect();
    let (services, nodes) = (services?, nodes?);
    let on_node = |task: &&Task| nodes.is_empty() || task.node.is_some_and(|node| nodes.contains(&node));
    let ids = |tasks: &mut dyn Iterator<Item = &Task>| tasks.filter(on_node).map(|task| task.id).collect();
    Ok(match (services.is_empty(), nodes.is_empty()) {
        (true, true) => ids(&mut state.tasks()),
        (true, false) => ids(&mut nodes.iter().flat_map(|&node| state.tasks_on(node))),
        (false, _) => ids(&mut services.iter().flat_map(|&id| state.slots(id)).flat_map(|(_, tasks)| tasks)),
    })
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
        next_step: rollout::next_step(state, task, crate::sys::now()).unwrap_or_default(),
        node_down: lost.is_some(),
        node_down_since: lost.map_or(0, |status| status.since.0),
        node_down_reason: lost.map(|status| status.message.clone()).unwrap_or_default(),
    })
}

/// Returns the task with its newest status. If the task waits, the status contains the reason.
fn with_newest_status(state: &State, task: &Task, leader_state: &LeaderState) -> pb::Task {
    let node = task.node.and_then(|node| state.node(node));
    let mut status = pb::TaskStatus::from(leader_state.status(task));
    let on_its_way = task.desired.is_live() && task.status.state < TaskState::Running;
    if on_its_way && status.error.is_empty() {
        let trouble = node.map(|node| node.description.trouble.as_str());
        let waiting = || leader_state.waiting(task.service, task.spec_version).unwrap_or_default();
        status.error = trouble.unwrap_or_else(waiting).to_owned();
    }
    if status.error.is_empty() {
        status.error = wait_reason(state, task).unwrap_or_default();
    }
    pb::Task { status: Some(status), ..pb::Task::from(task) }
}

//! Explains why one task waits or has stopped. Covers only reasons that do not apply to the whole
//! service.

use skep_proto::model::{Availability, NodeState, Task, TaskState};

use crate::store::State;

/// Returns a message if the task was preempted, or if it waits for the node that has its volumes.
#[must_use]
pub fn placement_reason(state: &State, task: &Task) -> Option<String> {
    if task.is_preempted {
        return Some("preempted by a task with a higher priority".to_owned());
    }
    let service = state.service(task.service).filter(|_| task.status.state == TaskState::Pending)?;
    let binding = state.volume_binding(service, task)?;
    let placement = &service.revision_of(task)?.task.placement;
    let node = state.node(binding.node);
    let why = match node {
        None => "was removed",
        Some(node) if node.status.state == NodeState::Down => "is down",
        Some(node) if node.spec.availability == Availability::Drain => "is drained",
        Some(node) if !placement.allows(node) => "does not satisfy the constraints",
        Some(_) => return None,
    };
    let name = node.map_or_else(|| binding.node.to_string(), |node| node.description.hostname.clone());
    let remedy = match placement.volume_move_after {
        Some(after) => format!("after {}s, it starts with empty volumes on any suitable node", after.as_secs()),
        None => {
            "to start with empty volumes on another node, update the service with --volume-move after=0s".to_owned()
        }
    };
    Some(format!("waits for node {name}, which has the volumes of this slot and {why}; {remedy}"))
}

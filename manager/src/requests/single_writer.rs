//! Rules for services with single-writer tasks. Two tasks of such a service must never run at the
//! same time in one slot.

use skep_proto::model::{DesiredState, Node, NodeId, NodeRole, NodeState, Task};

use super::error::ApiError;
use crate::data::explain::bound_data;
use crate::store::State;

/// Returns a message if a task is ready to start but must wait for an older task in its slot. The
/// task waits if the older task's node is down, because the older task may still run there.
#[must_use]
pub fn wait_reason(state: &State, task: &Task) -> Option<String> {
    if task.desired != DesiredState::Ready {
        return None;
    }
    let others =
        state.slot(task.service, task.slot).filter(|other| other.id != task.id && may_still_write(state, other));
    let lost = others.filter_map(|other| state.node(other.node?)).find(|node| node.status.state == NodeState::Down);
    lost.map(|node| {
        let name = &node.description.hostname;
        format!("waits, because the old task may still run on node {name}, which is down")
    })
}

/// Returns the number of single-writer tasks that may still run on the node.
#[must_use]
pub fn count_single_writers(state: &State, node: NodeId) -> usize {
    state.tasks_on(node).filter(|task| may_still_write(state, task)).count()
}

/// Checks whether a node may be removed.
///
/// Without `force`, the node must be down and have no files of a service, and all its single-writer tasks must have stopped.
/// Otherwise the node's containers could keep running while their replacements start on other
/// nodes. With `force`, the operator confirms that the machine is powered off. That cannot be true
/// for a node that is still connected. So even `force` does not remove a connected node that has
/// single-writer tasks.
///
/// A manager can be removed only if it is down, and only with `force`. The caller must also check
/// that the remaining managers keep a quorum.
///
/// # Errors
/// If the node must not be removed. The error contains the reason.
pub fn check_removal(state: &State, node: &Node, force: bool) -> Result<(), ApiError> {
    if node.role == NodeRole::Manager && !(force && node.status.state == NodeState::Down) {
        return Err(ApiError::RemoveManager { node: node.id });
    }
    let (is_down, count) = (node.status.state == NodeState::Down, count_single_writers(state, node.id));
    match (is_down, force) {
        (false, false) => Err(ApiError::NotDown { node: node.id, state: node.status.state }),
        (true, false) if count > 0 => Err(ApiError::SingleWriters { node: node.id, count }),
        (false, true) if count > 0 => Err(ApiError::LiveSingleWriters { node: node.id, count }),
        (true, false) => check_data(state, node).and_then(|()| check_snapshots(state, node)),
        _ => Ok(()),
    }
}

/// Refuses to remove the only node with the files of a service.
fn check_data(state: &State, node: &Node) -> Result<(), ApiError> {
    let loose = state.loose_copies_on(node.id);
    let data = bound_data(state.claims_bound_to(node.id).into_iter().filter(|claim| claim.is_filled()).chain(&loose))
        .join(", ");
    if data.is_empty() { Ok(()) } else { Err(ApiError::NodeHasData { name: node.description.hostname.clone(), data }) }
}

/// Refuses to remove the holder of a volume's snapshots, unless it has left and cannot pass them on.
fn check_snapshots(state: &State, node: &Node) -> Result<(), ApiError> {
    let id = node.id.to_bytes();
    let mut records = state.volume_backups();
    let held = records.find(|it| it.repositories.iter().any(|it| it.holder == id || it.former_holders.contains(&id)));
    let Some(record) = held.filter(|_| !node.has_left()) else { return Ok(()) };
    Err(ApiError::NodeHasSnapshots { name: node.description.hostname.clone(), volume: record.volume.clone() })
}

/// Returns whether the task may still be running and is a single writer (must never run twice).
fn may_still_write(state: &State, task: &Task) -> bool {
    task.holds_resources() && state.service(task.service).is_some_and(|service| service.is_single_writer(task))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use skep_proto::model::{OnDisconnect, Slot, TaskState};

    use super::*;
    use crate::fixture::{World, node_id, pending, replicated};

    #[test]
    fn manager_cannot_be_removed_while_it_is_running() {
        let mut world = World::new(1);
        world.edit_node(1, |node| node.role = NodeRole::Manager);
        let may =
            |world: &World, force| check_removal(&world.state, world.state.node(node_id(1)).unwrap(), force).is_ok();
        assert!(!may(&world, false) && !may(&world, true));
        world.set_node_state(1, NodeState::Down);
        assert!(!may(&world, false) && may(&world, true));
    }

    #[test]
    fn blocked_single_writer_task_reports_which_node_is_down() {
        let mut world = World::new(2);
        let mut spec = replicated(1);
        spec.task.on_disconnect = OnDisconnect::StopAfter(Duration::from_secs(30));
        let service = world.create(spec);
        let old = world.task(service, Slot::Replica(1));
        world.place();
        world.report(old, TaskState::Running);
        assert_eq!(
            (count_single_writers(&world.state, node_id(1)), count_single_writers(&world.state, node_id(2))),
            (1, 0)
        );
        let mut next = pending(9, service, Slot::Replica(1));
        next.desired = DesiredState::Ready;
        world.apply(vec![crate::store::Change::CreateTask(Box::new(next.clone()))]);
        assert_eq!(wait_reason(&world.state, &next), None, "the old node is up and will report the end of its task");
        world.set_node_state(1, NodeState::Down);
        assert!(wait_reason(&world.state, &next).is_some_and(|text| text.contains("node n1, which is down")));
        world.report_by_manager(old, TaskState::Orphaned);
        assert_eq!((wait_reason(&world.state, &next), count_single_writers(&world.state, node_id(1))), (None, 0));
    }
}

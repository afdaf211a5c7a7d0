//! Rules for services with single-writer tasks. Two tasks of such a service must never run at the
//! same time in one slot.

use crate::data::SharedDatabases;
use skep_proto::model::{DesiredState, NodeId, NodeState, Task};

use skep_manager_state::store::State;

/// Returns a message if a task is ready to start but must wait for an older task in its slot. The
/// task waits if the older task's node is down, because the older task may still run there.
#[must_use]
pub fn wait_reason(state: &State, task: &Task) -> Option<String> {
    if task.desired != DesiredState::Ready {
        return None;
    }
    let others =
        state.slot(task.service, task.slot).filter(|other| other.id != task.id && may_still_write(state, other));
    let mut placed = others.filter_map(|other| Some((other, state.node(other.node?)?)));
    let (old, node) = placed.find(|(_, node)| node.status.state == NodeState::Down)?;
    let name = node.description.hostname.escape_debug();
    let reason = format!("waits, because the old task may still run on node {name}, which is down");
    Some(match state.writes_shared_database(old) {
        true => format!("{reason}; start the node, or turn its machine off and run `skep node recover {name}`"),
        false => reason,
    })
}

/// Returns the number of single-writer tasks that may still run on the node.
#[must_use]
pub fn count_single_writers(state: &State, node: NodeId) -> usize {
    state.tasks_on(node).filter(|task| may_still_write(state, task)).count()
}

/// Returns whether the task may still be running and is a single writer (must never run twice).
fn may_still_write(state: &State, task: &Task) -> bool {
    task.holds_resources() && state.is_single_writer(task)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use skep_proto::model::{OnDisconnect, Slot, TaskState};

    use super::*;
    use crate::fixture::{World, node_id, pending, replicated};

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
        world.apply(vec![skep_manager_state::store::Change::CreateTask(Box::new(next.clone()))]);
        assert_eq!(wait_reason(&world.state, &next), None, "the old node is up and will report the end of its task");
        world.set_node_state(1, NodeState::Down);
        assert!(wait_reason(&world.state, &next).is_some_and(|text| text.contains("node n1, which is down")));
        world.report_by_manager(old, TaskState::Orphaned);
        assert_eq!((wait_reason(&world.state, &next), count_single_writers(&world.state, node_id(1))), (None, 0));
    }
}

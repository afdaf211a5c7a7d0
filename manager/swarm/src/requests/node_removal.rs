//! Decides whether a node may be removed from the swarm.

use skep_proto::model::backup::NODES;
use skep_proto::model::{Node, NodeId, NodeRole, NodeState};
use skep_proto::pb;

use super::error::ApiError;
use super::single_writer::count_single_writers;
use crate::data::DataIdentities;
use crate::data::explain::bound_data;
use skep_manager_state::store::State;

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
    let data = bound_data(state.claims_bound_to(node.id).into_iter().filter(|claim| claim.is_filled())).join(", ");
    if data.is_empty() { Ok(()) } else { Err(ApiError::NodeHasData { name: node.description.hostname.clone(), data }) }
}

/// Refuses to remove the holder of a volume's snapshots, unless it has left and cannot pass them on.
fn check_snapshots(state: &State, node: &Node) -> Result<(), ApiError> {
    let id = node.id.to_bytes();
    let mut records = state.volume_backups();
    // The automatic target keeps a node only for data whose own node is gone, too.
    let counts = |record: &pb::VolumeBackup, status: &pb::RepositoryStatus| {
        let home = NodeId::from_bytes(&record.node).ok().and_then(|id| state.node(id));
        status.target != NODES || (record.is_protected() && !home.is_some_and(|it| it.has_contact()))
    };
    let holds = |status: &pb::RepositoryStatus| status.holder == id || status.former_holders.contains(&id);
    let held = records.find(|record| record.repositories.iter().any(|it| holds(it) && counts(record, it)));
    let Some(record) = held.filter(|_| !node.has_left()) else { return Ok(()) };
    Err(ApiError::NodeHasSnapshots { name: node.description.hostname.clone(), volume: record.volume.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{World, node_id};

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
}

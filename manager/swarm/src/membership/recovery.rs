//! Creates the first transaction of a new epoch. In a new epoch, the cluster continues with a
//! single manager. The state comes from this manager or from a backup.

use skep_proto::model::{Cluster, ManagerStatus, Moment, Node, NodeId, NodeRole, NodeState, NodeStatus};

use skep_manager_state::store::{Change, State, Transaction};

/// Maximum number of stored addresses of former managers. This is enough for the managers of
/// several epochs.
const FORMER_MAX: usize = 64;

/// Status message of every node after a cluster recovery, until the node reconnects.
const NOT_CONNECTED: &str = "not connected since the swarm was recreated";

/// Returns the transaction that makes this node the only manager and starts a new epoch. Returns
/// `None` if there is no cluster, or if this node is not in the state. The other managers lose
/// their Raft membership, but keep their node objects and their role. If such a manager reconnects,
/// it rejoins with an empty log. An operator must demote and remove the managers that are gone for
/// good.
#[must_use]
pub fn force_new_cluster(state: &State, node: NodeId, status: &ManagerStatus, now: Moment) -> Option<Transaction> {
    new_epoch(state, state.node(node)?, status, now)
}

/// Returns the first transaction of a new epoch, in which `node` is the only manager. In a cluster
/// that is restored from a backup, this is a new node.
#[must_use]
pub fn new_epoch(state: &State, node: &Node, status: &ManagerStatus, now: Moment) -> Option<Transaction> {
    let own = as_manager(node, status);
    let cluster = state.cluster()?;
    let epoch = cluster.epoch.next(now);
    // Raise the version of the autolock settings, so that former managers adopt the unlock key of
    // the recovered cluster. They must adopt this key even if they have rotated their own key.
    let lock = cluster.lock.in_epoch(epoch);
    let others = || state.managers().filter(|other| other.id != own.id);
    let former_managers = former_addresses(others().filter_map(|other| other.manager.as_ref()), cluster, &own);
    let cluster = Change::PutCluster(Box::new(Cluster { epoch, lock, former_managers, ..Cluster::clone(cluster) }));
    let others = others().map(|other| Node { manager: None, ..Node::clone(other) });
    let nodes = std::iter::once(own.clone()).chain(others).map(|node| Change::PutNode(Box::new(node)));
    let changes = std::iter::once(cluster).chain(nodes).chain(unknown_states(state)).collect();
    Some(Transaction { changes, at: now })
}

/// Returns the changes that set the state of all nodes to UNKNOWN, because the stored node states
/// are stale. Each node keeps its tasks and gets the usual time to connect to the new leader. Nodes
/// that were down stay down, because their tasks were already replaced.
fn unknown_states(state: &State) -> impl Iterator<Item = Change> + '_ {
    state.nodes().filter(|node| node.status.state != NodeState::Down).map(|node| Change::SetNodeStatus {
        node: node.id,
        status: NodeStatus::new(NodeState::Unknown, NOT_CONNECTED, &node.status.address),
        description: None,
    })
}

/// Returns the addresses at which managers of earlier epochs may still run, newest first. Omits
/// this manager's own address, because no other manager can be using it.
fn former_addresses<'a>(others: impl Iterator<Item = &'a ManagerStatus>, cluster: &Cluster, own: &Node) -> Vec<String> {
    let here = own.manager.as_ref().map(|status| &status.address);
    let mut all: Vec<String> = Vec::new();
    for address in others.map(|other| &other.address).chain(&cluster.former_managers) {
        // Skip an address without a host, because no other machine can reach it.
        if Some(address) != here && !address.starts_with(':') && !all.contains(address) {
            all.push(address.clone());
        }
    }
    all.truncate(FORMER_MAX);
    all
}

/// Gives the node the manager role, even if a user had demoted the node. The node must stay a
/// manager, because there is no other manager now.
fn as_manager(own: &Node, status: &ManagerStatus) -> Node {
    let mut node = own.clone();
    (node.role, node.spec.role, node.manager) = (NodeRole::Manager, NodeRole::Manager, Some(status.clone()));
    node
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{ClusterEpoch, Meta, Slot, TaskState};

    use super::*;
    use crate::fixture::{World, manager_state, node_id, replicated};
    use skep_manager_state::store::ChangedObjects;

    fn status() -> ManagerStatus {
        ManagerStatus { raft_id: 77, address: "10.0.9.9:2377".into() }
    }

    #[test]
    fn only_one_manager_remains_after_forcing_a_new_cluster() {
        let state = manager_state(&[(1, "10.0.0.1:2377"), (2, "10.0.0.2:2377"), (3, "10.0.0.3:2377")]);
        let mut world = World { state, ..World::new(0) };
        world.create_cluster(5);
        let mut state = world.state;
        let own = state.manager(2).unwrap().id;
        let now = Moment(5_000);
        let first = force_new_cluster(&state, own, &status(), now).unwrap();
        let index = state.index() + 100;
        assert!(state.apply(index, vec![first], &mut ChangedObjects::default())[0].is_ok());
        assert_eq!(state.managers().map(|node| node.id).collect::<Vec<_>>(), [own]);
        assert_eq!(state.node(own).unwrap().manager, Some(status()));
        assert_eq!(state.nodes().filter(|node| node.spec.role == NodeRole::Manager).count(), 3);
        assert_eq!(state.cluster().unwrap().epoch, ClusterEpoch(5_000));
        assert_eq!(state.cluster().unwrap().lock.version, 5_000, "newer than any version of the former epoch");
        assert_eq!(state.cluster().unwrap().former_managers, ["10.0.0.1:2377", "10.0.0.3:2377"]);
        let again = force_new_cluster(&state, own, &status(), Moment(1)).unwrap();
        state.apply(index + 1, vec![again], &mut ChangedObjects::default())[0].clone().unwrap();
        assert_eq!(
            state.cluster().unwrap().epoch,
            ClusterEpoch(5_001),
            "a clock that is behind creates no earlier epoch"
        );
        assert_eq!(state.cluster().unwrap().former_managers, ["10.0.0.1:2377", "10.0.0.3:2377"], "they may still run");
    }

    #[test]
    fn forcing_a_new_cluster_marks_live_nodes_as_unknown() {
        let mut world = World::new(3);
        world.create_cluster(5);
        world.set_node_state(2, NodeState::Disconnected);
        world.set_node_state(3, NodeState::Down);
        let service = world.create(replicated(1));
        let task = world.task(service, Slot::Replica(1));
        world.place();
        world.report(task, TaskState::Running);
        let task = world.state.task(task).unwrap().clone();
        let first = force_new_cluster(&world.state, node_id(1), &status(), world.now).unwrap();
        world.commit(&[first]);
        let states = world.state.nodes().map(|node| (node.status.state, node.status.message.as_str()));
        let unknown = (NodeState::Unknown, NOT_CONNECTED);
        assert_eq!(states.collect::<Vec<_>>(), [unknown, unknown, (NodeState::Down, "")]);
        assert_eq!(world.state.task(task.id), Some(&task), "the task stays where it is");
    }

    #[test]
    fn unknown_node_cannot_force_a_new_cluster() {
        let state = manager_state(&[(1, "10.0.0.1:2377")]);
        assert_eq!(force_new_cluster(&state, node_id(99), &status(), Moment(1)), None);
        assert_eq!(force_new_cluster(&State::default(), node_id(1), &status(), Moment(1)), None);
    }

    #[test]
    fn new_node_is_the_only_manager_after_a_restore() {
        let state = manager_state(&[(1, "10.0.0.1:2377"), (2, "10.0.0.2:2377")]);
        let mut world = World { state, ..World::new(0) };
        world.create_cluster(5);
        let mut state = world.state;
        let known = state.nodes().next().unwrap();
        let newcomer = Node { id: node_id(9), meta: Meta::default(), manager: None, ..Node::clone(known) };
        let first = new_epoch(&state, &newcomer, &status(), Moment(7)).unwrap();
        let index = state.index() + 1;
        assert!(state.apply(index, vec![first], &mut ChangedObjects::default())[0].is_ok());
        assert_eq!(state.managers().map(|node| node.id).collect::<Vec<_>>(), [newcomer.id]);
        assert_eq!(state.nodes().count(), 3);
    }
}

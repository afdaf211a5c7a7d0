//! Finds nodes that joined but never connected. This happens if the quorum was lost during the
//! join, and the joining machine then gave up or failed. No other code removes these nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::{Moment, NodeId};

use skep_manager_state::store::{Change, State};

/// Timeout for a new node's first connection. Each new leader restarts this timer. `skep swarm
/// join` waits only ten seconds, but a machine may be shut down during the join. The long timeout
/// lets that machine finish the join after a reboot. A node that connects too late is told that it
/// was removed.
const FIRST_CONNECTION_TIME_MAX: Duration = Duration::from_secs(3600);

/// Maps each node that has never connected to the time when this leader first saw the node. The
/// connection timeout starts at that time. It does not start at the join, because the cluster may
/// have had no leader for hours, and a node cannot connect without a leader.
#[derive(Debug, Default)]
pub struct UnconnectedNodes(BTreeMap<NodeId, Moment>);

impl UnconnectedNodes {
    /// Returns the changes that remove the nodes that did not connect in time.
    pub fn expired(&mut self, state: &State, now: Moment) -> Vec<Change> {
        let there: BTreeMap<NodeId, u64> =
            state.nodes().filter(|node| node.has_never_connected()).map(|node| (node.id, node.meta.version)).collect();
        self.0.retain(|node, _| there.contains_key(node));
        for &node in there.keys() {
            self.0.entry(node).or_insert(now);
        }
        let late = self.0.iter().filter(|(_, since)| now.since(**since) >= FIRST_CONNECTION_TIME_MAX);
        late.map(|(&node, _)| Change::RemoveNode { node, if_version: there[&node] }).collect()
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{ManagerStatus, Meta, Node, NodeState, NodeStatus};

    use super::*;
    use crate::fixture::{World, node_id};

    fn world() -> World {
        let mut world = World::new(1);
        world.create_cluster(5);
        let known = world.state.nodes().next().unwrap().clone();
        let put = |number, state, address: &str, manager| {
            let (meta, status) = (Meta::default(), NodeStatus::new(state, "", address));
            Change::PutNode(Box::new(Node { id: node_id(number), meta, status, manager, ..Node::clone(&known) }))
        };
        let manager = Some(ManagerStatus { raft_id: 9, address: "a:1".to_owned() });
        world.apply(vec![
            put(11, NodeState::Unknown, "", None),
            put(12, NodeState::Down, "", None),
            put(13, NodeState::Down, "10.0.0.3", None),
            put(14, NodeState::Unknown, "", manager),
        ]);
        world
    }

    #[test]
    fn node_that_never_connected_is_removed_after_an_hour() {
        let mut world = world();
        let (mut waiting, begun) = (UnconnectedNodes::default(), Moment(1_000));
        assert_eq!(waiting.expired(&world.state, begun), []);
        assert_eq!(waiting.expired(&world.state, begun + FIRST_CONNECTION_TIME_MAX / 2), []);
        let gone = waiting.expired(&world.state, begun + FIRST_CONNECTION_TIME_MAX);
        let nodes = |changes: &[Change]| {
            let node = |change: &Change| match change {
                Change::RemoveNode { node, .. } => *node,
                other => panic!("{other:?}"),
            };
            changes.iter().map(node).collect::<Vec<_>>()
        };
        assert_eq!(nodes(&gone), [node_id(11), node_id(12)]);
        world.apply(gone);
        assert_eq!(waiting.expired(&world.state, begun + FIRST_CONNECTION_TIME_MAX * 2), []);
        assert_eq!(world.state.nodes().count(), 3);
    }

    #[test]
    fn node_that_connects_within_an_hour_is_not_removed() {
        let mut world = world();
        let (mut waiting, begun) = (UnconnectedNodes::default(), Moment(1_000));
        waiting.expired(&world.state, begun);
        let there = world.state.node(node_id(11)).unwrap();
        let status = NodeStatus::new(NodeState::Ready, "", "10.0.0.9");
        let came = Node { status, ..Node::clone(there) };
        world.apply(vec![Change::PutNode(Box::new(came))]);
        assert_eq!(waiting.expired(&world.state, begun + FIRST_CONNECTION_TIME_MAX).len(), 1);
    }
}

//! Decides whether this manager accepts the stream of a node. Also creates the reply for a node
//! whose stream is not accepted.

use skep_proto::model::NodeId;
use skep_proto::pb;

use super::registry::end_session_because;
use skep_manager_state::caller::{Caller, CallerError};
use skep_manager_state::store::State;

/// The decision to serve, redirect or refuse an agent's new stream.
#[derive(Clone, Debug, PartialEq)]
pub enum StreamAdmission {
    /// The stream becomes the session of this node.
    Served(NodeId),
    /// This manager does not serve the node, but another manager may.
    Redirected,
    /// The node was removed from the cluster. The second field is the message that informs the
    /// node. Before sending the message, this manager must confirm that it is still the leader.
    Refused(NodeId, pb::EndSession),
}

/// Decides whether this manager accepts the caller's stream.
///
/// A removed node is told about its removal, even if the node was away for a long time. Otherwise
/// its containers would run forever. Only the leader sends this message, because a follower with a
/// stale state could mistake a new node for a removed one.
///
/// # Errors
/// If the caller is not a node of this cluster and never was one.
pub fn admit(caller: Caller, leads: bool, state: &State) -> Result<StreamAdmission, CallerError> {
    match caller.require_node(state) {
        Ok(identity) if leads => Ok(StreamAdmission::Served(identity.node)),
        Err(CallerError::Removed { node }) if leads => Ok(StreamAdmission::Refused(node, removed())),
        Ok(_) | Err(CallerError::Removed { .. }) => Ok(StreamAdmission::Redirected),
        Err(error) => Err(error),
    }
}

/// Returns the message that ends the session of a removed node.
pub(super) fn removed() -> pb::EndSession {
    pb::EndSession { removed: true, ..end_session_because("the node was removed from the swarm") }
}

/// The error text that an agent gets from a manager that is not the leader.
const NO_LEADER: &str = "this manager does not lead the swarm";

/// Returns HOST:PORT of the leader. Returns `None` if this manager is the leader, or if the
/// leader's address is unknown.
#[must_use]
pub fn leader_address(state: &State, own: u64, leader: Option<u64>) -> Option<String> {
    let leader = state.manager(leader.filter(|id| *id != own)?)?;
    let address = leader.manager.as_ref().map(|manager| manager.address.clone());
    address.filter(|address| !address.is_empty())
}

/// Returns a message that ends a session. The message contains the leader's address, if it is
/// known.
#[must_use]
pub fn redirect(state: &State, own: u64, leader: Option<u64>) -> pb::EndSession {
    let leader = leader_address(state, own, leader).unwrap_or_default();
    pb::EndSession { leader, ..end_session_because(NO_LEADER) }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use skep_proto::model::{ClusterId, KeyFingerprint, NodeRole};

    use super::*;
    use crate::fixture::{World, manager_state, node_id};
    use skep_manager_state::caller::CertifiedNode;

    fn caller(node: u32, cluster: u128) -> Caller {
        let (role, key) = (NodeRole::Worker, KeyFingerprint::of_spki(b"key"));
        Caller::Node(CertifiedNode { node: node_id(node), role, cluster: ClusterId::new(cluster), key })
    }

    #[test]
    fn only_the_leader_tells_a_node_that_it_was_removed() {
        let mut world = World::new(1);
        world.create_cluster(5);
        assert_eq!(admit(caller(1, 1), true, &world.state), Ok(StreamAdmission::Served(node_id(1))));
        world.remove_node(1);
        let answer = admit(caller(1, 1), true, &world.state);
        assert_matches!(answer, Ok(StreamAdmission::Refused(_, end_session)) if end_session.removed);
        assert_eq!(admit(caller(1, 1), false, &world.state), Ok(StreamAdmission::Redirected));
    }

    #[test]
    fn callers_from_outside_the_cluster_are_refused() {
        let mut world = World::new(1);
        world.create_cluster(5);
        for stranger in [Caller::Anonymous, Caller::Local, caller(1, 2)] {
            assert!(admit(stranger, true, &world.state).is_err());
        }
    }

    #[test]
    fn follower_redirects_the_agent_to_the_leader() {
        let state = manager_state(&[(1, "10.0.0.1:2377"), (2, "10.0.0.2:2377"), (3, "")]);
        let hint = |leader| redirect(&state, 1, leader).leader;
        assert_eq!(hint(Some(2)), "10.0.0.2:2377");
        for nowhere in [None, Some(1), Some(3), Some(9)] {
            assert_eq!(hint(nowhere), "", "{nowhere:?}");
        }
    }
}

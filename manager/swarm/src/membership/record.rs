//! Creates the changes that update a node object when the node becomes a manager or stops being
//! one.

use std::sync::Arc;

use skep_proto::model::{ManagerStatus, Node, NodeId, NodeRole, NodeSpec};
use skep_proto::pb;

use super::error::MembershipError;
use skep_manager_state::group::Group;
use skep_manager_state::store::{Change, State};

/// Returns the change that stores a node as a manager. Returns `None` if the state already shows
/// the node as a manager.
///
/// # Errors
/// If the spec of the node says that the node must be a worker.
pub fn join_change(state: &State, node: NodeId, status: &ManagerStatus) -> Result<Option<Change>, MembershipError> {
    let Some(there) = state.node(node) else { return Ok(None) };
    if there.spec.role != NodeRole::Manager {
        return Err(MembershipError::Demoted { node });
    }
    let changed = Node { manager: Some(status.clone()), role: NodeRole::Manager, ..Node::clone(there) };
    Ok((changed != **there).then(|| Change::PutNode(Box::new(changed))))
}

/// Returns the change that demotes a node. Returns `None` if the node's spec already has the worker
/// role.
#[must_use]
pub(crate) fn demotion_change(state: &State, node: NodeId) -> Option<Change> {
    let there: &Arc<Node> = state.node(node)?;
    let spec = NodeSpec { role: NodeRole::Worker, ..there.spec.clone() };
    let change = Change::SetNodeSpec { node, if_version: there.meta.version, spec };
    (there.spec.role != NodeRole::Worker).then_some(change)
}

/// Returns whether a node is still a Raft member with this Raft id, as far as the leader knows. The
/// id may be in either the state or the Raft group, because a new manager appears in the state
/// before it joins the group. The caller must add a signed proof to the reply (see
/// [`skep_manager_state::proof`]).
#[must_use]
pub fn raft_membership(state: &State, group: &Group, node: NodeId, raft_id: u64) -> pb::RaftMembershipReply {
    let there = state.node(node);
    let is_named = there.and_then(|node| node.manager.as_ref()).is_some_and(|manager| manager.raft_id == raft_id);
    pb::RaftMembershipReply {
        is_removed: !is_named && group.member(raft_id).is_none(),
        must_leave: there.is_none_or(|node| node.spec.role != NodeRole::Manager),
        epoch: state.cluster().map(|cluster| cluster.epoch.0),
        proof: String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::manager_state;
    use skep_manager_state::group::MemberView;

    #[test]
    fn manager_with_an_unknown_raft_id_is_considered_removed() {
        let mut state = manager_state(&[(1, "a:1"), (2, "b:1")]);
        let member = |id| MemberView { id, is_voter: true, matched: 0, is_reachable: true, newest_level: None };
        let group = Group { members: vec![member(1), member(3)], ..Group::default() };
        let node = state.manager(2).unwrap().id;
        for (raft_id, is_removed) in [(2, false), (3, false), (4, true)] {
            let reply = raft_membership(&state, &group, node, raft_id);
            assert_eq!((reply.is_removed, reply.must_leave), (is_removed, false), "{raft_id}");
        }
        let change = demotion_change(&state, node).unwrap();
        let transaction =
            skep_manager_state::store::Transaction { changes: vec![change], at: skep_proto::model::Moment(9) };
        state.apply(99, vec![transaction], &mut skep_manager_state::store::ChangedObjects::default())[0]
            .clone()
            .unwrap();
        assert!(raft_membership(&state, &group, node, 2).must_leave);
    }
}

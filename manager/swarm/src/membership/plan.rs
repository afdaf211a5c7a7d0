//! Plans the next step that makes the Raft group match the managers in the state.

use skep_proto::model::{ManagerStatus, Node, NodeId, NodeRole};

use skep_manager_state::group::{Group, MemberChange, QuorumLoss};
use skep_manager_state::store::{Change, State};

/// A learner becomes a voter only if it is at most this many log entries behind. A busy cluster
/// writes this many entries during one network round trip.
const LAG_MAX: u64 = 1_000;

/// The next step to make the Raft group match the state. A plan has only one step, because the
/// following step depends on the result of this one.
#[derive(Clone, Debug, PartialEq)]
pub enum MembershipStep {
    /// No change: the Raft group matches the managers in the state.
    Nothing,
    /// Change the Raft group.
    Group(MemberChange),
    /// Transfer leadership, because this manager is the leader and must leave the Raft group.
    TransferLeadership,
    /// Write the result of a membership change to the state.
    Write(Box<Change>),
}

/// The next step, and the reasons why other steps must wait.
#[derive(Clone, Debug, PartialEq)]
pub struct MembershipPlan {
    /// The next step.
    pub step: MembershipStep,
    /// The reasons why other steps must wait. The caller logs these reasons.
    pub reasons: Vec<String>,
}

/// Returns the next step. `own` is the Raft id of the leader, which calls this function.
#[must_use]
pub fn plan(state: &State, group: &Group, own: u64) -> MembershipPlan {
    let mut reasons = Vec::new();
    let managers: Vec<&Node> = state.managers_and_candidates().map(AsRef::as_ref).collect();
    let step = managers
        .iter()
        .find_map(|node| next_for(node, group, own, &mut reasons))
        .or_else(|| remove_unknown_member(&managers, group, own, &mut reasons))
        .unwrap_or(MembershipStep::Nothing);
    MembershipPlan { step, reasons }
}

fn next_for(node: &Node, group: &Group, own: u64, reasons: &mut Vec<String>) -> Option<MembershipStep> {
    match (node.spec.role, &node.manager) {
        (NodeRole::Manager, Some(status)) => join_step(status, group),
        // After this change, the node renews its certificate and then asks to join the Raft group.
        (NodeRole::Manager, None) => write(node, NodeRole::Manager, None),
        (NodeRole::Worker, Some(status)) => leave_step(node, status, group, own, reasons),
        (NodeRole::Worker, None) => write(node, NodeRole::Worker, None),
    }
}

fn write(node: &Node, role: NodeRole, manager: Option<ManagerStatus>) -> Option<MembershipStep> {
    let changed = Node { role, manager, ..node.clone() };
    (changed != *node).then(|| MembershipStep::Write(Box::new(Change::PutNode(Box::new(changed)))))
}

fn join_step(status: &ManagerStatus, group: &Group) -> Option<MembershipStep> {
    let id = status.raft_id;
    match group.member(id) {
        None => Some(MembershipStep::Group(MemberChange::AddLearner(id))),
        Some(member) if member.is_voter => None,
        Some(member) => {
            let caught_up = member.is_reachable && member.matched + LAG_MAX >= group.committed;
            caught_up.then_some(MembershipStep::Group(MemberChange::Promote(id)))
        }
    }
}

fn leave_step(
    node: &Node,
    status: &ManagerStatus,
    group: &Group,
    own: u64,
    reasons: &mut Vec<String>,
) -> Option<MembershipStep> {
    let id = status.raft_id;
    if group.member(id).is_none() {
        return write(node, NodeRole::Worker, None);
    }
    if let Err(loss) = group.can_lose(id) {
        reasons.push(wait_reason(node.id, loss));
        return None;
    }
    Some(if id == own { MembershipStep::TransferLeadership } else { MembershipStep::Group(MemberChange::Remove(id)) })
}

fn wait_reason(node: NodeId, loss: QuorumLoss) -> String {
    format!("manager {node} cannot leave yet: failed to {loss}")
}

/// Returns a step that removes an orphaned Raft member, if there is one. A member is orphaned if
/// its node was removed, or has rejoined with another Raft id.
fn remove_unknown_member(
    managers: &[&Node],
    group: &Group,
    own: u64,
    reasons: &mut Vec<String>,
) -> Option<MembershipStep> {
    let known = |id: u64| managers.iter().any(|node| node.manager.as_ref().is_some_and(|m| m.raft_id == id));
    let unknown = group.members.iter().map(|member| member.id).filter(|&id| id != own && !known(id));
    for id in unknown {
        match group.can_lose(id) {
            Ok(()) => return Some(MembershipStep::Group(MemberChange::Remove(id))),
            Err(loss) => {
                reasons.push(format!("member {id}, which belongs to no node, cannot be removed yet: failed to {loss}"))
            }
        }
    }
    None
}

#[cfg(test)]
mod tests;

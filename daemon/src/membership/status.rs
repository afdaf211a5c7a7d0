//! Reports the state of the membership to `skep info`.

use skep_agent::AgentView;
use skep_agent::vault::Vault;
use skep_manager::run::Manager;
use skep_proto::model::NodeRole;
use skep_proto::model::moment::millis;
use skep_proto::pb;

use super::state::{Active, MembershipState};

/// Returns the fields of `skep info` that describe the swarm.
pub(super) fn info(state: &MembershipState, vault: &Vault) -> pb::InfoReply {
    let mut reply = pb::InfoReply::default();
    match state {
        MembershipState::Inactive => reply.set_swarm(pb::SwarmState::Inactive),
        MembershipState::Failed(why) => {
            reply.set_swarm(pb::SwarmState::Error);
            reply.error = why.clone();
        }
        MembershipState::Locked(locked) => {
            reply.set_swarm(pb::SwarmState::Locked);
            reply.node_id = locked.identity.node.to_bytes();
            reply.cluster_id = locked.identity.cluster.to_bytes();
            reply.address = locked.swarm.advertise.clone();
            reply.managers = locked.swarm.managers.clone();
            reply.unlock_key_id = locked.key.to_string();
        }
        MembershipState::Active(active) => {
            let (identity, manager) = (&active.identity, active.manager.as_ref());
            reply.set_swarm(pb::SwarmState::Active);
            reply.node_id = identity.node.to_bytes();
            reply.cluster_id = identity.cluster.to_bytes();
            reply.manager = identity.role == NodeRole::Manager;
            reply.unlock_key_id = vault.unlock_key_id().map(|key| key.to_string()).unwrap_or_default();
            reply.read_only_reason = manager.and_then(Manager::read_only).unwrap_or_default();
            let AgentView { manager: served_by, copy_notice, trouble, .. } = active.agent.view().borrow().clone();
            reply.awaits_session = served_by.is_none();
            reply.warnings.extend(copy_notice.clone().or_else(|| quorum_warning(active)));
            reply.copy_notice = copy_notice.unwrap_or_default();
            if !trouble.is_empty() {
                reply.warnings.push(format!("this node accepts no new tasks: {trouble}"));
            }
            reply.address = active.swarm.advertise.clone();
            reply.managers = manager_addresses(active);
            if let Some(summary) = manager.and_then(Manager::summary) {
                reply.nodes = summary.nodes;
                reply.manager_count = summary.managers;
                reply.heartbeat_ms = pb::ClusterSpec::from(&summary.spec).heartbeat_ms;
                reply.daemon_grace_ms = Some(millis(summary.spec.daemon_grace));
                reply.task_history_limit = summary.spec.task_history_limit;
                reply.autolock = summary.spec.autolock;
                reply.root_rotating = summary.root_rotating;
                reply.feature_level = summary.levels.current.unwrap_or_default().0;
                reply.newest_feature_level = summary.levels.newest.0;
                reply.raft_heartbeat_ms = millis(summary.raft.heartbeat);
                reply.raft_election_ms = millis(summary.raft.election);
            }
        }
    }
    reply
}

/// Returns the addresses of all known managers. On a manager node, they come from the cluster
/// state, because the agent there knows only the local manager.
pub(super) fn manager_addresses(active: &Active) -> Vec<String> {
    let known = active.manager.as_ref().map(Manager::addresses).unwrap_or_default();
    if known.is_empty() { active.agent.view().borrow().managers.clone() } else { known }
}

/// Warning on a worker that was offline while the root certificate was replaced.
const TRUST_MISMATCH: &str = "managers answer, but do not accept this node's certificate: it was left behind when the \
                              swarm's root certificate was replaced; its tasks continue to run; to bring it back, \
                              leave with `skep swarm leave` here and join again with a new token";

/// Returns a warning if the managers have lost their quorum, or if this worker is not connected to
/// a manager.
fn quorum_warning(active: &Active) -> Option<String> {
    match &active.manager {
        Some(manager) => manager.quorum_status().map(|status| status.explain()),
        None if active.agent.view().borrow().manager.is_some() => None,
        None if active.agent.view().borrow().trust_mismatch => Some(TRUST_MISMATCH.to_owned()),
        None => {
            Some("no manager serves this node at the moment; its tasks continue to run, and it tries again".to_owned())
        }
    }
}

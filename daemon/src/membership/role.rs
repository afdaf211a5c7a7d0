//! Starts or stops the manager of a running node: after a promotion, after a demotion, and when the
//! manager is no longer a Raft member. The agent and its containers keep running.

use std::sync::Arc;

use anyhow::bail;
use skep_agent::identity::Identity;
use skep_manager::run::{Manager, ManagerConfig};
use skep_manager::store::RetiredReason;
use skep_proto::model::{ClusterEpoch, NodeId, NodeRole};
use tokio_util::sync::CancellationToken;

use super::autolock;
use super::files::SwarmFiles;
use super::manager::{self, advertised_for, merge_managers, worker_settings};
use super::state::{Active, MembershipState, NOT_A_MANAGER, SharedState};
use crate::address::{self, NodeAddresses};
use crate::data_dir::SwarmFile;

/// Error messages for cluster calls while the manager restarts.
const JOINING_NEW_EPOCH: &str = "another manager has forced a new cluster, and this one joins it again; try again in \
                                 a moment, or ask another manager";
const JOINING_AFTER_REMOVAL: &str = "this node was removed from the managers while it was away, and joins them again if \
                                     it must be one; try again in a moment, or ask another manager";

/// Switches this node to the role in its certificate. Returns `false` if the caller must retry.
pub(super) async fn apply_role(files: &SwarmFiles, shared: &Arc<SharedState>, identity: &Identity) -> bool {
    let (is_manager, swarm) = match &*shared.state.lock().await {
        MembershipState::Active(active) => (active.manager.is_some(), active.swarm.clone()),
        _ => return true,
    };
    let taken = match (identity.role, is_manager) {
        (NodeRole::Manager, false) => become_manager(files, shared, swarm, identity).await,
        (NodeRole::Worker, true) => become_worker(files, shared).await,
        _ => return true,
    };
    if let Err(error) = &taken {
        tracing::warn!(error = %format!("{error:#}"), role = ?identity.role, "this node could not take its new role yet; it tries again");
    }
    taken.is_ok()
}

/// Makes this node a manager. Writes `swarm.json` first, because the daemon reads the role from
/// this file after a restart.
async fn become_manager(
    files: &SwarmFiles,
    shared: &Arc<SharedState>,
    swarm: SwarmFile,
    identity: &Identity,
) -> anyhow::Result<()> {
    let _role_lock = shared.role_lock.lock().await;
    let (swarm, epoch, cancel_join) = manager_settings(shared, swarm, identity.node).await?;
    files.write_swarm(&swarm)?;
    let config = ManagerConfig { epoch, ..manager::config(files, &swarm, identity)? };
    // Joining the managers takes time. Do not hold the state lock meanwhile, so that `skep
    // info` still works.
    let manager = match Manager::open(config.clone()).await {
        Err(error) if error.is_empty() => manager::join(files, config, &cancel_join).await?,
        opened => opened?,
    };
    let mut state = shared.state.lock().await;
    match &mut *state {
        MembershipState::Active(active) if active.manager.is_none() && active.identity.node == identity.node => {
            (active.manager, active.swarm) = (Some(manager), swarm);
            tracing::info!("this node is a manager now");
        }
        _ => manager.shutdown().await,
    }
    shared.update_gate(&state);
    autolock::start_task(files, shared, &mut state);
    Ok(())
}

/// Returns the settings that this node needs to become a manager, and the latest known cluster
/// epoch. The node may join only managers that are in this epoch. Fails if the node has not
/// found such a manager yet.
async fn manager_settings(
    shared: &SharedState,
    swarm: SwarmFile,
    node: NodeId,
) -> anyhow::Result<(SwarmFile, ClusterEpoch, CancellationToken)> {
    let (mut known, epoch, cancel_join) = match &*shared.state.lock().await {
        MembershipState::Active(active) if active.identity.node == node => {
            let view = active.agent.view().borrow().clone();
            let has_met = view.epoch >= active.known_epoch;
            if !has_met && !active.has_new_managers {
                bail!("join the managers of the swarm's new epoch: none of them has been found yet");
            }
            let known = if has_met { view.managers } else { Vec::new() };
            (known, view.epoch.max(active.known_epoch), active.cancel_join.clone())
        }
        _ => bail!("become a manager: this node has just left the swarm"),
    };
    let listen = address::listen(&swarm.listen)?;
    // If this node was a manager before, its own address is still in the agent's list of
    // managers. Remove this address.
    let own = address::local_agent_address(listen).to_string();
    known.retain(|manager| *manager != own);
    let managers = if known.is_empty() { swarm.managers.clone() } else { known };
    let addresses = NodeAddresses { listen, advertise: swarm.advertise.clone(), data_path: swarm.data_path };
    let manager = managers.first().cloned().unwrap_or_default();
    let advertise = advertised_for(&addresses, &manager)?;
    Ok((SwarmFile { manager: true, listen: listen.to_string(), advertise, managers, ..swarm }, epoch, cancel_join))
}

/// Makes this node a worker and removes the manager's files. The other managers have already
/// removed this node from the Raft voters.
async fn become_worker(files: &SwarmFiles, shared: &SharedState) -> anyhow::Result<()> {
    let mut state = shared.state.lock().await;
    let MembershipState::Active(active) = &mut *state else { return Ok(()) };
    let Some(manager) = active.manager.take() else { return Ok(()) };
    active.autolock_task = None;
    shared.gate.close_without_manager(NOT_A_MANAGER);
    manager.shutdown().await;
    active.swarm = worker_settings(&active.swarm);
    files.write_swarm(&active.swarm)?;
    files.remove_all_states().await?;
    files.vault.remove()?;
    shared.update_gate(&state);
    tracing::info!("this node is a worker now");
    Ok(())
}

/// Stops the local manager and archives its state. Call this when the manager is no longer a
/// Raft member. If the node's role is still "manager", the node then rejoins as a new manager.
/// Returns `false` only on failure.
pub(super) async fn retire_manager(files: &SwarmFiles, shared: &SharedState, reason: RetiredReason) -> bool {
    let mut state = shared.state.lock().await;
    let MembershipState::Active(active) = &mut *state else { return true };
    let Some(manager) = active.manager.take() else { return true };
    active.autolock_task = None;
    shared.gate.close(match reason {
        RetiredReason::NewerEpoch { .. } => JOINING_NEW_EPOCH,
        RetiredReason::Removed => JOINING_AFTER_REMOVAL,
    });
    let has_state = manager.store().epoch().is_some();
    let election_ms = manager.summary().map(|summary| skep_proto::model::moment::millis(summary.raft.election));
    active.swarm.election_ms = election_ms.or(active.swarm.election_ms);
    manager.shutdown().await;
    // Until the node has rejoined the managers, it runs as a worker, even after a restart.
    active.swarm = worker_settings(&active.swarm);
    let cleared = match reason {
        RetiredReason::NewerEpoch { epoch, managers } => {
            (active.known_epoch, active.has_new_managers) = (epoch, !managers.is_empty());
            tracing::warn!(
                ?managers,
                "another manager has forced a new cluster; this one archives its state and joins again"
            );
            use_managers(active, managers).await;
            archive_state(files, active).await
        }
        RetiredReason::Removed => {
            tracing::warn!(
                "this node was removed from the managers while it was away; it archives its state and joins them \
                 again if it must be one"
            );
            // If the manager never finished joining, it has no cluster state. Delete its files,
            // because archiving them would overwrite an earlier archive.
            if has_state { archive_state(files, active).await } else { files.remove_state().await }
        }
    };
    files.store_swarm_file(&active.swarm);
    if let Err(error) = &cleared {
        tracing::error!(error = %format!("{error:#}"), "the state of this manager could not be archived");
    }
    cleared.is_ok()
}

async fn archive_state(files: &SwarmFiles, active: &Active) -> anyhow::Result<()> {
    let config = manager::config(files, &active.swarm, &active.identity)?;
    Ok(Manager::archive_state(&config).await?)
}

/// Tells the agent the addresses of the managers in the new cluster epoch, because it may not
/// know them yet.
async fn use_managers(active: &mut Active, managers: Vec<String>) {
    for manager in managers.iter().rev() {
        active.agent.add_manager(manager.clone()).await;
    }
    active.swarm.managers = merge_managers(&managers, &active.swarm);
}

/// Returns why this manager is no longer a Raft member, or `None` if it is still a member.
/// First tells the store which cluster epoch the agent has seen, because the agent can learn
/// about a newer epoch before the manager does.
pub(super) async fn retired_reason(shared: &SharedState) -> Option<RetiredReason> {
    let state = shared.state.lock().await;
    let active = state.active()?;
    let manager = active.manager.as_ref()?;
    manager.store().accept_agent_epoch(active.agent.view().borrow().epoch);
    manager.store().watch_retired().borrow().clone()
}

/// Returns a future that completes when the local manager learns that it has lost its Raft
/// membership. The future holds no lock.
pub(super) async fn watch_retired(shared: &SharedState) -> impl Future<Output = ()> + use<> {
    let retired = shared.state.lock().await.manager().map(|manager| manager.store().watch_retired());
    async move {
        let is_retired = match retired {
            Some(mut retired) => retired.wait_for(Option::is_some).await.is_ok(),
            None => false,
        };
        if !is_retired {
            std::future::pending().await
        }
    }
}

//! Reacts when the agent reports that the node was removed from the swarm, has a new certificate,
//! or has a new role.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use skep_agent::identity::Identity;
use skep_manager::run::{Manager, ManagerConfig};
use skep_proto::model::{ClusterEpoch, NodeId, NodeRole};
use skep_proto::sys::essential;
use tokio_util::sync::CancellationToken;

use super::manager::{listen_address, node_identity, renew_if_expiring};
use super::{Membership, MembershipState, NOT_A_MANAGER};
use crate::address::NodeAddresses;
use crate::data_dir::SwarmFile;
use crate::{address, data_dir};

/// Pause between two attempts to become a manager. The pause gives the managers time to elect a
/// leader, which must accept the new manager.
const MANAGER_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Interval at which a manager checks whether its certificate must be renewed. A certificate is
/// renewed in the last tenth of its lifetime. This renewal window is at least six minutes long, so
/// one check per minute is enough.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

impl Membership {
    /// Starts a task that watches the agent.
    pub(super) fn watch_agent(self: &Arc<Self>, state: &MembershipState) {
        let MembershipState::Active(active) = state else { return };
        let mut view = active.agent.view();
        let membership = Arc::downgrade(self);
        tokio::spawn(essential("the watcher of the agent", async move {
            loop {
                let (removed, identity) = {
                    let seen = view.borrow_and_update();
                    (seen.removed, Arc::clone(&seen.identity))
                };
                let Some(membership) = membership.upgrade() else { return };
                if removed {
                    membership.leave_after_removal().await;
                    return;
                }
                membership.use_new_certificate(&identity).await;
                let can_take_role = match membership.retired_reason().await {
                    Some(reason) => membership.retire_manager(reason).await,
                    None => true,
                };
                let settled = can_take_role && membership.apply_role(&identity).await;
                membership.renew_expiring_certificate().await;
                let again = if settled { CERTIFICATE_CHECK_INTERVAL } else { MANAGER_RETRY_DELAY };
                let retired = membership.watch_retired().await;
                drop(membership);
                let changed = tokio::select! {
                    changed = view.changed(), if settled => changed,
                    () = retired, if settled => Ok(()),
                    () = tokio::time::sleep(again) => Ok(()),
                };
                if changed.is_err() {
                    return;
                }
            }
        }));
    }

    /// Leaves the swarm after the managers have removed this node, like `swarm leave --force`.
    async fn leave_after_removal(&self) {
        tracing::warn!("this node was removed from the swarm; it removes its tasks and files");
        if let Err(error) = self.leave(true).await {
            tracing::error!(error = %format!("{error:#}"), "this node was removed from its swarm, but could not remove all its tasks and files");
        }
    }

    /// Renews the certificate of a manager if it is about to expire. The manager issues the new
    /// certificate itself, because it may be unable to reach the other managers.
    async fn renew_expiring_certificate(&self) {
        let state = self.state.lock().await;
        let MembershipState::Active(active) = &*state else { return };
        let Some(manager) = &active.manager else { return };
        match renew_if_expiring(&self.vault, manager, active.identity.clone()) {
            Ok(identity) if identity != active.identity => active.agent.use_identity(identity).await,
            Ok(_) => {}
            Err(error) => {
                tracing::error!(error = %format!("{error:#}"), "this manager's certificate expires soon and cannot be renewed")
            }
        }
    }

    /// Uses the new certificate for all further connections to the manager's port.
    async fn use_new_certificate(&self, identity: &Identity) {
        let mut state = self.state.lock().await;
        let MembershipState::Active(active) = &mut *state else { return };
        if active.identity == *identity {
            return;
        }
        active.identity = identity.clone();
        let used = active.manager.as_ref().map(|manager| manager.use_identity(&node_identity(identity)));
        if let Some(Err(error)) = used {
            tracing::error!(error = %skep_proto::chain::chain(&error), "the new certificate cannot be used; the old one stays");
        }
    }

    /// Switches this node to the role in its certificate. Returns `false` if the caller must retry.
    async fn apply_role(self: &Arc<Self>, identity: &Identity) -> bool {
        let (is_manager, swarm) = match &*self.state.lock().await {
            MembershipState::Active(active) => (active.manager.is_some(), active.swarm.clone()),
            _ => return true,
        };
        let taken = match (identity.role, is_manager) {
            (NodeRole::Manager, false) => self.become_manager(swarm, identity).await,
            (NodeRole::Worker, true) => self.become_worker().await,
            _ => return true,
        };
        if let Err(error) = &taken {
            tracing::warn!(error = %format!("{error:#}"), role = ?identity.role, "this node could not take its new role yet; it tries again");
        }
        taken.is_ok()
    }

    /// Makes this node a manager. Writes `swarm.json` first, because the daemon reads the role from
    /// this file after a restart.
    async fn become_manager(self: &Arc<Self>, swarm: SwarmFile, identity: &Identity) -> anyhow::Result<()> {
        let _role_lock = self.role_lock.lock().await;
        let (swarm, epoch, cancel_join) = self.manager_settings(swarm, identity.node).await?;
        data_dir::write_swarm(&self.config().data_dir, &swarm)?;
        let config = ManagerConfig { epoch, ..self.manager_config(&swarm, identity)? };
        // Joining the managers takes time. Do not hold the state lock meanwhile, so that `skep
        // info` still works.
        let manager = match Manager::open(config.clone()).await {
            Err(error) if error.is_empty() => self.join_as_manager(config, &cancel_join).await?,
            opened => opened?,
        };
        let mut state = self.state.lock().await;
        match &mut *state {
            MembershipState::Active(active) if active.manager.is_none() && active.identity.node == identity.node => {
                (active.manager, active.swarm) = (Some(manager), swarm);
                tracing::info!("this node is a manager now");
            }
            _ => manager.shutdown().await,
        }
        self.update_gate(&state);
        self.start_autolock_task(&mut state);
        Ok(())
    }

    /// Returns the settings that this node needs to become a manager, and the latest known cluster
    /// epoch. The node may join only managers that are in this epoch. Fails if the node has not
    /// found such a manager yet.
    async fn manager_settings(
        &self,
        swarm: SwarmFile,
        node: NodeId,
    ) -> anyhow::Result<(SwarmFile, ClusterEpoch, CancellationToken)> {
        let (mut known, epoch, cancel_join) = match &*self.state.lock().await {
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
        let listen = listen_address(&swarm)?;
        // If this node was a manager before, its own address is still in the agent's list of
        // managers. Remove this address.
        let own = address::local_agent_address(listen).to_string();
        known.retain(|manager| *manager != own);
        let managers = if known.is_empty() { swarm.managers.clone() } else { known };
        let addresses = NodeAddresses { listen, advertise: swarm.advertise.clone(), data_path: swarm.data_path };
        let manager = managers.first().cloned().unwrap_or_default();
        let advertise = self.advertised_for(&addresses, &manager)?;
        Ok((SwarmFile { manager: true, listen: listen.to_string(), advertise, managers, ..swarm }, epoch, cancel_join))
    }

    /// Makes this node a worker and removes the manager's files. The other managers have already
    /// removed this node from the Raft voters.
    async fn become_worker(&self) -> anyhow::Result<()> {
        let mut state = self.state.lock().await;
        let MembershipState::Active(active) = &mut *state else { return Ok(()) };
        let Some(manager) = active.manager.take() else { return Ok(()) };
        active.autolock_task = None;
        self.config().gate.close_without_manager(NOT_A_MANAGER);
        manager.shutdown().await;
        active.swarm = worker_settings(&active.swarm);
        data_dir::write_swarm(&self.config().data_dir, &active.swarm)?;
        self.remove_all_states().await?;
        self.vault.remove()?;
        self.update_gate(&state);
        tracing::info!("this node is a worker now");
        Ok(())
    }
}

/// Returns the settings of a node that is no longer a manager.
pub(super) fn worker_settings(swarm: &SwarmFile) -> SwarmFile {
    SwarmFile { manager: false, advertise: address::host(&swarm.advertise), ..swarm.clone() }
}

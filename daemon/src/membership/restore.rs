//! Restores a swarm from a backup. The machine becomes its only manager.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::bail;
use skep_agent::identity::{self, Identity};
use skep_manager::run::{Manager, RestoreConfig};
use skep_manager::store::State as ClusterState;
use skep_proto::model::Availability;

use super::recovery::{SoleManager, hostnames};
use super::{Membership, MembershipState};
use crate::data_dir;
use crate::data_dir::SwarmFile;

/// Options of `skep restore`, with resolved addresses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RestoreOptions {
    /// Address to listen on.
    pub listen: SocketAddr,
    /// Address at which the other nodes reach this one.
    pub advertise: SocketAddr,
    /// Whether tasks may run on this node.
    pub availability: Availability,
    /// Whether to restore even if managers of the original swarm are still reachable.
    pub force: bool,
}

/// Returns the error message for a restore that is refused because old managers are still
/// reachable.
fn living_managers_refusal(managers: usize, living: &[String]) -> String {
    format!(
        "restore the swarm: {} of the {managers} managers in the backup answer ({}), and they would follow this one within \
         seconds: all changes since the backup would be lost, and newer services removed; to test a backup, use a machine that cannot reach any \
         node of the swarm; if the swarm has only lost its quorum, use `skep swarm init --force-new-cluster` on one of them; to take the swarm \
         over anyway, add --force",
        living.len(),
        living.join(", ")
    )
}

impl Membership {
    /// Checks that this machine is not part of a swarm, which a restore requires.
    ///
    /// # Errors
    /// If the machine is part of a swarm.
    pub(crate) async fn require_free(&self) -> anyhow::Result<()> {
        self.require_inactive(&*self.state.lock().await)
    }

    /// Restores the swarm from the given state. This machine becomes the only manager.
    ///
    /// # Errors
    /// If the machine is already part of a swarm, if managers of the swarm still answer, if an
    /// address or a key cannot be used, or if a disk operation fails. In these cases, nothing is
    /// restored.
    pub(crate) async fn restore(
        self: &Arc<Self>,
        options: RestoreOptions,
        from: ClusterState,
    ) -> anyhow::Result<SoleManager> {
        let mut state = self.state.lock().await;
        self.require_inactive(&state)?;
        if !options.force {
            let living = Manager::reachable_managers(&from).await?;
            if !living.is_empty() {
                bail!("{}", living_managers_refusal(from.managers().count(), &living));
            }
        }
        self.remove_all().await?;
        let lost_managers = hostnames(from.managers());
        let made = self.take_over(options, from).await;
        if made.is_err() {
            self.remove_all().await?;
        }
        *state = made?;
        self.apply_state(&mut state);
        let sole_manager = SoleManager { advertise: options.advertise.to_string(), lost_managers };
        let MembershipState::Active(active) = &*state else { return Ok(sole_manager) };
        let node = active.identity.node;
        drop(state);
        tracing::warn!(lost_managers = ?sole_manager.lost_managers, "this node has restored a swarm from a backup");
        self.wait_until_ready(node).await;
        Ok(sole_manager)
    }

    async fn take_over(&self, options: RestoreOptions, from: ClusterState) -> anyhow::Result<MembershipState> {
        if let Some(cluster) = from.cluster() {
            self.vault.apply_lock(&cluster.lock)?;
        }
        let swarm = SwarmFile::sole_manager(options.listen, options.advertise);
        let config = RestoreConfig {
            state_dir: self.state_dir(),
            listen: options.listen,
            advertise: swarm.advertise.clone(),
            availability: options.availability,
            description: self.description().await?,
            node_key: self.vault.node_key(),
            newest_level: self.config.newest_level,
        };
        let (manager, pems) = Manager::restore(config, from).await?;
        let identity = Identity::new(pems.certificate, pems.key, pems.root)?;
        identity::disk::store(&self.vault, &identity)?;
        data_dir::write_swarm(&self.config.data_dir, &swarm)?;
        self.activate(swarm, identity, Some(manager)).await
    }
}

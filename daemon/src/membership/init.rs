//! Creates a swarm.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use skep_agent::identity::{self, Identity};
use skep_agent::vault::new_unlock_key;
use skep_manager::run::{Manager, NewCluster};
use skep_proto::model::{Autolock, Availability, ClusterSpec};

use super::{Membership, MembershipState};
use crate::data_dir;
use crate::data_dir::SwarmFile;

/// Options of `swarm init`, with resolved addresses.
#[derive(Clone, Debug)]
pub(crate) struct InitOptions {
    /// Address to listen on.
    pub listen: SocketAddr,
    /// Address at which the other nodes reach this one.
    pub advertise: SocketAddr,
    /// Address for container traffic between nodes. If `None`, the advertised address is used.
    pub data_path: Option<IpAddr>,
    /// Whether tasks may run on this node.
    pub availability: Availability,
    /// Settings of the cluster.
    pub spec: ClusterSpec,
}

impl Membership {
    /// Creates a swarm with this machine as its only node.
    ///
    /// # Errors
    /// If the machine is already part of a swarm, if an address cannot be used, or if a disk
    /// operation fails. In these cases, no swarm is created.
    pub(crate) async fn init(self: &Arc<Self>, options: InitOptions) -> anyhow::Result<()> {
        let mut state = self.state.lock().await;
        self.require_inactive(&state)?;
        self.remove_all().await?;
        let swarm =
            SwarmFile { data_path: options.data_path, ..SwarmFile::sole_manager(options.listen, options.advertise) };
        let made = self.create(&options, &swarm).await;
        if made.is_err() {
            self.remove_all().await?;
        }
        *state = made?;
        self.apply_state(&mut state);
        let MembershipState::Active(active) = &*state else { return Ok(()) };
        let node = active.identity.node;
        drop(state);
        self.wait_until_ready(node).await;
        Ok(())
    }

    async fn create(&self, options: &InitOptions, swarm: &SwarmFile) -> anyhow::Result<MembershipState> {
        let lock = match options.spec.autolock {
            true => Autolock::default().with_key(Some(new_unlock_key())),
            false => Autolock::default(),
        };
        self.vault.apply_lock(&lock)?;
        let config = NewCluster {
            state_dir: self.state_dir(),
            listen: options.listen,
            advertise: swarm.advertise.clone(),
            availability: options.availability,
            spec: options.spec,
            description: self.description().await?,
            lock,
            node_key: self.vault.node_key(),
            newest_level: self.config.newest_level,
        };
        let (manager, pems) = Manager::create_cluster(config).await?;
        let identity = Identity::new(pems.certificate, pems.key, pems.root)?;
        identity::disk::store(&self.vault, &identity)?;
        data_dir::write_swarm(&self.config.data_dir, swarm)?;
        self.activate(swarm.clone(), identity, Some(manager)).await
    }
}

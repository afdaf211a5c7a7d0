//! Creates a swarm.

use std::net::{IpAddr, SocketAddr};

use skep_agent::vault::new_unlock_key;
use skep_manager::run::{Manager, NewCluster};
use skep_proto::model::{Autolock, Availability, ClusterSpec};

use super::machine::Machine;
use super::state::Active;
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

/// Creates the cluster, and starts its first node.
pub(super) async fn create(machine: &Machine, options: InitOptions) -> anyhow::Result<Box<Active>> {
    let swarm =
        SwarmFile { data_path: options.data_path, ..SwarmFile::sole_manager(options.listen, options.advertise) };
    let lock = match options.spec.autolock {
        true => Autolock::default().with_key(Some(new_unlock_key())),
        false => Autolock::default(),
    };
    machine.files.vault.apply_lock(&lock)?;
    let config = NewCluster {
        state_dir: machine.files.state_dir(),
        listen: options.listen,
        advertise: swarm.advertise.clone(),
        availability: options.availability,
        spec: options.spec,
        description: machine.description().await?,
        lock,
        node_key: machine.files.vault.node_key(),
        newest_level: machine.files.newest_level,
    };
    let (manager, pems) = Manager::create_cluster(config).await?;
    machine.activate_sole_manager(swarm, manager, pems).await
}

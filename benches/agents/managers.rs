//! Starts the managers of the benchmark on the loopback interface.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use anyhow::Context;
use skep_agent::identity::client::{JoinOptions, join};
use skep_manager::ca::NodeIdentity;
use skep_manager::feature::NEWEST;
use skep_manager::run::{Manager, ManagerConfig, NewCluster};
use skep_proto::model::{Autolock, Availability, ClusterEpoch, ClusterSpec, NodeDescription};

/// A manager has no agent, so its own node never becomes ready.
const AVAILABILITY: Availability = Availability::Drain;

/// Creates the cluster with its first manager.
pub(crate) async fn create(dir: &Path) -> anyhow::Result<Manager> {
    let listen = free_address()?;
    let new = NewCluster {
        state_dir: dir.join("first"),
        listen,
        advertise: listen.to_string(),
        availability: AVAILABILITY,
        spec: ClusterSpec::default(),
        description: described("first"),
        lock: Autolock::default(),
        node_key: None,
        newest_level: NEWEST,
    };
    Ok(Manager::create_cluster(new).await?.0)
}

/// Starts a further manager, and waits until it has the state.
pub(crate) async fn add(leader: &Manager, dir: &Path, name: &str) -> anyhow::Result<Manager> {
    let remote = leader.address().to_string();
    let token = leader.store().read().cluster().context("read the token")?.manager_token.clone();
    let options =
        JoinOptions { description: described(name), availability: AVAILABILITY, ..JoinOptions::new(&remote, &token)? };
    let own = join(&options).await?.identity;
    let listen = free_address()?;
    let config = ManagerConfig {
        state_dir: dir.join(name),
        identity: NodeIdentity {
            node: own.node,
            cluster: own.cluster,
            certificate: own.certificate.clone(),
            key: own.key.clone(),
            root: own.root.clone(),
        },
        listen,
        advertise: listen.to_string(),
        managers: vec![remote],
        node_key: None,
        epoch: ClusterEpoch::default(),
        newest_level: NEWEST,
    };
    Manager::join(config, &Default::default()).await.context("add a manager")
}

fn described(hostname: &str) -> NodeDescription {
    NodeDescription { hostname: hostname.to_owned(), ..NodeDescription::default() }
}

fn free_address() -> anyhow::Result<SocketAddr> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?)
}

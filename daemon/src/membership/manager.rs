//! Starts, joins and stops the manager of this node, and keeps its addresses and its certificate
//! valid.

use std::net::SocketAddr;

use anyhow::Context;
use skep_agent::identity::{self, Identity};
use skep_agent::vault::Vault;
use skep_manager::ca::NodeIdentity;
use skep_manager::run::{Manager, ManagerConfig};
use skep_proto::model::ClusterEpoch;
use tokio_util::sync::CancellationToken;

use super::files::SwarmFiles;
use crate::address::{self, NodeAddresses};
use crate::data_dir::SwarmFile;

/// Maximum number of stored manager addresses. The newest addresses are kept.
const STORED_MANAGERS_MAX: usize = 16;

/// Starts the manager from its files. If the files are lost, the manager joins the other
/// managers again and gets the cluster state from them.
pub(super) async fn open(files: &SwarmFiles, swarm: &SwarmFile, identity: &Identity) -> anyhow::Result<Manager> {
    match Manager::open(config(files, swarm, identity)?).await {
        Err(error) if error.is_empty() => {
            tracing::warn!("this manager has lost its copy of the cluster state; it joins the other managers again");
            let joined = join(files, config(files, swarm, identity)?, &CancellationToken::new()).await;
            joined.context("get the lost cluster state from another manager")
        }
        opened => Ok(opened?),
    }
}

/// Joins the Raft group as a new member. Deletes the local manager's files before the join, and
/// again after a failed join, because leftover files could make a failed join look complete.
pub(super) async fn join(
    files: &SwarmFiles,
    config: ManagerConfig,
    cancel_join: &CancellationToken,
) -> anyhow::Result<Manager> {
    files.remove_state().await?;
    match Manager::join(config, cancel_join).await {
        Ok(manager) => Ok(manager),
        Err(error) => {
            files.remove_state().await?;
            Err(error.into())
        }
    }
}

pub(super) fn config(files: &SwarmFiles, swarm: &SwarmFile, identity: &Identity) -> anyhow::Result<ManagerConfig> {
    Ok(ManagerConfig {
        state_dir: files.state_dir(),
        identity: node_identity(identity),
        listen: swarm.listen.parse().with_context(|| format!("use {:?} as the listen address", swarm.listen))?,
        advertise: swarm.advertise.clone(),
        managers: swarm.managers.clone(),
        node_key: files.vault.node_key(),
        epoch: ClusterEpoch::default(),
        newest_level: files.newest_level,
    })
}

/// Returns the address at which the other nodes reach this manager. Uses the advertised address
/// if one is set, and the listen address otherwise. A wildcard listen address is replaced by
/// the source IP of this machine's route to `manager`.
pub(super) fn advertised_for(addresses: &NodeAddresses, manager: &str) -> anyhow::Result<String> {
    if !addresses.advertise.is_empty() {
        let ip = addresses.advertise.parse().with_context(|| format!("use {:?} as an address", addresses.advertise))?;
        return Ok(SocketAddr::new(ip, addresses.listen.port()).to_string());
    }
    if !addresses.listen.ip().is_unspecified() {
        return Ok(addresses.listen.to_string());
    }
    let source = address::route_source(manager).with_context(|| {
        format!("find the address from which this machine reaches {manager}; give one with --advertise-addr")
    })?;
    Ok(SocketAddr::new(source, addresses.listen.port()).to_string())
}

/// Returns the settings of a node that is no longer a manager.
pub(super) fn worker_settings(swarm: &SwarmFile) -> SwarmFile {
    SwarmFile { manager: false, advertise: address::host(&swarm.advertise), ..swarm.clone() }
}

/// Returns the known addresses of managers, without duplicates. The addresses from the command line
/// come first.
pub(super) fn merge_managers(named: &[String], swarm: &SwarmFile) -> Vec<String> {
    let before = swarm.managers.iter().filter(|manager| !named.contains(manager));
    named.iter().chain(before).take(STORED_MANAGERS_MAX).cloned().collect()
}

/// Converts the agent's [`Identity`] to the [`NodeIdentity`] that the manager uses.
pub(super) fn node_identity(identity: &Identity) -> NodeIdentity {
    NodeIdentity {
        node: identity.node,
        cluster: identity.cluster,
        certificate: identity.certificate.clone(),
        key: identity.key.clone(),
        root: identity.root.clone(),
    }
}

/// Renews the manager's certificate if it is about to expire, and returns the current identity. The
/// manager issues the certificate itself instead of asking another manager. After months of
/// downtime, the certificates of all managers may have expired, so each manager would wait forever
/// for the others.
///
/// # Errors
/// If the new certificate cannot be issued, stored or used.
pub(super) fn renew_if_expiring(vault: &Vault, manager: &Manager, identity: Identity) -> anyhow::Result<Identity> {
    let Some(made) = manager.renew_own_certificate(&node_identity(&identity))? else { return Ok(identity) };
    let identity = Identity::new(made.certificate, made.key, made.root)?;
    identity::disk::store(vault, &identity)?;
    manager.use_identity(&node_identity(&identity))?;
    tracing::info!(node.id = %identity.node, "this manager renewed its certificate by itself");
    Ok(identity)
}

/// Stops the manager, if there is one. This releases its files for the next start attempt.
pub(super) async fn stop_manager(manager: Option<Manager>) {
    if let Some(manager) = manager {
        manager.shutdown().await;
    }
}

//! Restores a swarm from a backup. The machine becomes its only manager.

use std::net::SocketAddr;

use anyhow::ensure;
use skep_manager::run::{Manager, RestoreConfig};
use skep_manager::store::State as ClusterState;
use skep_proto::model::Availability;

use super::machine::Machine;
use super::state::Active;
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
         seconds: all changes since the backup would be lost, and newer services removed; to test a backup, use --from with --trial, or a machine that cannot reach any \
         node of the swarm; if the swarm has only lost its quorum, use `skep swarm init --force-new-cluster` on one of them; to take the swarm \
         over anyway, add --force",
        living.len(),
        living.join(", ")
    )
}

/// Fails if a manager of the swarm in the backup still answers.
pub(crate) async fn refuse_living_managers(from: &ClusterState) -> anyhow::Result<()> {
    let living = Manager::reachable_managers(from).await?;
    ensure!(living.is_empty(), "{}", living_managers_refusal(from.managers().count(), &living));
    Ok(())
}

/// Starts this node as the only manager of the swarm in the backup.
pub(super) async fn take_over(
    machine: &Machine,
    options: RestoreOptions,
    from: ClusterState,
) -> anyhow::Result<Box<Active>> {
    if let Some(cluster) = from.cluster() {
        machine.files.vault.apply_lock(&cluster.lock)?;
    }
    let swarm = SwarmFile::sole_manager(options.listen, options.advertise);
    let config = RestoreConfig {
        state_dir: machine.files.state_dir(),
        listen: options.listen,
        advertise: swarm.advertise.clone(),
        availability: options.availability,
        description: machine.description().await?,
        node_key: machine.files.vault.node_key(),
        newest_level: machine.files.newest_level,
    };
    let (manager, pems) = Manager::restore(config, from).await?;
    machine.activate_sole_manager(swarm, manager, pems).await
}

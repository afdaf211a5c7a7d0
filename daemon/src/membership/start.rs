//! Starts the node from its files, after a start of the daemon or after an unlock.

use std::net::SocketAddr;

use anyhow::Context;
use skep_agent::client::has_same_node;
use skep_agent::identity::{self, Identity};
use skep_manager::raft;
use skep_proto::model::NodeRole;

use super::files::SwarmFiles;
use super::join;
use super::machine::{Machine, MembershipConfig};
use super::manager::{self, merge_managers, worker_settings};
use super::state::{LockedManager, MembershipState};
use crate::address::{self, candidates};
use crate::data_dir::{self, SwarmFile};

/// Starts the node with the settings in `swarm.json`, and returns its state.
pub(super) async fn start_node(machine: &Machine) -> anyhow::Result<MembershipState> {
    let Machine { config, files } = machine;
    let Some(swarm) = data_dir::read_swarm(&config.data_dir)? else {
        return join::finish_interrupted_join(machine).await;
    };
    files.pending_join.forget()?;
    if let Some(locked) = find_locked(files, &swarm)? {
        return Ok(MembershipState::Locked(Box::new(locked)));
    }
    let identity = identity::disk::load(&files.vault)?;
    let identity = identity.with_context(|| {
        let dir = config.data_dir.join("certificates");
        let way_out = "restore it from a backup, or leave the swarm with `skep swarm leave --force`";
        format!("find the node's certificate in {}: the file is missing; {way_out}", dir.display())
    })?;
    let swarm = if identity.role == NodeRole::Worker { clean_up_worker(files, swarm).await? } else { swarm };
    if let Some(original) = running_original(&swarm, &identity).await {
        return machine.activate_copy(swarm, identity, original).await.map(MembershipState::Active);
    }
    let swarm = with_new_addresses(machine, swarm)?;
    let manager = match swarm.manager {
        true => Some(manager::open(files, &swarm, &identity).await?),
        false => None,
    };
    let renewed = match &manager {
        Some(manager) => manager::renew_if_expiring(&files.vault, manager, identity),
        None => Ok(identity),
    };
    match renewed {
        Ok(identity) => machine.activate(swarm, identity, manager, None).await.map(MembershipState::Active),
        Err(error) => {
            manager::stop_manager(manager).await;
            Err(error)
        }
    }
}

/// Returns the address of this manager, if another machine serves it there. This machine then has a
/// copy of that one's disk, and its manager would vote under the same id, or lead a second swarm.
async fn running_original(swarm: &SwarmFile, identity: &Identity) -> Option<SocketAddr> {
    let stored: SocketAddr = swarm.advertise.parse().ok().filter(|_| swarm.manager)?;
    let is_own = candidates().ok()?.iter().any(|own| own.address == stored.ip());
    (!is_own && has_same_node(&swarm.advertise, identity).await).then_some(stored)
}

/// Returns a [`LockedManager`] if this machine needs the unlock key to start, and `None`
/// otherwise.
///
/// # Errors
/// If the files cannot be read.
fn find_locked(files: &SwarmFiles, swarm: &SwarmFile) -> anyhow::Result<Option<LockedManager>> {
    files.vault.read()?;
    let Some(key) = files.vault.required_key() else { return Ok(None) };
    let Some(identity) = identity::disk::load_public(&files.vault)? else { return Ok(None) };
    let is_manager = identity.role == NodeRole::Manager;
    let waits = identity::disk::is_sealed(&files.vault)?
        || (is_manager && swarm.manager && raft::is_sealed(&files.state_dir())?);
    Ok(waits.then(|| LockedManager { swarm: swarm.clone(), identity, key }))
}

/// Removes leftover manager files from a worker, and returns the worker's settings. Such files
/// remain if the daemon ended during a demotion.
///
/// # Errors
/// If the files cannot be changed.
async fn clean_up_worker(files: &SwarmFiles, swarm: SwarmFile) -> anyhow::Result<SwarmFile> {
    if !swarm.manager || files.vault.required_key().is_none() {
        if !swarm.manager {
            files.vault.remove()?;
        }
        return Ok(swarm);
    }
    let swarm = worker_settings(&swarm);
    files.write_swarm(&swarm)?;
    files.remove_all_states().await?;
    files.vault.remove()?;
    Ok(swarm)
}

/// Applies a new address of the interface, and those from the command line, to the settings, and stores the result. The node
/// keeps its identity and sends its new address to the other nodes.
fn with_new_addresses(machine: &Machine, swarm: SwarmFile) -> anyhow::Result<SwarmFile> {
    let Machine { config, .. } = machine;
    let followed = super::own_address::follow(&config.data_dir, swarm.clone());
    let managers = merge_managers(&config.managers, &followed);
    let moved = SwarmFile { advertise: advertised_address(config, &followed)?, managers, ..followed };
    if moved != swarm {
        machine.files.write_swarm(&moved)?;
    }
    Ok(moved)
}

fn advertised_address(config: &MembershipConfig, swarm: &SwarmFile) -> anyhow::Result<String> {
    let Some(asked) = &config.advertise else { return Ok(swarm.advertise.clone()) };
    let address = address::advertise(asked, address::listen(&swarm.listen)?, &candidates()?)?;
    Ok(if swarm.manager { address.to_string() } else { address.ip().to_string() })
}

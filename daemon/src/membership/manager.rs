//! Starts, joins and stops the manager of this node, and keeps its addresses and its certificate
//! valid.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, anyhow};
use skep_agent::identity::{self, Identity};
use skep_agent::vault::Vault;
use skep_manager::ca::NodeIdentity;
use skep_manager::group::{Group, quorum};
use skep_manager::run::{Manager, ManagerConfig};
use skep_proto::model::ClusterEpoch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::super::address::{self, NodeAddresses};
use super::Membership;
use crate::address::candidates;
use crate::data_dir;
use crate::data_dir::SwarmFile;

/// Maximum number of stored manager addresses. The newest addresses are kept.
const STORED_MANAGERS_MAX: usize = 16;

impl Membership {
    /// Starts the manager from its files. If the files are lost, the manager joins the other
    /// managers again and gets the cluster state from them.
    pub(super) async fn open_manager(&self, swarm: &SwarmFile, identity: &Identity) -> anyhow::Result<Manager> {
        match Manager::open(self.manager_config(swarm, identity)?).await {
            Err(error) if error.is_empty() => {
                tracing::warn!(
                    "this manager has lost its copy of the cluster state; it joins the other managers again"
                );
                let joined =
                    self.join_as_manager(self.manager_config(swarm, identity)?, &CancellationToken::new()).await;
                joined.context("get the lost cluster state from another manager")
            }
            opened => Ok(opened?),
        }
    }

    /// Joins the Raft group as a new member. Deletes the local manager's files before the join, and
    /// again after a failed join, because leftover files could make a failed join look complete.
    pub(super) async fn join_as_manager(
        &self,
        config: ManagerConfig,
        cancel_join: &CancellationToken,
    ) -> anyhow::Result<Manager> {
        self.remove_state().await?;
        match Manager::join_until_cancelled(config, cancel_join).await {
            Ok(manager) => Ok(manager),
            Err(error) => {
                self.remove_state().await?;
                Err(error.into())
            }
        }
    }

    pub(super) fn manager_config(&self, swarm: &SwarmFile, identity: &Identity) -> anyhow::Result<ManagerConfig> {
        Ok(ManagerConfig {
            state_dir: self.state_dir(),
            identity: node_identity(identity),
            listen: swarm.listen.parse().with_context(|| format!("use {:?} as the listen address", swarm.listen))?,
            advertise: swarm.advertise.clone(),
            managers: swarm.managers.clone(),
            node_key: self.vault.node_key(),
            epoch: ClusterEpoch::default(),
            newest_level: self.config().newest_level,
        })
    }

    /// Applies the addresses from the command line to the settings, and stores the result. The node
    /// keeps its identity and sends its new address to the other nodes.
    pub(super) fn with_new_addresses(&self, swarm: SwarmFile) -> anyhow::Result<SwarmFile> {
        let managers = merge_managers(&self.config().managers, &swarm);
        let moved = SwarmFile { advertise: self.advertised_address(&swarm)?, managers, ..swarm.clone() };
        if moved != swarm {
            data_dir::write_swarm(&self.config().data_dir, &moved)?;
        }
        Ok(moved)
    }

    fn advertised_address(&self, swarm: &SwarmFile) -> anyhow::Result<String> {
        let Some(asked) = &self.config().advertise else { return Ok(swarm.advertise.clone()) };
        let address = address::advertise(asked, listen_address(swarm)?, &candidates()?)?;
        Ok(if swarm.manager { address.to_string() } else { address.ip().to_string() })
    }

    /// Returns the address at which the other nodes reach this manager. Uses the advertised address
    /// if one is set, and the listen address otherwise. A wildcard listen address is replaced by
    /// the source IP of this machine's route to `manager`.
    pub(super) fn advertised_for(&self, addresses: &NodeAddresses, manager: &str) -> anyhow::Result<String> {
        if !addresses.advertise.is_empty() {
            let ip =
                addresses.advertise.parse().with_context(|| format!("use {:?} as an address", addresses.advertise))?;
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
}

/// Returns the known addresses of managers, without duplicates. The addresses from the command line
/// come first.
pub(super) fn merge_managers(named: &[String], swarm: &SwarmFile) -> Vec<String> {
    let before = swarm.managers.iter().filter(|manager| !named.contains(manager));
    named.iter().chain(before).take(STORED_MANAGERS_MAX).cloned().collect()
}

/// Returns the address on which this node listens as a manager. A node that has never been a
/// manager uses the default.
pub(super) fn listen_address(swarm: &SwarmFile) -> anyhow::Result<SocketAddr> {
    address::listen(&swarm.listen)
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

/// Calls [`renew_if_expiring`] during node startup.
///
/// # Errors
/// If the new certificate cannot be issued, stored or used. After an error, the manager is stopped.
pub(super) async fn renew_at_start(
    vault: &Vault,
    manager: Option<Manager>,
    identity: Identity,
) -> anyhow::Result<(Identity, Option<Manager>)> {
    let renewed = match &manager {
        Some(manager) => renew_if_expiring(vault, manager, identity),
        None => Ok(identity),
    };
    match renewed {
        Ok(identity) => Ok((identity, manager)),
        Err(error) => {
            stop_manager(manager).await;
            Err(error)
        }
    }
}

/// Returns the error message for a manager that tries to leave without `--force`.
pub(super) fn leave_refusal(group: &Group) -> anyhow::Error {
    let remaining = group.voters().count().saturating_sub(1);
    match remaining {
        0 => anyhow!(
            "leave the swarm: this node is its last manager, and leaving erases all current state of the swarm; use --force to \
             do so"
        ),
        remaining => anyhow!(
            "leave the swarm: this node is a manager, and without it {remaining} of them remain, of which {} must be reachable; \
             demote it first with `skep node demote`, or use --force to leave at once",
            quorum(remaining)
        ),
    }
}

/// Stops the manager, if there is one. This releases its files for the next start attempt.
pub(super) async fn stop_manager(manager: Option<Manager>) {
    if let Some(manager) = manager {
        manager.shutdown().await;
    }
}

/// Time limit for the other managers to remove this manager from the voters. They need an election
/// and a few writes. The limit is short, because the user waits for the result.
const VOTE_TIME_MAX: Duration = Duration::from_secs(10);

/// Interval between checks for a lost quorum. This manager needs a moment to notice that the other
/// managers are gone.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a manager that has left is still a Raft voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VoterStatus {
    /// This manager was the only voter.
    OnlyVoter,
    /// The other managers have removed this manager from the voters.
    Removed,
    /// This manager has left permanently, but still counts as a voter.
    Kept,
}

/// Warning for the user if this manager has left, but is still a Raft voter.
pub(super) const QUORUM_LOST_WARNING: &str = "the remaining managers have no quorum without this one, so nothing can be \
                                               changed in the swarm; its tasks continue to run; start the managers that \
                                               are down again and remove this node there (skep node rm --force), or run \
                                               `skep swarm init --force-new-cluster` on one of the remaining managers";

/// Asks the other managers to remove this manager from the Raft voters.
pub(super) async fn remove_vote(manager: &Manager) -> VoterStatus {
    if manager.group().voters().count() < 2 {
        return VoterStatus::OnlyVoter;
    }
    let quorum_is_lost = async {
        while !manager.quorum_status().is_some_and(|status| status.is_lost()) {
            sleep(QUORUM_CHECK_INTERVAL).await;
        }
    };
    let left = tokio::select! {
        biased;
        () = quorum_is_lost => return VoterStatus::Kept,
        left = timeout(VOTE_TIME_MAX, manager.leave(true)) => left,
    };
    let why = match left {
        Ok(Ok(())) => return VoterStatus::Removed,
        Ok(Err(error)) => skep_proto::chain::chain(&error).to_string(),
        Err(_) => format!("no manager has answered within {} s", VOTE_TIME_MAX.as_secs()),
    };
    tracing::warn!(why, "the other managers could not remove this manager's vote");
    VoterStatus::Kept
}

#[cfg(test)]
mod tests {
    use skep_manager::group::MemberView;

    use super::*;

    #[test]
    fn swarm_leave_error_shows_how_many_managers_would_remain() {
        let group = |count| {
            let member = |id| MemberView { id, is_voter: true, matched: 0, is_reachable: true, newest_level: None };
            Group { members: (1..=count).map(member).collect(), ..Group::default() }
        };
        assert!(leave_refusal(&group(1)).to_string().contains("last manager"));
        let three = leave_refusal(&group(3)).to_string();
        assert!(three.contains("2 of them remain, of which 2 must be reachable"), "{three}");
    }
}

//! Joins a swarm, and waits until the swarm has accepted this node. So the node is ready for use as
//! soon as `swarm init` or `swarm join` succeeds.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use skep_agent::AgentView;
use skep_agent::identity::client::{IssuedIdentity, JoinOptions, is_token_for};
use skep_agent::identity::{self, Identity};
use skep_manager::run::Manager;
use skep_proto::model::{NodeId, NodeRole, NodeState};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Membership, MembershipState};
use crate::address::NodeAddresses;
use crate::data_dir;
use crate::data_dir::{SWARM_FORMAT, SwarmFile};

/// Time limit for the managers to open a session with this node. They need only a few milliseconds,
/// but the machine can be busy.
const SESSION_TIME_MAX: Duration = Duration::from_secs(10);

/// Interval for polling the node's own state.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);

impl Membership {
    /// Joins the swarm that issued the token.
    ///
    /// # Errors
    /// If the machine is already part of a swarm, or if the managers refuse it. In these cases, the
    /// machine has not joined. The function also fails if no manager opens a session in time. In
    /// that case, the node has joined and keeps trying to connect.
    pub(crate) async fn join(
        self: &Arc<Self>,
        addresses: NodeAddresses,
        options: JoinOptions,
    ) -> anyhow::Result<Identity> {
        let mut state = self.state.lock().await;
        self.cancel_unfinished_join(&mut state).await?;
        self.require_inactive(&state)?;
        self.remove_all().await?;
        let joined = self.join_swarm(&addresses, &options).await;
        if let Err(error) = &joined {
            self.withdraw_failed_join(&options, error).await;
            self.remove_all().await?;
        }
        let (identity, active) = joined?;
        *state = active;
        self.apply_state(&mut state);
        let MembershipState::Active(active) = &*state else { return Ok(identity) };
        let view = active.agent.view();
        drop(state);
        self.wait_for_session(view).await?;
        Ok(identity)
    }

    /// Joins a swarm and starts the node. First records the join on disk, so that the daemon can
    /// finish it after a crash.
    pub(super) async fn join_swarm(
        &self,
        addresses: &NodeAddresses,
        options: &JoinOptions,
    ) -> anyhow::Result<(Identity, MembershipState)> {
        self.store_join(addresses, options)?;
        let IssuedIdentity { identity, lock } = identity::client::join(options).await?;
        self.vault.apply_lock(&lock)?;
        identity::disk::store(&self.vault, &identity)?;
        let manager = identity.role == NodeRole::Manager;
        let swarm = SwarmFile {
            format: SWARM_FORMAT,
            manager,
            listen: addresses.listen.to_string(),
            advertise: if manager {
                self.advertised_for(addresses, &options.address)?
            } else {
                addresses.advertise.clone()
            },
            managers: vec![options.address.clone()],
            data_path: addresses.data_path,
            election_ms: None,
        };
        data_dir::write_swarm(&self.config.data_dir, &swarm)?;
        self.forget_join()?;
        let manager = match manager {
            true => Some(Manager::join(self.manager_config(&swarm, &identity)?).await?),
            false => None,
        };
        let state = self.activate(swarm, identity.clone(), manager).await?;
        Ok((identity, state))
    }

    /// Waits for the first session with a manager.
    ///
    /// # Errors
    /// If no manager has opened a session in time. The agent continues to try.
    pub(super) async fn wait_for_session(&self, mut view: watch::Receiver<AgentView>) -> anyhow::Result<()> {
        let met = timeout(SESSION_TIME_MAX, view.wait_for(|view| view.manager.is_some())).await;
        if !met.is_ok_and(|met| met.is_ok()) {
            bail!(
                "join the swarm: this node has its certificate, but no manager has opened a session with it within {} s; it continues \
                 to try, and `skep info` shows its state",
                SESSION_TIME_MAX.as_secs()
            );
        }
        Ok(())
    }

    /// Builds the join options from the user's token and a manager address. If the token is invalid
    /// and the node is already in a swarm, the error is "already part of a swarm".
    ///
    /// # Errors
    /// If the token is invalid.
    pub(crate) async fn join_options(&self, remote: &str, token: &str) -> anyhow::Result<JoinOptions> {
        match JoinOptions::new(remote, token) {
            Ok(options) => Ok(options),
            Err(error) => {
                self.require_inactive(&*self.state.lock().await)?;
                Err(error.into())
            }
        }
    }

    /// Gives the agent a new manager address, so that a node that has lost all known managers can
    /// reconnect without leaving the swarm. Returns `None` if the node is still connected to a
    /// manager, or if the token belongs to another swarm.
    pub(crate) async fn reconnect(&self, options: &JoinOptions) -> Option<anyhow::Result<Identity>> {
        let (identity, mut view) = {
            let state = self.state.lock().await;
            let MembershipState::Active(active) = &*state else { return None };
            let view = active.agent.view();
            if view.borrow().manager.is_some() || !is_token_for(options.digest, &active.identity) {
                return None;
            }
            active.agent.add_manager(options.address.clone()).await;
            (active.identity.clone(), view)
        };
        let met = timeout(SESSION_TIME_MAX, view.wait_for(|view| view.manager.is_some())).await;
        Some(match met {
            Ok(Ok(_)) => Ok(identity),
            _ => Err(anyhow!(
                "find the swarm again: no manager has opened a session with this node within {} s; its tasks continue to run, and it \
                 continues to try, also at {}",
                SESSION_TIME_MAX.as_secs(),
                options.address
            )),
        })
    }

    /// Waits until the scheduler can place tasks on this manager's own node. A timeout only causes
    /// a warning, because the swarm already exists.
    pub(super) async fn wait_until_ready(&self, node: NodeId) {
        let ready = async {
            while !self.is_ready(node).await {
                sleep(CHECK_INTERVAL).await;
            }
        };
        if timeout(SESSION_TIME_MAX, ready).await.is_err() {
            tracing::warn!("the swarm exists, but its first node is not ready yet");
        }
    }

    async fn is_ready(&self, node: NodeId) -> bool {
        let state = self.state.lock().await;
        let MembershipState::Active(active) = &*state else { return true };
        let Some(manager) = &active.manager else { return true };
        let seen = manager.store().read();
        seen.node(node).is_some_and(|node| node.status.state == NodeState::Ready)
    }
}

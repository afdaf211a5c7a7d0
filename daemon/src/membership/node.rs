//! Starts and stops the node, and passes each command to its job.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use skep_agent::identity::Identity;
use skep_agent::identity::client::JoinOptions;
use skep_common::delay::DoublingDelay;
use skep_manager::run::Manager;
use skep_manager::store::{State as ClusterState, Store};
use skep_proto::model::{NodeDescription, NodeId, UnlockKey};
use skep_proto::pb;
use skep_proto::sys::essential;
use tokio::sync::Mutex;

use super::init::{self, InitOptions};
use super::machine::{Machine, MembershipConfig};
use super::recovery::{self, SoleManager};
use super::restore::{self, RestoreOptions};
use super::state::{MembershipState, SharedState};
use super::{agent_watch, autolock, docker, join, leave, manager, own_address, start, status};
use crate::address::NodeAddresses;
use crate::gate::Gate;
use crate::swarm_events::SwarmEvents;

/// Backoff after the daemon has failed to start the node in its swarm. The backoff doubles
/// with each retry. It can be short, because a failed retry only reads a few files and logs one
/// line.
///
/// The maximum is short, so that the node starts soon after the user has fixed the cause,
/// such as a full disk.
const RETRY: DoublingDelay = DoublingDelay { first: Duration::from_secs(1), max: Duration::from_secs(15) };

/// Timeout for a clean stop of the daemon. After the timeout, the process exits anyway. No data is
/// lost, because the next start recovers as after a crash.
pub(crate) const STOP_TIME_MAX: Duration = Duration::from_secs(15);

/// The role of this machine in a swarm.
#[derive(Debug)]
pub(crate) struct Membership {
    machine: Arc<Machine>,
    shared: Arc<SharedState>,
}

impl Membership {
    /// Starts the node with the settings in `swarm.json`. If that fails, the daemon keeps running,
    /// so that the user can query the error.
    pub(crate) async fn resume(config: MembershipConfig, gate: Gate, events: SwarmEvents) -> Arc<Self> {
        let (state, keeper) = (Mutex::new(MembershipState::Inactive), config.keeper.clone());
        let last_status = parking_lot::Mutex::default();
        let shared = Arc::new(SharedState { state, last_status, role_lock: Mutex::default(), gate, events, keeper });
        let membership = Arc::new(Self { machine: Arc::new(Machine::new(config)), shared });
        let mut state = membership.shared.state.lock().await;
        if membership.try_start(&mut state).await {
            membership.retry_start();
        }
        drop(state);
        membership
    }

    /// Tries to start the node with the settings in `swarm.json`. Returns true if the start failed.
    /// `state` then contains the error message.
    async fn try_start(&self, state: &mut MembershipState) -> bool {
        let started = start::start_node(&self.machine).await.unwrap_or_else(|error| {
            tracing::error!(error = %format!("{error:#}"), "this node could not start in its swarm");
            MembershipState::Failed(format!("failed to start in its swarm: {error:#}"))
        });
        self.enter(state, started);
        matches!(state, MembershipState::Failed(_))
    }

    /// Keeps trying to start the node in the background. The failure may be temporary, such as a
    /// full disk or an IP address that is not configured yet.
    fn retry_start(self: &Arc<Self>) {
        let membership = Arc::downgrade(self);
        tokio::spawn(essential("the retry of this node's start in the swarm", async move {
            let mut delay = RETRY.first;
            loop {
                tokio::time::sleep(delay).await;
                let Some(membership) = membership.upgrade() else { return };
                let mut state = membership.shared.state.lock().await;
                // Stop retrying in three cases: the node has started, the user has left the swarm,
                // or the daemon is shutting down.
                if !matches!(*state, MembershipState::Failed(_)) || !membership.try_start(&mut state).await {
                    return;
                }
                delay = RETRY.after(delay);
            }
        }));
    }

    /// Replaces the state. Opens or closes the cluster API, and starts the background tasks that
    /// the new state needs.
    fn enter(&self, state: &mut MembershipState, new: MembershipState) {
        *state = new;
        self.shared.update_gate(state);
        agent_watch::start_task(&self.machine, &self.shared, state);
        autolock::start_task(&self.machine.files, &self.shared, state);
    }

    /// Stops the agent and the manager. The containers continue to run.
    pub(crate) async fn stop(&self) {
        let mut state = self.shared.state.lock().await;
        if let MembershipState::Active(active) = std::mem::replace(&mut *state, MembershipState::Inactive) {
            // The keeper must take over now, because the agent says goodbye long before it may end.
            drop(active.keeper_task);
            drop(active.leader_task);
            if let Err(error) = active.agent.shutdown(false).await {
                tracing::error!(error = %skep_proto::chain::chain(&error), "the agent did not stop cleanly");
            }
            self.shared.gate.close("this daemon is stopping");
            manager::stop_manager(active.manager).await;
        }
    }

    /// Creates a swarm with this machine as its only node.
    ///
    /// # Errors
    /// If the machine is already part of a swarm, if an address cannot be used, or if a disk
    /// operation fails. In these cases, no swarm is created.
    pub(crate) async fn init(&self, options: InitOptions) -> anyhow::Result<()> {
        let mut state = self.shared.state.lock().await;
        state.require_inactive()?;
        let active = self.machine.set_up(init::create(&self.machine, options)).await?;
        let node = active.identity.node;
        self.enter(&mut state, MembershipState::Active(active));
        drop(state);
        join::wait_until_ready(&self.shared, node).await;
        Ok(())
    }

    /// Joins the swarm that issued the token.
    ///
    /// # Errors
    /// If the machine is already part of a swarm, or if the managers refuse it. In these cases, the
    /// machine has not joined. The function also fails if no manager opens a session in time. In
    /// that case, the node has joined and keeps trying to connect.
    pub(crate) async fn join(&self, addresses: NodeAddresses, options: JoinOptions) -> anyhow::Result<Identity> {
        let mut state = self.shared.state.lock().await;
        join::cancel_unfinished_join(&self.machine, &mut state).await?;
        state.require_inactive()?;
        let active = self.machine.set_up(join::join_or_withdraw(&self.machine, &addresses, &options)).await?;
        let (identity, view) = (active.identity.clone(), active.agent.view());
        self.enter(&mut state, MembershipState::Active(active));
        drop(state);
        join::wait_for_session(view).await?;
        Ok(identity)
    }

    /// Restores the swarm from the given state. This machine becomes the only manager.
    ///
    /// # Errors
    /// If the machine is already part of a swarm, if managers of the swarm still answer, if an
    /// address or a key cannot be used, or if a disk operation fails. In these cases, nothing is
    /// restored.
    pub(crate) async fn restore(&self, options: RestoreOptions, from: ClusterState) -> anyhow::Result<SoleManager> {
        let mut state = self.shared.state.lock().await;
        state.require_inactive()?;
        if !options.force {
            restore::refuse_living_managers(&from).await?;
        }
        let lost_managers = recovery::hostnames(from.managers());
        let active = self.machine.set_up(restore::take_over(&self.machine, options, from)).await?;
        let node = active.identity.node;
        self.enter(&mut state, MembershipState::Active(active));
        drop(state);
        tracing::warn!(?lost_managers, "this node has restored a swarm from a backup");
        join::wait_until_ready(&self.shared, node).await;
        Ok(SoleManager { advertise: options.advertise.to_string(), lost_managers })
    }

    /// Unlocks the vault with the unlock key, and starts the node in its swarm.
    ///
    /// # Errors
    /// If the manager is not locked, if the key is wrong, or if the node cannot start yet. In the
    /// last case, the daemon keeps retrying the start.
    pub(crate) async fn unlock(self: &Arc<Self>, key: &UnlockKey) -> anyhow::Result<()> {
        let mut state = self.shared.state.lock().await;
        match &*state {
            MembershipState::Locked(_) => self.machine.files.vault.unlock(key)?,
            MembershipState::Failed(why) => bail!("unlock this manager: it is not locked, but {why}"),
            _ => bail!("unlock this node: it is not locked"),
        }
        if self.try_start(&mut state).await {
            self.retry_start();
        }
        match &*state {
            MembershipState::Failed(why) => {
                bail!("start after the manager was unlocked: {why}; the daemon tries again, see `skep info`")
            }
            _ => Ok(()),
        }
    }

    /// See [`join::reconnect`].
    pub(crate) async fn reconnect(&self, options: &JoinOptions) -> Option<anyhow::Result<Identity>> {
        join::reconnect(&self.shared, options).await
    }

    /// See [`leave::leave`].
    pub(crate) async fn leave(&self, force: bool) -> anyhow::Result<Vec<String>> {
        leave::leave(&self.machine, &self.shared, force).await
    }

    /// See [`recovery::force_new_cluster`].
    pub(crate) async fn force_new_cluster(
        self: &Arc<Self>,
        listen: &str,
        advertise: &str,
    ) -> anyhow::Result<SoleManager> {
        recovery::force_new_cluster(&self.machine.files, &self.shared, listen, advertise, || self.retry_start()).await
    }

    /// Fails if the machine is part of a swarm.
    pub(crate) async fn require_free(&self) -> anyhow::Result<()> {
        self.shared.state.lock().await.require_inactive()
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
                self.require_free().await?;
                Err(error.into())
            }
        }
    }

    /// See [`status::info`].
    pub(crate) async fn info(&self) -> pb::InfoReply {
        let state = self.shared.state.lock().await;
        let mut reply = status::info(&state, &self.machine.files.vault);
        reply.history = state.active().map(|_| self.machine.config.history.store.usage());
        let member = state.active().filter(|_| reply.copy_notice.is_empty());
        reply.warnings.extend(member.and_then(|it| own_address::warning(&self.machine.config.data_dir, &it.swarm)));
        reply
    }

    /// Returns the swarm state of this machine. While the state is locked, returns the last known one,
    /// because the Docker API must not wait.
    pub(crate) fn docker_status(&self) -> skep_docker::SwarmStatus {
        if let Ok(state) = self.shared.state.try_lock() {
            *self.shared.last_status.lock() = docker::status(&state);
        }
        self.shared.last_status.lock().clone()
    }

    /// Returns the id of this node and the way to its manager. Returns `None` if no manager runs.
    pub(crate) async fn manager_gate(&self) -> Option<(NodeId, Gate)> {
        let state = self.shared.state.lock().await;
        state.manager().and(state.active()).map(|active| (active.identity.node, self.shared.gate.clone()))
    }

    /// Reads from the manager of this node. Returns `None` if no manager runs.
    pub(crate) async fn read_manager<T>(&self, read: impl FnOnce(&Manager) -> T) -> Option<T> {
        self.shared.state.lock().await.manager().map(read)
    }

    /// Returns the store of this node's manager. Returns `None` if no manager runs.
    pub(crate) async fn store(&self) -> Option<Store> {
        self.read_manager(|manager| manager.store().clone()).await
    }

    /// Returns the ways to the backup targets, or `None` if the node is not active in a swarm.
    pub(crate) async fn targets(&self) -> Option<crate::backups::Targets> {
        self.shared.state.lock().await.active().map(|active| active.targets.clone())
    }

    /// Returns the state of this node's agent, or `None` if no agent runs.
    pub(crate) async fn agent_view(&self) -> Option<skep_agent::AgentView> {
        self.shared.state.lock().await.active().map(|active| active.agent.view().borrow().clone())
    }

    /// See [`Machine::description`].
    pub(crate) async fn description(&self) -> anyhow::Result<NodeDescription> {
        self.machine.description().await
    }

    /// Returns the settings of the daemon.
    pub(crate) fn config(&self) -> &MembershipConfig {
        &self.machine.config
    }
}

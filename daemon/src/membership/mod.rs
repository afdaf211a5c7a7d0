//! The state of this machine in a swarm, and the operations that change it: init, join, leave,
//! unlock and restore.
//!
//! A machine is part of a swarm if it has both the file `swarm.json` and an identity under
//! `certificates/`. Joining writes `swarm.json` last, and leaving removes it last. If a crash
//! interrupts a join, the daemon finishes the join at its next start ([`pending_join`]). After a
//! crash in any other operation, either the machine is outside the swarm, or `swarm leave` still
//! works. Operations run one at a time.

mod agent_watch;
mod autolock;
mod docker;
mod init;
mod join;
mod leave;
mod manager;
mod pending_join;
mod recovery;
mod restore;
mod status;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
pub(crate) use autolock::LockedManager;
pub(crate) use init::InitOptions;
pub(crate) use recovery::AddressChange;
pub(crate) use restore::RestoreOptions;
use skep_agent::executor::{RuntimeExecutor, TaskSettings};
use skep_agent::identity::{self, Identity};
use skep_agent::sys::Executor;
use skep_agent::vault::Vault;
use skep_agent::{Agent, AgentConfig};
use skep_engine::container::Containers;
use skep_image::registry::Registries;
use skep_manager::run::Manager;
use skep_proto::model::{ClusterEpoch, FeatureLevel, NodeDescription, NodeRole};
use skep_proto::sys::essential;
use skep_runtime::Runtime;
use skep_runtime::keeper::Keeper;
pub(crate) use status::SwarmStatus;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::address;
use super::gate::Gate;
use super::swarm_events::SwarmEvents;
use crate::data_dir;
use crate::data_dir::SwarmFile;

/// Error message for cluster calls on a machine that is not part of a swarm.
const NOT_IN_A_SWARM: &str = "this node is not a swarm manager: it is not part of a swarm; use `skep swarm init` to make a \
                              swarm, or `skep swarm join` to join one, and try again";

/// Error message for cluster calls on a worker.
const NOT_A_MANAGER: &str = "this node is not a swarm manager: worker nodes can't be used to view or modify cluster state; \
                             run this command on a manager node";

/// Initial backoff after the daemon has failed to start the node in its swarm. The backoff doubles
/// with each retry. It can be short, because a failed retry only reads a few files and logs one
/// line.
const RETRY_MIN: Duration = Duration::from_secs(1);

/// Maximum backoff. It is short, so that the node starts soon after the user has fixed the cause,
/// such as a full disk.
const RETRY_MAX: Duration = Duration::from_secs(15);

/// Settings of the daemon that are needed to run the node in a swarm.
#[derive(Debug)]
pub(crate) struct MembershipConfig {
    /// The data directory.
    pub data_dir: PathBuf,
    /// The run directory.
    pub run_dir: PathBuf,
    /// Hostname of the node.
    pub hostname: String,
    /// Labels of the engine.
    pub labels: BTreeMap<String, String>,
    /// Runs the containers.
    pub runtime: Arc<Runtime>,
    /// The newest feature level that this node uses as a manager.
    pub newest_level: FeatureLevel,
    /// Runs the tasks as containers.
    pub containers: Containers,
    /// Pulls the images of tasks.
    pub registries: Registries,
    /// The other parts of the daemon that tasks need.
    pub tasks: TaskSettings,
    /// New address of this node, `IP|INTERFACE[:PORT]`, if the node has moved.
    pub advertise: Option<String>,
    /// Addresses of managers from the command line, HOST:PORT. The node tries them in addition to
    /// the managers that it knows.
    pub managers: Vec<String>,
    /// The cluster API on the local socket.
    pub gate: Gate,
    /// Reports to the managers while the daemon is away.
    pub keeper: Keeper,
    /// Publishes the changes of the swarm as events.
    pub events: SwarmEvents,
}

/// The role of this machine in a swarm.
#[derive(Debug)]
pub(crate) struct Membership {
    config: MembershipConfig,
    vault: Vault,
    state: Mutex<MembershipState>,
    /// Lock that is held while the node becomes a manager in the background, or leaves the swarm.
    /// Always take this lock before `state`.
    role_lock: Mutex<()>,
}

#[derive(Debug)]
enum MembershipState {
    Inactive,
    Active(Box<Active>),
    /// The machine is a manager that waits for the unlock key.
    Locked(Box<LockedManager>),
    /// The machine is a member of a swarm, but the node could not be started. Contains the error
    /// message.
    Failed(String),
}

#[derive(Debug)]
struct Active {
    swarm: SwarmFile,
    identity: Identity,
    agent: Agent,
    manager: Option<Manager>,
    /// Newest cluster epoch that this node knows. The agent may still have an older epoch from its
    /// last connection to a manager.
    known_epoch: ClusterEpoch,
    /// Whether the node has received manager addresses for the epoch `known_epoch`.
    has_new_managers: bool,
    /// Cancels a running attempt to become a manager when the node leaves the swarm.
    cancel_join: CancellationToken,
    /// Task that encrypts or decrypts the keys of a manager, as the cluster's autolock setting
    /// requires.
    autolock_task: Option<AbortOnDropHandle<()>>,
    /// Task that shows the keeper that the agent works.
    keeper_task: AbortOnDropHandle<()>,
}

impl Membership {
    /// Starts the node with the settings in `swarm.json`. If that fails, the daemon keeps running,
    /// so that the user can query the error.
    pub(crate) async fn resume(config: MembershipConfig) -> Arc<Self> {
        let membership = Arc::new(Self {
            vault: Vault::at(&config.data_dir),
            config,
            state: Mutex::new(MembershipState::Inactive),
            role_lock: Mutex::default(),
        });
        let mut state = membership.state.lock().await;
        if membership.try_start(&mut state).await {
            membership.retry_start();
        }
        drop(state);
        membership
    }

    /// Tries to start the node with the settings in `swarm.json`. Returns true if the start failed.
    /// `state` then contains the error message.
    async fn try_start(self: &Arc<Self>, state: &mut MembershipState) -> bool {
        *state = self.start_node().await.unwrap_or_else(|error| {
            tracing::error!(error = %format!("{error:#}"), "this node could not start in its swarm");
            MembershipState::Failed(format!("failed to start in its swarm: {error:#}"))
        });
        self.apply_state(state);
        matches!(state, MembershipState::Failed(_))
    }

    /// Keeps trying to start the node in the background. The failure may be temporary, such as a
    /// full disk or an IP address that is not configured yet.
    fn retry_start(self: &Arc<Self>) {
        let membership = Arc::downgrade(self);
        tokio::spawn(essential("the retry of this node's start in the swarm", async move {
            let mut delay = RETRY_MIN;
            loop {
                tokio::time::sleep(delay).await;
                let Some(membership) = membership.upgrade() else { return };
                let mut state = membership.state.lock().await;
                // Stop retrying in three cases: the node has started, the user has left the swarm,
                // or the daemon is shutting down.
                if !matches!(*state, MembershipState::Failed(_)) || !membership.try_start(&mut state).await {
                    return;
                }
                delay = (delay * 2).min(RETRY_MAX);
            }
        }));
    }

    async fn start_node(&self) -> anyhow::Result<MembershipState> {
        let Some(swarm) = data_dir::read_swarm(&self.config.data_dir)? else {
            return self.finish_interrupted_join().await;
        };
        self.forget_join()?;
        if let Some(locked) = self.find_locked(&swarm)? {
            return Ok(MembershipState::Locked(Box::new(locked)));
        }
        let identity = identity::disk::load(&self.vault)?;
        let identity = identity.with_context(|| {
            let dir = self.config.data_dir.join("certificates");
            let way_out = "restore it from a backup, or leave the swarm with `skep swarm leave --force`";
            format!("find the node's certificate in {}: the file is missing; {way_out}", dir.display())
        })?;
        let swarm = if identity.role == NodeRole::Worker { self.clean_up_worker(swarm).await? } else { swarm };
        let swarm = self.with_new_addresses(swarm)?;
        let manager = match swarm.manager {
            true => Some(self.open_manager(&swarm, &identity).await?),
            false => None,
        };
        let (identity, manager) = manager::renew_at_start(&self.vault, manager, identity).await?;
        self.activate(swarm, identity, manager).await
    }

    /// Stops the agent and the manager. The containers continue to run.
    pub(crate) async fn stop(&self) {
        let mut state = self.state.lock().await;
        if let MembershipState::Active(active) = std::mem::replace(&mut *state, MembershipState::Inactive) {
            // The keeper must take over now, because the agent says goodbye long before it may end.
            drop(active.keeper_task);
            if let Err(error) = active.agent.shutdown(false).await {
                tracing::error!(error = %skep_proto::chain::chain(&error), "the agent did not stop cleanly");
            }
            self.config.gate.close("this daemon is stopping");
            if let Some(manager) = active.manager {
                manager.shutdown().await;
            }
        }
    }

    /// Returns the description of this machine for the managers.
    ///
    /// # Errors
    /// If the resources of the machine cannot be read.
    pub(crate) async fn description(&self) -> anyhow::Result<NodeDescription> {
        let found = self.executor().describe().await?;
        let MembershipConfig { hostname, labels, .. } = &self.config;
        Ok(NodeDescription {
            hostname: hostname.clone(),
            engine_version: env!("CARGO_PKG_VERSION").to_owned(),
            engine_labels: labels.clone(),
            ..found
        })
    }

    /// Returns the settings of the daemon.
    pub(crate) fn config(&self) -> &MembershipConfig {
        &self.config
    }

    fn executor(&self) -> RuntimeExecutor {
        let MembershipConfig { hostname, containers, registries, .. } = &self.config;
        RuntimeExecutor::new(containers.clone(), registries.clone(), Some(hostname.clone()), self.config.tasks.clone())
    }

    async fn activate(
        &self,
        swarm: SwarmFile,
        identity: Identity,
        manager: Option<Manager>,
    ) -> anyhow::Result<MembershipState> {
        let own = manager.as_ref().and_then(|_| swarm.listen.parse().ok()).map(address::local_agent_address);
        let config = AgentConfig {
            named: self.config.managers.clone(),
            data_dir: self.config.data_dir.clone(),
            vault: self.vault.clone(),
            identity: Arc::new(identity.clone()),
            managers: own.map(|own| own.to_string()).into_iter().chain(swarm.managers.clone()).collect(),
            address: swarm.advertise.parse().map_or(swarm.advertise.clone(), |own: SocketAddr| own.ip().to_string()),
            hostname: Some(self.config.hostname.clone()),
            data_path_address: swarm.data_path,
            labels: self.config.labels.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        };
        let agent = match Agent::start(config, Arc::new(self.executor())).await {
            Ok(agent) => agent,
            Err(error) => {
                manager::stop_manager(manager).await;
                return Err(error.into());
            }
        };
        let keeper_task =
            AbortOnDropHandle::new(tokio::spawn(skep_agent::keeper::inform(self.config.keeper.clone(), agent.view())));
        let (known_epoch, has_new_managers, cancel_join) = (ClusterEpoch::default(), false, CancellationToken::new());
        Ok(MembershipState::Active(Box::new(Active {
            swarm,
            identity,
            agent,
            manager,
            known_epoch,
            has_new_managers,
            cancel_join,
            autolock_task: None,
            keeper_task,
        })))
    }

    fn state_dir(&self) -> PathBuf {
        self.config.data_dir.join("manager")
    }

    /// Opens or closes the cluster API, and starts the background tasks that the new state needs.
    fn apply_state(self: &Arc<Self>, state: &mut MembershipState) {
        self.update_gate(state);
        self.watch_agent(state);
        self.start_autolock_task(state);
    }

    /// Connects the cluster API and the swarm events to the running manager, if there is one.
    fn update_gate(&self, state: &MembershipState) {
        let manager = if let MembershipState::Active(active) = state { active.manager.as_ref() } else { None };
        self.config.events.follow(manager.map(Manager::store));
        match state {
            MembershipState::Inactive => {
                self.config.keeper.set_instructions(None);
                self.config.gate.close_without_manager(NOT_IN_A_SWARM);
            }
            MembershipState::Failed(why) => self.config.gate.close(why),
            MembershipState::Locked(locked) => self.config.gate.close(&locked.refusal()),
            MembershipState::Active(active) => match &active.manager {
                Some(manager) => self.config.gate.open(manager.control()),
                None => self.config.gate.close_without_manager(NOT_A_MANAGER),
            },
        }
    }

    fn require_inactive(&self, state: &MembershipState) -> anyhow::Result<()> {
        match state {
            MembershipState::Inactive => Ok(()),
            MembershipState::Active(_) => Err(AlreadyAMember.into()),
            MembershipState::Locked(locked) => {
                Err(anyhow!("become part of a swarm: {}, or leave with --force first", locked.refusal()))
            }
            MembershipState::Failed(why) => {
                Err(anyhow!("become part of a swarm: {why}; use `skep swarm leave --force` first"))
            }
        }
    }
}

/// The node cannot create or join a swarm, because it already belongs to a swarm.
#[derive(Debug, thiserror::Error)]
#[error("become part of a swarm: this node is part of one already; use `skep swarm leave` to leave it first")]
pub(crate) struct AlreadyAMember;

/// Timeout for a clean stop of the daemon. After the timeout, the process exits anyway. No data is
/// lost, because the next start recovers as after a crash.
pub(crate) const STOP_TIME_MAX: Duration = Duration::from_secs(15);

//! The handle that the daemon uses to control the agent.
#![expect(clippy::disallowed_methods, reason = "driver: starts the loop and waits for its end")]

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use skep_proto::model::{ClusterEpoch, ClusterSpec, NodeDescription, NodeRole};
use skep_proto::sys::essential;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::driver::Driver;
use super::renew::Renewal;
use crate::client::{Connect, TlsConnect};
use crate::error::AgentError;
use crate::identity::Identity;
use crate::node::NodeMachine;
use crate::sys::Executor;
use crate::vault::Vault;

/// Maximum number of queued commands. The limit can be small, because there are few callers and
/// each caller waits for its answer.
const COMMANDS_MAX: usize = 8;

/// Configuration of an agent.
#[derive(Clone, Debug)]
pub struct AgentConfig {
    /// The daemon's data directory. The agent's files are in its subdirectories `agent/` and
    /// `certificates/`.
    pub data_dir: PathBuf,
    /// The vault that encrypts a manager's key. The vault is also in the data directory.
    pub vault: Vault,
    /// The identity of the node.
    pub identity: Arc<Identity>,
    /// HOST:PORT of managers that an operator has just specified. They are tried before the stored
    /// addresses.
    pub named: Vec<String>,
    /// HOST:PORT of managers that are tried after the stored addresses.
    pub managers: Vec<String>,
    /// Address of this node. If it is empty, the manager uses the address of the connection.
    pub address: String,
    /// Address for the traffic of containers between nodes. If `None`, the address of the node is
    /// used.
    pub data_path_address: Option<IpAddr>,
    /// Hostname to use instead of the hostname of the machine.
    pub hostname: Option<String>,
    /// Labels from the options of the daemon.
    pub labels: BTreeMap<String, String>,
    /// Version of the daemon.
    pub version: String,
}

impl AgentConfig {
    /// Adds the settings of the daemon to the description. These settings override the values of
    /// the machine.
    pub(super) fn override_description(&self, mut description: NodeDescription) -> NodeDescription {
        if let Some(hostname) = &self.hostname {
            description.hostname.clone_from(hostname);
        }
        description.engine_version.clone_from(&self.version);
        // The labels of the executor say what the node can do, so no option replaces them.
        description.engine_labels = self.labels.clone().into_iter().chain(description.engine_labels).collect();
        description.data_path_address = self.data_path_address;
        // An operator who advertises the address of a router says that only this node uses it.
        if let Some(own) = &mut description.public_addresses
            && let Ok(advertised) = self.address.parse::<IpAddr>().map(|address| address.to_canonical())
            && skep_common::address::is_public(advertised)
            && !own.contains(&advertised)
        {
            own.insert(0, advertised);
        }
        description
    }

    /// Returns the addresses of the managers in the order in which they are tried: addresses from an
    /// operator, then stored addresses, then addresses from the configuration.
    pub(super) fn managers_to_try(&self, remembered: Vec<String>) -> Vec<String> {
        let mut managers: Vec<String> = Vec::new();
        for manager in self.named.iter().cloned().chain(remembered).chain(self.managers.iter().cloned()) {
            if !managers.contains(&manager) {
                managers.push(manager);
            }
        }
        managers
    }
}

/// The current state of the agent, for the daemon.
#[derive(Clone, Debug)]
pub struct AgentView {
    /// The manager of the open session.
    pub manager: Option<String>,
    /// All known managers. The manager of the last session is first.
    pub managers: Vec<String>,
    /// Whether the cluster has removed this node. The agent then no longer contacts any manager,
    /// and the daemon should leave the cluster.
    pub removed: bool,
    /// The latest known epoch of the cluster.
    pub epoch: ClusterEpoch,
    /// Whether managers are reachable, but TLS fails because the certificates are not trusted. This
    /// happens if the root certificate was replaced while this node was offline.
    pub trust_mismatch: bool,
    /// The current identity. It changes with every certificate renewal.
    pub identity: Arc<Identity>,
    /// The role of this node according to the managers. `None` before the first message. If this
    /// role differs from the role in the identity, the agent is already requesting a new
    /// certificate.
    pub role: Option<NodeRole>,
    /// Number of tasks on this node, including ended ones.
    pub tasks: usize,
    /// Problem that prevents new tasks on this node. Empty if there is none.
    pub trouble: String,
    /// The heartbeat period that the managers have asked for.
    pub period: Duration,
    /// The explanation for users, if this machine has a copy of a running node's disk.
    pub copy_notice: Option<String>,
}

impl AgentView {
    /// Returns the state of an agent before its first contact with a manager.
    pub(crate) fn new(managers: Vec<String>, identity: Arc<Identity>) -> Self {
        let (trouble, period) = (String::new(), ClusterSpec::default().heartbeat);
        let (removed, trust_mismatch, epoch) = (false, false, ClusterEpoch::default());
        Self {
            manager: None,
            managers,
            removed,
            epoch,
            trust_mismatch,
            identity,
            role: None,
            tasks: 0,
            trouble,
            period,
            copy_notice: None,
        }
    }

    /// Copies the current state of the agent into this view. Returns whether the view has changed.
    pub(super) fn update(&mut self, machine: &NodeMachine, renewal: &Renewal, trust_mismatch: bool) -> bool {
        let (session, tasks) = (machine.session(), machine.worker().len());
        let manager = session.is_open().then(|| session.manager());
        let identity = renewal.identity();
        let same = self.manager.as_deref() == manager
            && self.tasks == tasks
            && self.period == session.period()
            && self.copy_notice.as_deref() == machine.copy_notice()
            && self.trouble == machine.description().trouble
            && self.managers == session.managers()
            && self.epoch == session.epoch()
            && self.trust_mismatch == trust_mismatch
            && self.role == renewal.role()
            && Arc::ptr_eq(&self.identity, identity);
        if !same {
            self.manager = manager.map(str::to_owned);
            self.managers = session.managers().to_vec();
            self.identity = Arc::clone(identity);
            self.epoch = session.epoch();
            self.trust_mismatch = trust_mismatch;
            self.role = renewal.role();
            self.tasks = tasks;
            self.period = session.period();
            self.copy_notice = machine.copy_notice().map(str::to_owned);
            self.trouble.clone_from(&machine.description().trouble);
        }
        !same
    }
}

/// A command from the daemon.
#[derive(Debug)]
pub(crate) enum AgentCommand {
    /// Stop the agent. Containers continue to run.
    Stop(oneshot::Sender<Result<(), AgentError>>),
    /// Leave the cluster, and remove all containers and the agent's files.
    Leave(oneshot::Sender<Result<(), AgentError>>),
    /// Check whether there is something new to send to the managers.
    Refresh,
    /// Request a new certificate now.
    Renew,
    /// Use this identity.
    UseIdentity(Box<Identity>),
    /// Try the manager at this address.
    AddManager(String),
}

/// A running agent. If this value is dropped, the agent ends without a goodbye message, as in a
/// crash.
#[derive(Debug)]
pub struct Agent {
    commands: mpsc::Sender<AgentCommand>,
    view: watch::Receiver<AgentView>,
    driver: JoinHandle<()>,
}

impl Agent {
    /// Starts an agent that connects with mutual TLS.
    ///
    /// # Errors
    /// See [`Agent::start_with`]. Also if the identity cannot be used for TLS.
    pub async fn start(config: AgentConfig, executor: Arc<dyn Executor>) -> Result<Self, AgentError> {
        let connector = Arc::new(TlsConnect::new(&config.identity)?);
        Self::start_with(config, executor, connector, None).await
    }

    /// Starts an agent that connects to managers with `connector`. For `copy_notice`, see
    /// [`Agent::start_as_copy`].
    ///
    /// # Errors
    /// If the agent's files cannot be read, the containers of this node cannot be listed, or the
    /// machine cannot be described.
    pub async fn start_with(
        config: AgentConfig,
        executor: Arc<dyn Executor>,
        connector: Arc<dyn Connect>,
        copy_notice: Option<String>,
    ) -> Result<Self, AgentError> {
        let (commands, inbox) = mpsc::channel(COMMANDS_MAX);
        let (mut driver, view) = Driver::open(config, Arc::clone(&executor), connector, inbox).await?;
        if let Some(notice) = copy_notice {
            driver.mark_as_copy(notice);
        }
        executor.use_view(view.clone());
        Ok(Self { commands, view, driver: tokio::spawn(essential("the agent's loop", driver.run())) })
    }

    /// Starts an agent on a machine that has a copy of a running node's disk. The agent asks for no
    /// session, and shows `notice` in its view.
    ///
    /// # Errors
    /// See [`Agent::start`].
    pub async fn start_as_copy(
        config: AgentConfig,
        executor: Arc<dyn Executor>,
        notice: String,
    ) -> Result<Self, AgentError> {
        let connector = Arc::new(TlsConnect::new(&config.identity)?);
        Self::start_with(config, executor, connector, Some(notice)).await
    }

    /// Returns a channel with the current state of the agent.
    #[must_use]
    pub fn view(&self) -> watch::Receiver<AgentView> {
        self.view.clone()
    }

    /// Tells the managers which autolock version this node has applied. Call this after the vault
    /// has applied an autolock change.
    pub async fn refresh(&self) {
        // Sending fails only if the agent has ended. The daemon detects that through the agent's
        // view.
        let _ = self.commands.send(AgentCommand::Refresh).await;
    }

    /// Requests a new certificate as soon as possible, for example to apply a new role.
    pub async fn renew(&self) {
        // Sending fails only if the agent has ended. The daemon detects that through the agent's
        // view.
        let _ = self.commands.send(AgentCommand::Renew).await;
    }

    /// Adds a manager (HOST:PORT). The agent tries this manager next. It also retries this manager
    /// whenever all other managers have failed.
    pub async fn add_manager(&self, manager: String) {
        // Sending fails only if the agent has ended. The daemon detects that through the agent's
        // view.
        let _ = self.commands.send(AgentCommand::AddManager(manager)).await;
    }

    /// Switches to a certificate that the manager on this machine has issued. The local manager
    /// renews an expiring certificate itself, because the other managers may be unreachable. The
    /// certificate must already be on disk.
    pub async fn use_identity(&self, identity: Identity) {
        // Sending fails only if the agent has ended. The daemon detects that through the agent's
        // view.
        let _ = self.commands.send(AgentCommand::UseIdentity(Box::new(identity))).await;
    }

    /// Sends a goodbye message, finishes the current steps, and stops the agent. Containers
    /// continue to run. If `leaving` is set, this is the same as [`Agent::leave`].
    ///
    /// # Errors
    /// If the task list could not be written.
    pub async fn shutdown(self, leaving: bool) -> Result<(), AgentError> {
        if leaving { self.leave().await } else { self.end(AgentCommand::Stop).await }
    }

    /// Leaves the cluster: stops and removes every container, sends a goodbye message, and removes
    /// the task list and the managers' addresses. The caller must remove the identity.
    ///
    /// # Errors
    /// If a container or a file could not be removed.
    pub async fn leave(self) -> Result<(), AgentError> {
        self.end(AgentCommand::Leave).await
    }

    async fn end(
        self,
        command: impl FnOnce(oneshot::Sender<Result<(), AgentError>>) -> AgentCommand,
    ) -> Result<(), AgentError> {
        let (answer, answered) = oneshot::channel();
        self.commands.send(command(answer)).await.map_err(|_| AgentError::Ended)?;
        let result = answered.await.map_err(|_| AgentError::Ended)?;
        self.driver.await.map_err(|_| AgentError::Ended)?;
        result
    }
}

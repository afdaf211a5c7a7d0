//! The [`Manager`] type, through which the daemon starts, queries and stops a manager.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use skep_proto::model::ClusterEpoch;
use skep_proto::seal::NodeKey;
use skep_proto::sys::essential;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::config::{ClusterSummary, ManagerConfig, NewCluster};
use super::error::ManagerError;
use super::leader_watch::watch_leader;
use super::manager_client;
use super::server::{ManagerServer, ServerContext};
use super::services::LocalApi;
use skep_manager_state::group::{Group, Reachability};
use skep_manager_state::net::{Dialer, NetError};
use skep_manager_state::raft::{PeerConfig, Raft, RaftHome, RaftOptions, RaftService, StartMode};
use skep_manager_state::store::Store;
use skep_manager_state::sys::Consensus as _;
use skep_manager_swarm::ca::{CaError, ClusterOptions, InitialCluster, NodeIdentity, renew_own_certificate};
use skep_manager_swarm::forward::quorum::QuorumStatus;

/// Time limit for the first election. A single manager elects itself at once, unless its disk
/// hangs.
const LEADER_TIME_MAX: Duration = Duration::from_secs(10);

/// A running manager.
#[derive(Debug)]
pub struct Manager {
    pub(super) store: Store,
    pub(super) raft: Raft,
    server: ManagerServer,
    pub(super) leader: watch::Receiver<Option<u64>>,
    reachable: Reachability,
    pub(super) dialer: Dialer,
    pub(super) config: ManagerConfig,
    /// The async task that publishes the current leader and the reachable members.
    leader_watch: JoinHandle<()>,
    /// The async tasks that report this manager's address, detect this manager's removal, and
    /// detect a later cluster epoch.
    background_tasks: Vec<AbortOnDropHandle<()>>,
}

impl Manager {
    /// Creates a cluster in which this machine is the only node. Also returns the identity of the
    /// node. The caller must save this identity.
    ///
    /// # Errors
    /// If a state already exists, or the port, the disk or the keys cannot be used. The caller must
    /// then remove the state directory before the next attempt.
    pub async fn create_cluster(new: NewCluster) -> Result<(Self, NodeIdentity), ManagerError> {
        let NewCluster { state_dir, listen, advertise, availability, spec, description, lock, node_key, newest_level } =
            new;
        let options = ClusterOptions {
            spec,
            description,
            availability,
            advertise: advertise.clone(),
            lock,
            feature_level: newest_level,
        };
        let initial_cluster = InitialCluster::generate(&options).map_err(ManagerError::Keys)?;
        let identity = initial_cluster.identity().clone();
        let config = ManagerConfig {
            state_dir,
            identity: identity.clone(),
            listen,
            advertise,
            managers: Vec::new(),
            node_key,
            epoch: ClusterEpoch::default(),
            newest_level,
        };
        let manager = Self::start(StartMode::Create, &config, spec.raft.into()).await?;
        match manager.write_cluster(&initial_cluster).await {
            Ok(()) => Ok((manager.with_checks(), identity)),
            Err(error) => {
                manager.end().await;
                Err(error)
            }
        }
    }

    /// Starts a manager that already has a state in its state directory.
    ///
    /// # Errors
    /// If the state, the identity or the port cannot be used. If [`ManagerError::is_empty`] returns
    /// true, there is no state, and [`Manager::join`] can make this machine a manager again.
    pub async fn open(config: ManagerConfig) -> Result<Self, ManagerError> {
        let mut manager = Self::start(StartMode::Resume, &config, RaftOptions::default()).await?;
        // If this is the only manager, wait until it has elected itself. Before the election, it
        // has no state, so calls to it would fail. With several managers, there is no need to wait
        // here, because each call waits for a leader.
        if manager.is_alone() {
            drop(manager.wait_to_lead().await);
        }
        let client = manager.client();
        // Report the address in the background if this manager must first find the other managers
        // or wait for a leader.
        if !manager.leads() || !client.report_address().await {
            manager.background_tasks.push(AbortOnDropHandle::new(spawn(client.announce_address())));
        }
        Ok(manager.with_checks())
    }

    /// Starts two background checks. One detects the removal of this manager, and the other detects
    /// a later cluster epoch.
    fn with_checks(mut self) -> Self {
        self.background_tasks.push(AbortOnDropHandle::new(spawn(self.client().check_membership())));
        self.background_tasks.push(AbortOnDropHandle::new(spawn(self.client().check_epoch_claims())));
        self
    }

    /// Joins the Raft group of the cluster to which the identity belongs, and waits until this node
    /// is a manager. After an error, the caller must remove the state directory before the next
    /// attempt.
    ///
    /// # Errors
    /// If the port or the disk cannot be used, no manager can be reached, the managers reject
    /// the request, or the join is cancelled.
    pub async fn join(config: ManagerConfig, cancelled: &CancellationToken) -> Result<Self, ManagerError> {
        let options = cancelled.run_until_cancelled(manager_client::raft_options(&config)).await;
        let manager = Self::start(StartMode::Join, &config, options.ok_or(ManagerError::Cancelled)??).await?;
        let joined = cancelled.run_until_cancelled(manager.join_group()).await;
        match joined.unwrap_or(Err(ManagerError::Cancelled)) {
            Ok(()) => Ok(manager.with_checks()),
            Err(error) => {
                manager.end().await;
                Err(error)
            }
        }
    }

    pub(super) async fn start(
        mode: StartMode,
        config: &ManagerConfig,
        options: RaftOptions,
    ) -> Result<Self, ManagerError> {
        let ManagerConfig { state_dir, identity, listen, advertise, .. } = config;
        let (store, proposals) = Store::with_newest_level(config.newest_level);
        let dialer = manager_client::dialer_of(identity)?;
        let (node, address) = (identity.node, advertise.clone());
        let peers = PeerConfig { dialer: dialer.clone(), node, address, store: store.clone() };
        let home = RaftHome { dir: state_dir.clone(), node_key: config.node_key.clone() };
        let store_for_raft = store.clone();
        let start = move || Raft::start(home, mode, store_for_raft, proposals, (options, Some(peers)));
        let raft = tokio::task::spawn_blocking(start).await;
        let raft = raft.expect("recovery returns its errors").map_err(ManagerError::Raft)?;
        let (leader_sender, leader) = watch::channel(None);
        let (reachable_sender, reachable) = watch::channel(BTreeSet::new());
        // Without a leader, a member starts an election after at most two election timeouts. The
        // other members answer shortly after that.
        let election_time = raft.options().election * 5 / 2;
        let leader_watch = spawn(watch_leader(
            (raft.leadership(), raft.handle().group()),
            leader_sender,
            reachable_sender,
            election_time,
        ));
        let context = ServerContext {
            store: store.clone(),
            consensus: Arc::new(raft.handle()),
            raft: Some(RaftService::new(raft.handle(), store.clone(), identity.cluster)),
            leadership: raft.leadership(),
            leader: leader.clone(),
            reachable: reachable.clone(),
            dialer: dialer.clone(),
        };
        match ManagerServer::open(context, *listen, identity).await {
            Ok(server) => {
                let (config, background_tasks) = (config.clone(), Vec::new());
                Ok(Self { store, raft, server, leader, reachable, dialer, config, leader_watch, background_tasks })
            }
            Err(error) => {
                raft.shutdown().await;
                Err(ManagerError::Port(error))
            }
        }
    }

    async fn write_cluster(&self, initial_cluster: &InitialCluster) -> Result<(), ManagerError> {
        self.wait_to_lead().await?;
        if self.store.read().cluster().is_some() {
            return Err(ManagerError::NotEmpty);
        }
        let first = initial_cluster.transaction(self.raft.handle().own_id());
        self.store.propose(first).await.map(|_| ()).map_err(ManagerError::Write)
    }

    async fn wait_to_lead(&self) -> Result<(), ManagerError> {
        let mut leader = self.leader.clone();
        let led = tokio::time::timeout(LEADER_TIME_MAX, leader.wait_for(Option::is_some)).await;
        let missing = ManagerError::NoLeader(LEADER_TIME_MAX);
        led.ok().and_then(Result::ok).map(|_| ()).ok_or(missing)
    }

    fn is_alone(&self) -> bool {
        self.raft.handle().group().borrow().members.len() < 2
    }

    /// Returns the cluster's API for the daemon's local socket, which only administrators of this
    /// machine can use.
    #[must_use]
    pub fn control(&self) -> LocalApi {
        self.server.control()
    }

    /// Returns the store, for example to read metrics.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the address on which the manager listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.server.address()
    }

    /// Returns whether this manager is the leader.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.raft.leadership().borrow().is_leader
    }

    /// Returns the current Raft term. Each election starts a new term.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.raft.leadership().borrow().term
    }

    /// Returns the Raft group as this manager sees it.
    #[must_use]
    pub fn group(&self) -> Group {
        self.raft.handle().group().borrow().clone()
    }

    /// Returns the reason why there is no leader, or `None` if there is a leader.
    #[must_use]
    pub fn quorum_status(&self) -> Option<QuorumStatus> {
        let is_led = self.group().leadership.leader.is_some();
        let (trust_mismatch, behind) = (self.store.has_trust_mismatch(), self.store.managers_with_outdated_root());
        let explain =
            || QuorumStatus::new(&self.store.read(), &self.reachable.borrow()).trust_mismatch(trust_mismatch, &behind);
        (!is_led).then(|| explain().cut_off(self.store.is_cut_off()))
    }

    /// Returns HOST:PORT of every manager in the cluster state.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        let state = self.store.read();
        let managers = state.managers().filter_map(|node| node.manager.as_ref());
        managers.map(|manager| manager.address.clone()).collect()
    }

    /// Returns the size and the settings of the cluster, or `None` if there is no state yet.
    #[must_use]
    pub fn summary(&self) -> Option<ClusterSummary> {
        let levels = self.store.levels();
        let state = self.store.read();
        let (spec, root_rotating) = state.cluster().map(|cluster| (cluster.spec, cluster.rotation.is_some()))?;
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        let (nodes, managers) = (count(state.nodes().count()), count(state.managers().count()));
        Some(ClusterSummary { nodes, managers, spec, root_rotating, raft: self.raft.options(), levels })
    }

    /// Returns the reason why this manager cannot write to its disk, if any.
    #[must_use]
    pub fn read_only(&self) -> Option<String> {
        self.raft.status().read_only
    }

    /// Returns the join token for workers.
    #[must_use]
    pub fn worker_token(&self) -> Option<String> {
        self.store.read().cluster().map(|cluster| cluster.worker_token.clone())
    }

    /// Renews this node's certificate locally if it expires soon, and returns the updated identity.
    /// Returns `None` if no renewal is due. This is the fallback if no other manager could renew
    /// the certificate in time. Call [`Manager::use_identity`] to use the new certificate.
    ///
    /// # Errors
    /// If the key or the root certificate cannot be used.
    pub fn renew_own_certificate(&self, identity: &NodeIdentity) -> Result<Option<NodeIdentity>, CaError> {
        renew_own_certificate(&self.store.read(), identity)
    }

    /// Stores the data key, which encrypts the Raft log. If `sealed` is true, the data key is
    /// itself encrypted with `node_key`. If the old data key was stored unencrypted, sealing
    /// replaces it with a new one.
    ///
    /// # Errors
    /// If the disk cannot be written. The caller should try again.
    pub fn set_key_sealed(
        &self,
        node_key: NodeKey,
        sealed: bool,
    ) -> impl Future<Output = Result<(), ManagerError>> + Send + use<> {
        let raft = self.raft.handle();
        async move { raft.set_key_sealed(node_key, sealed).await.map_err(ManagerError::Raft) }
    }

    /// Uses a renewed certificate for all new connections.
    ///
    /// # Errors
    /// If the certificate cannot be used. The old certificate then stays in use.
    pub fn use_identity(&self, identity: &NodeIdentity) -> Result<(), NetError> {
        self.server.use_identity(identity)
    }

    /// Stops the manager and waits until all of its async tasks have ended. A leader first
    /// transfers leadership, so that the other managers need not wait for an election timeout.
    pub async fn shutdown(self) {
        self.raft.resign().await;
        self.end().await;
    }

    async fn end(self) {
        for task in self.background_tasks {
            task.abort();
            // Wait until the async task has ended. It uses the state directory, which a restarted
            // manager will need.
            drop(task.await);
        }
        self.server.close().await;
        self.raft.shutdown().await;
        // This async task ends when Raft has stopped.
        drop(self.leader_watch.await);
    }
}

#[expect(clippy::disallowed_methods, reason = "the manager waits for it in its shutdown")]
fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(essential("a manager's task", task))
}

//! Disaster recovery: creates a cluster with a single manager. The state comes either from a
//! surviving manager that has lost its quorum, or from a backup.

use skep_manager_swarm::ca::run::generate_token;
use skep_manager_swarm::data::SharedDatabases;
use skep_proto::model::JoinToken;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use skep_proto::model::{Availability, ClusterEpoch, FeatureLevel, ManagerStatus, NodeDescription};
use skep_proto::pb::BackupTargetMode;
use skep_proto::seal::NodeKey;
use skep_proto::trust_mismatch::is_trust_mismatch;
use tokio::time::{Instant, sleep};

use super::config::ManagerConfig;
use super::error::ManagerError;
use super::manager::Manager;
use super::manager_client::dialer_of;
use skep_manager_state::feature::check_level;
use skep_manager_state::raft::{self, RaftError, RaftHome, RecoveredState};
use skep_manager_state::store::State;
use skep_manager_state::sys;
use skep_manager_swarm::ca::run::generate_cluster;
use skep_manager_swarm::ca::{NodeIdentity, generate_manager};
use skep_manager_swarm::membership::recovery;

/// Maximum time to wait for the lock on the state directory. A manager that was just stopped may
/// still use the directory, for example to send a snapshot.
const LOCK_TIME_MAX: Duration = Duration::from_secs(5);

/// Delay before the next attempt to lock the directory.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Configuration of the machine that restores a cluster from a backup.
#[derive(Clone, Debug)]
pub struct RestoreConfig {
    /// State directory. It must be empty or missing.
    pub state_dir: PathBuf,
    /// Address on which the manager listens.
    pub listen: SocketAddr,
    /// HOST:PORT at which other managers reach this machine.
    pub advertise: String,
    /// Whether tasks may run on this machine.
    pub availability: Availability,
    /// Description of this machine.
    pub description: NodeDescription,
    /// The key that encrypts this node's own keys, if autolock is on.
    pub node_key: Option<NodeKey>,
    /// The newest feature level that this manager supports, usually [`skep_manager_state::feature::NEWEST`].
    pub newest_level: FeatureLevel,
}

impl Manager {
    /// Restores a cluster from a backup, with this machine as the only manager. The machine must
    /// not be a node of the cluster yet. Returns the manager and the node's new identity, which the
    /// caller must save. After an error, the caller must remove the state directory before the next
    /// attempt.
    ///
    /// # Errors
    /// If the state belongs to no cluster, or the port, the disk or the keys cannot be used.
    pub async fn restore(config: RestoreConfig, mut state: State) -> Result<(Self, NodeIdentity), ManagerError> {
        let RestoreConfig { state_dir, listen, advertise, availability, description, node_key, newest_level } = config;
        check_level(state.feature_level(), newest_level).map_err(ManagerError::Level)?;
        state.restrict_backup_targets(BackupTargetMode::ReadOnly);
        state.end_logins();
        state.replace_join_tokens(|old| {
            old.parse::<JoinToken>().map_or_else(|_| old.to_owned(), |old| generate_token(old.digest))
        });
        let cluster = state.cluster().ok_or(ManagerError::NoCluster)?;
        let drawn = generate_manager(cluster, description, availability);
        let (identity, node) = drawn.map_err(ManagerError::Keys)?;
        let home = RaftHome { dir: state_dir.clone(), node_key: node_key.clone() };
        let address = advertise.clone();
        let rebuild = move || {
            let status = |raft_id| ManagerStatus { raft_id, address };
            let first = |state: &_, raft_id| recovery::new_epoch(state, &node, &status(raft_id), sys::now());
            RecoveredState::from_state(state).create_dir(&home, first)
        };
        run_blocking(rebuild).await?;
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
        let manager = Self::open(config).await?;
        // The caller goes on to write. If this takes longer, its first write says why.
        drop(tokio::time::timeout(LOCK_TIME_MAX, manager.store().until_risen()).await);
        Ok((manager, identity))
    }

    /// Turns a restored state into that of a separate swarm, which cannot disturb the original. Returns the
    /// names of the services that are left out for that.
    ///
    /// # Errors
    /// If the state belongs to no cluster, or no keys can be generated.
    pub fn separate_for_trial(state: &mut State) -> Result<Vec<String>, ManagerError> {
        let spec = state.cluster().ok_or(ManagerError::NoCluster)?.spec;
        let fresh = generate_cluster(spec, sys::now()).map_err(ManagerError::Keys)?;
        state.separate(fresh, State::writes_shared_storage, sys::now()).map_err(|_| ManagerError::NoCluster)
    }

    /// Contacts each manager that is listed in `state`, and returns the hostnames and addresses of
    /// those that are running. This works even if the root certificate was rotated after `state`
    /// was saved.
    ///
    /// # Errors
    /// If the state belongs to no cluster, or its keys are invalid.
    pub async fn reachable_managers(state: &State) -> Result<Vec<String>, ManagerError> {
        let cluster = state.cluster().ok_or(ManagerError::NoCluster)?;
        let drawn = generate_manager(cluster, NodeDescription::default(), Availability::Drain);
        let dialer = &dialer_of(&drawn.map_err(ManagerError::Keys)?.0)?;
        let managers =
            state.managers().filter_map(|node| Some((&node.description.hostname, &node.manager.as_ref()?.address)));
        let probes = managers.map(|(name, address)| async move {
            let answers = dialer.dial(address).await.map_or_else(|error| is_trust_mismatch(&error), |_| true);
            answers.then(|| format!("{name} at {address}"))
        });
        Ok(join_all(probes).await.into_iter().flatten().collect())
    }

    /// Makes this machine the only manager of its cluster, using the state in the machine's own
    /// state directory. Objects, tokens and keys stay unchanged. No manager may use the directory
    /// at the same time. Call [`Manager::open`] afterwards.
    ///
    /// # Errors
    /// If the state cannot be read or written, or does not contain this node. The state is then
    /// unchanged.
    pub async fn force_new_cluster(config: &ManagerConfig) -> Result<(), ManagerError> {
        let home = RaftHome { dir: config.state_dir.clone(), node_key: config.node_key.clone() };
        let (node, address) = (config.identity.node, config.advertise.clone());
        let deadline = Instant::now() + LOCK_TIME_MAX;
        loop {
            let (home, address) = (home.clone(), address.clone());
            let rebuild = move || {
                let status = |raft_id| ManagerStatus { raft_id, address };
                let first = |state: &_, raft_id| recovery::force_new_cluster(state, node, &status(raft_id), sys::now());
                RecoveredState::read(&home)?.create_dir(&home, first)
            };
            match run_blocking(rebuild).await {
                Err(ManagerError::Raft(RaftError::Locked { .. })) if Instant::now() < deadline => {
                    sleep(LOCK_RETRY_DELAY).await
                }
                done => return done,
            }
        }
    }

    /// Moves the state of an earlier epoch to an archive directory. The cluster no longer needs
    /// this state, but an administrator may want to search it for lost data. No manager may use the
    /// directory at the same time.
    ///
    /// # Errors
    /// If a file operation fails.
    pub async fn archive_state(config: &ManagerConfig) -> Result<(), ManagerError> {
        let dir = config.state_dir.clone();
        run_blocking(move || raft::archive_dir(&dir)).await
    }

    /// Returns whether [`Manager::archive_state`] has archived a state that can be restored.
    #[must_use]
    pub fn has_archived_state(config: &ManagerConfig) -> bool {
        raft::has_archive(&config.state_dir)
    }

    /// Restores the state that [`Manager::archive_state`] has archived. No manager may use the
    /// directory at the same time.
    ///
    /// # Errors
    /// If a file operation fails.
    pub async fn restore_archived_state(config: &ManagerConfig) -> Result<(), ManagerError> {
        let dir = config.state_dir.clone();
        run_blocking(move || raft::restore_archive(&dir)).await
    }
}

/// Runs file operations on a separate thread, because reading or writing a large state takes
/// seconds.
async fn run_blocking(work: impl FnOnce() -> Result<(), RaftError> + Send + 'static) -> Result<(), ManagerError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.expect("it returns its errors").map_err(ManagerError::Raft)
}

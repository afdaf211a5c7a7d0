//! Starts an agent on this machine, and removes what a swarm has left on it.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use skep_agent::executor::container::task_id;
use skep_agent::executor::{RuntimeExecutor, TaskSettings};
use skep_agent::identity::{self, Identity};
use skep_agent::sys::Executor;
use skep_agent::vault::Vault;
use skep_agent::{Agent, AgentConfig};
use skep_engine::container::{Containers, RemoveRequest};
use skep_image::registry::Registries;
use skep_manager::ca::NodeIdentity;
use skep_manager::run::Manager;
use skep_proto::model::node_copy::copy_notice;
use skep_proto::model::{ClusterEpoch, FeatureLevel, NodeDescription};
use skep_runtime::Runtime;
use skep_runtime::keeper::Keeper;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::files::SwarmFiles;
use super::pending_join::JoinStore;
use super::state::Active;
use super::{manager, own_address};
use crate::address;
use crate::backups::{BackupWorker, HeldStandbys, Holder, Targets};
use crate::data_dir::SwarmFile;
use crate::task_sockets::TaskSockets;

/// Settings of the daemon that are needed to run the node in a swarm.
#[derive(Clone, Debug)]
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
    /// Reports to the managers while the daemon is away.
    pub keeper: Keeper,
    /// Keeps the past of the tasks.
    pub history: Arc<crate::history::HistoryFeed>,
    /// Docker's API, once it exists.
    pub docker: tokio::sync::watch::Receiver<Option<skep_docker::DockerApi>>,
    /// Serves the API sockets of tasks.
    pub task_sockets: Arc<TaskSockets>,
}

/// The containers and the files of this machine, without the state of its node.
#[derive(Debug)]
pub(super) struct Machine {
    pub config: MembershipConfig,
    pub files: SwarmFiles,
}

impl Machine {
    pub(super) fn new(config: MembershipConfig) -> Self {
        let (vault, pending_join) = (Vault::at(&config.data_dir), JoinStore::new(&config.data_dir, &config.run_dir));
        Self { files: SwarmFiles { vault, pending_join, newest_level: config.newest_level }, config }
    }

    /// Returns the description of this machine for the managers.
    ///
    /// # Errors
    /// If the resources of the machine cannot be read.
    pub(super) async fn description(&self) -> anyhow::Result<NodeDescription> {
        let mut found = self.executor(None).describe().await?;
        // The swarm may be in an upgrade. The first session sends the rest.
        found.limit_to(FeatureLevel::LAST_RELEASE);
        let MembershipConfig { hostname, labels, .. } = &self.config;
        Ok(NodeDescription {
            hostname: hostname.clone(),
            engine_version: env!("CARGO_PKG_VERSION").to_owned(),
            engine_labels: labels.clone(),
            ..found
        })
    }

    fn executor(&self, own_address: Option<IpAddr>) -> RuntimeExecutor {
        let MembershipConfig { hostname, containers, registries, tasks, .. } = &self.config;
        RuntimeExecutor::new(containers.clone(), registries.clone(), hostname.clone(), own_address, tasks.clone())
    }

    /// Starts only an agent that tells the manager at `original` about this copy of its disk.
    pub(super) async fn activate_copy(
        &self,
        swarm: SwarmFile,
        identity: Identity,
        original: SocketAddr,
    ) -> anyhow::Result<Box<Active>> {
        let copy = address::route_source(&original.to_string()).context("find the address of this machine")?;
        let notice = copy_notice(&original.ip().to_string(), &copy.to_string());
        tracing::error!("{notice}");
        let managers = [original.to_string()].into_iter().chain(swarm.managers.clone()).collect();
        self.activate(SwarmFile { managers, ..swarm }, identity, None, Some(notice)).await
    }

    /// Starts the agent. If that fails, stops the manager. Only the copy of a node has a `copy_notice`.
    pub(super) async fn activate(
        &self,
        swarm: SwarmFile,
        identity: Identity,
        manager: Option<Manager>,
        copy_notice: Option<String>,
    ) -> anyhow::Result<Box<Active>> {
        let own = manager.as_ref().and_then(|_| swarm.listen.parse().ok()).map(address::local_agent_address);
        let config = AgentConfig {
            named: self.config.managers.clone(),
            data_dir: self.config.data_dir.clone(),
            vault: self.files.vault.clone(),
            identity: Arc::new(identity.clone()),
            managers: own.map(|own| own.to_string()).into_iter().chain(swarm.managers.clone()).collect(),
            address: address::host(&swarm.advertise),
            hostname: Some(self.config.hostname.clone()),
            data_path_address: swarm.data_path,
            labels: self.config.labels.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        };
        let executor = self.executor(own_address::remember(&self.config.data_dir, &swarm));
        let (sessions, jobs, executor) = (executor.sessions(), executor.backup_jobs(), Arc::new(executor));
        self.config.history.enter_swarm(identity.cluster).await;
        let started = match copy_notice {
            Some(notice) => Agent::start_as_copy(config, executor.clone(), notice).await,
            None => Agent::start(config, executor.clone()).await,
        };
        let agent = match started {
            Ok(agent) => agent,
            Err(error) => {
                manager::stop_manager(manager).await;
                return Err(error.into());
            }
        };
        self.config.task_sockets.follow(agent.view());
        let keeper_task =
            AbortOnDropHandle::new(tokio::spawn(skep_agent::keeper::inform(self.config.keeper.clone(), agent.view())));
        let (known_epoch, has_new_managers, cancel_join) = (ClusterEpoch::default(), false, CancellationToken::new());
        let standbys = HeldStandbys::new(self.config.containers.volumes().standby_dir(), jobs.clone());
        let holder = Holder::new(&self.config.data_dir, agent.view(), sessions.clone(), standbys);
        let targets = Targets::new(sessions, Arc::clone(&holder));
        let trackers = crate::backups::trackers(&self.config.data_dir);
        let backups = BackupWorker::new(targets.clone(), Arc::clone(&holder), self.config.containers.clone(), trackers);
        executor.use_shortcut(Arc::new(backups.clone()));
        let backups = backups.run(identity.node, jobs);
        let calls = crate::grpc::node::serve(self.config.clone(), executor, Arc::clone(&holder));
        Ok(Box::new(Active {
            swarm,
            identity,
            agent,
            manager,
            known_epoch,
            has_new_managers,
            cancel_join,
            autolock_task: None,
            keeper_task,
            targets,
            leader_task: AbortOnDropHandle::new(tokio::spawn(async move {
                tokio::join!(backups, holder.hand_over_regularly(), calls);
            })),
        }))
    }

    /// Stores the identity and the settings of the only manager of a swarm, and starts its agent.
    pub(super) async fn activate_sole_manager(
        &self,
        swarm: SwarmFile,
        manager: Manager,
        pems: NodeIdentity,
    ) -> anyhow::Result<Box<Active>> {
        let identity = Identity::new(pems.certificate, pems.key, pems.root)?;
        identity::disk::store(&self.files.vault, &identity)?;
        self.files.write_swarm(&swarm)?;
        self.activate(swarm, identity, Some(manager), None).await
    }

    /// Runs `setup` on a machine without any remains of a swarm. Removes its files if it fails.
    pub(super) async fn set_up<T>(&self, setup: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
        self.remove_all().await?;
        let made = setup.await;
        if made.is_err() {
            self.remove_all().await?;
        }
        made
    }

    /// Removes everything that belongs to a swarm from the machine. `swarm.json` is removed last.
    pub(super) async fn remove_all(&self) -> anyhow::Result<()> {
        self.files.pending_join.forget()?;
        self.remove_identity().await
    }

    /// Does the same as [`Self::remove_all`], but keeps the files of an unfinished join.
    pub(super) async fn remove_identity(&self) -> anyhow::Result<()> {
        self.remove_tasks().await?;
        own_address::forget(&self.config.data_dir);
        // A full disk must not keep the node in its swarm. The old list only keeps images longer.
        drop(self.config.runtime.images().set_needs(Default::default(), &[]));
        let volumes = self.config.containers.volumes().clone();
        tokio::task::spawn_blocking(move || volumes.unbind()).await.context("release the data of the services")?;
        self.files.remove_node().await
    }

    /// Removes the containers of tasks, their secrets, and the swarm networks. Containers that were
    /// created directly by users are kept. If no container remains, also removes the local
    /// container network and the cgroups.
    async fn remove_tasks(&self) -> anyhow::Result<()> {
        let MembershipConfig { containers, runtime, .. } = &self.config;
        for info in runtime.list().iter().filter(|info| task_id(info).is_some()) {
            let removed = containers.remove(info.id.as_str(), RemoveRequest { force: true, volumes: true }).await;
            removed.with_context(|| format!("remove the task {}", info.spec.name))?;
        }
        self.config.task_sockets.close_all();
        skep_agent::executor::remove_task_files(&self.config.tasks.dir).context("remove the secrets of tasks")?;
        self.config.tasks.networks.remove_all().await.context("remove the networks of the swarm")?;
        Ok(runtime.purge_unused().await?)
    }
}

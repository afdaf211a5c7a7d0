//! Contains the public functions of the runtime. Most of them run blocking work on a separate
//! thread.

use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use skep_common::disk::BackgroundRemover;
use skep_common::task::blocking;
use skep_image::{Image, ImageStore};
use skep_network::mesh::Mesh;
use skep_network::{Network, NetworkSettings};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::backend::Backend;
use super::fork_server::ForkServer;
use super::names::ContainerNames;
use super::registry::{Container, ContainerRegistry};
use super::throttle::Throttle;
use super::{RuntimeError, adopt, backend, create, end, host_setup, log_stream, sys};
use crate::cgroup::{self, DeviceProgram, Hierarchy, Version};
use crate::container::{
    ContainerExit, ContainerId, ContainerInfo, ContainerSpec, ContainerStatus, RuntimeConfig, STOP_GRACE_MAX,
};
use crate::keeper::Keeper;
use crate::logs::{LogLine, LogQuery};
use crate::security::modules::SecurityModules;
use crate::shim::protocol::{Failure, ShimReply, ShimRequest};
use crate::watchdog;

/// Manages all containers of a node. When this value is dropped, the containers continue to run,
/// and the next [`Runtime::open`] adopts them.
#[derive(Debug)]
pub struct Runtime {
    pub(crate) config: RuntimeConfig,
    pub(crate) backend: Backend,
    pub(crate) hierarchies: Vec<Hierarchy>,
    pub(crate) boot_id: String,
    pub(crate) registry: ContainerRegistry,
    /// Inode numbers of the parent cgroup's directories. If the numbers change, the cgroup was
    /// deleted and recreated. `None` until the runtime sets up the parent cgroup for the first
    /// container.
    pub(super) prepared: Mutex<Option<Vec<u64>>>,
    /// The eBPF program with the device rules, if the machine needs it (cgroup v2). It is loaded
    /// when the first container is created.
    pub(crate) device_program: OnceLock<DeviceProgram>,
    /// AppArmor and SELinux on this machine.
    pub(super) security: SecurityModules,
    pub(super) id_ranges: super::id_ranges::IdRanges,
    /// Starts shims.
    pub(crate) fork_server: ForkServer,
    creations: Throttle,
    /// Counter that generates unique names for directories in the trash.
    pub(crate) discarded: AtomicU64,
    /// Removes the directories in the trash.
    pub(crate) remover: BackgroundRemover,
    /// Whether the warning about missing name servers was already logged.
    pub(crate) warned_no_dns: AtomicBool,
    /// The DNS names of the containers.
    pub(crate) container_names: ContainerNames,
    network_task: Mutex<Option<JoinHandle<()>>>,
}

impl Drop for Runtime {
    fn drop(&mut self) {
        if let Some(task) = self.network_task.get_mut().take() {
            task.abort();
        }
    }
}

impl Runtime {
    /// Opens the runtime. Adopts the containers of the previous daemon, and cleans up partly
    /// created containers.
    ///
    /// # Errors
    /// If the directories or the image store cannot be opened.
    pub async fn open(config: RuntimeConfig) -> Result<Arc<Self>, RuntimeError> {
        blocking(move || Self::open_with(Backend::full(&config, NetworkSettings::default())?, config, None)).await
    }

    /// Like [`Self::open`], but with the operator's settings for networks and DNS, and `keeper` answers the
    /// DNS queries. The runtime starts the keeper for its first container.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::open`].
    pub async fn open_with_settings(
        config: RuntimeConfig,
        keeper: Keeper,
        settings: NetworkSettings,
    ) -> Result<Arc<Self>, RuntimeError> {
        blocking(move || Self::open_with(Backend::full(&config, settings)?, config, Some(keeper))).await
    }

    /// Opens a runtime for tests and measurements. All its containers use `image`, and have no
    /// network except the loopback interface.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::open`].
    pub async fn open_bare(config: RuntimeConfig, image: Image) -> Result<Arc<Self>, RuntimeError> {
        blocking(move || Self::open_with(Backend::Bare(Box::new(image)), config, None)).await
    }

    fn open_with(backend: Backend, config: RuntimeConfig, keeper: Option<Keeper>) -> Result<Arc<Self>, RuntimeError> {
        let security = SecurityModules::detect(Path::new("/"));
        security.replace_loaded_profiles();
        Self::open_on(backend, config, keeper, cgroup::mounted()?, security)
    }

    /// Opens a runtime that uses these cgroups and security modules.
    pub(super) fn open_on(
        backend: Backend,
        config: RuntimeConfig,
        keeper: Option<Keeper>,
        hierarchies: Vec<Hierarchy>,
        security: SecurityModules,
    ) -> Result<Arc<Self>, RuntimeError> {
        let boot = Path::new("/proc/sys/kernel/random/boot_id");
        let boot_id = fs::read_to_string(boot).map_err(create::file_error("read", boot))?.trim().to_owned();
        let fork_server = ForkServer::new(config.shim_command.clone(), open_shim_program(&config));
        let trash = end::trash_dir(&config.data_dir);
        fs::create_dir_all(&trash).map_err(create::file_error("create", &trash))?;
        let remover = BackgroundRemover::start();
        // Remove the files that the previous daemon left in the trash.
        remover.empty(&trash).map_err(create::file_error("list", &trash))?;
        let runtime = Arc::new(Self {
            config,
            backend,
            hierarchies,
            boot_id,
            registry: ContainerRegistry::default(),
            prepared: Mutex::default(),
            id_ranges: super::id_ranges::IdRanges::default(),
            device_program: OnceLock::new(),
            security,
            fork_server,
            creations: Throttle::per_processor(),
            discarded: AtomicU64::new(0),
            remover,
            warned_no_dns: AtomicBool::new(false),
            container_names: ContainerNames::new(keeper),
            network_task: Mutex::default(),
        });
        adopt::adopt_all(&runtime)?;
        runtime.container_names.keeper.iter().for_each(|keeper| keeper.end_adoption(!runtime.registry.is_empty()));
        // This task immediately restores the network of the adopted containers, and then checks it
        // regularly.
        *runtime.network_task.lock() = Some(tokio::spawn(backend::reconcile_network(Arc::downgrade(&runtime))));
        Ok(runtime)
    }

    fn set_up_and_create(
        self: &Arc<Self>,
        id: &ContainerId,
        spec: ContainerSpec,
        image: Option<Image>,
    ) -> Result<ContainerInfo, RuntimeError> {
        if let Err(e) = self.set_up_host() {
            self.registry.forget(id);
            return Err(e);
        }
        self.container_names.keeper.iter().for_each(Keeper::start);
        create::create(self, id, self.with_dns_defaults(spec), image).map(|c| c.info())
    }

    pub(super) fn mounts(&self) -> Vec<PathBuf> {
        self.hierarchies.iter().map(|h| h.mount.clone()).collect()
    }

    /// Returns the image store.
    ///
    /// # Panics
    /// If the runtime was opened with [`Self::open_bare`].
    #[must_use]
    pub fn images(&self) -> &ImageStore {
        match &self.backend {
            Backend::Full { images, .. } => images,
            Backend::Bare(_) => panic!("a bare runtime has no image store"),
        }
    }

    /// Returns the directory with the images, the layers and the logs.
    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.config.data_dir
    }

    /// Returns the directory of the base layer, which is the lowest layer of every container.
    /// Callers need this directory for [`crate::files::ContainerFiles`].
    #[must_use]
    pub fn base_layer(&self) -> PathBuf {
        host_setup::base_layer(&self.config.data_dir)
    }

    /// Returns the mesh, which connects this machine to its peers.
    ///
    /// # Panics
    /// If the runtime was opened with [`Self::open_bare`].
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        self.backend.mesh().expect("a bare runtime has no network")
    }

    /// Returns the network of the node.
    ///
    /// # Panics
    /// If the runtime was opened with [`Self::open_bare`].
    #[must_use]
    pub fn network(&self) -> &Network {
        self.backend.network().expect("a bare runtime has no network")
    }

    /// Returns the cgroup versions that have controllers on this machine: `1`, `2`, `1+2` (both
    /// versions) or `none`.
    #[must_use]
    pub fn cgroup_version(&self) -> &'static str {
        let carried_by = |version| self.hierarchies.iter().any(|h| h.version == version && !h.controllers.is_empty());
        match (carried_by(Version::V1), carried_by(Version::V2)) {
            (true, true) => "1+2",
            (false, true) => "2",
            (true, false) => "1",
            (false, false) => "none",
        }
    }

    /// Refreshes the watchdog of every container that has one. The argument `at` is the refresh
    /// time, measured since boot.
    ///
    /// # Errors
    /// If the watchdog file cannot be written. If no later refresh succeeds, each watchdog stops
    /// its container after its timeout.
    pub fn refresh_watchdog(&self, at: Duration) -> Result<(), RuntimeError> {
        let dir = &self.config.run_dir;
        let path = watchdog::refresh_file::file_path(dir);
        let refresh = watchdog::WatchdogRefresh { boot_id: self.boot_id.clone(), at };
        let written = fs::create_dir_all(dir).and_then(|()| watchdog::refresh_file::write(&path, &refresh));
        written.map_err(create::file_error("write", &path))
    }

    /// Returns the time of the last watchdog refresh, measured since boot. Returns `None` if there
    /// has been no refresh since boot.
    #[must_use]
    pub fn watchdog_refreshed_at(&self) -> Option<Duration> {
        watchdog::refresh_file::read(&watchdog::refresh_file::file_path(&self.config.run_dir), &self.boot_id)
    }

    /// Creates a container with its namespaces, root filesystem, cgroups and network. The program
    /// is not started yet.
    ///
    /// # Errors
    /// If a container with this id exists, the image is missing, the spec is invalid, or the kernel
    /// refuses an operation. A partly created container is removed.
    pub async fn create(self: &Arc<Self>, id: ContainerId, spec: ContainerSpec) -> Result<ContainerInfo, RuntimeError> {
        self.create_from(id, spec, None).await
    }

    /// Creates a container from `image`, or else from the image that the spec names.
    pub(super) async fn create_from(
        self: &Arc<Self>,
        id: ContainerId,
        spec: ContainerSpec,
        image: Option<Image>,
    ) -> Result<ContainerInfo, RuntimeError> {
        let runtime = Arc::clone(self);
        let creation = async {
            self.registry.reserve(&id)?;
            // The blocking task also registers the container, so the runtime knows the container
            // even if the caller drops this future.
            blocking(move || runtime.set_up_and_create(&id, spec, image)).await
        };
        self.creations.run(Box::pin(creation)).await
    }

    /// Publishes the ports and starts the program.
    ///
    /// # Errors
    /// [`RuntimeError::Execute`] if the program cannot be executed. The container has then exited.
    /// If a port is already in use, the start fails and the container stays in the state `Created`.
    pub async fn start(self: &Arc<Self>, id: &ContainerId) -> Result<ContainerInfo, RuntimeError> {
        let (runtime, container) = (Arc::clone(self), self.registry.get(id)?);
        blocking(move || start(&runtime, &container).map(|()| container.info())).await
    }

    /// Waits for the exit of the container. Several callers can wait at the same time. Returns
    /// immediately if the container has already exited.
    ///
    /// # Errors
    /// [`RuntimeError::NotFound`] if the container does not exist.
    pub async fn wait(&self, id: &ContainerId) -> Result<ContainerExit, RuntimeError> {
        let container = self.registry.get(id)?;
        end::wait_for_exit(&container).await.map_err(|_| RuntimeError::NotFound { id: id.clone() })
    }

    /// Stops the container. Unpublishes its ports, sends the stop signal, and kills the remaining
    /// processes after the grace period. The grace period is capped at [`STOP_GRACE_MAX`].
    ///
    /// # Errors
    /// [`RuntimeError::NotFound`] or [`RuntimeError::Unkillable`].
    pub async fn stop(self: &Arc<Self>, id: &ContainerId, grace: Duration) -> Result<ContainerExit, RuntimeError> {
        end::stop(self, &self.registry.get(id)?, grace.min(STOP_GRACE_MAX)).await
    }

    /// Sends a signal to the container's first process.
    ///
    /// # Errors
    /// If the container has ended, or if the kernel refuses the signal.
    pub async fn signal(&self, id: &ContainerId, number: i32) -> Result<(), RuntimeError> {
        let container = self.registry.get(id)?;
        blocking(move || end::signal(&container, number)).await
    }

    /// Kills the container if it runs, and then removes it with its processes, mounts, cgroups,
    /// network and files.
    ///
    /// # Errors
    /// If a part of the container cannot be removed. The container then stays registered, and the
    /// call can be retried.
    pub async fn remove(self: &Arc<Self>, id: &ContainerId) -> Result<(), RuntimeError> {
        let container = self.registry.get(id)?;
        let _lock = container.removal.lock().await;
        end::kill_and_wait(&container).await?;
        let (runtime, target) = (Arc::clone(self), Arc::clone(&container));
        blocking(move || {
            end::erase(&runtime, &target.id, &target.dirs, &target.groups)?;
            runtime.registry.forget(&target.id);
            Ok(())
        })
        .await
    }

    /// Returns all containers, sorted by id.
    #[must_use]
    pub fn list(&self) -> Vec<ContainerInfo> {
        self.registry.all().iter().map(|c| c.info()).collect()
    }

    /// Returns the current state of a container.
    ///
    /// # Errors
    /// [`RuntimeError::NotFound`].
    pub fn inspect(&self, id: &ContainerId) -> Result<ContainerInfo, RuntimeError> {
        Ok(self.registry.get(id)?.info())
    }

    /// Reads the container's log, oldest line first. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// [`RuntimeError::NotFound`].
    pub fn logs(&self, id: &ContainerId, query: LogQuery) -> Result<mpsc::Receiver<LogLine>, RuntimeError> {
        Ok(log_stream::logs(self.registry.get(id)?, query))
    }
}

fn open_shim_program(config: &RuntimeConfig) -> Option<OwnedFd> {
    let program = Path::new(config.shim_command.first()?);
    let program_fd = sys::open_readonly(program);
    if let Err(e) = &program_fd {
        tracing::warn!(error = %e, "the shim's program cannot be protected from containers");
    }
    program_fd.ok()
}

/// Starts the program. The ports are published first, so that a port conflict is detected before
/// the program runs.
fn start(runtime: &Runtime, container: &Container) -> Result<(), RuntimeError> {
    let id = || container.id.clone();
    let _lock = container.starting.lock();
    let status = container.status();
    if status != ContainerStatus::Created {
        return Err(RuntimeError::WrongState { id: id(), action: "start", status });
    }
    let ports = &container.record.spec.ports;
    let connections = container.connections();
    let published = runtime.backend.publish(&container.id, connections.port_address(), ports)?;
    runtime.container_names.publish(&container.id, &connections.endpoints);
    let result = create::save_ports(container, published).and_then(|()| execute(container));
    if result.is_err() {
        runtime.container_names.publish(&container.id, &[]);
    }
    if result.is_err()
        && let Err(e) = runtime.backend.unpublish(&container.id, ports)
    {
        tracing::warn!(container.id = %container.id, error = %e, "the ports of a container that did not start are still published");
    }
    result
}

fn execute(container: &Container) -> Result<(), RuntimeError> {
    let id = || container.id.clone();
    match container.request(ShimRequest::Start)? {
        ShimReply::Failed(Failure { code: Some(code), text }) => {
            Err(RuntimeError::Execute { id: id(), reason: text, code })
        }
        ShimReply::Failed(failure) => Err(RuntimeError::Refused { id: id(), action: "start", reason: failure.text }),
        _ => {
            container.live_state.lock().started_ms = create::read_state(&container.dirs.run)?.started_ms;
            Ok(())
        }
    }
}

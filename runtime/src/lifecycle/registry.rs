//! Stores the containers of this daemon.

use std::collections::BTreeMap;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skep_network::Lease;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::RuntimeError;
use super::endpoints::Connections;
use super::hold::HoldState;
use super::shim_connection::ShimConnection;
use crate::cgroup::ControlGroup;
use crate::container::{
    ContainerExit, ContainerId, ContainerInfo, ContainerSpec, ContainerStatus, NetworkMode, PublishedPort, Resources,
    RuntimeConfig, SecurityModules, default_hostname,
};
use crate::security::id_range::IdRange;
use crate::shim::protocol::{ProcessId, ShimReply, ShimRequest};
use crate::shim::state::containers_dir;

/// Data that a restarted daemon needs to adopt the container. It is written to a file when the
/// container is fully created.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ContainerRecord {
    /// Boot id of the machine at the time when the container was created. After a reboot, the
    /// container cannot be adopted, because its process ids now belong to other processes.
    pub(crate) boot_id: String,
    pub(crate) spec: Arc<ContainerSpec>,
    pub(crate) image_id: String,
    pub(crate) command: Vec<String>,
    pub(crate) stop_signal: i32,
    /// The address of a container of the first release, whose record has no `connections`.
    pub(crate) lease: Option<Lease>,
    /// The networks that the container had when it was created.
    #[serde(default)]
    pub(crate) connections: Connections,
    /// The AppArmor profile and the SELinux labels.
    #[serde(default)]
    pub(crate) confinement: SecurityModules,
    pub(crate) created_ms: u64,
    /// The parent of the container's cgroups. The next daemon may have another parent. The records
    /// of releases lack this field.
    #[serde(default)]
    pub(crate) cgroup_parent: Option<String>,
    /// The user ids of a confined container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) id_range: Option<IdRange>,
}

/// The directories of a container.
#[derive(Clone, Debug)]
pub(crate) struct ContainerDirs {
    pub(crate) run: PathBuf,
    /// Directory of the writable layer. If the caller has supplied its own directory (`home`), it
    /// contains at most a JSON log and the generated files.
    pub(crate) data: PathBuf,
    /// Directory of a persistent writable layer. The directory belongs to the caller, so the
    /// runtime never removes it.
    pub(crate) home: Option<PathBuf>,
}

impl ContainerDirs {
    pub(crate) fn new(config: &RuntimeConfig, id: &str) -> Self {
        let (run, data) = (containers_dir(&config.run_dir).join(id), containers_dir(&config.data_dir).join(id));
        Self { run, data, home: None }
    }

    /// Returns the directory with the writable layer.
    pub(crate) fn files(&self) -> &Path {
        self.home.as_ref().unwrap_or(&self.data)
    }

    /// Returns the directory of the log files. They share the directory that holds the writable
    /// layer, which saves one inode per container. But collectors expect all JSON logs in one place.
    pub(crate) fn logs(&self, spec: &ContainerSpec) -> PathBuf {
        if spec.log_extras.json.is_some() { &self.data } else { self.files() }.to_owned()
    }

    /// Returns the directory of the generated files, such as `hostname`. It is named after the
    /// container, because programs find their container's id in the source of this mount.
    pub(crate) fn generated_files(&self) -> &Path {
        self.home.as_ref().filter(|home| home.file_name() == self.data.file_name()).unwrap_or(&self.data)
    }
}

/// Data of a container that can change after the container was created.
#[derive(Debug, Default)]
pub(crate) struct LiveState {
    pub(crate) init: Option<ProcessId>,
    pub(crate) started_ms: Option<u64>,
    /// The current networks.
    pub(crate) connections: Connections,
    /// The published ports, with the port numbers that the runtime chose. `None` if the container's
    /// spec already contains all port numbers.
    pub(crate) ports: Option<Vec<PublishedPort>>,
    /// The current resource limits. `None` if they have not changed since this daemon created or
    /// adopted the container.
    pub(crate) resources: Option<Resources>,
    /// Whether the container's processes are suspended.
    pub(crate) is_paused: bool,
    /// Whether SIGKILL was sent. The container can then no longer be paused, because suspended
    /// processes would not end.
    pub(crate) is_killed: bool,
    /// The last hold of the container.
    pub(crate) hold: Weak<HoldState>,
    /// The time of that hold, with its latest end while it lasts.
    pub(crate) held: Option<std::ops::Range<Instant>>,
}

/// A container of this daemon.
#[derive(Debug)]
pub(crate) struct Container {
    pub(crate) id: ContainerId,
    pub(crate) dirs: ContainerDirs,
    pub(crate) record: ContainerRecord,
    pub(crate) groups: Vec<ControlGroup>,
    pub(crate) live_state: Mutex<LiveState>,
    /// Connection to the shim. The lock is held during each request, so that the shim gets one
    /// request at a time.
    pub(crate) connection: Mutex<Option<ShimConnection>>,
    /// Pidfd of the shim. `None` if the shim had already ended when the container was adopted.
    pub(crate) shim: Option<OwnedFd>,
    pub(crate) exit: watch::Sender<Option<ContainerExit>>,
    pub(crate) watcher: Mutex<Option<JoinHandle<()>>>,
    /// Lock that serializes start, pause, resume and update. If two starts race, the second start
    /// fails before it changes anything. Without the lock, the second start would fail later, and
    /// its cleanup would unpublish the running container's ports.
    pub(crate) starting: Mutex<()>,
    /// Lock that is held while the container is removed.
    pub(crate) removal: tokio::sync::Mutex<()>,
}

impl Container {
    pub(crate) fn status(&self) -> ContainerStatus {
        match (self.exit.borrow().is_some(), self.live_state.lock().started_ms.is_some()) {
            (true, _) => ContainerStatus::Exited,
            (false, true) => ContainerStatus::Running,
            (false, false) => ContainerStatus::Created,
        }
    }

    pub(crate) fn connections(&self) -> Connections {
        self.live_state.lock().connections.clone()
    }

    /// Returns the hostname of a container that has its own network namespace.
    pub(crate) fn hostname(&self) -> String {
        self.record.spec.hostname.clone().unwrap_or_else(|| default_hostname(self.id.as_str()).to_owned())
    }

    /// Sends a request to the shim and waits for the reply. After an error, the connection is
    /// closed, so that a late reply cannot be mistaken for the reply to the next request. The next
    /// request opens a new connection.
    pub(crate) fn request(&self, request: ShimRequest) -> Result<ShimReply, RuntimeError> {
        self.request_with(request, &[]).map(|(reply, _)| reply)
    }

    /// Sends a request and file descriptors to the shim. Returns the shim's reply and the
    /// descriptors that came with the reply.
    pub(crate) fn request_with(
        &self,
        request: ShimRequest,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<(ShimReply, Vec<OwnedFd>), RuntimeError> {
        let shim_error = |source| RuntimeError::Shim { id: self.id.clone(), source };
        let mut held = self.connection.lock();
        let connection = match held.take() {
            Some(connection) => connection,
            None => ShimConnection::connect(&self.dirs.run).map_err(shim_error)?,
        };
        let reply = connection.request(request, descriptors).map_err(shim_error)?;
        *held = Some(connection);
        Ok(reply)
    }

    pub(crate) fn info(&self) -> ContainerInfo {
        let (status, exit) = (self.status(), self.exit.borrow().clone());
        let live_state = self.live_state.lock();
        let alive = status != ContainerStatus::Exited;
        let mut spec = Arc::clone(&self.record.spec);
        if let Some(resources) = &live_state.resources {
            Arc::make_mut(&mut spec).resources.clone_from(resources);
        }
        // Report published ports only if the container has an address. Exception: always report the
        // ports in a test runtime (`Runtime::open_bare`), whose containers never have an address.
        let address = live_state.connections.port_address();
        let is_bare = spec.namespaces.network == NetworkMode::Bridge && self.record.connections.endpoints.is_empty();
        let has_ports = address.is_some() || is_bare;
        let ports = live_state.ports.as_ref().unwrap_or(&self.record.spec.ports);
        ContainerInfo {
            id: self.id.clone(),
            spec,
            image_id: self.record.image_id.clone(),
            command: self.record.command.clone(),
            status,
            paused: alive && live_state.is_paused,
            pid: live_state.init.filter(|_| alive).map(|i| i.pid),
            address,
            endpoints: live_state.connections.endpoints.clone(),
            created_ms: self.record.created_ms,
            started_ms: live_state.started_ms,
            ports: if has_ports { ports.clone() } else { Vec::new() },
            exit,
        }
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        if let Some(watcher) = self.watcher.get_mut().take() {
            watcher.abort();
        }
    }
}

/// All containers by id. The lock is held only to read or change an entry. An entry is `None`
/// while its container is being created.
#[derive(Debug, Default)]
pub(crate) struct ContainerRegistry(Mutex<BTreeMap<ContainerId, Option<Arc<Container>>>>);

impl ContainerRegistry {
    pub(crate) fn reserve(&self, id: &ContainerId) -> Result<(), RuntimeError> {
        let mut all = self.0.lock();
        if all.contains_key(id) {
            return Err(RuntimeError::Exists { id: id.clone() });
        }
        all.insert(id.clone(), None);
        Ok(())
    }

    pub(crate) fn put(&self, container: Arc<Container>) {
        self.0.lock().insert(container.id.clone(), Some(container));
    }

    pub(crate) fn forget(&self, id: &ContainerId) {
        self.0.lock().remove(id);
    }

    pub(crate) fn get(&self, id: &ContainerId) -> Result<Arc<Container>, RuntimeError> {
        match self.0.lock().get(id) {
            Some(Some(container)) => Ok(Arc::clone(container)),
            _ => Err(RuntimeError::NotFound { id: id.clone() }),
        }
    }

    /// Returns whether a container exists, or is being created.
    pub(crate) fn contains(&self, id: &ContainerId) -> bool {
        self.0.lock().contains_key(id)
    }

    /// Returns whether the registry is empty. Containers that are still being created count as
    /// entries.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Container>> {
        self.0.lock().values().flatten().cloned().collect()
    }
}

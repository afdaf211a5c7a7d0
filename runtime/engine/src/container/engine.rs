//! The state and the functions that are shared by all container operations.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_common::task::{blocking, value_of};
use skep_runtime::lifecycle::Throttle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::cluster_networks::Attachments;
use super::docker_paths::DockerPaths;
use super::exec_programs::Exec;
use super::instance::Container;
use super::machine::MachineAccess;
use super::record_files::{RecordStore, StoredContainer, StoredState};
use crate::container::execs::ExecTable;
use crate::container::index::ContainerIndex;
use crate::container::lifecycle::Lifecycle;
use crate::container::record::Record;
use crate::container::{ContainerError, LogChoice, RestartPolicy};
use crate::event::{EventKind, Events};
use crate::network::Networks;

/// Maximum number of automatic container restarts that run at the same time. The limit keeps the
/// machine responsive after a reboot.
const STARTS_MAX: usize = 16;

/// After this time, a restart no longer counts towards [`STARTS_MAX`]. It probably waits for a mount.
const START_COUNTED_MAX: Duration = Duration::from_secs(2);

/// Maximum time for which the end of the daemon waits for changes of containers. The next daemon
/// completes or undoes the remaining ones, as after a crash.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(5);

/// The state that is shared by all container operations: the containers of this machine, and the
/// other components of the engine.
#[derive(Debug)]
pub(super) struct Engine {
    pub(super) machine: Arc<dyn MachineAccess>,
    pub(super) records: RecordStore,
    pub(super) networks: Networks,
    pub(super) docker_paths: DockerPaths,
    pub(super) attachments: Attachments,
    pub(super) events: Events,
    pub(super) index: Mutex<ContainerIndex<Arc<Container>>>,
    pub(super) execs: Mutex<ExecTable<Arc<Exec>>>,
    pub(super) default_log: Mutex<LogChoice>,
    /// All background tasks of this component.
    pub(super) tasks: TaskTracker,
    /// Cancels all background tasks that are waiting, for example for the exit of a program.
    pub(super) stop: CancellationToken,
    pub(super) starts: Throttle,
}

impl Engine {
    pub(super) fn new(
        machine: Arc<dyn MachineAccess>,
        records: RecordStore,
        networks: Networks,
        docker_paths: DockerPaths,
        events: Events,
    ) -> Arc<Self> {
        Arc::new(Self {
            machine,
            records,
            networks,
            docker_paths,
            attachments: Attachments::default(),
            events,
            index: Mutex::default(),
            execs: Mutex::default(),
            default_log: Mutex::default(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
            starts: Throttle::new(STARTS_MAX, START_COUNTED_MAX),
        })
    }

    /// Ends all background tasks.
    pub(super) async fn close(&self) {
        self.stop.cancel();
        self.tasks.close();
        if tokio::time::timeout(CLOSE_TIME_MAX, self.tasks.wait()).await.is_err() {
            let count = self.tasks.len();
            tracing::warn!(count, "changes of containers hang, probably on a mount; the daemon does not wait for them");
        }
    }

    /// Returns the current time in Unix nanoseconds.
    pub(super) fn now_ns(&self) -> u64 {
        self.machine.now_ns()
    }

    /// Finds a container by id, name or id prefix.
    pub(super) fn find(&self, reference: &str) -> Result<Arc<Container>, ContainerError> {
        self.index.lock().find(reference)
    }

    /// Runs `change` in a separate task. So the change is completed even if the client disconnects.
    pub(super) async fn complete<T: Send + 'static>(&self, change: impl Future<Output = T> + Send + 'static) -> T {
        value_of(self.tasks.spawn(change).await).await
    }

    /// Publishes a container event. The argument `more` holds additional attributes for this event.
    pub(super) fn publish(&self, record: &Record, action: &str, more: &[(&str, String)]) {
        let mut attributes = record.attributes();
        attributes.extend(more.iter().map(|(key, value)| ((*key).to_owned(), value.clone())));
        self.events.publish(EventKind::Container, action, record.id.clone(), attributes);
    }

    /// Publishes an event for each of a container's volumes when they are mounted or unmounted.
    pub(super) fn publish_volumes(&self, record: &Record, action: &str) {
        for (volume, attributes) in record.volume_events(action == "mount") {
            self.events.publish(EventKind::Volume, action, volume, attributes);
        }
    }

    /// Protects a container's image from removal. Does nothing for swarm tasks (see
    /// [`Record::has_early_run`]), because the runtime already protects their images.
    pub(super) async fn keep_image(&self, record: &Record, is_running: bool) {
        if record.has_early_run() {
            return;
        }
        if let Err(error) = self.machine.keep_image(&record.id, &record.image_id, is_running).await {
            tracing::warn!(container.id = record.id, %error, "the image of a container cannot be kept");
        }
    }

    /// Stores the record and the state of a new or changed container.
    pub(super) async fn save(&self, record: Record, state: StoredState) -> Result<(), ContainerError> {
        let stored = StoredContainer { record, state };
        if stored.record.is_transient {
            // This writes a small file on a tmpfs, so it does not wait for the disk.
            return self.records.save(&stored);
        }
        let records = self.records.clone();
        blocking(move || records.save(&stored)).await
    }

    /// Stores the lifecycle of a durable container. Does nothing for a transient container, because
    /// the runtime stores its state. An error is logged but not returned, because the container
    /// itself still works.
    pub(super) async fn save_lifecycle(&self, container: &Container, lifecycle: &Lifecycle) {
        let (id, state, is_synced) = {
            let current = container.current();
            if current.record.is_transient {
                return;
            }
            let state = StoredState { lifecycle: lifecycle.clone(), health: current.health.clone() };
            // Sync the state only if the container has a restart policy. Other containers do not
            // need their last state after a power loss.
            (current.record.id.clone(), state, current.record.config.restart != RestartPolicy::No)
        };
        let records = self.records.clone();
        if let Err(error) = blocking(move || records.save_state(&id, &state, is_synced)).await {
            tracing::warn!(container.id = %container.id, %error, "the state of a container cannot be stored");
        }
    }
}

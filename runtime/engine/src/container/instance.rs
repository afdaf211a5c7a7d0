//! The in-memory state of a container, including the clients that wait for the container.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use skep_network::Endpoint;
use skep_runtime::container::{ProgramStreams, StreamSelection};
use skep_runtime::{ContainerId, PublishedPort};
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

use super::record_files::StoredState;
use super::transfer::Transfers;
use crate::container::lifecycle::Lifecycle;
use crate::container::record::Record;
use crate::container::{ContainerDetails, ContainerError, HealthState, WaitedExit, mounts};

/// A container of this machine.
#[derive(Debug)]
pub(super) struct Container {
    pub(super) id: ContainerId,
    /// Serializes changes to the container's record, lifecycle and run stage. A call releases this
    /// lock while waiting for the program to exit, so a slow `stop` does not block a `kill`.
    pub(super) change: Arc<tokio::sync::Mutex<()>>,
    /// Wakes waiting callers when the health status changes.
    pub(super) health_changed: Notify,
    pub(super) transfers: Transfers,
    current: Mutex<CurrentState>,
}

/// The mutable state of a container.
#[derive(Debug, Default)]
pub(super) struct CurrentState {
    pub(super) record: Record,
    pub(super) lifecycle: Lifecycle,
    pub(super) health: Option<HealthState>,
    pub(super) run: Run,
    /// Directory with the writable layer and the logs.
    pub(super) home: PathBuf,
    /// Ids of the running programs that `Engine::start_exec` has started.
    pub(super) execs: BTreeSet<String>,
    waiting: Vec<(Awaited, oneshot::Sender<WaitedExit>)>,
    attaching: Vec<WaitingClient>,
}

/// The current run of a container, or the last run if the container does not run.
#[derive(Clone, Debug, Default)]
pub(super) struct Run {
    pub(super) stage: RunStage,
    /// How many times this daemon has started the container. Background tasks use this counter to
    /// detect that a newer run has started.
    pub(super) number: u64,
    pub(super) pid: u32,
    pub(super) address: Option<Ipv4Addr>,
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) ports: Vec<PublishedPort>,
    /// Cancels the health checks of this run.
    pub(super) checks: CancellationToken,
}

/// How far a run has progressed in the runtime.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum RunStage {
    /// The runtime has no run for the container.
    #[default]
    None,
    /// The run is created, but the program was not started yet.
    Prepared,
    /// The program runs.
    Running,
    /// The program has ended, but the run still exists in the runtime.
    Ended,
}

/// The event that a client waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Awaited {
    /// The next exit of the program.
    Exit,
    /// The container exits, and no automatic restart follows.
    Rest,
    /// The container was removed, or its removal has failed.
    Removal,
}

/// A client that will be attached when the container next starts.
#[derive(Debug)]
pub(super) struct WaitingClient {
    pub(super) streams: StreamSelection,
    pub(super) client: oneshot::Sender<Result<ProgramStreams, ContainerError>>,
}

impl Container {
    pub(super) fn new(id: ContainerId, record: Record, state: StoredState, home: PathBuf) -> Arc<Self> {
        let StoredState { lifecycle, health } = state;
        let current = CurrentState { record, lifecycle, health, home, ..CurrentState::default() };
        let (change, transfers) = Default::default();
        Arc::new(Self { id, change, transfers, health_changed: Notify::new(), current: Mutex::new(current) })
    }

    /// Locks the current state. The caller must release the lock soon, because all other readers
    /// wait.
    pub(super) fn current(&self) -> MutexGuard<'_, CurrentState> {
        self.current.lock()
    }

    /// Returns the description of the container that users see.
    pub(super) fn details(&self) -> ContainerDetails {
        let current = self.current();
        let (record, lifecycle, run) = (&current.record, &current.lifecycle, &current.run);
        let is_running = run.stage == RunStage::Running;
        ContainerDetails {
            id: record.id.clone(),
            name: record.name.clone(),
            config: Arc::clone(&record.config),
            image_id: record.image_id.clone(),
            command: record.command.clone(),
            state: lifecycle.shown_state(),
            is_restarting_by_user: lifecycle.is_restarting_by_user(),
            pid: if is_running { run.pid } else { 0 },
            exit_code: lifecycle.exit_code,
            error: lifecycle.error.clone(),
            oom_killed: lifecycle.oom_killed,
            created_ns: record.created_ns,
            started_ns: lifecycle.started_ns,
            finished_ns: lifecycle.finished_ns,
            restarts: lifecycle.restarts,
            health: current.health.clone(),
            address: run.address.filter(|_| is_running),
            endpoints: if is_running { run.endpoints.clone() } else { Vec::new() },
            ports: if is_running { run.ports.clone() } else { Vec::new() },
            mounts: mounts::mount_points(record),
            execs: current.execs.iter().cloned().collect(),
            home: current.home.clone(),
        }
    }
}

impl CurrentState {
    /// Returns the part of the state that is stored in a file.
    pub(super) fn stored(&self) -> StoredState {
        StoredState { lifecycle: self.lifecycle.clone(), health: self.health.clone() }
    }

    /// Returns a receiver that is notified when the event `awaited` happens. The list of waiters
    /// needs no limit of its own, because each waiter holds a connection and the number of
    /// connections is limited.
    pub(super) fn wait_for(&mut self, awaited: Awaited) -> oneshot::Receiver<WaitedExit> {
        self.waiting.retain(|(_, client)| !client.is_closed());
        let (client, receiver) = oneshot::channel();
        self.waiting.push((awaited, client));
        receiver
    }

    /// Informs all clients that wait for one of `events`. `error` is empty if nothing has failed.
    pub(super) fn notify(&mut self, events: &[Awaited], error: &str) {
        let result = WaitedExit { code: self.lifecycle.exit_code, error: error.to_owned() };
        for (_, client) in self.waiting.extract_if(.., |(awaited, _)| events.contains(awaited)) {
            // The client may have disconnected.
            let _ = client.send(result.clone());
        }
    }

    /// Adds a client that will be attached to the next run.
    pub(super) fn attach_later(
        &mut self,
        streams: StreamSelection,
    ) -> oneshot::Receiver<Result<ProgramStreams, ContainerError>> {
        self.attaching.retain(|waiting| !waiting.client.is_closed());
        let (client, receiver) = oneshot::channel();
        self.attaching.push(WaitingClient { streams, client });
        receiver
    }

    /// Takes the clients that are waiting for the next start. The caller should answer each of
    /// them: a client whose entry is dropped gets an error.
    pub(super) fn take_clients(&mut self) -> Vec<WaitingClient> {
        std::mem::take(&mut self.attaching)
    }
}

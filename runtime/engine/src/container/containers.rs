//! The public calls for containers.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use skep_common::task::blocking;
use skep_runtime::Runtime;
use skep_runtime::container::{LogTarget, ProcessInfo, ProgramStreams, ResourceUsage, StreamSelection, TerminalSize};
use skep_runtime::lifecycle::Hold;
use skep_runtime::lifecycle::read_logs;
use skep_runtime::logs::{LogLine, LogQuery};
use tokio::sync::mpsc;

use super::change::UpdateRequest;
use super::docker_paths::DockerPaths;
use super::engine::Engine;
use super::exec_programs::check_running;
use super::instance::{Awaited, Container, RunStage};
use super::machine::{LocalMachine, MachineAccess};
use super::record_files::RecordStore;
use crate::container::{ContainerDetails, ContainerError, ContainerState, NewContainer, WaitedExit};
use crate::event::Events;
use crate::network::Networks;
use crate::volume::Volumes;

/// The directories and components that [`Containers::open`] needs.
#[derive(Clone, Debug)]
pub struct ContainersConfig {
    /// Directory for everything that must survive a reboot.
    pub data_dir: PathBuf,
    /// Directory on a tmpfs, which is empty after a reboot.
    pub run_dir: PathBuf,
    /// The runtime, which runs the containers.
    pub runtime: Arc<Runtime>,
    /// The volumes of this machine.
    pub volumes: Volumes,
    /// Receives an event for each change of a container.
    pub events: Events,
}

/// All containers of this machine. Clones share their state. In the methods, `reference` is the id
/// of a container, a unique prefix of the id, or the name with or without a leading slash.
#[derive(Clone, Debug)]
pub struct Containers {
    pub(super) engine: Arc<Engine>,
}

/// How to stop a container.
#[derive(Clone, Debug, Default)]
pub struct StopRequest {
    /// Name or number of the signal. `None` means the container's stop signal.
    pub signal: Option<String>,
    /// Time between the stop signal and SIGKILL. `None` means the container's stop timeout.
    pub timeout: Option<Duration>,
}

/// How to remove a container.
#[derive(Clone, Copy, Debug, Default)]
pub struct RemoveRequest {
    /// Whether to kill a running container. Otherwise its removal fails.
    pub force: bool,
    /// Whether the anonymous volumes of the container are removed, too.
    pub volumes: bool,
}

/// The condition that a client waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WaitCondition {
    /// Wait until the container is not running. Returns immediately for a stopped container.
    #[default]
    NotRunning,
    /// Wait for the next exit of the program. Earlier exits are ignored.
    NextExit,
    /// The container is removed.
    Removed,
}

impl Containers {
    /// Reads the records of all containers, and continues to manage the running containers. Starts
    /// stopped containers according to their restart policies.
    ///
    /// # Errors
    /// If the directories cannot be read. A damaged record is logged and skipped.
    pub async fn open(config: ContainersConfig) -> Result<Self, ContainerError> {
        let ContainersConfig { data_dir, run_dir, runtime, volumes, events } = config;
        Self::open_on(Arc::new(LocalMachine { runtime, volumes }), data_dir, run_dir, events).await
    }

    /// Like [`Self::open`], but takes the machine as a parameter, so that tests can pass a fake.
    pub(super) async fn open_on(
        machine: Arc<dyn MachineAccess>,
        data_dir: PathBuf,
        run_dir: PathBuf,
        events: Events,
    ) -> Result<Self, ContainerError> {
        let (host, dir, network_events) = (machine.network_host(), data_dir.clone(), events.clone());
        let docker_paths = DockerPaths::open(&data_dir, &run_dir)?;
        let records = blocking(move || RecordStore::open(&data_dir, &run_dir)).await?;
        let networks = blocking(move || Networks::open(&dir, host, network_events)).await?;
        let engine = Engine::new(machine, records, networks, docker_paths, events);
        engine.recover().await?;
        Ok(Self { engine })
    }

    /// Ends all background tasks of this component. The containers continue to run.
    pub async fn close(&self) {
        self.engine.close().await;
    }

    fn engine(&self) -> Arc<Engine> {
        Arc::clone(&self.engine)
    }

    /// Creates a container and its anonymous volumes.
    ///
    /// # Errors
    /// If the image does not exist, the name is in use, or a value is invalid. After an error, no
    /// part of the container is left.
    pub async fn create(&self, request: NewContainer) -> Result<ContainerDetails, ContainerError> {
        self.engine.complete(self.engine().create(request)).await
    }

    /// Returns the current state of a container.
    ///
    /// # Errors
    /// If there is no such container.
    pub fn get(&self, reference: &str) -> Result<ContainerDetails, ContainerError> {
        Ok(self.engine.find(reference)?.details())
    }

    /// Returns all containers, newest first.
    #[must_use]
    pub fn list(&self) -> Vec<ContainerDetails> {
        let containers = self.engine.index.lock().all();
        let mut details: Vec<ContainerDetails> = containers.iter().map(|container| container.details()).collect();
        details.sort_by_key(|details| std::cmp::Reverse(details.created_ns));
        details
    }

    /// Starts a container. Returns `false` if it was already running.
    ///
    /// # Errors
    /// If the container is paused or being removed, or if its program cannot be started.
    pub async fn start(&self, reference: &str) -> Result<bool, ContainerError> {
        let container = self.engine.find(reference)?;
        self.engine.complete(self.engine().start(container)).await
    }

    /// Stops a container and waits until it has ended. Returns `false` if it was not running.
    ///
    /// # Errors
    /// If there is no such container, or if it cannot be killed.
    pub async fn stop(&self, reference: &str, request: StopRequest) -> Result<bool, ContainerError> {
        let container = self.engine.find(reference)?;
        self.engine.complete(self.engine().stop(container, request)).await
    }

    /// Stops a container if it runs, and then starts it.
    ///
    /// # Errors
    /// Returns the errors of [`Self::stop`] and [`Self::start`].
    pub async fn restart(&self, reference: &str, request: StopRequest) -> Result<(), ContainerError> {
        let container = self.engine.find(reference)?;
        self.engine.complete(self.engine().restart(container, request)).await
    }

    /// Sends a signal to the first process of a container. `signal` is a name or a number; an empty
    /// string means SIGKILL. If the signal is SIGKILL, also waits until the container has ended.
    ///
    /// # Errors
    /// If the container is not running, or if the signal is unknown.
    pub async fn kill(&self, reference: &str, signal: &str) -> Result<(), ContainerError> {
        let container = self.engine.find(reference)?;
        self.engine.complete(self.engine().kill(container, signal.to_owned())).await
    }

    /// Suspends all processes of a container.
    ///
    /// # Errors
    /// If the container is not running or is already paused.
    pub async fn pause(&self, reference: &str) -> Result<(), ContainerError> {
        let container = self.engine.find(reference)?;
        self.engine.complete(self.engine().pause(container)).await
    }

    /// Resumes all processes of a paused container.
    ///
    /// # Errors
    /// If the container is not paused.
    pub async fn unpause(&self, reference: &str) -> Result<(), ContainerError> {
        let container = self.engine.find(reference)?;
        self.engine.complete(self.engine().unpause(container)).await
    }

    /// Suspends the running containers among `references` for at most `limit`. Their state and their
    /// health do not change.
    ///
    /// # Errors
    /// If a container cannot be suspended.
    pub async fn hold(&self, references: &[String], limit: Duration) -> Result<Hold, ContainerError> {
        let ids = references.iter().filter_map(|it| Some(self.engine.find(it).ok()?.id.clone())).collect();
        Ok(self.engine.machine.runtime().hold(ids, limit).await?)
    }

    /// Gives a container another name.
    ///
    /// # Errors
    /// If the name is invalid or in use.
    pub async fn rename(&self, reference: &str, name: &str) -> Result<(), ContainerError> {
        let container = self.engine.find(reference)?;
        self.engine.complete(self.engine().rename(container, name.to_owned())).await
    }

    /// Changes the resource limits or the restart policy of a container.
    ///
    /// # Errors
    /// If a value is invalid, or if the kernel refuses a limit.
    pub async fn update(&self, reference: &str, request: UpdateRequest) -> Result<(), ContainerError> {
        let container = self.engine.find(reference)?;
        self.engine.complete(self.engine().update(container, request)).await
    }

    /// Removes a container.
    ///
    /// # Errors
    /// If the container is running and `request.force` is not set.
    pub async fn remove(&self, reference: &str, request: RemoveRequest) -> Result<(), ContainerError> {
        let container = self.engine.find(reference)?;
        self.engine.complete(self.engine().remove(container, request)).await
    }

    /// Returns a future that completes when `condition` is met. The waiter is registered
    /// immediately, before the future is first polled, so that no event is missed.
    ///
    /// # Errors
    /// If there is no such container.
    pub fn wait(
        &self,
        reference: &str,
        condition: WaitCondition,
    ) -> Result<BoxFuture<'static, WaitedExit>, ContainerError> {
        let container = self.engine.find(reference)?;
        let mut current = container.current();
        let ended = match condition {
            WaitCondition::NotRunning if !current.lifecycle.is_active() => {
                let exit = WaitedExit { code: current.lifecycle.exit_code, error: String::new() };
                return Ok(ready(exit).boxed());
            }
            WaitCondition::NotRunning | WaitCondition::NextExit => current.wait_for(Awaited::Exit),
            WaitCondition::Removed => current.wait_for(Awaited::Removal),
        };
        let stopping = || WaitedExit { code: 0, error: "the daemon has ended".to_owned() };
        Ok(ended.map(move |exit| exit.unwrap_or_else(|_| stopping())).boxed())
    }

    /// Connects a client to the streams of a container. If the container is not running, the
    /// returned future waits for its next start, so that the client misses no output.
    ///
    /// # Errors
    /// If there is no such container, or if it is paused.
    pub fn attach(
        &self,
        reference: &str,
        streams: StreamSelection,
    ) -> Result<BoxFuture<'static, Result<ProgramStreams, ContainerError>>, ContainerError> {
        let container = self.engine.find(reference)?;
        self.engine.check_not_removed(&container, "attach to")?;
        let id = container.id.to_string();
        let mut current = container.current();
        if current.lifecycle.state == ContainerState::Paused {
            return Err(ContainerError::Paused { action: "attach to", id });
        }
        self.engine.publish(&current.record, "attach", &[]);
        if current.run.stage == RunStage::Running {
            let (engine, container) = (self.engine(), Arc::clone(&container));
            return Ok(async move { Ok(engine.machine.attach(&container.id, streams).await?) }.boxed());
        }
        let cause = "it was removed, or could not be started";
        let refused = || ContainerError::Interrupted { action: "attach to", id, cause };
        let started = current.attach_later(streams);
        Ok(started.map(|streams| streams.unwrap_or_else(|_| Err(refused()))).boxed())
    }

    /// Sets the size of the container's terminal.
    ///
    /// # Errors
    /// If the container is not running or has no terminal.
    pub async fn resize(&self, reference: &str, size: TerminalSize) -> Result<(), ContainerError> {
        let container = self.running(reference, "set the terminal size of")?;
        self.runtime().resize(&container.id, size).await?;
        let attributes = [("height", size.rows.to_string()), ("width", size.columns.to_string())];
        self.publish_event(reference, "resize", &attributes)
    }

    /// Reads the container's log, oldest line first. The log covers all runs. If `query.follow` is
    /// set, the stream ends when the container has ended and will not start again by itself.
    ///
    /// # Errors
    /// If there is no such container, or if its output is not stored.
    pub fn logs(&self, reference: &str, query: LogQuery) -> Result<mpsc::Receiver<LogLine>, ContainerError> {
        let container = self.engine.find(reference)?;
        let mut current = container.current();
        if current.record.config.spec.log == LogTarget::None {
            return Err(ContainerError::NoLog { id: container.id.to_string() });
        }
        let ended = if current.lifecycle.is_active() {
            current.wait_for(Awaited::Rest).map(drop).boxed()
        } else {
            ready(()).boxed()
        };
        let is_json = current.record.config.spec.log_extras.json.is_some();
        let dir = if is_json { self.engine.machine.temporary_home(&container.id) } else { current.home.clone() };
        Ok(read_logs(dir, query, ended))
    }

    /// Returns the processes of a running container.
    ///
    /// # Errors
    /// If the container is not running.
    pub async fn processes(&self, reference: &str) -> Result<Vec<ProcessInfo>, ContainerError> {
        let container = self.running(reference, "list the processes of")?;
        let processes = self.runtime().processes(&container.id).await?;
        self.publish_event(reference, "top", &[])?;
        Ok(processes)
    }

    /// Returns the resource usage of a container. A stopped container has zero usage.
    ///
    /// # Errors
    /// If there is no such container.
    pub async fn usage(&self, reference: &str) -> Result<ResourceUsage, ContainerError> {
        let container = self.engine.find(reference)?;
        let is_running = container.current().run.stage == RunStage::Running;
        if is_running { Ok(self.runtime().usage(&container.id).await?) } else { Ok(ResourceUsage::default()) }
    }

    /// Returns the container if it runs or is paused.
    fn running(&self, reference: &str, action: &'static str) -> Result<Arc<Container>, ContainerError> {
        let container = self.engine.find(reference)?;
        match check_running(&container, action) {
            Ok(()) | Err(ContainerError::Paused { .. }) => Ok(container),
            Err(error) => Err(error),
        }
    }
}

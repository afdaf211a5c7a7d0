//! Starts containers.

use std::sync::Arc;

use skep_common::task::blocking;
use skep_runtime::{ContainerInfo, RuntimeError};

use super::engine::Engine;
use super::instance::{Container, Run, RunStage};
use crate::container::record::Record;
use crate::container::{ContainerError, ContainerState, HealthState};

/// Exit code for a start failure that is not caused by the program, such as a volume that cannot be
/// mounted. *Source:* Docker.
const NOT_STARTED: i32 = 128;

impl Engine {
    /// Starts a container at the request of a user. Returns `false` if it was already running.
    pub(super) async fn start(self: Arc<Self>, container: Arc<Container>) -> Result<bool, ContainerError> {
        let _change = container.change.lock().await;
        self.check_not_removed(&container, "start")?;
        let state = container.current().lifecycle.state;
        match state {
            ContainerState::Running | ContainerState::Restarting => return Ok(false),
            ContainerState::Paused => {
                return Err(ContainerError::Paused { action: "start", id: container.id.to_string() });
            }
            _ => {}
        }
        self.start_for_user(&container).await.map(|()| true)
    }

    /// Starts a container that is not running. If the start fails, a container with the option
    /// `auto_remove` is removed immediately. The caller must hold the lock [`Container::change`].
    pub(super) async fn start_for_user(self: &Arc<Self>, container: &Arc<Container>) -> Result<(), ContainerError> {
        let Err(error) = self.start_run(container, true).await else { return Ok(()) };
        let (exit_code, text) = failure(&error);
        let (lifecycle, auto_remove) = {
            let mut current = container.current();
            current.lifecycle.start_failed(exit_code, text);
            (current.lifecycle.clone(), current.record.config.auto_remove)
        };
        self.save_lifecycle(container, &lifecycle).await;
        if auto_remove && let Err(leftover) = self.erase(container, true).await {
            tracing::warn!(container.id = %container.id, error = %leftover, "a container that could not be started cannot be removed");
        }
        Err(error)
    }

    /// Starts the next run of a container. If this function fails, the program is not running, and
    /// the caller must record the error. The caller must hold the lock [`Container::change`].
    pub(super) async fn start_run(
        self: &Arc<Self>,
        container: &Arc<Container>,
        by_user: bool,
    ) -> Result<(), ContainerError> {
        container.transfers.end(container.id.as_str()).await;
        // Store the state "running" before the program starts, in case the daemon or the machine
        // crashes during the start. The next daemon then sees that the container should be running,
        // and applies the restart policy.
        let (record, mut started) = {
            let current = container.current();
            (current.record.clone(), current.lifecycle.clone())
        };
        started.started(self.now_ns(), by_user);
        let (prepared, (), ()) = tokio::join!(
            self.prepare_run(container),
            self.save_lifecycle(container, &started),
            self.keep_image(&record, true),
        );
        let started = match prepared {
            Ok(()) => {
                self.publish_volumes(&record, "mount");
                self.attach_clients(container).await;
                self.machine.start(&container.id).await.map_err(ContainerError::from)
            }
            Err(error) => Err(error),
        };
        match started {
            Ok(info) => {
                self.record_start(container, info, by_user);
                // Attach the clients that have connected during the start.
                self.attach_clients(container).await;
                Ok(())
            }
            Err(error) => {
                self.undo_start(container).await;
                Err(error)
            }
        }
    }

    /// Creates all parts of the next run, but does not start the program. Does nothing if these
    /// parts already exist. The caller must hold the lock [`Container::change`].
    pub(super) async fn prepare_run(&self, container: &Container) -> Result<(), ContainerError> {
        let stage = container.current().run.stage;
        match stage {
            RunStage::Prepared | RunStage::Running => return Ok(()),
            RunStage::Ended => self.remove_ended_run(container).await?,
            RunStage::None => {}
        }
        let (record, home) = {
            let current = container.current();
            (current.record.clone(), current.home.clone())
        };
        let home = Some(home).filter(|home| *home != self.machine.temporary_home(&container.id));
        let has_volumes = !record.config.volumes.is_empty();
        let created = async {
            let names = record.volume_names();
            let dirs = if has_volumes { self.machine.mount_volumes(&record.id, names).await? } else { Vec::new() };
            let mut spec = record.run_spec(home, dirs);
            self.redirect_for_run(&record, &mut spec.mounts)?;
            self.add_networks(&record, &mut spec).await?;
            Ok(self.machine.create(&container.id, spec).await?)
        };
        match created.await {
            Ok(info) => {
                let run = &mut container.current().run;
                (run.stage, run.pid) = (RunStage::Prepared, info.pid.unwrap_or_default());
                Ok(())
            }
            Err(error) => {
                self.release_networks(&record.id, None).await;
                if has_volumes {
                    self.machine.unmount_volumes(&record.id).await;
                }
                Err(error)
            }
        }
    }

    /// Attaches the clients that wait for the start of the container.
    async fn attach_clients(&self, container: &Container) {
        let clients = container.current().take_clients();
        for waiting in clients.into_iter().filter(|waiting| !waiting.client.is_closed()) {
            let streams = self.machine.attach(&container.id, waiting.streams).await;
            // The client may have disconnected.
            let _ = waiting.client.send(streams.map_err(ContainerError::from));
        }
    }

    /// Cleans up the last run, but keeps the container's files.
    async fn remove_ended_run(&self, container: &Container) -> Result<(), ContainerError> {
        let home = container.current().home.clone();
        if home == self.machine.temporary_home(&container.id) {
            // After a failed start, the run may still have a process that uses the files.
            let _ = self.machine.kill(&container.id).await;
            let (records, id) = (self.records.clone(), container.id.to_string());
            let home = blocking(move || records.keep_files(&id, &home)).await?;
            container.current().home = home;
        }
        self.remove_run(container).await
    }

    /// Removes the run of a container from the runtime. Does nothing if there is no run.
    pub(super) async fn remove_run(&self, container: &Container) -> Result<(), ContainerError> {
        match self.machine.remove(&container.id).await {
            Ok(()) | Err(RuntimeError::NotFound { .. }) => {
                container.current().run.stage = RunStage::None;
                Ok(())
            }
            Err(error) => {
                container.current().run.stage = RunStage::Ended;
                Err(error.into())
            }
        }
    }

    fn record_start(self: &Arc<Self>, container: &Arc<Container>, info: ContainerInfo, by_user: bool) {
        let record = {
            let mut current = container.current();
            let started_ns =
                info.started_ms.map_or_else(|| self.now_ns(), |started_ms| started_ms.saturating_mul(1_000_000));
            current.lifecycle.started(started_ns, by_user);
            current.run = Run {
                stage: RunStage::Running,
                number: current.run.number + 1,
                pid: info.pid.unwrap_or_default(),
                address: info.address,
                endpoints: info.endpoints,
                ports: info.ports,
                checks: self.stop.child_token(),
            };
            let log = current.health.take().map(|health| health.log).unwrap_or_default();
            let has_check = current.record.check_command().is_some();
            current.health = has_check.then(|| HealthState { log, ..HealthState::default() });
            current.record.clone()
        };
        self.publish_network(&record, "connect");
        self.publish(&record, "start", &[]);
        self.follow_run(container);
        self.start_checks(container);
    }

    /// Cleans up after a failed start. A durable container is removed from the runtime. A transient
    /// container stays in the runtime until the user starts it again or removes it, because the
    /// runtime would also delete the container's files.
    async fn undo_start(&self, container: &Container) {
        let (record, was_prepared) = {
            let mut current = container.current();
            let was_prepared = current.run.stage == RunStage::Prepared;
            if was_prepared {
                current.run.stage = RunStage::Ended;
            }
            drop(current.take_clients());
            (current.record.clone(), was_prepared)
        };
        if !was_prepared {
            return self.keep_image(&record, false).await;
        }
        if !record.is_transient
            && let Err(error) = self.remove_run(container).await
        {
            tracing::warn!(container.id = %container.id, %error, "failed to clean up after a container that did not start");
        }
        self.end_use(&record).await;
    }

    /// Cleans up after a run has ended: unmounts the volumes, marks the image as no longer in use,
    /// and publishes the network and volume events.
    pub(super) async fn end_use(&self, record: &Record) {
        self.publish_network(record, "disconnect");
        self.release_networks(&record.id, None).await;
        if !record.config.volumes.is_empty() {
            self.machine.unmount_volumes(&record.id).await;
            self.publish_volumes(record, "unmount");
        }
        self.keep_image(record, false).await;
    }

    /// Returns an error if the container is being removed.
    pub(super) fn check_not_removed(&self, container: &Container, action: &'static str) -> Result<(), ContainerError> {
        let state = container.current().lifecycle.state;
        match state {
            ContainerState::Removing | ContainerState::Dead => {
                Err(ContainerError::Removing { action, id: container.id.to_string() })
            }
            _ => Ok(()),
        }
    }
}

/// Returns the exit code and the text that users see after a failed start.
pub(super) fn failure(error: &ContainerError) -> (i32, String) {
    let code = match error {
        ContainerError::Runtime(RuntimeError::Execute { code, .. }) => *code,
        _ => NOT_STARTED,
    };
    let causes = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    (code, causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}")))
}

//! Runs additional programs in a running container, as `docker exec` does.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use parking_lot::Mutex;
use skep_runtime::RuntimeError;
use skep_runtime::container::{ExecSpec, ProgramStreams, RunningExec, StreamSelection, TerminalSize};
use skep_runtime::set_terminal_size;
use tokio::sync::watch;

use super::checks::exec_action;
use super::engine::Engine;
use super::error::invalid;
use super::instance::Container;
use crate::container::execs::{ExecEntry, ExecStage};
use crate::container::{ContainerError, ContainerState, Containers, ExecDetails};
use crate::random::random_id;

/// Exit code of an exec program that was killed, for example because the container ended.
pub(super) const KILLED: i32 = 137;

/// Exit code of an exec program that could not be started, for example because its user is unknown.
const NOT_STARTED: i32 = 126;

/// An extra program that a client runs in a container with `docker exec`.
#[derive(Debug)]
pub(super) struct Exec {
    pub(super) container: Arc<Container>,
    pub(super) spec: ExecSpec,
    pub(super) attached: StreamSelection,
    pub(super) current: Mutex<ExecState>,
}

/// The mutable state of an [`Exec`].
#[derive(Debug, Default)]
pub(super) struct ExecState {
    pid: u32,
    exit_code: Option<i32>,
    terminal: Option<OwnedFd>,
}

impl Containers {
    /// Prepares an exec program for a running container, as `docker exec` does. Returns the
    /// id for [`Self::start_exec`].
    ///
    /// # Errors
    /// If the container is not running or is paused, or if there is no command.
    pub fn create_exec(
        &self,
        reference: &str,
        spec: ExecSpec,
        attached: StreamSelection,
    ) -> Result<String, ContainerError> {
        let container = self.engine.find(reference)?;
        if spec.command.is_empty() {
            return Err(invalid("there is no command; give the program to run in the container"));
        }
        check_running(&container, "run a program in")?;
        let (id, container_id) = (random_id(), container.id.to_string());
        let action = exec_action("exec_create", &spec.command);
        let exec = Exec { container: Arc::clone(&container), spec, attached, current: Mutex::default() };
        let entry = ExecEntry {
            container: container_id,
            stage: ExecStage::Prepared,
            created_ns: self.engine.now_ns(),
            value: exec.into(),
        };
        if !self.engine.execs.lock().insert(id.clone(), entry) {
            return Err(invalid("too many programs run in the containers of this machine; end some of them first"));
        }
        self.engine.publish_exec(&container, &action, &id, None);
        Ok(id)
    }

    /// Checks that [`Self::start_exec`] can start a program now. Returns the state of the program.
    ///
    /// # Errors
    /// If the program was already started, or if the container is paused or not running.
    pub fn startable_exec(&self, id: &str) -> Result<ExecDetails, ContainerError> {
        check_prepared(self.engine.execs.lock().get(id).ok_or_else(|| no_exec(id))?, id)?;
        self.exec(id)
    }

    /// Starts a program that [`Self::create_exec`] has prepared. If `detach` is set, returns no
    /// streams.
    ///
    /// # Errors
    /// If the program was already started or cannot be executed, or the container is not running.
    pub async fn start_exec(
        &self,
        id: &str,
        detach: bool,
        size: Option<TerminalSize>,
    ) -> Result<ProgramStreams, ContainerError> {
        self.engine.complete(Arc::clone(&self.engine).start_exec(id.to_owned(), detach, size)).await
    }

    /// Returns the state of a program that [`Self::create_exec`] has prepared.
    ///
    /// # Errors
    /// If no program has this id.
    pub fn exec(&self, id: &str) -> Result<ExecDetails, ContainerError> {
        let execs = self.engine.execs.lock();
        let entry = execs.get(id).ok_or_else(|| no_exec(id))?;
        let (exec, current) = (&entry.value, entry.value.current.lock());
        Ok(ExecDetails {
            id: id.to_owned(),
            container: entry.container.clone(),
            spec: exec.spec.clone(),
            attached: [exec.attached.stdin, exec.attached.stdout, exec.attached.stderr],
            is_running: entry.stage == ExecStage::Running,
            pid: current.pid,
            exit_code: current.exit_code,
        })
    }

    /// Sets the terminal size of a program that [`Self::create_exec`] has prepared.
    ///
    /// # Errors
    /// If the program is not running or has no terminal.
    pub fn resize_exec(&self, id: &str, size: TerminalSize) -> Result<(), ContainerError> {
        let execs = self.engine.execs.lock();
        let entry = execs.get(id).ok_or_else(|| no_exec(id))?;
        let current = entry.value.current.lock();
        let terminal = current.terminal.as_ref().ok_or_else(|| ContainerError::Invalid {
            reason: format!("set the terminal size of exec {id}: it does not run, or has no terminal"),
        })?;
        set_terminal_size(terminal.as_fd(), size).map_err(|source| {
            skep_common::disk::FileError {
                action: "set the size of",
                path: format!("the terminal of exec {id}").into(),
                source,
            }
            .into()
        })
    }
}

impl Engine {
    /// Starts a program that [`Containers::create_exec`] has prepared.
    async fn start_exec(
        self: Arc<Self>,
        id: String,
        detach: bool,
        size: Option<TerminalSize>,
    ) -> Result<ProgramStreams, ContainerError> {
        let exec = {
            let mut execs = self.execs.lock();
            let entry = execs.get_mut(&id).ok_or_else(|| no_exec(&id))?;
            check_prepared(entry, &id)?;
            entry.stage = ExecStage::Running;
            Arc::clone(&entry.value)
        };
        self.publish_exec(&exec.container, &exec_action("exec_start", &exec.spec.command), &id, None);
        let streams = if detach { StreamSelection::default() } else { exec.attached };
        let spec = ExecSpec { terminal_size: size.unwrap_or_default(), ..exec.spec.clone() };
        let running = self.machine.exec(&exec.container.id, spec, streams).await;
        let RunningExec { pid, streams, terminal, exit } = match running {
            Ok(running) => running,
            Err(error) => {
                let code = if let RuntimeError::Execute { code, .. } = &error { *code } else { NOT_STARTED };
                self.record_exec_end(&id, &exec, code);
                return Err(error.into());
            }
        };
        *exec.current.lock() = ExecState { pid, exit_code: None, terminal };
        exec.container.current().execs.insert(id.clone());
        let engine = Arc::clone(&self);
        self.tasks.spawn(async move { engine.await_exec(id, exec, exit).await });
        Ok(streams)
    }

    async fn await_exec(&self, id: String, exec: Arc<Exec>, mut exit: watch::Receiver<Option<i32>>) {
        let Some(ended) = self.stop.run_until_cancelled(exit.wait_for(Option::is_some)).await else { return };
        let code = ended.map_or(KILLED, |code| code.unwrap_or(KILLED));
        self.record_exec_end(&id, &exec, code);
        self.publish_exec(&exec.container, "exec_die", &id, Some(code));
    }

    fn record_exec_end(&self, id: &str, exec: &Exec, code: i32) {
        *exec.current.lock() = ExecState { pid: 0, exit_code: Some(code), terminal: None };
        exec.container.current().execs.remove(id);
        if let Some(entry) = self.execs.lock().get_mut(id) {
            entry.stage = ExecStage::Ended(self.now_ns());
        }
    }

    fn publish_exec(&self, container: &Container, action: &str, id: &str, exit_code: Option<i32>) {
        let code = exit_code.map(|code| ("exitCode", code.to_string()));
        let attributes: Vec<_> = [("execID", id.to_owned())].into_iter().chain(code).collect();
        self.publish(&container.current().record.clone(), action, &attributes);
    }
}

fn no_exec(id: &str) -> ContainerError {
    ContainerError::NoExec { id: id.to_owned() }
}

/// Returns an error if the exec program was already started. Also fails if the container is paused
/// or not running.
fn check_prepared(entry: &ExecEntry<Arc<Exec>>, id: &str) -> Result<(), ContainerError> {
    if entry.stage != ExecStage::Prepared {
        return Err(ContainerError::ExecStarted { id: id.to_owned() });
    }
    check_running(&entry.value.container, "run a program in")
}

/// Returns an error if the container is paused or does not run.
pub(super) fn check_running(container: &Container, action: &'static str) -> Result<(), ContainerError> {
    let (state, id) = (container.current().lifecycle.state, || container.id.to_string());
    match state {
        ContainerState::Running => Ok(()),
        ContainerState::Paused => Err(ContainerError::Paused { action, id: id() }),
        _ => Err(ContainerError::NotRunning { action, id: id() }),
    }
}

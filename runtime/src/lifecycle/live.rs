//! Public functions that act on a running container: connect to its streams, start exec programs,
//! pause it, and change its limits.

use std::sync::Arc;

use skep_common::task::blocking;

use super::runtime::Runtime;
use super::{RuntimeError, streams};
use crate::container::{
    ContainerId, ExecSpec, ProcessInfo, ProgramStreams, ResourceUsage, Resources, RunningExec, StreamSelection,
    TerminalSize,
};

impl Runtime {
    /// Connects a client to the standard streams of the container's program. A client that connects
    /// before the program starts misses no output. Several clients can be connected at the same
    /// time, and each client gets all output.
    ///
    /// # Errors
    /// If the container does not exist or has ended.
    pub async fn attach(
        self: &Arc<Self>,
        id: &ContainerId,
        streams: StreamSelection,
    ) -> Result<ProgramStreams, RuntimeError> {
        let container = self.registry.get(id)?;
        blocking(move || streams::attach(&container, streams)).await
    }

    /// Sets the size of the container's terminal. This also works before the program starts.
    ///
    /// # Errors
    /// If the container does not exist, has ended or has no terminal.
    pub async fn resize(self: &Arc<Self>, id: &ContainerId, size: TerminalSize) -> Result<(), RuntimeError> {
        let container = self.registry.get(id)?;
        blocking(move || streams::resize(&container, size)).await
    }

    /// Lets the log of a container hide the newest versions of its secrets. Call it before the program can read them.
    ///
    /// # Errors
    /// If the container does not exist or has ended, or if its shim is too old.
    pub async fn hide_in_log(
        &self,
        id: &ContainerId,
        secrets: skep_common::mask::SecretValues,
    ) -> Result<(), RuntimeError> {
        let container = self.registry.get(id)?;
        blocking(move || streams::hide(&container, &secrets)).await
    }

    /// Starts an exec program in a running container, as `docker exec` does.
    ///
    /// # Errors
    /// If the container is not running or is paused, if the user does not exist, or
    /// [`RuntimeError::Execute`] if the program cannot be executed.
    pub async fn exec(
        self: &Arc<Self>,
        id: &ContainerId,
        spec: ExecSpec,
        streams: StreamSelection,
    ) -> Result<RunningExec, RuntimeError> {
        let container = self.registry.get(id)?;
        blocking(move || streams::exec(&container, &spec, streams)).await
    }

    /// Suspends all processes of a running container.
    ///
    /// # Errors
    /// If the container is not running or is already paused, or if the kernel cannot suspend the
    /// processes.
    pub async fn pause(self: &Arc<Self>, id: &ContainerId) -> Result<(), RuntimeError> {
        let container = self.registry.get(id)?;
        blocking(move || super::limits::pause(&container)).await
    }

    /// Resumes all processes of a paused container.
    ///
    /// # Errors
    /// If the container is not paused, or if the kernel cannot resume the processes.
    pub async fn unpause(self: &Arc<Self>, id: &ContainerId) -> Result<(), RuntimeError> {
        let container = self.registry.get(id)?;
        blocking(move || super::limits::unpause(&container)).await
    }

    /// Replaces the resource limits of a container.
    ///
    /// # Errors
    /// If the container does not exist, or if the kernel refuses a limit. The container then keeps
    /// its old limits.
    pub async fn update(self: &Arc<Self>, id: &ContainerId, resources: Resources) -> Result<(), RuntimeError> {
        let (runtime, container) = (Arc::clone(self), self.registry.get(id)?);
        blocking(move || super::limits::update(&runtime, &container, resources)).await
    }

    /// Returns the resource usage of a running container.
    ///
    /// # Errors
    /// If the container is not running.
    pub async fn usage(self: &Arc<Self>, id: &ContainerId) -> Result<ResourceUsage, RuntimeError> {
        let container = self.registry.get(id)?;
        blocking(move || super::usage::usage(&container)).await
    }

    /// Returns the processes of a running container, sorted by process id.
    ///
    /// # Errors
    /// If the container is not running.
    pub async fn processes(self: &Arc<Self>, id: &ContainerId) -> Result<Vec<ProcessInfo>, RuntimeError> {
        let container = self.registry.get(id)?;
        blocking(move || super::usage::processes(&container)).await
    }
}

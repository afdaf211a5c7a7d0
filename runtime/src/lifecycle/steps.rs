//! Stops and removes a container in separate steps, so that the caller can report each step to a
//! user.

use std::path::PathBuf;
use std::sync::Arc;

use skep_common::task::blocking;

use super::registry::ContainerDirs;
use super::runtime::Runtime;
use super::{RuntimeError, end};
use crate::container::{ContainerExit, ContainerId};

impl Runtime {
    /// Returns the default directory for a container's writable layer and logs. It is used if
    /// [`crate::ContainerSpec::home`] is not set. The container does not have to exist.
    #[must_use]
    pub fn temporary_home(&self, id: &ContainerId) -> PathBuf {
        ContainerDirs::new(&self.config, id.as_str()).data
    }

    /// Unpublishes the ports of a container and sends a signal to its first process. Does not wait
    /// for the container to exit.
    ///
    /// # Errors
    /// If the container has ended, or if the kernel refuses the signal.
    pub async fn ask_to_stop(self: &Arc<Self>, id: &ContainerId, signal: i32) -> Result<(), RuntimeError> {
        let (runtime, container) = (Arc::clone(self), self.registry.get(id)?);
        blocking(move || {
            runtime.backend.unpublish(&container.id, &container.record.spec.ports)?;
            end::signal(&container, signal)
        })
        .await
    }

    /// Kills the container and waits for it to exit. Returns immediately if it has already exited.
    ///
    /// # Errors
    /// [`RuntimeError::NotFound`] or [`RuntimeError::Unkillable`].
    pub async fn kill(&self, id: &ContainerId) -> Result<ContainerExit, RuntimeError> {
        end::kill_and_wait(&self.registry.get(id)?).await
    }

    /// Removes a directory that belongs to the caller, with all its files. The directory disappears
    /// immediately, and its files are deleted in the background. The directory must be on the same
    /// filesystem as the data directory.
    ///
    /// # Errors
    /// If the directory cannot be removed. A missing directory is not an error.
    pub async fn discard(self: &Arc<Self>, dir: PathBuf) -> Result<(), RuntimeError> {
        let runtime = Arc::clone(self);
        blocking(move || end::discard_data(&runtime, &dir)).await
    }
}

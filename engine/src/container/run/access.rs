//! Finds the files of a container, so that other functions can read or write them. Also deletes the
//! files of an ended container to free disk space.

use std::path::PathBuf;
use std::sync::Arc;

use skep_runtime::container::{Mount, command};
use skep_runtime::{ContainerStatus, Runtime};
use tokio::runtime::Handle;
use tokio::sync::OwnedMutexGuard;

use super::container::RunStage;
use super::containers::Containers;
use super::engine::Engine;
use crate::container::{ContainerError, ContainerState};

/// The locations of a container's files. While this value exists, a stopped container cannot be
/// started.
#[derive(Debug)]
pub struct FoundFiles {
    /// Host PID of the container's first process. `/proc/PID/root` shows the container's files with
    /// all mounts. `None` if the container has no process.
    pub pid: Option<u32>,
    /// Directory that contains the writable layer.
    pub home: PathBuf,
    /// Directories of the unpacked layers of the image, lowest first.
    pub layers: Vec<PathBuf>,
    /// Volumes and other mounts. A mount at `/srv` comes before a mount at `/srv/data`.
    pub mounts: Vec<Mount>,
    /// The container's working directory. Set only if the container was never started.
    pub workdir: Option<String>,
    /// Whether the root filesystem is read-only.
    pub is_read_only: bool,
    /// Prevents a start of the container while its files are in use. `None` if the container
    /// already runs.
    _reservation: Option<FilesReservation>,
}

/// A guard that holds the change lock of a container and keeps the container's volumes mounted.
#[derive(Debug)]
struct FilesReservation {
    engine: Arc<Engine>,
    container: String,
    has_volumes: bool,
    tokio: Handle,
    change: Option<OwnedMutexGuard<()>>,
}

impl Drop for FilesReservation {
    fn drop(&mut self) {
        if !self.has_volumes {
            return;
        }
        let (engine, id, change) = (Arc::clone(&self.engine), std::mem::take(&mut self.container), self.change.take());
        let unmount = async move {
            engine.machine.unmount_volumes(&id).await;
            drop(change);
        };
        self.engine.tasks.spawn_on(unmount, &self.tokio);
    }
}

impl Containers {
    /// Finds the files of a container. If the container does not run, also mounts its volumes.
    ///
    /// # Errors
    /// If there is no such container, if it is being removed, or if its writable layer was deleted.
    pub async fn find_files(&self, reference: &str) -> Result<FoundFiles, ContainerError> {
        let container = self.engine.find(reference)?;
        let change = Arc::clone(&container.change).lock_owned().await;
        self.engine.check_not_removed(&container, "use the files of")?;
        let needs_run = {
            let current = container.current();
            current.record.is_transient && current.run.stage == RunStage::None
        };
        if needs_run {
            // A transient container has no files until the runtime creates it, so create it now.
            self.engine.prepare_run(&container).await?;
        }
        let (run, home, record) = {
            let current = container.current();
            (current.run.clone(), current.home.clone(), current.record.clone())
        };
        if record.is_transient && run.stage == RunStage::Ended && !home.join("upper").exists() {
            let reason = format!(
                "the files of container {} were deleted because the disk was almost full; only its log can be read",
                record.id
            );
            return Err(ContainerError::Invalid { reason });
        }
        let image = self.engine.machine.image(&record.image_id).await?;
        let is_new = self.get(&record.id)?.state == ContainerState::Created;
        let has_process = matches!(run.stage, RunStage::Prepared | RunStage::Running);
        let has_volumes = !has_process && !record.config.volumes.is_empty();
        let volume_dirs = match has_volumes {
            true => self.engine.machine.mount_volumes(&record.id, record.volume_names()).await?,
            false => record.volume_dirs.clone(),
        };
        let reservation = FilesReservation {
            engine: Arc::clone(&self.engine),
            container: record.id.clone(),
            has_volumes,
            tokio: Handle::current(),
            change: Some(change),
        };
        Ok(FoundFiles {
            pid: Some(run.pid).filter(|pid| has_process && *pid != 0),
            home,
            workdir: is_new.then(|| command::workdir(&record.config.spec, &image.config)),
            layers: image.layers,
            mounts: record.run_spec(None, volume_dirs).mounts,
            is_read_only: record.config.spec.read_only,
            _reservation: Some(reservation).filter(|_| run.stage != RunStage::Running),
        })
    }

    /// Deletes the writable layer of a transient container whose program has ended. The log and the
    /// volumes stay. Does nothing for other containers. Returns whether a layer was deleted.
    ///
    /// # Errors
    /// If there is no such container, or if the layer cannot be deleted.
    pub async fn delete_writable_layer(&self, reference: &str) -> Result<bool, ContainerError> {
        let container = self.engine.find(reference)?;
        let _change = container.change.lock().await;
        let (is_transient, home) = {
            let current = container.current();
            (current.record.is_transient, current.home.clone())
        };
        // Ask the runtime, because the engine may not have recorded the exit yet.
        let has_ended = self.runtime().inspect(&container.id).is_ok_and(|info| info.status == ContainerStatus::Exited);
        if !is_transient || !has_ended || !home.join("upper").exists() {
            return Ok(false);
        }
        // Delete `work` before `upper`, so that a crash between the two steps cannot leave only
        // `work`. If `work` exists, the next container start assumes that `upper` exists too.
        for part in ["work", "upper"] {
            self.engine.machine.discard(home.join(part)).await?;
        }
        Ok(true)
    }

    /// Returns the runtime that runs the containers.
    ///
    /// # Panics
    /// Panics in tests that use the fake machine, because that machine has no runtime.
    #[must_use]
    pub fn runtime(&self) -> &Arc<Runtime> {
        self.engine.machine.runtime()
    }

    /// Returns the volumes of this machine.
    ///
    /// # Panics
    /// Panics in tests that use the fake machine.
    #[must_use]
    pub fn volumes(&self) -> &crate::volume::Volumes {
        self.engine.machine.volumes()
    }

    /// Publishes an event of a container, for example `export`. The event has the container's usual
    /// attributes, plus `attributes`.
    ///
    /// # Errors
    /// If there is no such container.
    pub fn publish_event(
        &self,
        reference: &str,
        action: &str,
        attributes: &[(&str, String)],
    ) -> Result<(), ContainerError> {
        let record = self.engine.find(reference)?.current().record.clone();
        self.engine.publish(&record, action, attributes);
        Ok(())
    }
}

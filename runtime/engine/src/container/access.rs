//! Finds the files of a container, so that other functions can read or write them. Also deletes the
//! files of an ended container to free disk space.

use std::path::PathBuf;
use std::sync::Arc;

use skep_runtime::container::command;
use skep_runtime::files::ContainerFiles;
use skep_runtime::{ContainerStatus, Runtime};
use tokio::runtime::Handle;
use tokio::sync::{OwnedMutexGuard, OwnedRwLockReadGuard, OwnedRwLockWriteGuard};

use super::containers::Containers;
use super::engine::Engine;
use super::instance::RunStage;
use super::transfer::{Interruption, Transfer};
use crate::container::{ContainerError, ContainerState};
use crate::random::random_id;

/// The locations of a container's files. While this value exists, a stopped container cannot be
/// started.
#[derive(Debug)]
pub(super) struct FoundFiles {
    /// The locations without the base layer, which only the runtime knows.
    pub(super) files: ContainerFiles,
    reservation: FilesReservation,
}

/// The purpose of an access to the files of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FilesAccess {
    /// The daemon itself reads the files. A stopped container cannot change meanwhile.
    Own,
    /// A client reads the files.
    ClientReads,
    /// A client writes files.
    ClientWrites,
}

/// The locks that an access holds.
#[derive(Debug, Default)]
struct FilesLocks {
    change: Option<OwnedMutexGuard<()>>,
    reading: Option<OwnedRwLockReadGuard<()>>,
    writing: Option<OwnedRwLockWriteGuard<()>>,
    transfer: Option<Transfer>,
}

/// A guard that holds the locks of an access and keeps the container's volumes mounted.
#[derive(Debug)]
struct FilesReservation {
    engine: Arc<Engine>,
    /// The name under which the volumes are mounted. `None` if the access has mounted none.
    volume_user: Option<String>,
    tokio: Handle,
    locks: FilesLocks,
}

impl FilesReservation {
    /// Mounts the volumes if the access needs that, and returns their directories. The future owns
    /// the guard, so that the unmount cannot overtake the mount if the client disconnects.
    async fn mount(self, names: Vec<String>) -> Result<(Self, Option<Vec<PathBuf>>), ContainerError> {
        let Some(user) = &self.volume_user else { return Ok((self, None)) };
        let dirs = self.engine.machine.mount_volumes(user, names).await?;
        Ok((self, Some(dirs)))
    }
}

impl Drop for FilesReservation {
    fn drop(&mut self) {
        let Some(user) = self.volume_user.take() else { return };
        let (engine, locks) = (Arc::clone(&self.engine), std::mem::take(&mut self.locks));
        let unmount = async move {
            engine.machine.unmount_volumes(&user).await;
            drop(locks);
        };
        self.engine.tasks.spawn_on(unmount, &self.tokio);
    }
}

impl FoundFiles {
    /// Returns the signal that the container cannot wait for the client any longer.
    pub(super) fn interruption(&self) -> Interruption {
        self.reservation.locks.transfer.as_ref().map(|transfer| transfer.interruption.clone()).unwrap_or_default()
    }
}

impl Containers {
    /// Finds the files of a container. If the container does not run, also mounts its volumes.
    /// An access of a client does not prevent a start.
    ///
    /// # Errors
    /// If there is no such container, if it is being removed, or if its writable layer was deleted.
    pub(super) async fn find_files(&self, reference: &str, access: FilesAccess) -> Result<FoundFiles, ContainerError> {
        let container = self.engine.find(reference)?;
        let (mut locks, layer) = (FilesLocks::default(), Arc::clone(&container.transfers.layer));
        // Wait for other clients first, so that a stalled client never delays a change.
        match access {
            FilesAccess::ClientWrites => locks.writing = Some(container.transfers.acquire(layer.write_owned()).await),
            FilesAccess::Own | FilesAccess::ClientReads => {
                locks.reading = Some(container.transfers.acquire(layer.read_owned()).await)
            }
        }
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
        if run.stage == RunStage::Running {
            (locks.reading, locks.writing) = (None, None);
        }
        if access != FilesAccess::Own {
            locks.transfer = Some(container.transfers.begin());
        }
        locks.change = (access == FilesAccess::Own && run.stage != RunStage::Running).then_some(change);
        let has_volumes = !has_process && !record.config.volumes.is_empty();
        let volume_user = has_volumes.then(|| format!("{} (copy {})", record.id, random_id()));
        let reservation =
            FilesReservation { engine: Arc::clone(&self.engine), volume_user, tokio: Handle::current(), locks };
        let (reservation, volume_dirs) = self.engine.complete(reservation.mount(record.volume_names())).await?;
        let volume_dirs = volume_dirs.unwrap_or_else(|| record.volume_dirs.clone());
        let files = ContainerFiles {
            base: PathBuf::new(),
            pid: Some(run.pid).filter(|pid| has_process && *pid != 0),
            home,
            workdir: is_new.then(|| command::workdir(&record.config.spec, &image.config)),
            layers: image.layers,
            mounts: self.engine.redirected(&record, record.run_spec(None, volume_dirs).mounts),
            is_read_only: record.config.spec.read_only,
        };
        Ok(FoundFiles { files, reservation })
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
        if !is_transient || !has_ended || !container.transfers.is_empty() || !home.join("upper").exists() {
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
    pub(crate) fn publish_event(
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

//! Puts the copies of a restore in the places of their volumes: all of them, or none.
//!
//! The disk says how far each copy has come, so an installation continues after any interruption.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use skep_backup::RepoError;
use skep_common::kept_volume::{INITIAL_FILES, SLOT_LABELS, TURN, WRITTEN};
use skep_engine::volume::{ANONYMOUS, Volume, Volumes};
use skep_proto::model::data::{image_volume_path, is_path};
use skep_proto::pb;

use super::host_path::PathCopy;
use super::{RepoResult, local, refused};

/// The name of a replaced copy has at most this many characters of the name of its volume.
const NAME_CHARS_MAX: usize = 200;

/// Returns the anonymous volumes of the slot and the path in these labels, ordered by their turns.
pub(super) fn anonymous_volumes(volumes: &Volumes, labels: &BTreeMap<String, String>) -> Vec<(u64, Volume)> {
    let own =
        volumes.list().into_iter().filter(|it| SLOT_LABELS.iter().all(|key| it.labels.get(*key) == labels.get(*key)));
    let mut all: Vec<(u64, Volume)> = own.filter_map(|it| Some((it.labels.get(TURN)?.parse().ok()?, it))).collect();
    all.sort_by_key(|(turn, _)| *turn);
    all
}

/// One volume of a restore.
#[derive(Clone)]
pub(super) struct RestoredCopy {
    volumes: Volumes,
    /// The name of the copy until it is installed. An anonymous volume keeps it.
    pub(super) copy: String,
    pub(super) order: pb::BackupJobVolume,
    /// Whether it is in the job only because a task uses it with the volume that the user has named.
    is_partner: bool,
}

/// How far a copy has come on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyStage {
    Lost,
    /// The copy lies beside its volume.
    Complete,
    /// The volume has given up its name, and the copy does not have it yet.
    Begun,
    Installed,
}

/// The result of one attempt to install the copies of a job.
#[derive(Debug)]
pub(super) enum Installation {
    /// The ids of the installed data.
    Done(Vec<u64>),
    /// Some files are replaced, so only another attempt can make the volumes agree again.
    Blocked(RepoError),
    Failed(RepoError),
}

/// Returns whether a restore with an obstacle must try again. Otherwise it has replaced nothing, or it
/// can never be finished.
fn must_continue(stages: &[CopyStage]) -> bool {
    !stages.contains(&CopyStage::Lost) && stages.iter().any(|stage| *stage != CopyStage::Complete)
}

/// Installs the copies that are not yet installed, unless `check` refuses one of them.
pub(super) fn install(copies: &[RestoredCopy], check: impl Fn(&RestoredCopy) -> RepoResult<()>) -> Installation {
    let replacing = Vec::from_iter(copies.iter().filter(|copy| copy.staying_id().is_none()));
    replacing.iter().for_each(|copy| copy.accept_loss());
    let checked = replacing.iter().try_for_each(|copy| match copy.stage() {
        CopyStage::Lost => Err(refused(format!(
            "the restored copy of volume {} is gone; mount its disk, and repeat the restore",
            copy.order.volume
        ))),
        CopyStage::Complete | CopyStage::Begun => check(copy),
        CopyStage::Installed => Ok(()),
    });
    match checked.and_then(|()| copies.iter().map(RestoredCopy::install).collect()) {
        Ok(ids) => Installation::Done(ids),
        Err(error) if must_continue(&Vec::from_iter(replacing.iter().map(|copy| copy.stage()))) => {
            Installation::Blocked(error)
        }
        Err(error) => Installation::Failed(error),
    }
}

impl RestoredCopy {
    /// Returns the copies of a job, in the order of its volumes.
    pub(super) fn of_job(volumes: &Volumes, job: &pb::BackupJob) -> Vec<Self> {
        let copy = |(position, order)| Self {
            volumes: volumes.clone(),
            copy: format!("{}-{position}", job.id),
            order,
            is_partner: position > 0 && job.recovery.is_none(),
        };
        job.volumes.iter().cloned().enumerate().map(copy).collect()
    }

    /// Returns the copy, if it is that of a host path.
    pub(super) fn of_path(&self) -> Option<PathCopy> {
        is_path(&self.order.source)
            .then(|| PathCopy::new(&self.volumes, &self.copy, &self.order.source, &self.order.inner_paths))
    }

    /// Returns the id of the data, if it keeps its present files. A mount point must not hold back its partners.
    pub(super) fn staying_id(&self) -> Option<u64> {
        self.of_path()?.mounted_id().filter(|id| self.is_partner && self.order.replaced_ids.contains(id))
    }

    /// Returns the folder for the files, or `None` if the copy is complete.
    pub(super) fn begin(&self) -> RepoResult<Option<PathBuf>> {
        match (self.volumes.begin_restore(&self.copy).map_err(local)?, self.of_path()) {
            (Some(_), Some(path)) => path.begin().map(Some),
            (folder, _) => Ok(folder),
        }
    }

    /// Returns the folder for the files.
    pub(super) fn files(&self) -> PathBuf {
        self.of_path().map_or_else(|| self.volumes.restored_files(&self.copy), |path| path.folder())
    }

    /// Returns the free space for the files.
    pub(super) fn room_bytes(&self) -> RepoResult<u64> {
        self.of_path().map_or_else(|| self.volumes.room_bytes().map_err(local), |path| path.room_bytes())
    }

    fn is_anonymous(&self) -> bool {
        image_volume_path(&self.order.source).is_some()
    }

    /// Returns the name of the volume after the installation.
    pub(super) fn name(&self) -> &str {
        if self.is_anonymous() { &self.copy } else { &self.order.source }
    }

    fn kept_name(&self) -> String {
        format!("{}{:.8}", self.kept_prefix(), self.copy)
    }

    fn kept_prefix(&self) -> String {
        format!(
            "{:.NAME_CHARS_MAX$}-{}-",
            self.name(),
            if self.order.is_refresh { "before-refresh" } else { "replaced" }
        )
    }

    /// Removes the files that earlier refreshes have kept, so that a daily one does not fill the disk.
    fn remove_earlier_copies(&self) {
        let is_earlier = |it: &Volume| it.name.starts_with(&self.kept_prefix()) && it.name != self.kept_name();
        for volume in self.volumes.list().iter().filter(|it| self.order.is_refresh && is_earlier(it)) {
            // A volume that a container uses stays.
            drop(self.volumes.remove(&volume.name, false));
        }
    }

    pub(super) fn stage(&self) -> CopyStage {
        if let Some(path) = self.of_path() {
            path.stage()
        } else if self.volumes.is_restored_from(self.name(), &self.copy) {
            CopyStage::Installed
        } else if !self.volumes.has_restored_copy(&self.copy) {
            CopyStage::Lost
        } else if self.volumes.get(&self.kept_name()).is_ok() {
            CopyStage::Begun
        } else {
            CopyStage::Complete
        }
    }

    /// Records that the files of the copy are verified and synced.
    pub(super) fn complete(&self) -> RepoResult<()> {
        let mut labels = self.of_path().map_or_else(|| Ok(self.order.labels.clone()), |path| path.labels())?;
        if self.is_anonymous() {
            let turn = anonymous_volumes(&self.volumes, &labels).last().map_or(0, |(turn, _)| *turn) + 1;
            let own = [(ANONYMOUS, String::new()), (TURN, turn.to_string()), (INITIAL_FILES, WRITTEN.to_owned())];
            labels.extend(own.map(|(key, value)| (key.to_owned(), value)));
        }
        self.volumes.complete_restore(&self.copy, labels).map_err(local)
    }

    /// Completes a copy that lacks files. Its loss is stored in the job by now.
    fn accept_loss(&self) {
        if self.stage() == CopyStage::Lost && self.order.repositories.iter().any(|place| !place.error.is_empty()) {
            // After a failure, the copy counts as lost.
            drop(self.complete());
        }
    }

    /// Makes a copy that lacks files a volume or a path of its own, and names that.
    pub(super) fn set_aside(&self) -> RepoResult<String> {
        if let Some(path) = self.of_path() {
            return Ok(path.set_aside()?.display().to_string());
        }
        let name = format!("{:.NAME_CHARS_MAX$}-intact-{:.8}", self.name(), self.copy);
        self.volumes.complete_restore(&self.copy, BTreeMap::new()).map_err(local)?;
        self.volumes.install_restore(&self.copy, &name, &format!("{name}-earlier")).map_err(local)?;
        Ok(format!("volume {name}"))
    }

    /// Returns the id of the installed data.
    fn install(&self) -> RepoResult<u64> {
        if let Some(path) = self.of_path() {
            return self.staying_id().map_or_else(|| path.install(), Ok);
        }
        // A task may have got a volume with a later turn during the download.
        if self.is_anonymous() && self.stage() == CopyStage::Complete {
            self.complete()?;
        }
        self.volumes.install_restore(&self.copy, self.name(), &self.kept_name()).map_err(local)?;
        self.remove_earlier_copies();
        if self.is_anonymous() {
            let id = self.volumes.fingerprints().of_location(Path::new(&self.order.source));
            return Ok(id.map_err(|error| refused(error.to_string()))?.get());
        }
        let identity = self.volumes.identity(self.name()).map_err(local)?;
        Ok(identity.ok_or_else(|| refused("the restored copy is gone"))?.id.get())
    }

    /// Returns the name of the volume with the replaced files, if the copy has replaced any.
    pub(super) fn kept(&self) -> Option<String> {
        if !self.is_anonymous() {
            return self.volumes.get(&self.kept_name()).ok().map(|volume| volume.name);
        }
        let mut newest_first = anonymous_volumes(&self.volumes, &self.order.labels).into_iter().rev();
        newest_first.find(|(_, it)| it.name == self.copy)?;
        newest_first.next().map(|(_, it)| it.name)
    }
}

#[cfg(test)]
mod tests;

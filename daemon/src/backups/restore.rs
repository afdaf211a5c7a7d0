//! Writes the copies of a restore beside the volumes, and then puts them in their places.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use skep_backup::Meter;
use skep_engine::container::{ContainerState, Containers};
use skep_engine::volume::{ANONYMOUS, Volume, Volumes};
use skep_proto::model::data::image_volume_path;
use skep_proto::pb;

use super::{BackupWorker, RepoResult, blocking, local, refused};

/// The label that orders the anonymous volumes of a slot. Its next task takes the highest.
const TURN: &str = "skep.kept.turn";

/// The name of a replaced copy has at most this many characters of the name of its volume.
const NAME_CHARS_MAX: usize = 200;

/// How often a restore that may not fit measures the disk, which running tasks need too.
const MEASURE_EVERY: Duration = Duration::from_millis(20);

/// Returns the anonymous volumes of the slot and the path in these labels, ordered by their turns.
pub(super) fn anonymous_volumes(volumes: &Volumes, labels: &BTreeMap<String, String>) -> Vec<(u64, Volume)> {
    let keys = ["skep.kept.service-id", "skep.kept.slot", "skep.kept.path"];
    let own = volumes.list().into_iter().filter(|it| keys.iter().all(|key| it.labels.get(*key) == labels.get(*key)));
    let mut all: Vec<(u64, Volume)> = own.filter_map(|it| Some((it.labels.get(TURN)?.parse().ok()?, it))).collect();
    all.sort_by_key(|(turn, _)| *turn);
    all
}

/// One volume of a restore.
#[derive(Clone)]
struct RestoredCopy {
    containers: Containers,
    /// The name of the copy until it is installed. An anonymous volume keeps it.
    copy: String,
    order: pb::BackupJobVolume,
}

impl RestoredCopy {
    fn is_anonymous(&self) -> bool {
        image_volume_path(&self.order.source).is_some()
    }

    fn name(&self) -> &str {
        if self.is_anonymous() { &self.copy } else { &self.order.source }
    }

    /// Checks that the volume can be replaced. The managers stop its tasks later, but no other containers.
    fn check(&self, allows_tasks: bool) -> RepoResult<()> {
        let volumes = self.containers.volumes();
        volumes.check_replaceable(self.name()).map_err(local)?;
        let users = volumes.get(self.name()).map(|volume| volume.users).unwrap_or_default();
        for user in users.iter().filter_map(|id| self.containers.get(id).ok()) {
            let runs =
                matches!(user.state, ContainerState::Running | ContainerState::Paused | ContainerState::Restarting);
            let is_task = user.config.spec.labels.keys().any(|key| key.starts_with("com.docker.swarm."));
            if runs && !(is_task && allows_tasks) {
                return Err(refused(format!("container {} uses volume {}; stop it first", user.name, self.name())));
            }
        }
        Ok(())
    }

    fn complete(&self) -> RepoResult<()> {
        let volumes = self.containers.volumes();
        let mut labels = self.order.labels.clone();
        if self.is_anonymous() {
            let turn = anonymous_volumes(volumes, &labels).last().map_or(0, |(turn, _)| *turn) + 1;
            let own =
                [(ANONYMOUS, String::new()), (TURN, turn.to_string()), ("skep.kept.initial-files", "written".into())];
            labels.extend(own.map(|(key, value)| (key.to_owned(), value)));
        }
        volumes.complete_restore(&self.copy, labels).map_err(local)
    }

    /// Returns the id of the installed data, and the name of the replaced copy.
    fn install(&self) -> RepoResult<(u64, Option<String>)> {
        let volumes = self.containers.volumes();
        let kept = format!("{:.NAME_CHARS_MAX$}-replaced-{:.8}", self.name(), self.copy);
        volumes.install_restore(&self.copy, self.name(), &kept).map_err(local)?;
        if self.is_anonymous() {
            let mut all = anonymous_volumes(volumes, &self.order.labels).into_iter().map(|(_, it)| it.name);
            if all.next_back().as_ref() != Some(&self.copy) {
                return Err(refused("a task has got a new volume meanwhile; repeat the restore"));
            }
            let id = volumes.fingerprints().of_location(Path::new(&self.order.source));
            return Ok((id.map_err(|error| refused(error.to_string()))?.get(), all.next_back()));
        }
        let identity =
            volumes.identity(self.name()).map_err(local)?.ok_or_else(|| refused("the restored copy is gone"))?;
        Ok((identity.id.get(), volumes.get(&kept).ok().map(|volume| volume.name)))
    }
}

impl BackupWorker {
    /// Returns the copies of a job, if all of them can be installed.
    async fn copies(&self, job: &pb::BackupJob, allows_tasks: bool) -> RepoResult<Vec<RestoredCopy>> {
        let mut all = Vec::new();
        for (position, order) in job.volumes.iter().cloned().enumerate() {
            all.push(RestoredCopy {
                containers: self.containers.clone(),
                copy: format!("{}-{position}", job.id),
                order,
            });
        }
        blocking(move || all.into_iter().map(|copy| copy.check(allows_tasks).map(|()| copy)).collect()).await
    }

    /// Writes and verifies the copies. A copy that an earlier daemon has completed stays.
    pub(super) async fn download(&self, job: &pb::BackupJob, meter: &Meter) -> RepoResult<()> {
        for copy in self.copies(job, true).await? {
            let place = copy.order.repositories.first().cloned().unwrap_or_default();
            let volumes = self.containers.volumes().clone();
            let name = copy.copy.clone();
            let begin =
                move || Ok((volumes.begin_restore(&name).map_err(local)?, volumes.room_bytes().map_err(local)?));
            let (Some(directory), free) = blocking(begin).await? else { continue };
            let repository = self.targets.open(job, &copy.order.backup, &place).await?;
            let snapshot = place.snapshot.parse()?;
            tokio::select! {
                restored = repository.restore(snapshot, &directory, meter) => restored?,
                // Files with holes may fit although their size is too large.
                () = self.until_room_below(free / 2), if place.size_bytes > free => {
                    let [needed, free] = [place.size_bytes, free].map(|bytes| bytes / 1_000_000);
                    return Err(refused(format!("it needs {needed} MB, but node {} has {free} MB free", job.node_name)));
                }
            }
            blocking(move || copy.complete()).await?;
        }
        Ok(())
    }

    async fn until_room_below(&self, bytes: u64) {
        while self.containers.volumes().room_bytes().is_ok_and(|free| free > bytes) {
            tokio::time::sleep(MEASURE_EVERY).await;
        }
    }

    /// Gives the copies the names of their volumes.
    pub(super) async fn install(&self, job: &mut pb::BackupJob) -> RepoResult<()> {
        let copies = self.copies(job, false).await?;
        let installed: Vec<_> = blocking(move || copies.iter().map(RestoredCopy::install).collect()).await?;
        for (volume, (id, kept)) in job.volumes.iter_mut().zip(installed) {
            volume.data_id = id;
            job.notices
                .extend(kept.map(|name| format!("node {} keeps the replaced files in volume {name}", job.node_name)));
        }
        Ok(())
    }
}

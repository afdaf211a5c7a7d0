//! Writes the copies of a restore beside the volumes, and then puts them in their places.

use std::time::Duration;

use skep_backup::Meter;
use skep_engine::container::{ContainerState, Containers};
use skep_proto::pb;

use super::install::{Installation, RestoredCopy, install};
use super::worker::TICK;
use super::{BackupWorker, RepoResult, blocking, local, refused};

/// How often a restore that may not fit measures the disk, which running tasks need too.
const MEASURE_EVERY: Duration = Duration::from_millis(20);

/// Returns whether a container keeps a restore from its volume. The managers stop the tasks before the
/// installation, but no other containers.
fn is_in_the_way(state: ContainerState, is_task: bool, allows_tasks: bool) -> bool {
    let runs = matches!(state, ContainerState::Running | ContainerState::Paused | ContainerState::Restarting);
    runs && !(is_task && allows_tasks)
}

/// Checks that a copy can replace its volume.
fn check(containers: &Containers, copy: &RestoredCopy, allows_tasks: bool) -> RepoResult<()> {
    let volumes = containers.volumes();
    volumes.check_replaceable(copy.name()).map_err(local)?;
    let users = volumes.get(copy.name()).map(|volume| volume.users).unwrap_or_default();
    for user in users.iter().filter_map(|id| containers.get(id).ok()) {
        let is_task = user.config.spec.labels.keys().any(|key| key.starts_with("com.docker.swarm."));
        if is_in_the_way(user.state, is_task, allows_tasks) {
            return Err(refused(format!("container {} uses volume {}; stop it first", user.name, copy.name())));
        }
    }
    Ok(())
}

impl BackupWorker {
    /// Returns the copies of a job, if all of them can be installed.
    async fn copies(&self, job: &pb::BackupJob, allows_tasks: bool) -> RepoResult<Vec<RestoredCopy>> {
        let containers = self.containers.clone();
        let all = RestoredCopy::of_job(containers.volumes(), job);
        blocking(move || all.into_iter().map(|copy| check(&containers, &copy, allows_tasks).map(|()| copy)).collect())
            .await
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

    /// Gives the copies the names of their volumes. Once it has replaced files, it outwaits every obstacle.
    pub(super) async fn install(&self, job: &mut pb::BackupJob) -> RepoResult<()> {
        let copies = RestoredCopy::of_job(self.containers.volumes(), job);
        let installed = loop {
            let containers = self.containers.clone();
            let copies = copies.clone();
            match blocking(move || Ok(install(&copies, |copy| check(&containers, copy, false)))).await? {
                Installation::Done(ids) => break Ok(ids),
                Installation::Failed(error) => break Err(error),
                Installation::Blocked(error) => {
                    let obstacle = format!("on node {}: {error}", job.node_name);
                    let id = job.id.clone();
                    self.report(&pb::BackupJobReport { id, phase: job.phase, obstacle, ..Default::default() }).await;
                    tokio::time::sleep(TICK).await;
                }
            }
        };
        let kept = copies.iter().filter_map(RestoredCopy::kept);
        job.notices
            .extend(kept.map(|name| format!("node {} keeps the replaced files in volume {name}", job.node_name)));
        for (volume, id) in job.volumes.iter_mut().zip(installed?) {
            volume.data_id = id;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::ContainerState::{Exited, Paused, Restarting, Running};
    use super::*;

    #[test]
    fn only_tasks_may_run_and_only_during_the_download() {
        // The state, whether it is a task, and whether it is in the way of the download and of the installation.
        let table = [
            (Running, true, [false, true]),
            (Running, false, [true, true]),
            (Paused, false, [true, true]),
            (Restarting, false, [true, true]),
            (Exited, false, [false, false]),
            (Exited, true, [false, false]),
        ];
        for (state, is_task, expected) in table {
            assert_eq!([true, false].map(|allows| is_in_the_way(state, is_task, allows)), expected, "{state:?}");
        }
    }
}

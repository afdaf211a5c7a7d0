//! Writes the copies of a restore beside the volumes, and then puts them in their places.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use skep_backup::Meter;
use skep_engine::container::{ContainerState, Containers};
use skep_engine::volume::Volumes;
use skep_proto::pb;

use super::install::{CopyStage, Installation, RestoredCopy, install};
use super::worker::TICK;
use super::{BackupWorker, RepoResult, blocking, comparison, host_path, local, refused, snapshot};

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
    let mut users = containers.list();
    if let Some(path) = copy.of_path() {
        path.check()?;
        users.retain(|it| it.mounts.iter().any(|mount| host_path::behind(volumes, mount).starts_with(copy.name())));
    } else {
        volumes.check_replaceable(copy.name()).map_err(local)?;
        let ids = volumes.get(copy.name()).map(|volume| volume.users).unwrap_or_default();
        users.retain(|it| ids.contains(&it.id));
    }
    for user in users {
        let is_task = user.config.spec.labels.keys().any(|key| key.starts_with("com.docker.swarm."));
        if is_in_the_way(user.state, is_task, allows_tasks) {
            return Err(refused(format!("container {} uses volume {}; stop it first", user.name, copy.name())));
        }
    }
    Ok(())
}

/// Returns whether the files that a copy has got in `directory` equal those that it would replace.
fn changes_nothing(volumes: &Volumes, copy: &RestoredCopy, directory: &Path) -> bool {
    let data_id = copy.order.replaced_ids.first().copied().unwrap_or_default();
    let Ok(present) = snapshot::find(volumes, &pb::BackupJobVolume { data_id, ..copy.order.clone() }) else {
        return false;
    };
    let restored = copy.of_path().map_or_else(|| directory.to_owned(), |path| path.content());
    comparison::is_same(&restored, &present.path, &copy.order.inner_paths)
}

async fn until_room_below(copy: &RestoredCopy, bytes: u64) {
    while copy.room_bytes().is_ok_and(|free| free > bytes) {
        tokio::time::sleep(MEASURE_EVERY).await;
    }
}

impl BackupWorker {
    /// Returns the copies that a job needs with their positions, if all of them can be installed.
    async fn copies(&self, job: &pb::BackupJob) -> RepoResult<Vec<(usize, RestoredCopy)>> {
        let containers = self.containers.clone();
        let all = RestoredCopy::of_job(containers.volumes(), job).into_iter().enumerate();
        let needed = all.filter(|(_, copy)| copy.staying_id().is_none());
        blocking(move || needed.map(|it| check(&containers, &it.1, true).map(|()| it)).collect()).await
    }

    /// Writes and verifies the copies. A copy that an earlier daemon has completed stays.
    pub(super) async fn download(&self, job: &mut pb::BackupJob, meter: &Meter) -> RepoResult<()> {
        for (position, copy) in self.copies(job).await? {
            if !copy.order.standby.is_empty() {
                let standbys = Arc::clone(&self.standbys);
                job.volumes[position].repositories[0].saved_at = blocking(move || standbys.prepare(&copy)).await?;
                continue;
            }
            let size_bytes = copy.order.repositories.first().map_or(0, |place| place.size_bytes);
            let begun = copy.clone();
            let begin = move || Ok((begun.begin()?, begun.room_bytes()?));
            let (Some(directory), free) = blocking(begin).await? else { continue };
            let node = job.node_name.clone();
            let loss = tokio::select! {
                restored = self.restore_intact(job, position, &directory, meter) => restored?,
                // Files with holes may fit although their size is too large.
                () = until_room_below(&copy, free / 2), if size_bytes > free => {
                    let [needed, free] = [size_bytes, free].map(|bytes| bytes / 1_000_000);
                    return Err(refused(format!(
                        "it needs {needed} MB, but node {node} has {free} MB free; free some space, or choose another \
                         node with --to"
                    )));
                }
            };
            match loss {
                None => {
                    let refusal = if position == 0 { job.error_if_unchanged.clone() } else { None };
                    let volumes = self.containers.volumes().clone();
                    blocking(move || match refusal {
                        Some(error) if changes_nothing(&volumes, &copy, &directory) => Err(refused(error)),
                        _ => copy.complete(),
                    })
                    .await?;
                }
                // The copy stays incomplete until its installation, so that a crash cannot hide the loss.
                Some(loss) if copy.order.accepts_loss => {
                    job.volumes[position].repositories[0].error = format!("only the intact files are back; {loss}");
                }
                Some(loss) => {
                    let name = blocking(move || copy.set_aside()).await?;
                    job.set_failure(pb::BackupFailure::DamagedSnapshot);
                    return Err(refused(format!(
                        "nothing was replaced, and the intact files are in {name} on node {node}; {loss}"
                    )));
                }
            }
        }
        Ok(())
    }

    /// A failure would delete the copies, and one from a standby may be the only one with its writes.
    fn try_install(&self, copies: &[RestoredCopy]) -> Installation {
        let standbys = Vec::from_iter(copies.iter().filter(|copy| !copy.order.standby.is_empty()));
        if let Err(error) = standbys.iter().try_for_each(|copy| self.standbys.hand_over(copy)) {
            return Installation::Blocked(error);
        }
        match install(copies, |copy| check(&self.containers, copy, false)) {
            Installation::Failed(error) if standbys.iter().any(|copy| copy.stage() != CopyStage::Lost) => {
                Installation::Blocked(error)
            }
            installation => installation,
        }
    }

    /// Gives the copies the names of their volumes. Once it has replaced files, it outwaits every obstacle.
    pub(super) async fn install(&self, job: &mut pb::BackupJob) -> RepoResult<()> {
        let copies = RestoredCopy::of_job(self.containers.volumes(), job);
        let installed = loop {
            let (worker, copies) = (self.clone(), copies.clone());
            match blocking(move || Ok(worker.try_install(&copies))).await? {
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
        let kept = copies.iter().filter_map(|copy| match copy.of_path() {
            Some(path) => path.kept().map(|it| it.display().to_string()),
            None => copy.kept().map(|name| format!("volume {name}")),
        });
        job.notices.extend(kept.map(|place| format!("node {} keeps the replaced files in {place}", job.node_name)));
        job.notices.extend(copies.iter().filter(|copy| copy.staying_id().is_some()).map(|copy| {
            format!("{} is a mount point, so it keeps its present files; --as NAME restores its snapshot", copy.name())
        }));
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

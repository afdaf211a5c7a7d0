//! Pauses all containers that can write to some volumes.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use skep_backup::{Pause, RepoError, RepoErrorKind};
use skep_engine::container::{ContainerDetails, ContainerState, Containers, MountPoint};
use skep_proto::pb;
use skep_runtime::lifecycle::Hold;
use tokio::sync::watch;

use super::{BackupWorker, RepoResult, blocking, host_path, local};

/// The ids of some containers, each with the time of its last start.
type Starts = BTreeSet<(String, u64)>;

/// The pauses of one snapshot, or of one round of a standby.
pub(super) struct WriterPause {
    containers: Containers,
    paused: watch::Sender<BTreeSet<String>>,
    directories: Vec<PathBuf>,
    limit: Duration,
    last_fitting: Duration,
    turn: Mutex<Option<PauseTurn>>,
    held: Mutex<Option<(Hold, Starts, Instant)>>,
    longest: Mutex<Duration>,
}

/// The right to suspend some containers. A second pause would end the first one.
struct PauseTurn {
    paused: watch::Sender<BTreeSet<String>>,
    ids: BTreeSet<String>,
}

impl Drop for PauseTurn {
    fn drop(&mut self) {
        self.paused.send_modify(|paused| paused.retain(|id| !self.ids.contains(id)));
    }
}

impl BackupWorker {
    pub(super) fn writer_pause(&self, directories: Vec<PathBuf>, limit: Duration) -> WriterPause {
        let (containers, paused) = (self.containers.clone(), self.paused.clone());
        let (last_fitting, turn, held, longest) = Default::default();
        WriterPause { containers, paused, directories, limit, last_fitting, turn, held, longest }
    }
}

impl WriterPause {
    /// Adds what the leader knows about the earlier pauses of the volumes of a job.
    pub(super) fn with_history(self, job: &pb::BackupJob) -> Self {
        let statuses = job.volumes.iter().flat_map(|it| &it.repositories).filter_map(|it| it.status.as_ref());
        let lengths = statuses.map(|it| if it.failures == 0 { it.pause_ms } else { it.fitting_pause_ms });
        Self { last_fitting: Duration::from_millis(lengths.max().unwrap_or(0)), ..self }
    }

    /// Returns the length of the longest pause so far.
    pub(super) fn longest(&self) -> Duration {
        *self.longest.lock()
    }

    fn writers(&self) -> Starts {
        writers(&self.containers, &self.directories).into_iter().map(|it| (it.id, it.started_ns)).collect()
    }
}

/// Returns the containers that have started with a writable mount of these directories.
fn writers(containers: &Containers, directories: &[PathBuf]) -> Vec<ContainerDetails> {
    let writes = |mount: &MountPoint| {
        let paths = [&mount.source, &host_path::behind(containers.volumes(), mount)];
        mount.is_writable && directories.iter().any(|it| paths.iter().any(|path| path.starts_with(it)))
    };
    containers.list().into_iter().filter(|it| it.started_ns > 0 && it.mounts.iter().any(writes)).collect()
}

pub(super) fn has_running_writer(containers: &Containers, directories: &[PathBuf]) -> bool {
    writers(containers, directories)
        .iter()
        .any(|it| matches!(it.state, ContainerState::Running | ContainerState::Paused))
}

fn expired(text: String) -> RepoError {
    RepoError::new(RepoErrorKind::PauseExpired, text)
}

#[tonic::async_trait]
impl Pause for WriterPause {
    fn limit(&self) -> Duration {
        self.limit
    }

    async fn take_turn(&self) {
        let (ids, mut changes) =
            (BTreeSet::from_iter(self.writers().into_iter().map(|(id, _)| id)), self.paused.subscribe());
        let take = |paused: &mut BTreeSet<String>| {
            let is_free = paused.is_disjoint(&ids);
            if is_free {
                paused.extend(ids.iter().cloned());
            }
            is_free
        };
        while !self.paused.send_if_modified(take) {
            drop(changes.changed().await);
        }
        *self.turn.lock() = Some(PauseTurn { paused: self.paused.clone(), ids });
    }

    async fn freeze(&self, limit: Duration) -> RepoResult<()> {
        let since = Instant::now();
        let writers = self.writers();
        let ids: Vec<String> = writers.iter().map(|(id, _)| id.clone()).collect();
        let hold = self.containers.hold(&ids, limit).await.map_err(local).map_err(|error| {
            // A process that waits for its disk cannot be suspended meanwhile.
            if since.elapsed() < limit { error } else { expired(error.to_string()) }
        })?;
        *self.held.lock() = Some((hold, writers, since));
        Ok(())
    }

    fn last_fitting(&self) -> Duration {
        self.last_fitting
    }

    async fn thaw(&self) -> RepoResult<()> {
        let (_turn, held) = (self.turn.lock().take(), self.held.lock().take());
        let Some((hold, before, since)) = held else { return Ok(()) };
        let longest = self.longest().max(since.elapsed().min(self.limit));
        *self.longest.lock() = longest;
        blocking(move || hold.release().map_err(|error| expired(format!("failed to {error}")))).await?;
        if self.writers().is_subset(&before) {
            return Ok(());
        }
        Err(expired("a container has started on the volume during the pause".to_owned()))
    }
}

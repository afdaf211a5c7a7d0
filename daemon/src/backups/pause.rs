//! Pauses all containers that can write to some volumes.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use skep_backup::{Pause, RepoError, RepoErrorKind};
use skep_engine::container::{ContainerDetails, Containers, MountPoint};
use skep_proto::pb;
use skep_runtime::lifecycle::Hold;

use super::{RepoResult, blocking, host_path, local};

/// The ids of some containers, each with the time of its last start.
type Starts = BTreeSet<(String, u64)>;

/// The pauses of one snapshot.
pub(super) struct WriterPause {
    containers: Containers,
    directories: Vec<PathBuf>,
    limit: Duration,
    last_fitting: Duration,
    held: Mutex<Option<(Hold, Starts, Instant)>>,
    longest: Mutex<Duration>,
}

impl WriterPause {
    pub(super) fn new(containers: Containers, directories: Vec<PathBuf>, limit: Duration) -> Self {
        let last_fitting = Duration::ZERO;
        Self { containers, directories, limit, last_fitting, held: Mutex::default(), longest: Mutex::default() }
    }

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
        let writes = |mount: &MountPoint| {
            let paths = [&mount.source, &host_path::behind(self.containers.volumes(), mount)];
            mount.is_writable && self.directories.iter().any(|it| paths.iter().any(|path| path.starts_with(it)))
        };
        let is_writer = |it: &ContainerDetails| it.started_ns > 0 && it.mounts.iter().any(writes);
        self.containers.list().into_iter().filter(is_writer).map(|it| (it.id, it.started_ns)).collect()
    }
}

fn expired(text: String) -> RepoError {
    RepoError::new(RepoErrorKind::PauseExpired, text)
}

#[tonic::async_trait]
impl Pause for WriterPause {
    fn limit(&self) -> Duration {
        self.limit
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
        let held = self.held.lock().take();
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

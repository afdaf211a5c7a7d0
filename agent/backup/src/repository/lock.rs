//! restic's locks. A program writes its lock and then looks for others, so two programs cannot both
//! miss each other. A stale lock is removed, never ignored. So a lock is valid while its file exists.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::SignedDuration;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::RepoFiles;
use super::files::Section;
use crate::error::{RepoError, RepoErrorKind, Result, unless};
use crate::format::{ContentId, JsonTime};

/// These two times are restic's.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5 * 60);
const STALE_AGE: SignedDuration = SignedDuration::from_mins(30);
/// An operation fails if another lock is in its way for this long.
const WAIT_LIMIT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A lock that cannot be removed in this time stays until the next run.
const RELEASE_LIMIT: Duration = Duration::from_secs(10);

/// The runs of this process that hold a lock.
static RUNS: parking_lot::Mutex<BTreeSet<ContentId>> = parking_lot::Mutex::new(BTreeSet::new());

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LockMode {
    Shared,
    Exclusive,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct LockFile {
    time: JsonTime,
    exclusive: bool,
    hostname: String,
    username: String,
    pid: i32,
    /// Only the locks of Skep have this id.
    skep_run: Option<ContentId>,
}

impl LockFile {
    fn new(mode: LockMode, run: Option<ContentId>) -> Self {
        Self {
            time: JsonTime::now(),
            exclusive: mode == LockMode::Exclusive,
            hostname: std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().into(),
            username: "skep".into(),
            pid: std::process::id().cast_signed(),
            skep_run: run,
        }
    }

    fn is_stale(&self, own: &Self, has_lease: bool) -> bool {
        let age = own.time.0.duration_since(self.time.0);
        // Skep notices the loss of its lock before it does harm. Other programs may not.
        let Some(run) = self.skep_run else { return age > STALE_AGE };
        let is_local = self.hostname == own.hostname;
        if is_local && self.pid == own.pid {
            return !RUNS.lock().contains(&run);
        }
        let has_ended = || Pid::from_raw(self.pid.max(0)).is_none_or(|pid| test_kill_process(pid) == Err(Errno::SRCH));
        has_lease || age.abs() > STALE_AGE || (is_local && has_ended())
    }

    /// Removes stale locks, and fails if another lock excludes this one.
    fn check_others(&self, files: &RepoFiles) -> Result<()> {
        let locked = |by: &str| {
            let message = format!("{} is locked by {by}; wait, or run `restic unlock` if it has ended", files.path());
            Err(RepoError::new(RepoErrorKind::Locked, message))
        };
        for id in files.ids(Section::Locks)? {
            let loaded = unless(RepoErrorKind::Damaged, files.load::<Self>(Section::Locks, id));
            // A lock that has vanished may have a successor, which the list lacks.
            let Some(other) = unless(RepoErrorKind::NotFound, loaded)? else { return locked("another program") };
            match other.filter(|other| !other.is_stale(self, files.has_lease())) {
                None => files.delete(Section::Locks, &[id])?,
                Some(other) if other.skep_run.is_some() && other.skep_run == self.skep_run => {}
                Some(other) if other.exclusive || self.exclusive => {
                    return locked(&format!("the process {} of {} on {}", other.pid, other.username, other.hostname));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }
}

/// A lock that is renewed until it is dropped.
pub(super) struct RepoLock {
    files: RepoFiles,
    run: ContentId,
    current: Arc<Mutex<ContentId>>,
    refresher: AbortOnDropHandle<()>,
}

impl RepoLock {
    pub(super) fn acquire(files: &RepoFiles, mode: LockMode) -> Result<Self> {
        while_locked(files, || {
            let run = ContentId::random();
            let content = LockFile::new(mode, Some(run));
            content.check_others(files)?;
            let sealed = files.key().seal_json(&content);
            let current = Arc::new(Mutex::new(ContentId::of(&sealed)));
            let refresher = files.job.runtime.spawn(keep_fresh(files.clone(), content.clone(), current.clone()));
            RUNS.lock().insert(run);
            let lock = Self { files: files.clone(), run, current, refresher: AbortOnDropHandle::new(refresher) };
            files.job.wait(files.put(Section::Locks, sealed))?;
            content.check_others(files).map(|()| lock)
        })
    }

    /// Fails if another program has removed the lock. That program may have changed the repository.
    pub(super) fn verify(&self) -> Result<()> {
        let current = self.files.job.wait(async { Ok(self.current.lock().await) })?;
        if unless(RepoErrorKind::NotFound, self.files.get(Section::Locks, *current, None))?.is_some() {
            return Ok(());
        }
        let message = format!("another program has removed the lock of {}; try again", self.files.path());
        Err(RepoError::new(RepoErrorKind::Locked, message))
    }
}

impl Drop for RepoLock {
    fn drop(&mut self) {
        self.refresher.abort();
        RUNS.lock().remove(&self.run);
        let files = self.files.clone();
        let current = self.current.clone();
        // A task also works after a cancellation, and ends quietly if the runtime shuts down.
        let release = self.files.job.runtime.spawn(async move {
            let name = files.name(Section::Locks, *current.lock().await);
            timeout(RELEASE_LIMIT, files.storage().delete(&name)).await
        });
        let _ = self.files.job.runtime.block_on(release);
    }
}

async fn keep_fresh(files: RepoFiles, mut content: LockFile, current: Arc<Mutex<ContentId>>) {
    loop {
        sleep(REFRESH_INTERVAL).await;
        let mut current = current.lock().await;
        content.time = JsonTime::now();
        let Ok(mut spare) = files.put(Section::Locks, files.key().seal_json(&content)).await else { continue };
        // A lock that was lost must stay lost.
        if files.storage().get(&files.name(Section::Locks, *current), None).await.is_ok() {
            std::mem::swap(&mut *current, &mut spare);
        }
        let _ = files.storage().delete(&files.name(Section::Locks, spare)).await;
    }
}

/// Waits until a lock of this mode would be granted, without writing one.
pub(super) fn wait_for_others(files: &RepoFiles, mode: LockMode) -> Result<()> {
    while_locked(files, || LockFile::new(mode, None).check_others(files))
}

fn while_locked<T>(files: &RepoFiles, attempt: impl Fn() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    loop {
        match attempt() {
            Err(error) if error.kind() == RepoErrorKind::Locked && start.elapsed() < WAIT_LIMIT => {}
            result => return result,
        }
        std::thread::sleep(POLL_INTERVAL);
        files.job.check()?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_locks_of_ended_programs_are_stale() {
        let own = LockFile::new(LockMode::Shared, None);
        let here = own.hostname.as_str();
        let ended = Some(ContentId::random());
        let running = Some(ContentId::random());
        RUNS.lock().extend(running);
        for (hostname, pid, skep_run, minutes, expected) in [
            (here, own.pid, running, 99, false),
            (here, own.pid, ended, 0, true),
            (here, i32::MAX, ended, 0, true),
            (here, i32::MAX, None, 0, false),
            ("elsewhere", i32::MAX, ended, 29, false),
            ("elsewhere", 7, ended, -31, true),
            ("elsewhere", 7, None, -31, false),
            ("elsewhere", 7, None, 31, true),
        ] {
            let time = JsonTime(own.time.0 - SignedDuration::from_mins(minutes));
            let lock = LockFile { time, hostname: hostname.into(), pid, skep_run, ..own.clone() };
            assert_eq!(lock.is_stale(&own, false), expected, "{hostname} {pid} {skep_run:?} {minutes}");
            assert_eq!(lock.is_stale(&own, true), expected || skep_run == ended, "{hostname} {pid} with a lease");
        }
    }
}

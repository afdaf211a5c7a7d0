//! Sends the changes of this node's volumes to their standbys, in rounds.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use skep_backup::{CapturedFolder, FeedRound, FeedVolume, Meter, RepoError, RepoErrorKind, StandbyFeed, StandbyLink};
use skep_common::disk::{if_exists, remove_tree};
use skep_engine::container::Containers;
use skep_proto::model::moment::millis;
use skep_proto::pb::standby_report::End;
use skep_proto::pb::{self, StandbyFailure};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::REPORT_PERIOD;
use crate::backups::holder::HeldStorage;
use crate::backups::pause::has_running_writer;
use crate::backups::snapshot::find;
use crate::backups::{BackupWorker, RepoResult, blocking, refused};

/// Time from the start of one round to that of the next.
const PERIOD: Duration = Duration::from_secs(10);

/// On a slow disk, the period is this many times the pause, so that the programs keep 97% of their time.
const PAUSE_FACTOR: u32 = 40;

/// The delay after a first failure, and the longest one.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5 * 60);

/// After further failures, the delay is this many times the round, because a new session reads all files.
const WORK_FACTOR: u32 = 4;

/// A call is repeated this often while the other node is unreachable or full.
const RECALL_DELAY: Duration = Duration::from_secs(2);

/// Returns the time until the next round. `failures` counts those in a row, including this one.
fn rest(result: &RepoResult<Duration>, elapsed: Duration, failures: u32) -> Duration {
    match result.as_ref().map_err(RepoError::kind) {
        Ok(pause) => PERIOD.max(*pause * PAUSE_FACTOR).saturating_sub(elapsed),
        Err(RepoErrorKind::PauseTooLong(needed)) => (needed * PAUSE_FACTOR).clamp(PERIOD, RETRY_DELAY_MAX),
        // A container may only have started or stopped.
        Err(_) if failures == 1 => RETRY_DELAY,
        Err(_) => (RETRY_DELAY * failures).min(PERIOD).max(elapsed * WORK_FACTOR).min(RETRY_DELAY_MAX),
    }
}

/// What the leader learns about a feed.
#[derive(Debug, Default)]
struct FeedStatus {
    has_succeeded: bool,
    /// Each gets the result of the next round that begins.
    waiting: Vec<mpsc::Sender<bool>>,
    /// The failure of the last round, and that of the present call.
    round_error: Option<RepoError>,
    call_error: Option<RepoError>,
    meter: Meter,
    pause: Duration,
}

impl FeedStatus {
    fn is_late(&self) -> bool {
        matches!(self.round_error.as_ref().map(RepoError::kind), Some(RepoErrorKind::PauseTooLong(_)))
    }

    fn progress(&self) -> pb::StandbyProgress {
        let error = self.call_error.as_ref().or(self.round_error.as_ref());
        let failure = match error.map(RepoError::kind) {
            Some(RepoErrorKind::HolderFull) => StandbyFailure::Full,
            Some(RepoErrorKind::PauseTooLong(_)) => StandbyFailure::Pause,
            _ => StandbyFailure::Unspecified,
        };
        pb::StandbyProgress {
            error: error.map(ToString::to_string).unwrap_or_default(),
            failure: failure.into(),
            read_bytes: self.meter.bytes(),
            pause_ms: millis(self.pause),
        }
    }
}

/// The part of a feed that others can reach.
#[derive(Debug)]
pub(in crate::backups) struct RunningFeed {
    pub(super) order: pb::StandbyOrder,
    status: Mutex<FeedStatus>,
    /// The Raft index at the last report.
    counter: AtomicU64,
    /// Ends the rest before the next round.
    hurry: Notify,
}

impl RunningFeed {
    /// Returns whether the standby is whole, and takes the changes.
    pub(super) fn is_current(&self) -> bool {
        let status = self.status.lock();
        status.has_succeeded && status.call_error.is_none()
    }

    /// Begins a round at once, and blocks until its end. Returns whether the standby has the present files.
    pub(super) fn run_round(&self, limit: Duration) -> bool {
        let (sender, result) = mpsc::channel();
        self.status.lock().waiting.push(sender);
        self.hurry.notify_one();
        result.recv_timeout(limit) == Ok(true)
    }
}

struct PatientLink {
    storage: HeldStorage,
    feed: Arc<RunningFeed>,
}

#[tonic::async_trait]
impl StandbyLink for PatientLink {
    async fn call(&self, request: Bytes) -> RepoResult<Bytes> {
        loop {
            let obstacle = match self.storage.call_standby(request.clone()).await {
                // After rounds without a moment, the batch itself may fill the disk. A new session drops it.
                Ok(Err(error)) if error.kind() == RepoErrorKind::HolderFull && !self.feed.status.lock().is_late() => {
                    error
                }
                Ok(answer) => {
                    self.feed.status.lock().call_error = None;
                    return answer;
                }
                Err(error) => error,
            };
            self.feed.status.lock().call_error = Some(obstacle);
            sleep(RECALL_DELAY).await;
        }
    }
}

/// Returns the files of the volumes of an order.
fn roots(containers: &Containers, order: &pb::StandbyOrder) -> RepoResult<Vec<CapturedFolder>> {
    let root = |it: &pb::StandbyVolume| {
        let pb::StandbyVolume { backup, volume, source, data_id, labels, .. } = it.clone();
        let path = find(
            containers.volumes(),
            &pb::BackupJobVolume { backup, volume, source, data_id, labels, ..Default::default() },
        )?
        .path;
        // A running program may delete all its files.
        if path.read_dir().is_ok_and(|mut all| all.next().is_none())
            && !has_running_writer(containers, &[path.clone(), it.source.clone().into()])
        {
            return Err(refused(format!("volume {} has lost all its files, and no task runs on it", it.volume)));
        }
        Ok(CapturedFolder { skipped: it.inner_paths.iter().map(|inner| path.join(inner)).collect(), path })
    };
    order.volumes.iter().map(root).collect()
}

impl BackupWorker {
    /// Follows the orders for the volumes of this node, until the caller drops the future.
    pub(crate) async fn feed_standbys(self, mut orders: watch::Receiver<pb::BackupJobs>) {
        let work = self.standbys.work_dir();
        if let Err(error) =
            blocking(move || if_exists(remove_tree(&work)).map_err(|it| RepoError::file("remove", &work, it))).await
        {
            tracing::warn!(%error, "the temporary files of earlier standbys cannot be removed");
        }
        let mut tasks = BTreeMap::new();
        while orders.changed().await.is_ok() {
            let mut wanted = orders.borrow_and_update().standbys.clone();
            wanted.retain(|order| !order.volumes.is_empty());
            let mut feeds = self.feeds.lock();
            feeds.retain(|_, feed| wanted.contains(&feed.order));
            tasks.retain(|id, _| feeds.contains_key(id));
            for order in wanted {
                tasks.entry(order.id.clone()).or_insert_with(|| {
                    let (status, counter, hurry) = Default::default();
                    let feed = Arc::new(RunningFeed { order, status, counter, hurry });
                    feeds.insert(feed.order.id.clone(), Arc::clone(&feed));
                    AbortOnDropHandle::new(tokio::spawn(self.clone().feed(feed)))
                });
            }
        }
    }

    /// Begins the next round of the volumes of a snapshot. A recovery takes the newest copy, and a snapshot takes much
    /// longer to restore.
    pub(in crate::backups) fn overtake_snapshot(&self, job: &pb::BackupJob) {
        for feed in self.feeds.lock().values() {
            if feed.is_current() && feed.order.volumes.iter().any(|it| job.uses_backup(&it.backup)) {
                feed.hurry.notify_one();
            }
        }
    }

    async fn feed(self, feed: Arc<RunningFeed>) {
        let report = async || {
            let progress = End::Progress(feed.status.lock().progress());
            let counter = self.targets.report_standby(&feed.order.id, progress).await;
            feed.counter.fetch_max(counter.unwrap_or(0), Ordering::Relaxed);
        };
        let reports = async {
            loop {
                sleep(REPORT_PERIOD).await;
                report().await;
            }
        };
        let rounds = async {
            match self.holder.held_storage(&feed.order.node, &feed.order.id) {
                Ok(storage) => self.rounds(&feed, PatientLink { storage, feed: Arc::clone(&feed) }).await,
                Err(error) => feed.status.lock().round_error = Some(error),
            }
        };
        report().await;
        tokio::join!(reports, rounds);
    }

    async fn rounds(&self, RunningFeed { order, status, counter, hurry }: &RunningFeed, link: PatientLink) {
        let volumes =
            order.volumes.iter().map(|it| FeedVolume { name: it.backup.clone(), data_id: it.data_id }).collect();
        let feed = StandbyFeed::new(volumes, Arc::new(link), self.trackers.clone(), self.standbys.work_dir());
        let mut failures = 0;
        loop {
            let (start, meter, waiting) = (Instant::now(), Meter::default(), take(&mut status.lock().waiting));
            status.lock().meter = meter.clone();
            let result =
                async { feed.round(self.round(order, counter.load(Ordering::Relaxed)).await?, &meter).await }.await;
            failures = if result.is_ok() { 0 } else { failures + 1 };
            match &result {
                Ok(pause) if pause.is_zero() => {}
                Ok(pause) => status.lock().pause = *pause,
                Err(error) if failures == 2 => {
                    tracing::warn!(%error, volume = ?order.volumes[0].volume, "a standby falls behind")
                }
                Err(error) => tracing::debug!(%error, "a round of a standby is repeated"),
            }
            tracing::debug!(volume = ?order.volumes[0].volume, pause = ?result.as_ref().ok(), time = ?start.elapsed(),
                read_bytes = meter.bytes(), sent_bytes = meter.sent_bytes(), "a round of a standby has ended");
            let rest = rest(&result, start.elapsed(), failures);
            waiting.iter().for_each(|sender| _ = sender.send(result.is_ok()));
            status.lock().has_succeeded |= result.is_ok();
            status.lock().round_error = result.err();
            drop(timeout(rest, hurry.notified()).await);
        }
    }

    async fn round(&self, order: &pb::StandbyOrder, counter: u64) -> RepoResult<FeedRound> {
        let (containers, own) = (self.containers.clone(), order.clone());
        let look = move || roots(&containers, &own);
        let roots = blocking(look.clone()).await?;
        let paths = Vec::from_iter(roots.iter().map(|root| root.path.clone()));
        // The mounts of containers name a host path as it was written.
        let names = paths.iter().cloned().chain(order.volumes.iter().map(|it| it.source.clone().into())).collect();
        let limit = Duration::from_millis(order.volumes.iter().map(|it| it.max_pause_ms).min().unwrap_or(0));
        let confirm = move || match look()?.into_iter().map(|root| root.path).eq(paths.iter().cloned()) {
            true => Ok(()),
            false => Err(refused("a volume was replaced while it was read")),
        };
        Ok(FeedRound { roots, pause: Arc::new(self.writer_pause(names, limit)), counter, confirm: Box::new(confirm) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_keep_their_period_and_slow_down_for_long_pauses_and_failures() {
        let ms = Duration::from_millis;
        let failed = |kind| Err(RepoError::new(kind, ""));
        for (result, elapsed_ms, failures, expected_ms) in [
            (Ok(ms(0)), 100, 0, 9_900),
            (Ok(ms(90)), 12_000, 0, 0),
            (Ok(ms(500)), 1_000, 0, 19_000),
            (failed(RepoErrorKind::PauseTooLong(ms(100))), 0, 1, 10_000),
            (failed(RepoErrorKind::PauseTooLong(ms(60_000))), 0, 1, 300_000),
            (failed(RepoErrorKind::PauseExpired), 0, 50, 10_000),
            (failed(RepoErrorKind::Refused), 60_000, 1, 1_000),
            (failed(RepoErrorKind::Refused), 60_000, 2, 240_000),
            (failed(RepoErrorKind::Local), 600_000, 99, 300_000),
        ] {
            assert_eq!(rest(&result, ms(elapsed_ms), failures), ms(expected_ms), "{result:?}");
        }
    }
}

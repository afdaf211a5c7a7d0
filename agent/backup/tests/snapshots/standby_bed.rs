//! A feed with its standby in one process, and a link that can fail.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use skep_backup::*;

use crate::bed::Outcome;

pub(crate) const VOLUME: &str = "db";

pub(crate) struct LocalLink {
    path: PathBuf,
    pub(crate) folder: Mutex<StandbyFolder>,
    /// All requests so far.
    pub(crate) requests: Mutex<Vec<Bytes>>,
}

impl LocalLink {
    /// Forgets all that is not on the disk, like a new daemon.
    pub(crate) fn restart(&self) {
        *self.folder.lock() = StandbyFolder::new(self.path.clone());
    }
}

#[async_trait]
impl StandbyLink for LocalLink {
    /// Each request arrives twice, as if its first answer was lost. Only a new session would begin again.
    async fn call(&self, request: Bytes) -> Outcome<Bytes> {
        self.requests.lock().push(request.clone());
        let mut folder = self.folder.lock();
        folder.answer(&request, &|_, _| Ok(()))?;
        folder.answer(&request, &|_, _| Ok(())).map(Bytes::from)
    }
}

pub(crate) struct StandbyBed {
    pub(crate) root: CapturedFolder,
    work: PathBuf,
    trackers: Option<Trackers>,
    pub(crate) link: Arc<LocalLink>,
    feed: StandbyFeed,
    pub(crate) counter: u64,
}

impl StandbyBed {
    pub(crate) fn new(root: PathBuf, path: PathBuf, work: PathBuf, trackers: Option<Trackers>) -> Self {
        let folder = Mutex::new(StandbyFolder::new(path.clone()));
        let link = Arc::new(LocalLink { path, folder, requests: Mutex::default() });
        let feed = feed(&link, trackers.clone(), work.clone());
        Self { root: root.into(), work, trackers, link, feed, counter: 0 }
    }

    pub(crate) fn restart_primary(&mut self) {
        self.feed = feed(&self.link, self.trackers.clone(), self.work.clone());
    }

    pub(crate) async fn round(&mut self, pause: Arc<dyn Pause>, meter: &Meter) -> Outcome<Duration> {
        self.counter += 1;
        let (roots, confirm) = (vec![self.root.clone()], Box::new(|| Ok(())));
        self.feed.round(FeedRound { roots, pause, counter: self.counter, confirm }, meter).await
    }

    pub(crate) fn tree(&self) -> PathBuf {
        self.link.folder.lock().tree(VOLUME)
    }

    /// Returns the counter of the standby's moment, if it is whole.
    pub(crate) fn moment(&self) -> Option<u64> {
        self.link.folder.lock().moment().unwrap().map(|moment| moment.counter)
    }
}

fn feed(link: &Arc<LocalLink>, trackers: Option<Trackers>, work: PathBuf) -> StandbyFeed {
    StandbyFeed::new(vec![FeedVolume { name: VOLUME.to_owned(), data_id: 7 }], link.clone(), trackers, work)
}

/// Returns whether a round only lacked a quick enough machine, so that the next one may succeed.
pub(crate) fn is_late(error: &RepoError) -> bool {
    matches!(error.kind(), RepoErrorKind::PauseTooLong(_) | RepoErrorKind::PauseExpired)
}

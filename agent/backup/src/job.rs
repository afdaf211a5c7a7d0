//! Runs blocking work for an async caller, with progress and cancellation.

use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::error::{RepoError, RepoErrorKind, Result};

/// Enough for the recursion through the deepest tree.
pub(crate) const STACK_BYTES: usize = 32 << 20;

/// The progress of an operation. All clones show the same numbers.
#[derive(Clone, Debug, Default)]
pub struct Meter {
    cancel: CancellationToken,
    counts: Arc<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    bytes: AtomicU64,
    files: AtomicU64,
    sent_bytes: AtomicU64,
    is_moment_fixed: AtomicBool,
}

impl Meter {
    /// Returns a meter whose operations end when `cancel` is cancelled.
    pub fn new(cancel: CancellationToken) -> Self {
        Self { cancel, counts: Arc::default() }
    }

    /// Returns the bytes of content that are done.
    pub fn bytes(&self) -> u64 {
        self.counts.bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of files that are done.
    pub fn files(&self) -> u64 {
        self.counts.files.load(Ordering::Relaxed)
    }

    /// Returns the bytes that all targets together have got.
    pub fn sent_bytes(&self) -> u64 {
        self.counts.sent_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether a capture has read all its sources, so that later writes cannot enter its snapshots.
    pub fn is_moment_fixed(&self) -> bool {
        self.counts.is_moment_fixed.load(Ordering::Acquire)
    }
}

/// The link from blocking code to its async caller.
#[derive(Clone)]
pub(crate) struct Job {
    pub(crate) runtime: Handle,
    meter: Meter,
}

impl Job {
    /// Runs `work` on a new thread.
    pub(crate) async fn run<T: Send + 'static>(
        meter: &Meter,
        work: impl FnOnce(Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let meter = Meter { cancel: meter.cancel.child_token(), counts: meter.counts.clone() };
        let _cancel_on_drop = meter.cancel.clone().drop_guard();
        let job = Self { runtime: Handle::current(), meter };
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let builder = thread::Builder::new().name("backup".into()).stack_size(STACK_BYTES);
        let started = builder.spawn(move || drop(sender.send(work(job))));
        started.map_err(|error| RepoError::local("start a thread", error))?;
        receiver.await.map_err(|_| RepoError::new(RepoErrorKind::Local, "a bug ended the operation; see the log"))?
    }

    /// Waits for `future`, unless the job is cancelled.
    pub(crate) fn wait<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        self.runtime.block_on(self.meter.cancel.run_until_cancelled(future)).ok_or_else(RepoError::cancelled)?
    }

    /// Returns the token that ends the job.
    pub(crate) fn cancellation(&self) -> CancellationToken {
        self.meter.cancel.clone()
    }

    /// Fails if the job is cancelled.
    pub(crate) fn check(&self) -> Result<()> {
        if self.meter.cancel.is_cancelled() { Err(RepoError::cancelled()) } else { Ok(()) }
    }

    pub(crate) fn count_bytes(&self, bytes: u64) {
        self.meter.counts.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn fix_moment(&self) {
        self.meter.counts.is_moment_fixed.store(true, Ordering::Release);
    }

    pub(crate) fn is_moment_fixed(&self) -> bool {
        self.meter.is_moment_fixed()
    }

    pub(crate) fn count_file(&self) {
        self.meter.counts.files.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_sent(&self, bytes: u64) {
        self.meter.counts.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// Maps `items` on at most `threads` threads, including this one. The results keep their order.
pub(crate) fn parallel<I: Sync, T: Send>(items: &[I], threads: usize, map: impl Fn(&I) -> T + Sync) -> Vec<T> {
    let mut results: Vec<Option<T>> = items.iter().map(|_| None).collect();
    let queue = Mutex::new(items.iter().zip(&mut results));
    let next = || queue.lock().next();
    let work = || {
        while let Some((item, result)) = next() {
            *result = Some(map(item));
        }
    };
    thread::scope(|scope| {
        // If a thread cannot start, the others do its share.
        let start = |_| thread::Builder::new().spawn_scoped(scope, work).ok();
        let helpers: Vec<_> = (1..threads.min(items.len())).filter_map(start).collect();
        work();
        for helper in helpers {
            helper.join().unwrap_or_else(|panic| resume_unwind(panic));
        }
    });
    results.into_iter().flatten().collect()
}

//! Limits how many containers are created at the same time.
//!
//! A creation mostly runs in the kernel. More creations than processors would only compete for
//! kernel locks and caches, so that all of them finish later.

use std::num::NonZeroUsize;
use std::pin::pin;
use std::time::Duration;

use tokio::sync::Semaphore;

/// After this time, a creation no longer counts towards the limit. It probably waits for a disk or a
/// file server, and must not block other containers.
const COUNTED_TIME_MAX: Duration = Duration::from_millis(50);

/// A limit for concurrent work. Work that hangs does not use up the limit.
#[derive(Debug)]
pub struct Throttle {
    permits: Semaphore,
    counted_time: Duration,
}

impl Throttle {
    /// Returns a limit of `count` pieces of work. Each piece counts for at most `counted_time`.
    #[must_use]
    pub fn new(count: usize, counted_time: Duration) -> Self {
        Self { permits: Semaphore::new(count), counted_time }
    }

    /// Returns a limit of one piece of work for each processor. The limit is at least 2, so that a
    /// single processor stays busy during short waits.
    pub(super) fn per_processor() -> Self {
        Self::new(std::thread::available_parallelism().map_or(0, NonZeroUsize::get).max(2), COUNTED_TIME_MAX)
    }

    /// Runs `work` as soon as the limit allows it. Callers are served in order.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let permit = self.permits.acquire().await;
        let mut work = pin!(work);
        if let Ok(result) = tokio::time::timeout(self.counted_time, &mut work).await {
            return result;
        }
        drop(permit);
        work.await
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Returns how long work waits behind earlier work that takes the time `earlier`.
    async fn wait_behind(earlier: Duration) -> Duration {
        let (throttle, start) = (Throttle::new(1, COUNTED_TIME_MAX), Instant::now());
        tokio::join!(throttle.run(sleep(earlier)), throttle.run(async { start.elapsed() })).1
    }

    #[tokio::test(start_paused = true)]
    async fn work_waits_for_earlier_work() {
        assert_eq!(wait_behind(COUNTED_TIME_MAX / 2).await, COUNTED_TIME_MAX / 2);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_work_does_not_block_later_work() {
        assert_eq!(wait_behind(COUNTED_TIME_MAX * 100).await, COUNTED_TIME_MAX);
    }
}

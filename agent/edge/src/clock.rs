//! A point in time that threads share without a lock.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Returns the time since the first call.
pub(crate) fn uptime() -> Duration {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed()
}

/// A result of [`uptime`].
#[derive(Default)]
pub(crate) struct SharedTime(AtomicU64);

impl SharedTime {
    /// Sets the value to the current time.
    pub(crate) fn touch(&self) {
        self.0.store(u64::try_from(uptime().as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(crate) fn elapsed(&self) -> Duration {
        uptime().saturating_sub(Duration::from_nanos(self.0.load(Ordering::Relaxed)))
    }
}

//! A point in time that threads share without a lock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Returns the time since boot. The clock is cheap, and advances every few milliseconds.
pub(crate) fn uptime() -> Duration {
    Duration::try_from(clock_gettime(ClockId::MonotonicCoarse)).unwrap_or_default()
}

/// A result of [`uptime`]. The default is the time of the boot.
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

//! Decides when to retry a failed request.

use std::time::Duration;

use skep_common::delay::DoublingDelay;

/// Maximum number of consecutive attempts without progress. These attempts take about eight seconds
/// in total. The limit is low because a user or a task is waiting for the image.
const ATTEMPTS_MAX: u32 = 5;

/// Delay before the second attempt. Each further delay is twice as long.
const DELAY_MIN: Duration = Duration::from_millis(500);

/// Longest `Retry-After` delay that the client accepts. If a registry asks for a longer delay, the
/// request fails immediately. For example, Docker Hub asks clients to wait for hours when they
/// reach its rate limit.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// Counts the attempts of one request.
#[derive(Clone, Debug, Default)]
pub(super) struct Backoff {
    failures: u32,
}

impl Backoff {
    /// Returns the delay before the next attempt, or `None` if the caller must give up. The
    /// argument `demanded` is the registry's `Retry-After` delay. The random number `chance` adds
    /// jitter, so that nodes do not all retry at the same moment.
    pub(super) fn next(&mut self, demanded: Option<Duration>, chance: u8) -> Option<Duration> {
        self.failures += 1;
        if self.failures >= ATTEMPTS_MAX || demanded.is_some_and(|demanded| demanded > RETRY_AFTER_MAX) {
            return None;
        }
        let delay = DoublingDelay { first: DELAY_MIN, max: RETRY_AFTER_MAX }.nth(self.failures - 1);
        let delay = demanded.map_or(delay, |demanded| demanded.max(delay));
        Some(delay + delay.mul_f64(f64::from(chance) / 512.0))
    }

    /// Sets the number of failed attempts to zero, because the last attempt made progress.
    pub(super) fn reset(&mut self) {
        self.failures = 0;
    }
}

/// Returns the delay in the header `Retry-After`. A header with a date is ignored, because the
/// clocks of the registry and of this machine can differ.
pub(super) fn retry_after(header: &str) -> Option<Duration> {
    header.trim().parse().ok().map(Duration::from_secs)
}

/// Returns whether this HTTP status means a temporary failure, so that a retry may succeed.
pub(super) fn is_temporary(status: u16) -> bool {
    matches!(status, 408 | 429 | 500 | 502..=504)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_delay_doubles_after_each_failed_attempt() {
        let mut backoff = Backoff::default();
        let delays: Vec<Duration> = std::iter::from_fn(|| backoff.next(None, 0)).collect();
        assert_eq!(delays, [500, 1_000, 2_000, 4_000].map(Duration::from_millis));
        backoff.reset();
        assert!(backoff.next(None, 255).unwrap() < DELAY_MIN * 3 / 2);
    }

    #[test]
    fn backoff_respects_the_retry_after_header() {
        let after = |text| Backoff::default().next(retry_after(text), 0);
        assert_eq!(after("30"), Some(Duration::from_secs(30)));
        assert_eq!(after("0"), Some(DELAY_MIN));
        assert_eq!(after("Wed, 21 Oct 2026 07:28:00 GMT"), Some(DELAY_MIN));
        assert_eq!(after("3600"), None);
    }
}

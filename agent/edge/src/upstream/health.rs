//! Decides from real requests whether a task or a node should be avoided.

use std::time::Duration;

/// A target is avoided if it has requests and answers none of them for this time.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// An avoided target gets one request after a pause. The pause grows within these bounds.
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The first pause after a failure is shorter, because a new program may not listen yet.
const FAILURE_PAUSE_MIN: Duration = Duration::from_secs(1);

/// The attempts since the last answer. An avoided target is still used if there is no other one.
#[derive(Default)]
pub(super) struct TargetHealth {
    first_attempt: Option<Duration>,
    last_attempt: Duration,
    has_failed: bool,
}

impl TargetHealth {
    pub(super) fn attempted(&mut self, now: Duration) {
        self.first_attempt.get_or_insert(now);
        self.last_attempt = now;
    }

    pub(super) fn answered(&mut self) {
        *self = Self::default();
    }

    pub(super) fn failed(&mut self, now: Duration) {
        self.attempted(now);
        self.has_failed = true;
    }

    pub(super) fn is_avoided(&self, now: Duration) -> bool {
        let Some(first) = self.first_attempt else { return false };
        let shortest = if self.has_failed { FAILURE_PAUSE_MIN } else { PAUSE_MIN };
        let pause = self.last_attempt.saturating_sub(first).clamp(shortest, PAUSE_MAX);
        (self.has_failed || now >= first + SILENCE_MAX) && now < self.last_attempt + pause
    }

    /// Returns whether even sticky sessions should leave. A long poll must not cause that.
    pub(super) fn is_lost(&self, now: Duration) -> bool {
        self.is_avoided(now) && self.first_attempt.is_some_and(|first| now >= first + PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn avoided_at<const N: usize>(health: &TargetHealth, seconds: [u64; N]) -> [bool; N] {
        seconds.map(|second| health.is_avoided(Duration::from_secs(second)))
    }

    #[test]
    fn silent_target_is_tried_after_growing_pauses_until_it_answers() {
        let mut health = TargetHealth::default();
        health.attempted(Duration::from_secs(100));
        assert_eq!(avoided_at(&health, [101, 102, 109, 110]), [false, true, true, false]);
        health.attempted(Duration::from_secs(130));
        assert_eq!(avoided_at(&health, [130, 159, 160]), [true, true, false]);
        health.answered();
        assert_eq!(avoided_at(&health, [131]), [false]);
    }

    #[test]
    fn failed_target_is_avoided_at_once_and_tried_again_soon() {
        let mut health = TargetHealth::default();
        health.failed(Duration::from_secs(100));
        assert_eq!(avoided_at(&health, [100, 101]), [true, false]);
    }
}

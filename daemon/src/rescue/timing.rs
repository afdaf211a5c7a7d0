//! Decides when the leader saves its state again, and when it checks the saved states.

use std::time::Duration;

use skep_common::delay::DoublingDelay;
use skep_proto::pb;

/// Time between two copies at most.
const SPACING_MAX: Duration = Duration::from_secs(60 * 60);

const RETRY_DELAY: DoublingDelay = DoublingDelay { first: Duration::from_secs(5), max: Duration::from_secs(300) };

pub(super) const DAY_MS: u64 = 24 * 3_600_000;

/// Returns whether the last attempt has stored the state itself. It may have failed afterwards.
pub(super) fn is_saved(copy: &pb::StateCopy) -> bool {
    copy.index >= copy.tried_index
}

/// Returns the time until the next copy of an unchanged state, after this many failures in a row.
pub(super) fn longest_wait(copy: &pb::StateCopy, failures: u32) -> Duration {
    let retry = if is_saved(copy) { DoublingDelay { max: SPACING_MAX, ..RETRY_DELAY } } else { RETRY_DELAY };
    failures.checked_sub(1).map_or(SPACING_MAX, |count| retry.nth(count))
}

/// Returns whether the daily check is due. A time in the future comes from a leader with a wrong clock.
pub(super) fn is_check_due(copy: &pb::StateCopy) -> bool {
    copy.checked_at > 0 && copy.checked_at.abs_diff(copy.saved_at) >= DAY_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_state_is_retried_within_five_minutes() {
        for (index, failures, seconds) in
            [(9, 0, 3_600), (8, 1, 5), (8, 2, 10), (8, 20, 300), (9, 1, 5), (9, 20, 3_600)]
        {
            let copy = pb::StateCopy { index, tried_index: 9, ..Default::default() };
            assert_eq!(longest_wait(&copy, failures).as_secs(), seconds, "{index} {failures}");
        }
    }

    #[test]
    fn states_are_checked_once_a_day_whatever_the_clock_does() {
        for (checked_at, saved_at, expected) in
            [(0, 9 * DAY_MS, false), (1, DAY_MS, false), (1, DAY_MS + 1, true), (9 * DAY_MS, DAY_MS, true)]
        {
            let copy = pb::StateCopy { checked_at, saved_at, ..Default::default() };
            assert_eq!(is_check_due(&copy), expected, "{checked_at} {saved_at}");
        }
    }
}

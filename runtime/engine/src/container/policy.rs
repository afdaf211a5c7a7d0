//! Decides whether and when an exited container restarts. *Source:* Docker's restart policies.

use std::time::Duration;

use skep_common::delay::DoublingDelay;

use super::RestartPolicy;

/// Delay before a restart. The delay doubles with each further restart.
const DELAY: DoublingDelay = DoublingDelay { first: Duration::from_millis(100), max: Duration::from_secs(60) };

/// A run that lasts at least this long resets the restart delay.
const STABLE_RUN: Duration = Duration::from_secs(10);

/// The last run of a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LastRun {
    /// Exit code of the program, or the exit code that was recorded for a failed start.
    pub(super) exit_code: i32,
    /// Time between the start and the exit.
    pub(super) length: Duration,
    /// Number of restarts by the policy since a user last started the container.
    pub(super) restarts: u32,
    /// Delay before this run. 0 if a user has started the container.
    pub(super) delay: Duration,
}

/// Returns the delay before the next start, or `None` if the container should not restart. Do not
/// call this for a container that a user has stopped.
pub(super) fn restart_delay(policy: RestartPolicy, last: &LastRun) -> Option<Duration> {
    let restarts = match policy {
        RestartPolicy::No => false,
        RestartPolicy::OnFailure { tries } => has_try_left(tries, last),
        RestartPolicy::Always | RestartPolicy::UnlessStopped => true,
    };
    restarts.then(|| {
        let is_first = last.delay.is_zero() || last.length >= STABLE_RUN;
        if is_first { DELAY.first } else { DELAY.after(last.delay) }
    })
}

/// Returns whether a container starts after a reboot. `was_stopped` is `true` if a user stopped the
/// container. Do not call this for a container that was never started.
pub(super) fn starts_after_reboot(policy: RestartPolicy, last: &LastRun, was_stopped: bool) -> bool {
    match policy {
        RestartPolicy::No => false,
        RestartPolicy::OnFailure { tries } => !was_stopped && has_try_left(tries, last),
        RestartPolicy::Always => true,
        RestartPolicy::UnlessStopped => !was_stopped,
    }
}

fn has_try_left(tries: u32, last: &LastRun) -> bool {
    last.exit_code != 0 && (tries == 0 || last.restarts < tries)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn last(exit_code: i32, restarts: u32) -> LastRun {
        LastRun { exit_code, restarts, ..LastRun::default() }
    }

    #[test]
    fn restart_policy_decides_whether_a_container_restarts() {
        let on_failure = |tries| RestartPolicy::OnFailure { tries };
        let table = [
            (RestartPolicy::No, last(1, 0), false),
            (RestartPolicy::Always, last(0, 1000), true),
            (RestartPolicy::UnlessStopped, last(0, 1000), true),
            (on_failure(0), last(0, 0), false),
            (on_failure(0), last(1, 1000), true),
            (on_failure(2), last(1, 1), true),
            (on_failure(2), last(1, 2), false),
        ];
        for (policy, last, expected) in table {
            assert_eq!(restart_delay(policy, &last).is_some(), expected, "{policy:?} {last:?}");
        }
    }

    #[test]
    fn policy_decides_whether_a_container_starts_after_a_reboot() {
        let on_failure = RestartPolicy::OnFailure { tries: 2 };
        let table = [
            (RestartPolicy::No, last(255, 0), false, false),
            (RestartPolicy::Always, last(0, 0), true, true),
            (RestartPolicy::UnlessStopped, last(255, 0), false, true),
            (RestartPolicy::UnlessStopped, last(255, 0), true, false),
            (on_failure, last(255, 0), false, true),
            (on_failure, last(137, 0), true, false),
            (on_failure, last(0, 0), false, false),
            (on_failure, last(255, 2), false, false),
        ];
        for (policy, last, was_stopped, expected) in table {
            assert_eq!(starts_after_reboot(policy, &last, was_stopped), expected, "{policy:?} {last:?} {was_stopped}");
        }
    }

    #[test]
    fn restart_delay_doubles_up_to_one_minute() {
        let mut run = LastRun::default();
        let mut delays = Vec::new();
        for _ in 0..12 {
            run.delay = restart_delay(RestartPolicy::Always, &run).unwrap();
            delays.push(run.delay.as_millis());
        }
        assert_eq!(delays, [100, 200, 400, 800, 1600, 3200, 6400, 12_800, 25_600, 51_200, 60_000, 60_000]);
        run.length = STABLE_RUN;
        assert_eq!(restart_delay(RestartPolicy::Always, &run), Some(DELAY.first), "a long run resets the delay");
    }

    proptest! {
        #[test]
        fn restart_delay_stays_within_its_limits(delay_ms in 0u64..1_000_000, length_ms in 0u64..100_000, restarts: u32) {
            let last = LastRun {
                exit_code: 1,
                length: Duration::from_millis(length_ms),
                restarts,
                delay: Duration::from_millis(delay_ms),
            };
            let delay = restart_delay(RestartPolicy::OnFailure { tries: 0 }, &last).unwrap();
            prop_assert!((DELAY.first..=DELAY.max).contains(&delay));
        }
    }
}

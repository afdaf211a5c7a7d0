//! Decides when the next health check runs, and what its result means. *Source:* Docker's health
//! checks.

use std::time::Duration;

use skep_image::ImageHealthCheck;

use super::{HealthCheck, HealthResult, HealthState, HealthStatus, HealthTest};

/// Maximum number of results that are kept for a container.
const RESULTS_MAX: usize = 5;

/// Maximum size of the stored output of a check in bytes. The rest of the output is dropped.
pub(super) const OUTPUT_BYTES_MAX: usize = 4096;

/// Exit code of a check that took too long or could not run.
pub(super) const NO_EXIT_CODE: i32 = -1;

const INTERVAL: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(30);
const START_INTERVAL: Duration = Duration::from_secs(5);
const RETRIES: u32 = 3;

impl HealthCheck {
    /// Returns the command line of the health check, or `None` if there is no check. `shell` is the
    /// image's shell command, for example `/bin/sh -c`.
    pub(super) fn command(&self, shell: &[String]) -> Option<Vec<String>> {
        match &self.test {
            HealthTest::Inherit | HealthTest::None => None,
            HealthTest::Command(command) => Some(command.clone()).filter(|command| !command.is_empty()),
            HealthTest::Shell(line) => Some([shell, std::slice::from_ref(line)].concat()),
        }
    }

    /// Returns the maximum duration of a check. A check that takes longer has failed.
    pub(super) fn time_limit(&self) -> Duration {
        or_default(self.timeout, TIMEOUT)
    }

    /// Returns the earliest time after the start at which failing checks make a container unhealthy.
    #[must_use]
    pub fn time_to_fail(&self) -> Duration {
        let retries = if self.retries == 0 { RETRIES } else { self.retries };
        // Without a start period, the first check comes after one interval.
        let intervals = retries - u32::from(!self.start_period.is_zero());
        self.start_period.saturating_add(or_default(self.interval, INTERVAL).saturating_mul(intervals))
    }

    /// Returns the time until the next check. `since_start` is the time since the start of the
    /// container.
    pub(super) fn next_delay(&self, status: HealthStatus, since_start: Duration) -> Duration {
        if status == HealthStatus::Starting && since_start < self.start_period {
            or_default(self.start_interval, START_INTERVAL)
        } else {
            or_default(self.interval, INTERVAL)
        }
    }

    /// Records a check result. Returns whether the status has changed. `since_start` is how long
    /// the container had been running when the check began.
    pub(super) fn record(&self, state: &mut HealthState, result: HealthResult, since_start: Duration) -> bool {
        let before = state.status;
        let counts = state.status != HealthStatus::Starting || since_start >= self.start_period;
        if result.exit_code == 0 {
            (state.status, state.failing_streak) = (HealthStatus::Healthy, 0);
        } else if counts {
            state.failing_streak = state.failing_streak.saturating_add(1);
            let retries = if self.retries == 0 { RETRIES } else { self.retries };
            if state.failing_streak >= retries {
                state.status = HealthStatus::Unhealthy;
            }
        }
        state.log.push(result);
        let surplus = state.log.len().saturating_sub(RESULTS_MAX);
        state.log.drain(..surplus);
        state.status != before
    }
}

impl HealthState {
    /// Discards a stale health status from the container's previous run. If no check has run since
    /// `started_ns` (the container's start time), the status is reset to `Starting`. The stored
    /// status can be stale because it is written to disk only when it changes.
    pub(super) fn forget_runs_before(&mut self, started_ns: u64) {
        if self.log.last().is_none_or(|result| result.start_ns < started_ns) {
            (self.status, self.failing_streak) = (HealthStatus::Starting, 0);
        }
    }
}

/// Returns the health check of a container. Fields that the container does not set come from the
/// image.
pub(super) fn merged(own: Option<HealthCheck>, image: Option<&ImageHealthCheck>) -> Option<HealthCheck> {
    let (Some(own), Some(image)) = (&own, image.map(of_image)) else { return own.or_else(|| image.map(of_image)) };
    Some(HealthCheck {
        test: if own.test == HealthTest::Inherit { image.test } else { own.test.clone() },
        interval: or_default(own.interval, image.interval),
        timeout: or_default(own.timeout, image.timeout),
        start_period: or_default(own.start_period, image.start_period),
        start_interval: or_default(own.start_interval, image.start_interval),
        retries: if own.retries == 0 { image.retries } else { own.retries },
    })
}

/// Converts the health check of an image. If the kind of the test is unknown, the container has no
/// health check.
fn of_image(image: &ImageHealthCheck) -> HealthCheck {
    let test = match image.test.split_first() {
        Some((kind, command)) if kind == "CMD" => HealthTest::Command(command.to_vec()),
        Some((kind, line)) if kind == "CMD-SHELL" => HealthTest::Shell(line.concat()),
        _ => HealthTest::None,
    };
    HealthCheck {
        test,
        interval: image.interval,
        timeout: image.timeout,
        start_period: image.start_period,
        start_interval: image.start_interval,
        retries: image.retries,
    }
}

fn or_default(value: Duration, default: Duration) -> Duration {
    if value.is_zero() { default } else { value }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn result(exit_code: i32) -> HealthResult {
        HealthResult { exit_code, ..HealthResult::default() }
    }

    /// Runs one check each second. Returns the status after each check.
    fn statuses(check: &HealthCheck, exit_codes: &[i32]) -> Vec<HealthStatus> {
        let mut state = HealthState::default();
        let status = |(second, code): (u32, &i32)| {
            let before = state.status;
            assert_eq!(check.record(&mut state, result(*code), SECOND * second), state.status != before);
            state.status
        };
        (0..).zip(exit_codes).map(status).collect()
    }

    #[test]
    fn container_becomes_unhealthy_after_three_failures_in_a_row() {
        use HealthStatus::{Healthy, Starting, Unhealthy};
        let check = HealthCheck::default();
        assert_eq!(
            statuses(&check, &[1, 1, 0, 1, 1, 1, 0]),
            [Starting, Starting, Healthy, Healthy, Healthy, Unhealthy, Healthy]
        );
        assert_eq!(statuses(&HealthCheck { retries: 1, ..check }, &[NO_EXIT_CODE]), [Unhealthy]);
    }

    #[test]
    fn failures_do_not_count_during_the_start_period() {
        use HealthStatus::{Healthy, Starting, Unhealthy};
        let check = HealthCheck { start_period: SECOND * 3, retries: 2, ..HealthCheck::default() };
        assert_eq!(statuses(&check, &[1, 1, 1, 1, 1]), [Starting, Starting, Starting, Starting, Unhealthy]);
        assert_eq!(
            statuses(&check, &[0, 1, 1]),
            [Healthy, Healthy, Unhealthy],
            "the first success ends the start period"
        );
    }

    #[test]
    fn health_checks_are_more_frequent_during_the_start_period() {
        let check = HealthCheck { start_period: SECOND * 10, interval: SECOND * 60, ..HealthCheck::default() };
        let table = [
            (HealthStatus::Starting, 9, 5),
            (HealthStatus::Healthy, 9, 60),
            (HealthStatus::Starting, 10, 60),
            (HealthStatus::Unhealthy, 99, 60),
        ];
        for (status, since_start, expected) in table {
            assert_eq!(check.next_delay(status, SECOND * since_start), SECOND * expected);
        }
        assert_eq!(HealthCheck::default().next_delay(HealthStatus::Starting, Duration::ZERO), INTERVAL);
    }

    #[test]
    fn container_can_override_parts_of_the_health_check_from_its_image() {
        let image = ImageHealthCheck {
            test: ["CMD", "check", "-a"].map(str::to_owned).to_vec(),
            interval: SECOND * 7,
            retries: 9,
            ..ImageHealthCheck::default()
        };
        let own = HealthCheck { retries: 1, ..HealthCheck::default() };
        let check = merged(Some(own.clone()), Some(&image)).unwrap();
        assert_eq!((check.interval, check.retries), (SECOND * 7, 1));
        assert_eq!(check.command(&[]).unwrap(), ["check", "-a"]);
        assert_eq!(merged(None, Some(&image)).unwrap().retries, 9);
        assert_eq!(merged(Some(own.clone()), None), Some(own.clone()));
        assert_eq!(own.command(&[]), None, "there is no check if the image has none");
        let none = HealthCheck { test: HealthTest::None, ..own };
        assert_eq!(merged(Some(none), Some(&image)).unwrap().command(&[]), None);
    }

    #[test]
    fn health_check_in_shell_form_uses_the_shell_of_the_image() {
        let check = of_image(&ImageHealthCheck {
            test: ["CMD-SHELL", "exit 1"].map(str::to_owned).to_vec(),
            ..ImageHealthCheck::default()
        });
        assert_eq!(check.command(&["/bin/bash".to_owned(), "-c".to_owned()]).unwrap(), ["/bin/bash", "-c", "exit 1"]);
    }

    proptest! {
        #[test]
        fn only_consecutive_failures_make_a_container_unhealthy(codes in prop::collection::vec(0i32..2, 1..30), retries in 1u32..5) {
            let check = HealthCheck { retries, ..HealthCheck::default() };
            let mut state = HealthState::default();
            for code in &codes {
                check.record(&mut state, result(*code), Duration::ZERO);
            }
            let streak = codes.iter().rev().take_while(|code| **code != 0).count();
            prop_assert_eq!(state.failing_streak as usize, streak);
            prop_assert_eq!(state.status == HealthStatus::Unhealthy, streak >= retries as usize);
            prop_assert_eq!(state.status == HealthStatus::Starting, streak < retries as usize && !codes.contains(&0) );
            prop_assert_eq!(state.log.len(), codes.len().min(RESULTS_MAX));
        }
    }
}

//! Decides when the watchdog stops a container.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Time limits of a container's watchdog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watchdog {
    /// Maximum age of the last refresh. If the last refresh is older, the shim stops the container.
    pub after: Duration,
    /// Time from the stop signal until the container is killed.
    pub grace: Duration,
}

/// Records when the daemon last refreshed (reset) the watchdogs. It is stored in the watchdog file.
/// One refresh applies to all containers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchdogRefresh {
    /// Boot id of the machine at the time of the refresh.
    pub boot_id: String,
    /// Time of the refresh, as a duration since that boot.
    pub at: Duration,
}

impl WatchdogRefresh {
    /// Returns the text of the watchdog file, which has one line.
    #[must_use]
    pub fn encode(&self) -> String {
        format!("{} {}\n", self.boot_id, self.at.as_millis())
    }

    /// Parses the text of the watchdog file. Returns `None` if the text is invalid.
    #[must_use]
    pub fn decode(text: &str) -> Option<Self> {
        let (boot_id, ms) = text.strip_suffix('\n')?.split_once(' ')?;
        Some(Self { boot_id: boot_id.to_owned(), at: Duration::from_millis(ms.parse().ok()?) })
    }

    /// Returns the time of the refresh, or `None` if the machine was rebooted after the refresh.
    #[must_use]
    pub(crate) fn in_boot(self, boot_id: &str) -> Option<Duration> {
        (self.boot_id == boot_id).then_some(self.at)
    }
}

/// The next action of a watchdog. All times are durations since the boot of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchdogAction {
    /// Check again at this time.
    Wait(Duration),
    /// Send the stop signal now. The value is the time at which the container must be killed.
    Stop(Duration),
    /// Kill the container now.
    Kill,
}

impl Watchdog {
    /// Returns whether the last refresh is recent enough for the container to run.
    #[must_use]
    pub fn is_fresh(&self, refreshed_at: Option<Duration>, now: Duration) -> bool {
        refreshed_at.is_some_and(|refreshed_at| now < refreshed_at + self.after)
    }

    /// Returns the action that the watchdog must take at the time `now`. `kill_at` is `None` if the
    /// watchdog has not sent the stop signal yet.
    #[must_use]
    pub fn next_action(
        &self,
        refreshed_at: Option<Duration>,
        kill_at: Option<Duration>,
        now: Duration,
    ) -> WatchdogAction {
        let stop_at = refreshed_at.map(|refreshed_at| refreshed_at + self.after);
        match (kill_at, stop_at) {
            (None, Some(stop_at)) if now < stop_at => WatchdogAction::Wait(stop_at),
            (None, Some(stop_at)) if now < stop_at + self.grace => WatchdogAction::Stop(stop_at + self.grace),
            (Some(kill_at), _) if now < kill_at => WatchdogAction::Wait(kill_at),
            _ => WatchdogAction::Kill,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    const WATCHDOG: Watchdog = Watchdog { after: seconds(30), grace: seconds(10) };

    #[test]
    fn watchdog_sends_the_stop_signal_before_sigkill() {
        let refreshed = Some(seconds(100));
        assert_eq!(WATCHDOG.next_action(refreshed, None, seconds(110)), WatchdogAction::Wait(seconds(130)));
        assert_eq!(WATCHDOG.next_action(refreshed, None, seconds(130)), WatchdogAction::Stop(seconds(140)));
        assert_eq!(
            WATCHDOG.next_action(refreshed, Some(seconds(140)), seconds(135)),
            WatchdogAction::Wait(seconds(140))
        );
        assert_eq!(WATCHDOG.next_action(refreshed, Some(seconds(140)), seconds(140)), WatchdogAction::Kill);
    }

    #[test]
    fn container_gets_less_time_to_stop_if_the_watchdog_runs_late() {
        assert_eq!(WATCHDOG.next_action(Some(seconds(100)), None, seconds(137)), WatchdogAction::Stop(seconds(140)));
        assert_eq!(WATCHDOG.next_action(Some(seconds(100)), None, seconds(3_600)), WatchdogAction::Kill);
        assert_eq!(WATCHDOG.next_action(None, None, seconds(1)), WatchdogAction::Kill, "no readable refresh");
    }

    #[test]
    fn late_watchdog_refresh_does_not_cancel_a_container_stop() {
        assert_eq!(WATCHDOG.next_action(Some(seconds(139)), Some(seconds(140)), seconds(141)), WatchdogAction::Kill);
    }

    #[test]
    fn watchdog_ignores_a_refresh_from_a_previous_boot() {
        let refresh = WatchdogRefresh { boot_id: "b-1".to_owned(), at: seconds(7) };
        assert_eq!(WatchdogRefresh::decode(&refresh.encode()), Some(refresh.clone()));
        assert_eq!((refresh.clone().in_boot("b-1"), refresh.in_boot("b-2")), (Some(seconds(7)), None));
        for bad in ["", "\n", "b-1\n", "b-1 x\n", "b-1 7", "b-1 -7\n"] {
            assert_eq!(WatchdogRefresh::decode(bad), None, "{bad:?}");
        }
    }

    proptest! {
        #[test]
        fn invalid_text_in_the_watchdog_file_causes_no_panic(text in ".{0,60}") {
            let _ = WatchdogRefresh::decode(&text);
        }

        #[test]
        fn container_is_killed_at_the_end_of_the_grace_period(refreshed in 0u64..1_000, late in 0u64..100) {
            let kill_at = seconds(refreshed) + WATCHDOG.after + WATCHDOG.grace;
            match WATCHDOG.next_action(Some(seconds(refreshed)), None, seconds(refreshed + late)) {
                WatchdogAction::Wait(at) | WatchdogAction::Stop(at) => prop_assert!(at <= kill_at && seconds(refreshed + late) < at),
                WatchdogAction::Kill => prop_assert!(seconds(refreshed + late) >= kill_at),
            }
        }
    }
}

//! Runs the watchdog of a container inside the shim. The watchdog uses one timer, which keeps
//! running while the machine is suspended.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};

use crate::shim::protocol::WatchdogConfig;
use crate::shim::sys;
use crate::watchdog::WatchdogAction;
use crate::watchdog::refresh_file::{read, uptime};

/// Delay before SIGKILL is sent again. The first signal has no effect if the init process was not
/// ready yet.
const KILL_AGAIN_DELAY: Duration = Duration::from_secs(1);

/// The running watchdog of one container.
pub(super) struct WatchdogTimer {
    config: WatchdogConfig,
    timer: OwnedFd,
    /// Time at which the watchdog will kill the container. `None` if the watchdog has not begun to
    /// stop the container.
    kill_at: Option<Duration>,
    /// Whether the watchdog has stopped the container.
    has_fired: bool,
}

impl WatchdogTimer {
    /// Creates the watchdog. The watchdog does nothing until the first call of
    /// [`WatchdogTimer::check`].
    pub(super) fn new(config: WatchdogConfig) -> io::Result<Self> {
        let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
        Ok(Self { config, timer, kill_at: None, has_fired: false })
    }

    /// Returns the timer. When the timer expires, [`WatchdogTimer::check`] must be called.
    pub(super) fn timer(&self) -> BorrowedFd<'_> {
        self.timer.as_fd()
    }

    /// Returns an error message if the watchdog forbids the start of the container, otherwise
    /// `None`.
    pub(super) fn start_error(&self) -> Option<String> {
        let is_fresh = self.config.watchdog.is_fresh(self.refreshed_at(), uptime());
        (!is_fresh).then(|| format!("start the container: {}", self.reason()))
    }

    /// If the watchdog has stopped the container, returns a message that explains why.
    pub(super) fn stop_reason(&self) -> Option<String> {
        self.has_fired.then(|| self.reason())
    }

    fn reason(&self) -> String {
        format!("the daemon did not refresh the container's watchdog for {} s", self.config.watchdog.after.as_secs())
    }

    fn refreshed_at(&self) -> Option<Duration> {
        read(&self.config.path, &self.config.boot_id)
    }

    /// Stops or kills the container if the watchdog has timed out. Also sets the timer for the next
    /// check.
    pub(super) fn check(&mut self, init: BorrowedFd<'_>) {
        let mut buffer = [0; 8];
        let _ = rustix::io::read(&self.timer, &mut buffer);
        let next = match self.config.watchdog.next_action(self.refreshed_at(), self.kill_at, uptime()) {
            WatchdogAction::Wait(at) => at,
            WatchdogAction::Stop(at) => {
                (self.kill_at, self.has_fired) = (Some(at), true);
                let _ = sys::send_signal(init, self.config.stop_signal);
                at
            }
            WatchdogAction::Kill => {
                (self.kill_at, self.has_fired) = (Some(Duration::ZERO), true);
                let _ = sys::send_signal(init, libc::SIGKILL);
                uptime() + KILL_AGAIN_DELAY
            }
        };
        if self.set_timer(next).is_err() {
            // If the timer cannot be set, kill the container now, because there would be no further
            // check.
            let _ = sys::send_signal(init, libc::SIGKILL);
        }
    }

    fn set_timer(&self, at: Duration) -> io::Result<()> {
        let seconds = i64::try_from(at.as_secs()).unwrap_or(i64::MAX);
        let it_value = Timespec { tv_sec: seconds, tv_nsec: at.subsec_nanos().into() };
        let it_interval = Timespec { tv_sec: 0, tv_nsec: 0 };
        timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &Itimerspec { it_interval, it_value })?;
        Ok(())
    }
}

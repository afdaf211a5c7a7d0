//! Defines what happens to a task when its node loses contact with the managers, and when the
//! managers may start a replacement.
//!
//! With [`OnDisconnect::Keep`] the task continues to run. Its replacement starts as soon as the
//! node counts as down, so both can run at the same time. With [`OnDisconnect::StopAfter`] the two
//! tasks never run at the same time: the node stops the task by itself, and the managers wait until
//! the task has certainly stopped.
//!
//! # Why two tasks never run at the same time
//! If a node has tasks with [`OnDisconnect::StopAfter`], it numbers its heartbeats. The leader
//! acknowledges a heartbeat only after three steps:
//!
//! 1. It has received the heartbeat.
//! 2. It has confirmed with a majority of the managers that it is still the leader.
//! 3. It has sent the node every decision that was made until then.
//!
//! The node remembers when it *sent* the last acknowledged heartbeat. Let `a` be this time, and `h`
//! the time when the leader received the heartbeat. Then `a <= h`.
//!
//! *The node.* Let `T` be the timeout in [`OnDisconnect::StopAfter`]. The node may start the task
//! only before `a + T`. At `a + T`, the node asks the task to stop. At the end of the stop grace
//! period, the node kills the task. If the daemon is dead or hangs, the task's shim stops and kills
//! the task instead, with an extra delay of [`WATCHDOG_DELAY`].
//!
//! The daemon and the shim read `CLOCK_BOOTTIME`, which also advances while the machine sleeps. The
//! node stores `a` in a file, so that the value survives a daemon restart. After a reboot, the file
//! is not needed, because no container runs. Let `S` be the maximum time that the node needs to end
//! the task: `S = T + WATCHDOG_DELAY + grace + KILL_TIME`. So by the node's clock, the task has
//! ended at `a + S` at the latest.
//!
//! *The managers.* The managers wait slightly longer than `S`, because clocks drift. Their wait is
//! `W = S * 41/40` ([`OnDisconnect::fence`]). They start the replacement no earlier than `h + W`,
//! by the leader's monotonic clock. Assume that the node's clock is at most 1% too slow and the
//! leader's clock at most 1% too fast ([`CLOCK_ERROR_PERCENT_MAX`]). In real time, `S` then takes
//! at most `S / 0.99`, and `W` takes at least `W / 1.01`. So `W` is still longer than `S`, because
//! `1.025 / 1.01 > 1 / 0.99`. The 1% assumption is safe: a quartz clock drifts by about 0.01%, and
//! the kernel adjusts the clock rate by at most 0.05%.
//!
//! *A new leader.* A new leader does not know `h`, so it measures the wait `W` from the start of
//! its term. Let `e` be this time. The wait is long enough, because `a < e`: a majority of the
//! managers confirmed the old leader after the time `a`, and at least one of them voted for the new
//! leader later. The Raft log of the new leader contains all decisions of earlier leaders. The new
//! leader applies these decisions before it acknowledges a heartbeat.
//!
//! *Decisions during the disconnection.* After the managers have declared a task stopped, the node
//! cannot start that task again. The reason is the order of events. First, the managers write their
//! decision to the Raft log. Later, the node becomes ready again and gets the command to remove the
//! task. The leader acknowledges the node's heartbeats only after it has sent this command. Without
//! an acknowledged heartbeat, the node cannot start a task.
//!
//! # Limits of timers
//! The guarantee has two limits. A process that hangs in the kernel ends only when the kernel call
//! returns. And if a paused virtual machine resumes, its tasks run for a moment until the timer
//! fires. A storage service that must reject writes even in these cases needs its own fencing
//! token.

use std::time::Duration;

use super::moment::millis;

/// Minimum time for [`OnDisconnect::StopAfter`]. With a shorter time, a short delay in the network
/// would stop healthy tasks.
pub const STOP_AFTER_MIN: Duration = Duration::from_secs(5);

/// Maximum time for [`OnDisconnect::StopAfter`]: one day. If a user wants a longer time,
/// [`OnDisconnect::Keep`] is the better choice.
pub const STOP_AFTER_MAX: Duration = Duration::from_secs(24 * 3600);

/// Extra time that the shim waits before it stops a task on a disconnected node. This lets a
/// working daemon stop the task first, which is better because only the daemon can report the
/// reason.
pub const WATCHDOG_DELAY: Duration = Duration::from_secs(1);

/// Maximum time from the kill signal until the task has ended. The value leaves room for timers
/// that fire late, for a busy machine, and for the time that the kernel needs to end the processes.
pub(crate) const KILL_TIME: Duration = Duration::from_secs(5);

/// Maximum clock drift, in percent, that [`OnDisconnect::fence`] tolerates. If a clock drifts more,
/// a task on a disconnected node and its replacement could run at the same time.
pub const CLOCK_ERROR_PERCENT_MAX: u32 = 1;

/// What happens to a task when its node loses contact with the managers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnDisconnect {
    /// The task continues to run.
    #[default]
    Keep,
    /// The node stops the task after this time without contact with a leader. A replacement starts
    /// only after the task has certainly stopped.
    StopAfter(Duration),
}

impl OnDisconnect {
    /// Returns the time without contact after which the node stops the task, or `None` if the task
    /// continues to run.
    #[must_use]
    pub fn stops_after(self) -> Option<Duration> {
        match self {
            Self::Keep => None,
            Self::StopAfter(after) => Some(after),
        }
    }

    /// Returns how long the managers must wait after their last contact with a node, to be sure
    /// that the node has stopped the task. `stop_grace` is the task's stop grace period. Returns
    /// `None` if the node never stops the task by itself.
    #[must_use]
    pub fn fence(self, stop_grace: Duration) -> Option<Duration> {
        let gone = self.stops_after()? + WATCHDOG_DELAY + stop_grace + KILL_TIME;
        Some(Duration::from_millis(millis(gone).saturating_mul(41).div_ceil(40)))
    }

    /// Returns the longest time for [`Self::StopAfter`], in whole seconds, whose [`Self::fence`] ends within `fence`.
    #[must_use]
    pub fn stop_time_for(fence: Duration, stop_grace: Duration) -> Duration {
        Duration::from_secs((fence * 40 / 41).saturating_sub(WATCHDOG_DELAY + stop_grace + KILL_TIME).as_secs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn managers_wait_long_enough_for_a_disconnected_node_with_a_slow_clock() {
        for (after, grace) in [(5_000, 0), (30_000, 10_000), (86_400_000, 3_600_000)] {
            let policy = OnDisconnect::StopAfter(Duration::from_millis(after));
            let waited = policy.fence(Duration::from_millis(grace)).unwrap();
            let gone = after + grace + millis(WATCHDOG_DELAY) + millis(KILL_TIME);
            // Convert both durations to real time, assuming the worst clock error of 1%. The values
            // are scaled to avoid floating point.
            let slowest_stop = u128::from(gone) * 10_000 / 99;
            let quickest_wait = u128::from(millis(waited)) * 10_000 / 101;
            assert!(quickest_wait > slowest_stop, "{after} {grace}");
        }
    }

    #[test]
    fn task_replacement_is_not_delayed_if_the_disconnect_policy_is_keep() {
        assert_eq!(OnDisconnect::Keep.fence(Duration::ZERO), None);
    }
}

//! Measures how far behind schedule the leader is when it checks for missed heartbeats.
//!
//! On a busy leader, a node's deadline can expire while its heartbeat waits unread in a socket. The
//! leader must not mark the node as down because of this delay. So the leader first records the
//! current time, and then reads all waiting messages (see [`super::run`]). It compares each node's
//! deadline with the recorded time. This way, a heartbeat that arrived in time always counts, even
//! if the leader reads it late.

use std::time::Duration;

use skep_proto::model::Moment;

/// Maximum delay of a heartbeat check. A longer delay means that this process was suspended or got
/// no CPU time, and agents may be reconnecting. In that case, the check marks no node as down, and
/// every node gets a new grace period.
const STALL: Duration = Duration::from_millis(1_000);

/// How late the leader's check for missed heartbeats is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockLag {
    /// The cutoff time of the check: the leader has read every message that arrived before it.
    pub as_of: Moment,
    /// Time from the planned start of the check until all waiting messages were read.
    late: Duration,
}

impl ClockLag {
    /// Returns the lag of a check that starts on time and finds no unread messages.
    #[must_use]
    pub fn none(now: Moment) -> Self {
        Self { as_of: now, late: Duration::ZERO }
    }

    /// Returns the lag of a heartbeat check that was scheduled for `due`. The leader started to
    /// read the waiting messages at `began`, and finished at `ended`.
    #[must_use]
    pub fn measured(due: Moment, began: Moment, ended: Moment) -> Self {
        Self { as_of: began, late: ended.since(due) }
    }

    /// Returns whether the check was so late that it must not mark any node as down.
    #[must_use]
    pub(crate) fn is_too_long(self) -> bool {
        self.late > STALL
    }

    /// Returns the delay of the check.
    #[must_use]
    pub fn duration(self) -> Duration {
        self.late
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_lag_of_up_to_one_second_is_tolerated() {
        let quick = ClockLag::measured(Moment(3_000), Moment(3_001), Moment(3_002));
        assert_eq!((quick.as_of, quick.is_too_long()), (Moment(3_001), false));
        let busy = ClockLag::measured(Moment(3_000), Moment(3_100), Moment(4_000));
        assert_eq!((busy.as_of, busy.is_too_long()), (Moment(3_100), false));
        let starved = ClockLag::measured(Moment(3_000), Moment(3_900), Moment(4_001));
        assert_eq!((starved.duration(), starved.is_too_long()), (Duration::from_millis(1_001), true));
        let asleep = ClockLag::measured(Moment(3_000), Moment(60_000), Moment(60_000));
        assert!(asleep.is_too_long() && !ClockLag::none(Moment(60_000)).is_too_long());
    }
}

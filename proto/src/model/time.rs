//! A clock that never goes back, and a comparison of the clocks of two machines.

use std::time::Duration;

use super::moment::Moment;

/// A clock that follows the machine's wall clock but never goes backwards. If the wall clock is set
/// back, `SteadyTime` keeps advancing at normal speed. So timers stay correct and events stay in
/// order. It is never behind the wall clock, so a timestamp that was taken from the wall clock is
/// never in its future.
#[derive(Clone, Copy, Debug)]
pub struct SteadyTime {
    zero: Duration,
    base: Moment,
}

impl SteadyTime {
    /// Starts the clock at `wall`. `count` is the current value of the monotonic clock.
    #[must_use]
    pub fn new(count: Duration, wall: Moment) -> Self {
        Self { zero: count, base: wall }
    }

    /// Returns the current time. `count` is the value of the monotonic clock, and `wall` is the
    /// value of the wall clock.
    pub fn now(&mut self, count: Duration, wall: Moment) -> Moment {
        let steady = self.base + count.saturating_sub(self.zero);
        if wall > steady {
            *self = Self::new(count, wall);
            return wall;
        }
        steady
    }
}

/// Difference between the clocks of two machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockOffset {
    /// Our clock minus the peer's clock, in milliseconds. Negative if our clock is behind.
    pub ahead_ms: i64,
    /// One-way message delay: half of the round-trip time.
    pub delay: Duration,
}

/// Compares our clock with a peer's clock, using one request and its answer. Returns `None` if the
/// peer does not know the time.
///
/// Our clock provides `sent` (when we sent the request) and `round` (the round-trip time). The
/// peer's clock provides `received` (when the request arrived) and `answered` (when the peer
/// replied).
///
/// *Source*: RFC 5905, section 8.
#[must_use]
pub fn clock_offset(sent: Moment, round: Duration, received: Moment, answered: Moment) -> Option<ClockOffset> {
    if received.0 == 0 || answered.0 == 0 {
        return None;
    }
    let delay = round.saturating_sub(answered.since(received)) / 2;
    let (ours, theirs) = (sent + delay, received);
    let size = i64::try_from(ours.0.abs_diff(theirs.0)).unwrap_or(i64::MAX);
    Some(ClockOffset { ahead_ms: if ours >= theirs { size } else { -size }, delay })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_time_is_never_behind_the_wall_clock() {
        // The clock starts at 10,000.9 ms. Only 0.2 ms later, the wall clock shows 10,001.
        let mut time = SteadyTime::new(Duration::ZERO, Moment(10_000));
        assert_eq!(time.now(Duration::from_micros(200), Moment(10_001)), Moment(10_001));
        assert_eq!(time.now(Duration::from_millis(5), Moment(10_500)), Moment(10_500));
    }

    #[test]
    fn message_delay_does_not_affect_the_measured_clock_offset() {
        let ms = Duration::from_millis;
        let at = |ms: u64| Moment(1_700_000_000_000 + ms);
        let right = clock_offset(at(0), ms(5_100), at(50), at(5_050)).unwrap();
        assert_eq!(right, ClockOffset { ahead_ms: 0, delay: ms(50) });
        let ahead = clock_offset(at(600_000), ms(100), at(50), at(50)).unwrap();
        assert_eq!(ahead, ClockOffset { ahead_ms: 600_000, delay: ms(50) });
        let behind = clock_offset(at(0), ms(100), at(600_050), at(600_050)).unwrap();
        assert_eq!(behind.ahead_ms, -600_000);
        assert_eq!(clock_offset(at(0), ms(100), Moment(0), Moment(0)), None, "the peer does not know the time");
    }

    #[test]
    fn steady_clock_ignores_a_backward_jump_of_the_system_clock() {
        let second = Duration::from_secs(1);
        let mut time = SteadyTime::new(second, Moment(10_000));
        assert_eq!(time.now(second * 2, Moment(11_000)), Moment(11_000));
        assert_eq!(time.now(second * 3, Moment(5_000)), Moment(12_000));
        assert_eq!(time.now(second * 4, Moment(90_000)), Moment(90_000));
        assert_eq!(time.now(second * 5, Moment(14_000)), Moment(91_000));
    }
}

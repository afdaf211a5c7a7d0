//! Measures the difference between a node's clock and the leader's clock.
//!
//! Each heartbeat contains its send time and its expected network delay. The leader compares their
//! sum with the arrival time. A heartbeat can arrive later than expected, but never earlier. A late
//! heartbeat makes the node's clock seem to be behind. So the leader uses the fastest of the last
//! few heartbeats. For the same reason, it needs at least two heartbeats before it reports that a
//! clock is behind.

use std::collections::VecDeque;

use skep_proto::model::Moment;

/// Number of recent heartbeats that are compared. They cover a few seconds, so the leader notices a
/// corrected clock within a few seconds.
const SAMPLES: usize = 8;
/// Minimum number of heartbeats before the leader reports that a node's clock is behind.
const BEHIND_MIN: usize = 2;
/// The clock skew is reported again only after it has changed by at least this much. Normal clocks
/// drift less than this in an hour.
const STEP_MS: u64 = 100;
/// A clock is out of sync if it differs from the leader's clock by at least this much. Log
/// timestamps from different nodes are then no longer comparable.
const OFF_MS: u64 = 1_000;
/// A clock counts as in sync again when its skew falls below this threshold. The threshold is lower
/// than [`OFF_MS`], so that a skew near the limit does not cause repeated reports.
const IN_SYNC_MS: u64 = 500;

/// The measured difference between one node's clock and the leader's clock.
#[derive(Debug, Default)]
pub struct ClockSkew {
    samples: VecDeque<i64>,
    reported: Option<i64>,
    is_off: bool,
}

/// A change in a node's clock skew that must be reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SkewReport {
    /// Number of milliseconds by which the node's clock is ahead of the leader's clock. Negative if
    /// the node's clock is behind.
    pub ahead_ms: i64,
    /// Set if the sync state has just changed: `true` for out of sync, `false` for back in sync.
    pub became_off: Option<bool>,
}

impl ClockSkew {
    /// Measures the clock difference again, using a new heartbeat. `sent_at` is the time on the
    /// node's clock when the heartbeat was sent, or 0 if the agent does not know the time.
    /// `delay_ms` is the expected network delay. Returns a report if the difference has changed
    /// enough.
    pub(crate) fn add_sample(&mut self, sent_at: u64, delay_ms: u64, received_at: Moment) -> Option<SkewReport> {
        if sent_at == 0 {
            return None;
        }
        self.samples.truncate(SAMPLES - 1);
        self.samples.push_front(difference(sent_at.saturating_add(delay_ms), received_at.0));
        let ahead_ms = self.samples.iter().copied().max()?;
        if ahead_ms < 0 && self.samples.len() < BEHIND_MIN {
            return None;
        }
        let became_off = self.update_is_off(ahead_ms.unsigned_abs());
        let is_new = self.reported.is_none_or(|reported| reported.abs_diff(ahead_ms) >= STEP_MS);
        if became_off.is_none() && !is_new {
            return None;
        }
        self.reported = Some(ahead_ms);
        Some(SkewReport { ahead_ms, became_off })
    }

    fn update_is_off(&mut self, off_ms: u64) -> Option<bool> {
        let is_off = off_ms >= if self.is_off { IN_SYNC_MS } else { OFF_MS };
        (std::mem::replace(&mut self.is_off, is_off) != is_off).then_some(is_off)
    }
}

fn difference(a: u64, b: u64) -> i64 {
    let size = i64::try_from(a.abs_diff(b)).unwrap_or(i64::MAX);
    if a >= b { size } else { -size }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Moment = Moment(1_700_000_000_000);

    fn report(ahead_ms: i64, became_off: Option<bool>) -> Option<SkewReport> {
        Some(SkewReport { ahead_ms, became_off })
    }

    #[test]
    fn network_delay_of_a_heartbeat_does_not_count_as_clock_skew() {
        let mut skew = ClockSkew::default();
        assert_eq!(skew.add_sample(NOW.0 - 30, 30, NOW), report(0, None));
        assert_eq!(skew.add_sample(NOW.0 - 30, 30, NOW), None, "nothing changed");
        assert_eq!(skew.add_sample(0, 30, NOW), None, "the agent does not know the time");
    }

    #[test]
    fn late_heartbeats_are_not_reported_as_a_slow_clock() {
        let mut skew = ClockSkew::default();
        skew.add_sample(NOW.0, 0, NOW);
        for waited in 1..u64::try_from(SAMPLES).unwrap() {
            assert_eq!(skew.add_sample(NOW.0, 0, Moment(NOW.0 + waited * 1_000)), None);
        }
    }

    #[test]
    fn single_delayed_message_is_not_reported_as_clock_skew() {
        let mut skew = ClockSkew::default();
        assert_eq!(skew.add_sample(NOW.0, 0, Moment(NOW.0 + 3_000)), None);
        assert_eq!(skew.add_sample(NOW.0 + 4_000, 0, Moment(NOW.0 + 4_000)), report(0, None));
        let mut behind = ClockSkew::default();
        behind.add_sample(NOW.0 - 600_000, 0, NOW);
        assert_eq!(behind.add_sample(NOW.0 - 600_000, 0, NOW), report(-600_000, Some(true)));
    }

    #[test]
    fn each_change_in_clock_skew_is_reported_once() {
        let mut skew = ClockSkew::default();
        skew.add_sample(NOW.0, 0, NOW);
        assert_eq!(skew.add_sample(NOW.0 + 600_000, 0, NOW), report(600_000, Some(true)));
        assert_eq!(skew.add_sample(NOW.0 + 600_010, 0, NOW), None);
        let back: Vec<_> = (0..SAMPLES).filter_map(|_| skew.add_sample(NOW.0 - 600_000, 0, NOW)).collect();
        assert_eq!(back.len(), 1, "{back:?}");
        assert_eq!(
            (back[0].ahead_ms, back[0].became_off),
            (-600_000, None),
            "the clock is still wrong, now in the other direction"
        );
        let right = (0..SAMPLES).filter_map(|_| skew.add_sample(NOW.0 - 100, 0, NOW)).last();
        assert_eq!(right, report(-100, Some(false)));
    }
}

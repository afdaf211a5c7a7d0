//! Heartbeat periods, and the deadlines at which the leader checks whether a node is silent.
//!
//! The deadlines of all nodes are in one ordered set. To keep heartbeats cheap, a heartbeat does
//! not update this set. Instead, when a deadline expires, the leader computes a new deadline from
//! the node's last heartbeat. So a node's deadline changes only once per grace period.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::model::moment::millis;
use skep_proto::model::{Moment, NodeId};

use super::clock_lag::ClockLag;

/// A node is marked down after this many heartbeat periods without a message. So two heartbeats may
/// be lost or late.
const GRACE_PERIODS: u32 = 3;
/// The leader checks a silent node slightly before its grace period ends, to leave time for
/// committing the new node state. The check is early by `period / EARLY_CHECK_DIVISOR`.
const EARLY_CHECK_DIVISOR: u32 = 10;
/// Maximum number of heartbeats per second from all nodes together. A heartbeat and its answer take
/// about 130 microseconds on a busy machine, so this many heartbeats use an eighth of a CPU core.
/// In a larger cluster, the heartbeat period becomes longer, and the load stays the same.
const HEARTBEATS_PER_SECOND_MAX: usize = 1_000;
/// Deadlines are rounded up to a multiple of this interval. So the monitor loop wakes at most
/// twenty times a second, even with thousands of nodes.
const DEADLINE_STEP_MS: u64 = 50;
/// Minimum time that agents get to find a new leader, even if the heartbeat period is very short.
/// An agent needs one ping timeout to notice that the old leader is dead. This minimum is long
/// enough for that timeout plus one election.
const RETURN_TIME_MIN: Duration = Duration::from_millis(2_900);
/// Time that a new leader needs for each reconnecting agent, to do the TLS handshake and send all
/// assignments, peers and routes.
const RETURN_COST: Duration = Duration::from_millis(10);

/// Returns the heartbeat period for all nodes, without jitter. In a large cluster, the configured
/// period (`wanted`) would exceed [`HEARTBEATS_PER_SECOND_MAX`]. The result is then the smallest
/// multiple of `wanted` that stays within this limit. Rounding to a multiple keeps the period
/// stable as nodes join and leave. This saves messages, because each new period must be sent to
/// every node.
#[must_use]
pub(crate) fn scaled_period(wanted: Duration, nodes: usize) -> Duration {
    let least = nodes.saturating_mul(1_000) / HEARTBEATS_PER_SECOND_MAX;
    let times = u64::try_from(least).unwrap_or(u64::MAX).div_ceil(millis(wanted).max(1)).max(1);
    wanted.saturating_mul(u32::try_from(times).unwrap_or(u32::MAX))
}

/// Returns the heartbeat period of one node. The result is up to a tenth shorter than `period`,
/// depending on the node's id. So the heartbeats of many nodes do not arrive together.
#[must_use]
pub(crate) fn jittered_period(period: Duration, node: NodeId) -> Duration {
    let tenths_of_percent = u32::try_from(node.bits() % 100).unwrap_or(0);
    period * (1000 - tenths_of_percent) / 1000
}

/// Returns how long a node may be silent before it is marked down.
#[must_use]
pub fn grace(period: Duration) -> Duration {
    period.saturating_mul(GRACE_PERIODS) - period / EARLY_CHECK_DIVISOR
}

/// The heartbeat period and the grace period. If a change shortens the grace period, the old grace
/// period still applies for some time.
#[derive(Clone, Copy, Debug)]
pub struct HeartbeatSettings {
    period: Duration,
    /// The previous grace period, and the time until which it still applies.
    previous_grace: Option<(Duration, Moment)>,
}

impl HeartbeatSettings {
    /// Creates the settings with this heartbeat period.
    #[must_use]
    pub fn new(period: Duration) -> Self {
        Self { period, previous_grace: None }
    }

    /// Changes the heartbeat period. If this shortens the grace period, the old grace period
    /// applies one last time, so that the nodes have time to learn of the change.
    pub(crate) fn set_period(&mut self, period: Duration, now: Moment) {
        let grace = self.grace(now);
        if std::mem::replace(&mut self.period, period) != period {
            self.previous_grace = Some((grace, now + grace));
        }
    }

    /// Returns how long a node may now be silent before it is marked down.
    #[must_use]
    pub fn grace(&self, now: Moment) -> Duration {
        let longer = self.previous_grace.filter(|(_, until)| now < *until).map_or(Duration::ZERO, |(longer, _)| longer);
        grace(self.period).max(longer)
    }
}

/// Returns how long the nodes have to connect to a new leader: the grace period, plus the time that
/// the leader needs to accept all agents. Docker waits twice the grace period instead. A small
/// cluster does not need such a long wait, and the wait would delay the replacement of the old
/// leader's tasks.
#[must_use]
pub(crate) fn return_grace(period: Duration, nodes: usize) -> Duration {
    grace(period).max(RETURN_TIME_MIN) + return_work(nodes)
}

/// Returns the time that a new leader needs to accept all agents.
pub(super) fn return_work(nodes: usize) -> Duration {
    RETURN_COST.saturating_mul(u32::try_from(nodes).unwrap_or(u32::MAX))
}

/// The time at which each watched node must be checked.
#[derive(Clone, Debug, Default)]
pub struct Deadlines {
    due: BTreeSet<(Moment, NodeId)>,
    by_node: BTreeMap<NodeId, Moment>,
}

impl Deadlines {
    /// Sets the time of the node's next check. Replaces the previous time, if there is one.
    pub fn set(&mut self, node: NodeId, at: Moment) {
        self.clear(node);
        let at = Moment(at.0.div_ceil(DEADLINE_STEP_MS).saturating_mul(DEADLINE_STEP_MS));
        self.by_node.insert(node, at);
        self.due.insert((at, node));
    }

    /// Stops watching the node.
    pub fn clear(&mut self, node: NodeId) {
        if let Some(at) = self.by_node.remove(&node) {
            self.due.remove(&(at, node));
        }
    }

    /// Returns whether the node is watched.
    #[must_use]
    pub fn watches(&self, node: NodeId) -> bool {
        self.by_node.contains_key(&node)
    }

    /// Returns the time of the next check.
    #[must_use]
    pub fn next(&self) -> Option<Moment> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Returns the nodes that were silent for the whole grace period, and stops watching them. If a
    /// node's deadline has expired but the node sent a message in time, the node gets a new
    /// deadline. If the leader itself was delayed for too long, returns no nodes and renews all
    /// expired deadlines. The callback `heard` returns the time of a node's last message, or `None`
    /// if the node has no session.
    pub fn expire(&mut self, lag: ClockLag, grace: Duration, heard: impl Fn(NodeId) -> Option<Moment>) -> Vec<NodeId> {
        let now = lag.as_of;
        let mut silent = Vec::new();
        while let Some((_, node)) = self.due.first().copied().filter(|(at, _)| *at <= now) {
            let again = if lag.is_too_long() { Some(now + grace) } else { heard(node).map(|at| at + grace) };
            match again.filter(|at| *at > now) {
                Some(at) => self.set(node, at),
                None => {
                    self.clear(node);
                    silent.push(node);
                }
            }
        }
        silent
    }
}

/// Formats a duration for messages, for example `3.0 s`.
#[must_use]
pub fn seconds(span: Duration) -> String {
    let ms = millis(span);
    format!("{}.{} s", ms / 1000, ms % 1000 / 100)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn node_is_considered_silent_after_three_missed_heartbeats() {
        let mut deadlines = Deadlines::default();
        deadlines.set(NodeId::new(1), Moment(0) + grace(SECOND));
        assert!(deadlines.expire(ClockLag::none(Moment(2_899)), grace(SECOND), |_| Some(Moment(0))).is_empty());
        assert_eq!(
            deadlines.expire(ClockLag::none(Moment(2_950)), grace(SECOND), |_| Some(Moment(0))),
            [NodeId::new(1)]
        );
        assert!(!deadlines.watches(NodeId::new(1)));
    }

    #[test]
    fn every_message_from_a_node_restarts_its_grace_period() {
        let mut deadlines = Deadlines::default();
        deadlines.set(NodeId::new(1), Moment(3_000));
        let now = ClockLag::none(Moment(3_000));
        assert!(deadlines.expire(now, grace(SECOND), |_| Some(Moment(2_500))).is_empty());
        assert_eq!(deadlines.next(), Some(Moment(5_400)));
    }

    #[test]
    fn node_with_an_unread_message_is_not_considered_silent() {
        let mut deadlines = Deadlines::default();
        [1, 2, 3]
            .into_iter()
            .for_each(|node| deadlines.set(NodeId::new(node), Moment(3_000 + u64::from(node == 3) * 100)));
        // The message of node 2 was still unread when the check began. The deadline of node 3
        // expired while the leader read the messages.
        let lag = ClockLag::measured(Moment(3_000), Moment(3_050), Moment(3_900));
        let heard = |node| Some(if node == NodeId::new(2) { Moment(3_400) } else { Moment(0) });
        assert_eq!(deadlines.expire(lag, grace(SECOND), heard), [NodeId::new(1)]);
        assert_eq!(deadlines.next(), Some(Moment(3_100)));
    }

    #[test]
    fn grace_periods_restart_after_the_leader_process_was_suspended() {
        let mut deadlines = Deadlines::default();
        deadlines.set(NodeId::new(1), Moment(3_000));
        let suspended = ClockLag::measured(Moment(3_000), Moment(60_000), Moment(60_001));
        assert!(deadlines.expire(suspended, grace(SECOND), |_| Some(Moment(0))).is_empty());
        let resumed = ClockLag::none(Moment(63_000));
        assert_eq!(deadlines.expire(resumed, grace(SECOND), |_| Some(Moment(0))), [NodeId::new(1)]);
    }

    #[test]
    fn heartbeat_period_grows_with_the_number_of_nodes() {
        assert_eq!(scaled_period(SECOND, 1), SECOND);
        assert_eq!(scaled_period(SECOND, 1_000), SECOND);
        assert_eq!(scaled_period(SECOND, 1_001), SECOND * 2);
        assert_eq!(scaled_period(SECOND, 5_000), SECOND * 5);
        assert_eq!(scaled_period(SECOND * 2, 5_000), SECOND * 6);
        assert_eq!(scaled_period(SECOND * 10, 5_000), SECOND * 10, "a period that is long enough stays unchanged");
        assert_eq!(scaled_period(SECOND / 10, 101), SECOND / 5);
        assert_eq!(scaled_period(Duration::ZERO, 5), Duration::ZERO, "there is no cluster yet");
        assert_eq!(jittered_period(SECOND, NodeId::new(0)), SECOND);
        assert_eq!(jittered_period(SECOND, NodeId::new(99)), Duration::from_millis(901));
        assert_eq!(return_grace(SECOND, 3), Duration::from_millis(2_930));
        assert_eq!(return_grace(SECOND / 10, 0), RETURN_TIME_MIN, "a short period does not shorten the time to return");
    }

    #[test]
    fn shorter_grace_period_takes_effect_with_a_delay() {
        let mut settings = HeartbeatSettings::new(SECOND * 10);
        settings.set_period(SECOND, Moment(1_000));
        assert_eq!(settings.period, SECOND);
        assert_eq!(settings.grace(Moment(29_999)), grace(SECOND * 10));
        assert_eq!(settings.grace(Moment(30_000)), grace(SECOND));
        settings.set_period(SECOND, Moment(40_000));
        assert_eq!(settings.grace(Moment(40_000)), grace(SECOND), "setting the same period changes nothing");
    }

    #[test]
    fn longer_grace_period_applies_immediately() {
        let mut settings = HeartbeatSettings::new(SECOND);
        settings.set_period(SECOND * 10, Moment(0));
        assert_eq!(settings.grace(Moment(0)), grace(SECOND * 10));
        settings.set_period(SECOND, Moment(1));
        settings.set_period(SECOND / 2, Moment(2));
        assert_eq!(
            settings.grace(Moment(28_000)),
            grace(SECOND * 10),
            "the longest earlier grace period still applies"
        );
    }

    proptest! {
        #[test]
        fn silent_node_expires_after_its_grace_period(beats in prop::collection::vec((0u128..20, 0u64..10_000), 1..200)) {
            let mut deadlines = Deadlines::default();
            let mut last = BTreeMap::new();
            for (node, at) in beats {
                let node = NodeId::new(node);
                let heard = last.entry(node).or_insert(Moment(at));
                *heard = (*heard).max(Moment(at));
                deadlines.set(node, Moment(at) + grace(SECOND));
            }
            let mut expired = BTreeMap::new();
            for tick in (0..20_000).step_by(50) {
                for node in deadlines.expire(ClockLag::none(Moment(tick)), grace(SECOND), |n| last.get(&n).copied()) {
                    expired.insert(node, Moment(tick));
                }
            }
            for (node, heard) in last {
                let silence = expired[&node].since(heard);
                prop_assert!(silence >= grace(SECOND) && silence <= grace(SECOND) + SECOND, "{silence:?}");
            }
        }
    }
}

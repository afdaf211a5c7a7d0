//! Records when this node was last in contact with a leader. Tasks with
//! [`OnDisconnect::StopAfter`](skep_proto::model::OnDisconnect) may start and run only while that
//! contact is recent. [`skep_proto::model::disconnect`] explains why such a task never runs at the
//! same time as its replacement.
//!
//! A contact is a heartbeat that the leader has confirmed. The contact time is the time when the
//! node sent the heartbeat, because the confirmation can arrive very late. All times are durations
//! since boot, because the boot clock cannot be set and keeps running during a suspend.

use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of unconfirmed heartbeats to remember. The oldest ones are forgotten first,
/// because only the newest confirmed heartbeat matters.
const UNCONFIRMED_MAX: usize = 16;

/// Records when this node was last in contact with the current leader.
#[derive(Clone, Debug, Default)]
pub struct LeaderContact {
    now: Duration,
    last: Option<Duration>,
    /// Whether the last leader contact happened in this process. If `false`, the contact time was
    /// read from a file that an earlier process wrote.
    is_from_this_process: bool,
    seq: u64,
    unconfirmed: VecDeque<(u64, Duration)>,
}

impl LeaderContact {
    /// Creates the state at process startup. `last` is the contact time that the previous process
    /// stored. If `last` is later than `now`, it was stored before a reboot and is ignored.
    #[must_use]
    pub fn restored(last: Option<Duration>, now: Duration) -> Self {
        Self { now, last: last.filter(|last| *last <= now), ..Self::default() }
    }

    /// Sets the current time. Does nothing if `now` is earlier than the stored time.
    pub fn advance(&mut self, now: Duration) {
        self.now = self.now.max(now);
    }

    /// Forgets the unconfirmed heartbeats, because a new session cannot confirm them.
    pub fn begin_session(&mut self) {
        self.seq = 0;
        self.unconfirmed.clear();
    }

    /// Registers a heartbeat that is sent now, and returns its number.
    pub(crate) fn next_heartbeat(&mut self) -> u64 {
        self.seq += 1;
        self.unconfirmed.push_back((self.seq, self.now));
        if self.unconfirmed.len() > UNCONFIRMED_MAX {
            self.unconfirmed.pop_front();
        }
        self.seq
    }

    /// Records that the leader confirmed a heartbeat. Returns the time of the last contact, or
    /// `None` if the heartbeat number `seq` is unknown.
    pub fn confirmed(&mut self, seq: u64) -> Option<Duration> {
        let at = self.unconfirmed.iter().find(|(number, _)| *number == seq).map(|(_, at)| *at)?;
        self.unconfirmed.retain(|(number, _)| *number > seq);
        self.is_from_this_process = true;
        self.last = self.last.max(Some(at));
        self.last
    }

    /// Returns whether a task may continue to run. `after` is the task's disconnect timeout.
    #[must_use]
    pub(crate) fn allows_running(&self, after: Duration) -> bool {
        self.last.is_some_and(|last| self.now < last + after)
    }

    /// Returns whether the last leader contact is recent enough to start a task. `after` is the
    /// task's disconnect timeout. A contact from before the daemon restart does not count, because
    /// the managers may have made new decisions since that contact.
    #[must_use]
    pub(crate) fn allows_start(&self, after: Duration) -> bool {
        self.is_from_this_process && self.allows_running(after)
    }

    /// Returns how long a task may continue to run without a new leader contact. `after` is the
    /// task's disconnect timeout.
    #[must_use]
    pub fn time_left(&self, after: Duration) -> Duration {
        self.last.map_or(Duration::ZERO, |last| (last + after).saturating_sub(self.now))
    }

    /// Returns how much time has passed since the stop deadline of a task. The deadline is the time
    /// of the last contact plus `after`.
    #[must_use]
    pub fn overdue(&self, after: Duration) -> Duration {
        self.last.map_or(Duration::MAX, |last| self.now.saturating_sub(last + after))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const AFTER: Duration = Duration::from_secs(30);

    #[test]
    fn last_contact_is_the_send_time_of_the_confirmed_heartbeat() {
        let mut contact = LeaderContact::restored(None, SECOND * 100);
        let seq = contact.next_heartbeat();
        contact.advance(SECOND * 120);
        assert!(!contact.allows_running(AFTER));
        assert_eq!(contact.confirmed(seq), Some(SECOND * 100));
        assert_eq!((contact.allows_start(AFTER), contact.time_left(AFTER)), (true, SECOND * 10));
        contact.advance(SECOND * 130);
        assert_eq!((contact.allows_running(AFTER), contact.overdue(AFTER)), (false, Duration::ZERO));
        contact.advance(SECOND * 125);
        assert!(!contact.allows_running(AFTER), "time does not go back");
    }

    #[test]
    fn no_task_starts_after_a_daemon_restart_until_the_leader_answers() {
        let mut contact = LeaderContact::restored(Some(SECOND * 90), SECOND * 100);
        assert!(contact.allows_running(AFTER) && !contact.allows_start(AFTER));
        let seq = contact.next_heartbeat();
        contact.confirmed(seq);
        assert!(contact.allows_start(AFTER));
        let booted = LeaderContact::restored(Some(SECOND * 1_000), SECOND * 100);
        assert!(!booted.allows_running(AFTER), "a time in the future belongs to an earlier boot");
        assert_eq!(booted.overdue(AFTER), Duration::MAX);
    }

    #[test]
    fn confirmation_of_an_unknown_heartbeat_is_ignored() {
        let mut contact = LeaderContact::restored(None, SECOND);
        let old = contact.next_heartbeat();
        contact.begin_session();
        assert_eq!((contact.confirmed(old), contact.confirmed(99)), (None, None));
        assert!(!contact.allows_running(AFTER));
    }

    #[test]
    fn late_confirmation_of_an_old_heartbeat_is_ignored() {
        let mut contact = LeaderContact::restored(None, SECOND);
        let first = contact.next_heartbeat();
        contact.advance(SECOND * 2);
        let second = contact.next_heartbeat();
        assert_eq!(contact.confirmed(second), Some(SECOND * 2));
        assert_eq!(contact.confirmed(first), None);
        for _ in 0..100 {
            contact.next_heartbeat();
        }
        assert_eq!(contact.unconfirmed.len(), UNCONFIRMED_MAX);
    }
}

//! Publishes the status of the member, its group and its leadership.

use tokio::sync::watch;
use tokio::time::Instant;

use super::driver::MemberState;
use super::round::DISK_FULL;
use super::{RaftOptions, RaftStatus};
use crate::group::{Group, Leadership, Predecessor};
use crate::raft::address_book::AddressBook;
use crate::store::Store;

/// Tells the rest of the manager about the state of the Raft thread.
#[derive(Debug)]
pub(super) struct StatusReporter {
    pub(super) raft_id: u64,
    pub(super) store: Store,
    pub(super) addresses: AddressBook,
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) status: watch::Sender<RaftStatus>,
    pub(super) group: watch::Sender<Group>,
    /// The most recent leader that this member followed, and when its last message arrived.
    pub(super) last_leader: Option<(u64, Instant)>,
}

impl StatusReporter {
    /// Publishes the status, the group and the leadership.
    pub(super) fn report(&self, state: &MemberState, options: RaftOptions, is_disk_full: bool) {
        let (log, applied, read_only) = match state {
            MemberState::Running(member) => {
                let disk_full = is_disk_full.then(|| DISK_FULL.to_owned());
                (member.machine().log(), member.applied(), disk_full)
            }
            MemberState::ReadOnly { log, applied, reason, .. } => (&**log, *applied, Some(reason.clone())),
        };
        let status = RaftStatus {
            raft_id: self.raft_id,
            term: log.hard_state().term,
            last_index: log.last(),
            applied: applied.0,
            snapshot: log.last_snapshot().index,
            log_bytes: log.bytes_since_snapshot(),
            options,
            read_only,
        };
        self.status.send_replace(status);
        self.report_group(state, false);
        self.report_leadership(state);
    }

    /// Publishes the group if it has changed. Leader and membership changes are published at once.
    /// The members' log positions change all the time, so they are published only on a timer tick
    /// (when `ticked` is true).
    pub(super) fn report_group(&self, state: &MemberState, ticked: bool) {
        let MemberState::Running(member) = state else { return };
        let mut now = member.group();
        for member in &mut now.members {
            let own = (member.id == self.raft_id).then(|| self.store.levels().newest);
            member.newest_level = own.or_else(|| self.addresses.newest_level(member.id));
        }
        self.group.send_if_modified(|previous| {
            let is_changed = if ticked { *previous != now } else { is_membership_change(previous, &now) };
            if is_changed {
                *previous = now;
            }
            is_changed
        });
    }

    /// Adds the previous leader to the published leadership. The previous leader is determined
    /// once, when this member becomes leader.
    fn with_predecessor(&self, previous: Leadership, now: Leadership) -> Leadership {
        let before = match self.last_leader {
            _ if !now.is_leader => None,
            _ if previous.is_leader && previous.term == now.term => previous.before,
            last_leader => last_leader.map(|(raft_id, at)| Predecessor { raft_id, silent: at.elapsed() }),
        };
        Leadership { before, ..now }
    }

    /// Records the time of the last contact with the leader. Does nothing if `from` is not this
    /// member's leader.
    pub(super) fn record_leader_contact(&mut self, state: &MemberState, from: u64) {
        let MemberState::Running(member) = state else { return };
        if member.machine().leader() == Some(from) && from != self.raft_id {
            self.last_leader = Some((from, Instant::now()));
        }
    }

    /// Publishes the leadership if it has changed. A single manager stays leader while it is
    /// read-only, because it can still answer reads. In a larger group, the other members elect a
    /// new leader.
    fn report_leadership(&self, state: &MemberState) {
        let previous = *self.leadership.borrow();
        let now = match state {
            MemberState::Running(member) => self.with_predecessor(previous, member.leadership()),
            MemberState::ReadOnly { retry_at: Some(_), .. } if self.group.borrow().members.len() < 2 => previous,
            MemberState::ReadOnly { .. } => Leadership { is_leader: false, leader: None, ..previous },
        };
        if previous == now {
            return;
        }
        self.leadership.send_replace(now);
        tracing::info!(raft.term = now.term, is_leader = now.is_leader, leader = ?now.leader, "leadership");
        if previous.is_leader && !now.is_leader {
            self.store.clear_leader_state();
        }
    }
}

/// Returns whether the leader or the list of members has changed. Ignores the progress of the
/// members.
fn is_membership_change(previous: &Group, now: &Group) -> bool {
    let members = |group: &Group| group.members.iter().map(|m| (m.id, m.is_voter)).collect::<Vec<_>>();
    previous.leadership != now.leadership || members(previous) != members(now)
}

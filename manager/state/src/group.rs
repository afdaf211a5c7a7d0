//! Describes the Raft group of managers: the members, the leader, and membership changes. Every
//! component may use these types. Components read and change the group through the trait
//! [`crate::sys::Consensus`], which [`crate::raft`] implements.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_proto::model::FeatureLevel;
use tokio::sync::watch;

/// This manager's view of the leadership: who the leader is, and whether it is this manager.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// Whether this manager is the leader and has applied all entries that were committed before
    /// its election.
    pub is_leader: bool,
    /// Current Raft term.
    pub term: u64,
    /// Raft id of the leader, which can be this manager. `None` if no leader is known. If this
    /// manager wins an election, its own id appears here only after all earlier log entries are
    /// applied.
    pub leader: Option<u64>,
    /// The previous leader: the last one that this manager followed before its own election. `None`
    /// if this manager is not the leader.
    pub before: Option<Predecessor>,
}

/// The previous leader, and how long it had been silent when this manager was elected. The new
/// leader subtracts this time from the grace period of the previous leader's node. So that node is
/// marked as down sooner than other silent nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Predecessor {
    /// Raft id.
    pub raft_id: u64,
    /// Time between the last message of the previous leader and the election.
    pub silent: Duration,
}

/// The Raft group, as the leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// The leader and its term.
    pub leadership: Leadership,
    /// Index of the last committed log entry.
    pub committed: u64,
    /// All members, in the order of their ids.
    pub members: Vec<MemberView>,
}

/// A member of the Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberView {
    /// Raft id.
    pub id: u64,
    /// True for a voter, false for a learner.
    pub is_voter: bool,
    /// Index of the last log entry that this member has stored, as far as the leader knows.
    pub matched: u64,
    /// Whether this member has answered within the last election timeout.
    pub is_reachable: bool,
    /// The newest feature level that this member supports. `None` if this manager has no connection
    /// to the member.
    pub newest_level: Option<FeatureLevel>,
}

/// Raft ids of the managers that this manager can reach, including itself. A manager is reachable
/// if it sent a Raft message within the last election timeout. On the leader, the set contains all
/// reachable members. On a follower, it may contain only the follower and the leader.
///
/// An empty set means that this manager does not know yet which managers it can reach. While there
/// is no leader, this manager finds out by requesting votes from the other managers.
pub type Reachability = watch::Receiver<BTreeSet<u64>>;

/// A change to the membership of the Raft group. Each change is idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a learner: a member that receives the Raft log but does not vote.
    AddLearner(u64),
    /// Makes a learner a voter.
    Promote(u64),
    /// Removes a member. Its id is never reused.
    Remove(u64),
}

/// The reason why a change of the Raft group failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// Another change is in progress.
    #[error("change the group of managers: another change is under way")]
    Busy,
    /// This manager is not the leader, or lost leadership during the change. The change may or may
    /// not have been made.
    #[error("change the group of managers: this manager does not lead it")]
    NotLeader,
}

impl Group {
    /// Returns all voters.
    pub fn voters(&self) -> impl Iterator<Item = &MemberView> {
        self.members.iter().filter(|member| member.is_voter)
    }

    /// Checks whether the group still has a quorum if this member is removed. Only the voters that
    /// have answered recently count towards the quorum.
    ///
    /// # Errors
    /// If the remaining voters would have no quorum.
    pub fn can_lose(&self, id: u64) -> Result<(), QuorumLoss> {
        if self.member(id).is_none_or(|member| !member.is_voter) {
            return Ok(());
        }
        let remaining = self.voters().filter(|voter| voter.id != id);
        let (voters, reachable) =
            remaining.fold((0, 0), |(all, reachable), voter| (all + 1, reachable + usize::from(voter.is_reachable)));
        let needed = quorum(voters);
        if voters > 0 && reachable >= needed { Ok(()) } else { Err(QuorumLoss { voters, reachable, needed }) }
    }

    /// Returns a member, or `None` if there is no member with this id.
    #[must_use]
    pub fn member(&self, id: u64) -> Option<&MemberView> {
        self.members.iter().find(|member| member.id == id)
    }
}

/// Error: a voter cannot be removed, because the remaining voters would have no quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("keep a quorum: {}", self.explanation())]
pub struct QuorumLoss {
    /// Number of remaining voters.
    pub voters: usize,
    /// Number of remaining voters that have answered recently.
    pub reachable: usize,
    /// Number of voters that form a quorum.
    pub needed: usize,
}

impl QuorumLoss {
    fn explanation(&self) -> String {
        let Self { voters, reachable, needed } = self;
        if *voters == 0 {
            return "it is the last manager of the swarm; make another node a manager first, with `skep node promote`"
                .to_owned();
        }
        let are = if *reachable == 1 { "is" } else { "are" };
        format!(
            "without it {voters} of the managers remain, of which {needed} must be reachable and only {reachable} {are}; start the others \
             again or remove them first"
        )
    }
}

/// Returns the size of a quorum in a group with this number of voters.
#[must_use]
pub fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(members: &[(u64, bool, bool)]) -> Group {
        let view = |&(id, is_voter, is_reachable): &(u64, bool, bool)| MemberView {
            id,
            is_voter,
            matched: 0,
            is_reachable,
            newest_level: None,
        };
        Group { members: members.iter().map(view).collect(), ..Group::default() }
    }

    #[test]
    fn voter_can_be_removed_only_if_a_quorum_remains() {
        let three = group(&[(1, true, true), (2, true, true), (3, true, false)]);
        assert_eq!(three.can_lose(3), Ok(()), "a dead voter can always be removed");
        let loss = three.can_lose(2).unwrap_err();
        assert_eq!(loss, QuorumLoss { voters: 2, reachable: 1, needed: 2 });
        assert!(
            loss.to_string().contains("2 of the managers remain, of which 2 must be reachable and only 1 is"),
            "{loss}"
        );
        assert!(group(&[(1, true, true)]).can_lose(1).is_err(), "the last voter can never be removed");
        assert_eq!(group(&[(1, true, true), (2, true, true)]).can_lose(2), Ok(()));
        assert_eq!(group(&[(1, true, true), (2, false, false)]).can_lose(2), Ok(()), "a learner can always be removed");
    }
}

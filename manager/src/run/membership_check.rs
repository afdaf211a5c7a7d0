//! Detects whether this manager was removed from the Raft group. Raft does not notify a removed
//! member: the others simply stop sending messages to it. So whenever a manager has no leader or is
//! not a voter, it asks the other managers whether it is still a member. The question names the
//! Raft id, because the same node may have rejoined the group under a new Raft id in the meantime.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use skep_common::delay::DoublingDelay;
use skep_proto::model::ClusterEpoch;
use skep_proto::pb;
use skep_proto::pb::membership_client::MembershipClient;
use tokio::time::timeout;
use tonic::Status;

use super::manager::Manager;
use super::manager_client::ManagerClient;
use skep_manager_state::group::Group;
use skep_manager_state::limits::CLAIM_MANAGERS_MAX;
use skep_manager_state::store::EpochClaim;
use skep_manager_state::sys::Consensus as _;

/// How long a manager stays without a leader, or stays a learner, before it asks whether it is
/// still a member. This is long enough for several elections. The wait doubles after each attempt,
/// because the other managers may have no leader either.
const LEADERLESS_TIME: DoublingDelay = DoublingDelay { first: Duration::from_secs(2), max: Duration::from_secs(24) };

/// Time limit for one manager to answer. That manager may first have to wait for a leader.
const ASK_TIME_MAX: Duration = Duration::from_secs(5);

const CLAIM_PAUSE: Duration = Duration::from_secs(1);

impl Manager {
    /// Asks the leader whether this node should stop being a manager. Returns false if no manager
    /// answers in time. The future does not borrow the manager, so the manager can shut down in the
    /// meantime.
    pub fn must_leave(&self) -> impl Future<Output = bool> + Send + use<> {
        let client = self.client();
        async move { timeout(ASK_TIME_MAX, client.must_leave()).await.unwrap_or(false) }
    }
}

impl ManagerClient {
    async fn must_leave(&self) -> bool {
        for address in self.addresses() {
            match self.ask_for_membership(&address).await {
                Ok(reply) => return reply.must_leave,
                Err(status) => {
                    tracing::debug!(address, %status, "the manager at this address does not know whether the node must leave")
                }
            }
        }
        false
    }

    /// Periodically checks this manager's Raft membership, until the manager is removed or Raft
    /// stops.
    pub(super) async fn check_membership(self) {
        let (mut group, own) = (self.raft.group(), self.raft.own_id());
        let mut wait = LEADERLESS_TIME.first;
        while group.wait_for(|group| !notices_removal(group, own)).await.is_ok() {
            let led = group.wait_for(|group| notices_removal(group, own));
            match timeout(wait, led).await.map(|led| led.is_ok()) {
                Ok(true) => wait = LEADERLESS_TIME.first,
                Ok(false) => return,
                Err(_) if self.was_removed().await => return,
                Err(_) => wait = LEADERLESS_TIME.after(wait),
            }
        }
    }

    /// Verifies reports from other nodes that the cluster has a later epoch. A node may be
    /// malicious, so a manager of that epoch must confirm the report.
    pub(super) async fn check_epoch_claims(self) {
        let mut claims = self.store.watch_unproven_epoch();
        while claims.changed().await.is_ok() {
            let Some((epoch, addresses)) = claims.borrow_and_update().clone() else { continue };
            for address in addresses.iter().take(CLAIM_MANAGERS_MAX) {
                match timeout(ASK_TIME_MAX, self.ask_for_epoch(address)).await {
                    Ok(Ok(claim)) if self.store.accept_epoch_claim(claim.clone()) => return,
                    answer => {
                        tracing::debug!(
                            address,
                            ?answer,
                            ?epoch,
                            "the manager at this address does not confirm the later epoch"
                        )
                    }
                }
            }
            tokio::time::sleep(CLAIM_PAUSE).await;
        }
    }

    /// Asks the manager at this address for its epoch.
    async fn ask_for_epoch(&self, address: &str) -> Result<EpochClaim, Status> {
        let epoch = self.store.epoch().map(|epoch| epoch.0);
        let request = pb::RaftProbeRequest { epoch, ..pb::RaftProbeRequest::default() };
        let reply = MembershipClient::new(self.dial(address).await?).probe(request).await?.into_inner();
        let (epoch, managers) = (ClusterEpoch(reply.epoch.unwrap_or_default()), vec![address.to_owned()]);
        Ok(EpochClaim { epoch, managers, proof: reply.proof })
    }

    /// Asks the other managers whether this manager was removed or belongs to an earlier epoch. One
    /// confirmation with a signed proof is enough, even if other answers disagree. Answers without
    /// a proof are ignored, because they could come from a removed manager that still has its old
    /// certificate.
    pub(super) async fn was_removed(&self) -> bool {
        let addresses = self.other_addresses();
        // Ask all managers at the same time, because some addresses may be outdated.
        let ask =
            |address: String| async move { (timeout(ASK_TIME_MAX, self.ask_for_membership(&address)).await, address) };
        let mut answers: FuturesUnordered<_> = addresses.into_iter().map(ask).collect();
        while let Some((answer, address)) = answers.next().await {
            if self.store.watch_retired().borrow().is_some() {
                return true;
            }
            match answer {
                Ok(Ok(reply)) if self.retire_if_proven(&reply, &address) => return true,
                Ok(Err(status)) => {
                    tracing::debug!(address, %status, "the manager at this address does not know whether this one was removed")
                }
                _ => {}
            }
        }
        false
    }

    /// Stops this Raft member permanently if the reply proves that it was removed or belongs to an
    /// earlier epoch. Returns whether the member was stopped.
    fn retire_if_proven(&self, reply: &pb::RaftMembershipReply, address: &str) -> bool {
        let (store, proof) = (&self.store, reply.proof.clone());
        let is_proven = match interpret(store.epoch(), reply) {
            MembershipAnswer::Gone => store.accept_removal(self.node, self.raft.own_id(), &proof),
            MembershipAnswer::Later(epoch) => {
                store.accept_epoch_claim(EpochClaim { epoch, managers: vec![address.to_owned()], proof })
            }
            MembershipAnswer::Stays | MembershipAnswer::Unknown => return false,
        };
        if !is_proven {
            tracing::warn!(address, "ignored an answer that this manager was removed: it has no valid proof");
        }
        is_proven
    }

    async fn ask_for_membership(&self, address: &str) -> Result<pb::RaftMembershipReply, Status> {
        let epoch = self.store.epoch().map(|epoch| epoch.0);
        let request = pb::RaftMembershipRequest { raft_id: self.raft.own_id(), epoch, managers: self.addresses() };
        Ok(MembershipClient::new(self.dial(address).await?).get_raft_membership(request).await?.into_inner())
    }
}

/// Returns whether this member would notice its own removal from the Raft group. A voter that has a
/// leader would notice, because the heartbeats stop and the voter then forgets the leader. A
/// learner would not notice: a member forgets its leader when it starts an election, and a learner
/// never starts one.
fn notices_removal(group: &Group, own: u64) -> bool {
    group.leadership.leader.is_some() && group.member(own).is_some_and(|member| member.is_voter)
}

/// The meaning of an answer about this manager's membership.
#[derive(Debug, PartialEq, Eq)]
enum MembershipAnswer {
    Stays,
    /// This manager was removed from the Raft group.
    Gone,
    /// The cluster has a later epoch.
    Later(ClusterEpoch),
    /// The answer comes from an earlier epoch and is ignored.
    Unknown,
}

fn interpret(ours: Option<ClusterEpoch>, reply: &pb::RaftMembershipReply) -> MembershipAnswer {
    let theirs = reply.epoch.map(ClusterEpoch);
    match (ours, theirs) {
        (Some(ours), Some(epoch)) if epoch > ours => MembershipAnswer::Later(epoch),
        (Some(ours), theirs) if theirs != Some(ours) => MembershipAnswer::Unknown,
        _ if reply.is_removed => MembershipAnswer::Gone,
        _ => MembershipAnswer::Stays,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_manager_state::group::{Leadership, MemberView};

    #[test]
    fn only_a_voter_with_a_leader_can_detect_its_own_removal() {
        let member = |is_voter| MemberView { id: 1, is_voter, matched: 0, is_reachable: true, newest_level: None };
        let group = |leader, members| {
            let leadership = Leadership { leader, ..Leadership::default() };
            Group { leadership, committed: 0, members }
        };
        for (leader, members, expected) in [
            (Some(2), vec![member(true)], true),
            (Some(2), vec![member(false)], false),
            (Some(2), vec![], false),
            (None, vec![member(true)], false),
        ] {
            assert_eq!(notices_removal(&group(leader, members), 1), expected);
        }
    }

    #[test]
    fn removal_notice_from_an_older_epoch_is_ignored() {
        let reply =
            |is_removed, epoch| pb::RaftMembershipReply { is_removed, must_leave: false, epoch, proof: String::new() };
        for (ours, is_removed, theirs, expected) in [
            (Some(5), false, Some(5), MembershipAnswer::Stays),
            (Some(5), true, Some(5), MembershipAnswer::Gone),
            (Some(5), true, Some(4), MembershipAnswer::Unknown),
            (Some(5), true, None, MembershipAnswer::Unknown),
            (Some(5), true, Some(6), MembershipAnswer::Later(ClusterEpoch(6))),
            (Some(5), false, Some(6), MembershipAnswer::Later(ClusterEpoch(6))),
            (None, true, Some(6), MembershipAnswer::Gone),
            (None, false, Some(6), MembershipAnswer::Stays),
        ] {
            assert_eq!(
                interpret(ours.map(ClusterEpoch), &reply(is_removed, theirs)),
                expected,
                "{ours:?} {is_removed} {theirs:?}"
            );
        }
    }
}

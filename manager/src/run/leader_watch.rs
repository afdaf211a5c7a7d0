//! Tells the other parts of the manager which Raft member is the leader and which members are
//! reachable.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use skep_manager_state::group::{Group, Leadership};

/// Publishes the leader and the reachable members until Raft stops.
///
/// After a follower loses its leader, the follower reports no reachable members until
/// `election_time` has passed. It needs this time to find out which members answer its vote
/// requests. A leader that steps down reports the reachable members at once, because it has
/// contacted all members recently.
pub(super) async fn watch_leader(
    (mut leadership, mut group): (watch::Receiver<Leadership>, watch::Receiver<Group>),
    leader_sender: watch::Sender<Option<u64>>,
    reachable_sender: watch::Sender<BTreeSet<u64>>,
    election_time: Duration,
) {
    let mut complete_at = Some(Instant::now() + election_time);
    let mut led = false;
    loop {
        let Leadership { leader, is_leader, .. } = *leadership.borrow_and_update();
        leader_sender.send_if_modified(|current| std::mem::replace(current, leader) != leader);
        let members = group.borrow_and_update().members.clone();
        let grace = if led { Duration::ZERO } else { election_time };
        complete_at = leader.is_none().then(|| complete_at.unwrap_or_else(|| Instant::now() + grace));
        led = is_leader;
        let is_known = complete_at.is_none_or(|at| at <= Instant::now());
        let reachable =
            members.iter().filter(|member| is_known && member.is_reachable).map(|member| member.id).collect();
        reachable_sender.send_if_modified(|current| {
            *current != reachable && {
                *current = reachable;
                true
            }
        });
        let changed = tokio::select! {
            changed = leadership.changed() => changed,
            changed = group.changed() => changed,
            () = sleep_until(complete_at.unwrap_or_else(Instant::now)), if !is_known => Ok(()),
        };
        if changed.is_err() {
            leader_sender.send_replace(None);
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_manager_state::group::MemberView;

    const LONG: Duration = Duration::from_secs(3600);

    fn group(reachable: &[u64]) -> Group {
        let member = |id| MemberView {
            id,
            is_voter: true,
            matched: 0,
            is_reachable: reachable.contains(&id),
            newest_level: None,
        };
        Group { members: (1..=3).map(member).collect(), ..Group::default() }
    }

    fn led_by(leader: Option<u64>) -> Leadership {
        Leadership { leader, is_leader: leader == Some(1), ..Leadership::default() }
    }

    /// Simulates member 1 receiving a message from member 2 and then losing its leader. Returns the
    /// members that member 1 reports as reachable afterwards.
    async fn reachable_after(leader: u64, election_time: Duration) -> BTreeSet<u64> {
        let (lead_in, leadership) = watch::channel(led_by(Some(leader)));
        let (group_in, groups) = watch::channel(group(&[1, 2]));
        let ((leader_sender, mut led), (reachable_sender, reachable)) =
            (watch::channel(None), watch::channel(BTreeSet::new()));
        let watching = watch_leader((leadership, groups), leader_sender, reachable_sender, election_time);
        let losing = async {
            led.wait_for(|led| *led == Some(leader)).await.unwrap();
            group_in.send_replace(group(&[1]));
            lead_in.send_replace(led_by(None));
            // Both changes were sent while `watch_leader` was not running, so it sees them
            // together.
            drop((lead_in, group_in));
        };
        tokio::join!(watching, losing);
        reachable.borrow().clone()
    }

    #[tokio::test]
    async fn follower_waits_before_reporting_which_members_are_reachable() {
        assert_eq!(reachable_after(2, LONG).await, BTreeSet::new());
        assert_eq!(reachable_after(2, Duration::ZERO).await, BTreeSet::from([1]));
        assert_eq!(reachable_after(1, LONG).await, BTreeSet::from([1]), "a former leader knows its reachable members");
    }
}

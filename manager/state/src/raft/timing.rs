//! The timing of a member: heartbeats, election timeouts, and the leadership transfer when the
//! leader's disk is slow.
//!
//! Each voter has a different election timeout, so that the first election usually succeeds. An
//! election fails if the other voters have heard from the leader recently, or if two candidates
//! split the votes. After a failed election, the group must wait for another timeout. So a voter
//! waits a little longer than the base timeout, plus its own offset. The voter with the lowest id
//! has the smallest offset, and usually wins before the next voter times out. Two voters can still
//! get the same offset if their member lists differ, so a small random jitter is added too.
//!
//! A slow disk delays all changes and also the leader's heartbeats. So a leader with a slow disk
//! transfers leadership to another member.

use std::time::Duration;

use raft::Config;

/// The election timeouts of two consecutive voters differ by the base timeout divided by this
/// number. For a base timeout of one second, the difference is 80 ms. That is enough time for a
/// typical disk to store a vote. In a group of seven voters, the longest timeout is then 1.5
/// seconds.
const VOTER_OFFSETS: usize = 12;

/// Returns the configuration for the `raft` crate. `heartbeat_tick` is the heartbeat interval in
/// ticks. A follower starts an election after it has missed `heartbeats` heartbeats.
pub(super) fn config(raft_id: u64, heartbeat_tick: usize, heartbeats: usize) -> Config {
    Config {
        id: raft_id,
        heartbeat_tick,
        election_tick: heartbeats * heartbeat_tick,
        check_quorum: true,
        pre_vote: true,
        // Maximum size of a message to a follower. This size is enough for a few thousand task
        // placements. A larger message would delay the following messages.
        max_size_per_msg: 256 << 10,
        max_inflight_msgs: 256,
        // Maximum size of the committed entries that are applied together. While these entries are
        // being applied, there are two copies of them in memory.
        max_committed_size_per_ready: 16 << 20,
        ..Config::default()
    }
}

/// Returns how many ticks a member waits without a leader before it starts an election. `election`
/// is the base timeout in ticks. `voters_before` is the number of voters with a lower id. `random`
/// is a random number for the jitter.
pub(super) fn election_timeout(election: usize, voters_before: usize, random: u128) -> usize {
    let voter_offset = (election / VOTER_OFFSETS).max(1);
    let jitter_max = u128::try_from((voter_offset / 2).max(1)).unwrap_or(1);
    election + 1 + voters_before * voter_offset + usize::try_from(random % jitter_max).unwrap_or(0)
}

/// A write is slow if it takes longer than the election timeout divided by this number.
const SLOW_WRITE_SHARE: u32 = 4;

/// The leader transfers leadership after this many slow writes in a row. A single slow write is not
/// enough: it is normal on a busy machine, and the next leader may use the same machine or disk.
const SLOW_WRITES_MAX: u32 = 3;

/// Minimum time between two leadership transfers that are caused by a slow disk. If this member is
/// elected again within this time, it stays leader, because a slow leader is better than none.
const HAND_OVER_INTERVAL: Duration = Duration::from_secs(60);

/// Counts slow writes, and stores when the leader may transfer leadership again. All times come
/// from a monotonic clock.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SlowWriteCounter {
    slow_writes: u32,
    next_hand_over: Duration,
}

impl SlowWriteCounter {
    /// Returns whether the leader should transfer leadership after a write. `took` is the duration
    /// of the write, or zero if nothing was written.
    pub(super) fn must_hand_over(&mut self, took: Duration, election: Duration, now: Duration) -> bool {
        if took.is_zero() {
            return false;
        }
        self.slow_writes = if took > election / SLOW_WRITE_SHARE { self.slow_writes.saturating_add(1) } else { 0 };
        let must_hand_over = self.slow_writes >= SLOW_WRITES_MAX && now >= self.next_hand_over;
        if must_hand_over {
            (self.slow_writes, self.next_hand_over) = (0, now + HAND_OVER_INTERVAL);
        }
        must_hand_over
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_have_different_election_timeouts() {
        for election in [1, 2, 10, 50, 3_000] {
            let times: Vec<_> = (0..7)
                .flat_map(|voters_before| [0, u128::MAX].map(|any| election_timeout(election, voters_before, any)))
                .collect();
            assert!(times[0] > election, "{times:?}");
            assert!(
                times.chunks(2).zip(times[2..].chunks(2)).all(|(one, next)| one.iter().max() < next.iter().min()),
                "{times:?}"
            );
        }
        let last = election_timeout(50, 6, u128::MAX);
        assert!(last <= 50 + 50 / 2 + 2, "timeout of the last of seven managers: {last}");
    }

    #[test]
    fn leader_transfers_leadership_after_three_consecutive_slow_writes() {
        let (mut counter, election) = (SlowWriteCounter::default(), Duration::from_millis(1_000));
        let mut wrote =
            |took, at| counter.must_hand_over(Duration::from_millis(took), election, Duration::from_secs(at));
        let writes = [(251, 0), (9_000, 0), (250, 0), (251, 0), (0, 0), (251, 0)];
        assert!(!writes.map(|(took, at)| wrote(took, at)).contains(&true), "a fast write resets the count");
        assert!(wrote(251, 0));
        assert!(![9_000, 9_000, 9_000, 9_000].map(|took| wrote(took, 59)).contains(&true));
        assert!(wrote(251, 60));
    }
}

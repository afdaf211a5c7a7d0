//! Tests of members whose disk has lost acknowledged entries because an older copy of the disk was
//! restored.

use super::*;

impl Group {
    /// Kills a member and starts it again with an older copy of its disk.
    fn restore_old_disk(&mut self, id: u64, copy: MemoryDisk) {
        self.kill(id);
        self.disks.insert(id, copy);
        self.start(id);
    }

    /// Returns a copy of a member's disk.
    fn copy_disk(&mut self, id: u64) -> MemoryDisk {
        self.kill(id);
        let copy = self.disks[&id].clone();
        self.start(id);
        copy
    }

    fn followers(&mut self) -> Vec<u64> {
        let leader = self.leader();
        [1, 2, 3].into_iter().filter(|id| *id != leader).collect()
    }
}

#[test]
fn follower_with_an_outdated_log_receives_the_lost_entries() {
    for seed in 0..20 {
        let mut group = Group::of(3, 2_000 + seed);
        group.write(100);
        group.until_all_have(100);
        let victim = group.followers()[0];
        let copy = group.copy_disk(victim);
        for number in 101..110 {
            group.write(number);
        }
        group.until_all_have(109);
        let leader = group.leader();
        if leader == victim {
            continue;
        }
        group.restore_old_disk(victim, copy);
        group.until_all_have(109);
        assert_eq!(group.leader(), leader, "the leader does not change");
        group.write(200);
        group.until_all_have(200);
    }
}

#[test]
fn former_leader_with_an_outdated_log_receives_the_lost_entries() {
    let mut group = Group::of(3, 11);
    let old = group.leader();
    let copy = group.copy_disk(old);
    for number in 100..120 {
        group.write(number);
    }
    group.until_all_have(119);
    group.restore_old_disk(old, copy);
    group.until_all_have(119);
    group.write(200);
    group.until_all_have(200);
}

/// In a group of three, one member never received an acknowledged entry, and a second member has
/// lost it. Together they have a quorum, but they must not elect a leader.
#[test]
fn member_that_lost_entries_does_not_vote_for_an_outdated_candidate() {
    let mut group = Group::of(3, 12);
    group.write(100);
    group.until_all_have(100);
    let (leader, others) = (group.leader(), group.followers());
    let (victim, behind) = (others[0], others[1]);
    let copy = group.copy_disk(victim);
    assert_eq!(group.leader(), leader);
    group.kill(behind);
    group.write(101);
    group.until_all_have(101);
    // The member `victim` learns that it has lost entries. The leader dies before it can send these
    // entries again.
    group.restore_old_disk(victim, copy);
    let mut rounds = 0..TIMEOUT_TICKS;
    while !group.members.get_mut(&victim).unwrap().take_log_loss() {
        rounds.next().expect("the leader reports the lost entries");
        group.round_with(|packet| !packet.has_entries());
    }
    group.kill(leader);
    group.start(behind);
    for _ in 0..TIMEOUT_TICKS {
        group.round();
        assert!(
            group.members.values().all(|member| !member.group().leadership.is_leader),
            "a leader without write 101 was elected"
        );
    }
    group.start(leader);
    group.write(102);
    group.until_all_have(102);
    assert!(group.stores.values().all(|store| has(store, 101)));
}

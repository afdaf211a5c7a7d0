//! Tests of Raft groups in which messages are reordered or lost, and members crash during writes.

use std::assert_matches;
use std::collections::BTreeMap;

use futures_util::FutureExt;
use skep_proto::model::{FeatureLevel, Moment, NodeId, Seed};
use tokio::sync::{mpsc, oneshot};

mod feature_level;
mod log_loss;

use super::*;
use crate::feature::NEWEST;
use crate::fixture::records::{node, transaction};
use crate::group::MemberChange;
use crate::store::{Change, Proposal, ProposeError, Store, Transaction, TransactionResult};

/// Maximum number of ticks to wait for an expected state: about 20 election timeouts.
const TIMEOUT_TICKS: usize = 1_000;

struct Group {
    members: BTreeMap<u64, MemoryMember>,
    stores: BTreeMap<u64, Store>,
    disks: BTreeMap<u64, MemoryDisk>,
    /// Messages that are not delivered yet.
    packets: Vec<RaftPacket>,
    /// Connections that lose all messages, as pairs of sender and receiver.
    cut: Vec<(u64, u64)>,
    /// Members that run an old version of Skep, and the newest feature level that each of them
    /// supports.
    old_versions: BTreeMap<u64, FeatureLevel>,
    seed: Seed,
    queues: Vec<mpsc::Receiver<Proposal>>,
    /// Leader of each term. Two leaders in the same term are an error.
    leaders: BTreeMap<u64, u64>,
}

impl Group {
    fn new(seed: u128) -> Self {
        let mut group = Self {
            members: BTreeMap::new(),
            stores: BTreeMap::new(),
            disks: BTreeMap::new(),
            packets: Vec::new(),
            cut: Vec::new(),
            old_versions: BTreeMap::new(),
            seed: Seed::new(seed),
            queues: Vec::new(),
            leaders: BTreeMap::new(),
        };
        group.disks.insert(1, MemoryDisk::new_founder(1));
        group.start(1);
        group
    }

    /// Creates a group of `count` voters.
    fn of(count: u64, seed: u128) -> Self {
        let mut group = Self::new(seed);
        for id in 2..=count {
            group.join(id);
        }
        group
    }

    fn start(&mut self, id: u64) {
        let newest_level = self.old_versions.get(&id).copied().unwrap_or(NEWEST);
        let (store, queue) = Store::with_newest_level(newest_level);
        self.queues.push(queue);
        let disk = self.disks.remove(&id).expect("it has a disk");
        self.members.insert(id, MemoryMember::start(disk, store.clone(), Seed::new(self.seed.draw())));
        self.stores.insert(id, store);
        self.drive(id, None);
    }

    fn kill(&mut self, id: u64) {
        let member = self.members.remove(&id).expect("it runs");
        self.disks.insert(id, member.into_disk());
        self.packets.retain(|packet| packet.to != id);
    }

    fn join(&mut self, id: u64) {
        self.disks.insert(id, MemoryDisk::new_joiner(id));
        self.start(id);
        self.change(MemberChange::AddLearner(id));
        self.change(MemberChange::Promote(id));
    }

    fn change(&mut self, change: MemberChange) {
        for _ in 0..TIMEOUT_TICKS {
            let leader = self.leader();
            let mut answer = self.members.get_mut(&leader).unwrap().change(change);
            self.drive(leader, None);
            for _ in 0..50 {
                self.round();
                if let Ok(Ok(())) = answer.try_recv() {
                    return;
                }
            }
        }
        panic!("{change:?} was not applied");
    }

    fn drive(&mut self, id: u64, crash: Option<CrashPoint>) {
        let Some(member) = self.members.get_mut(&id) else { return };
        let (out, stopped) = member.drive(crash);
        self.packets.extend(out);
        let leadership = member.group().leadership;
        if stopped.is_some() {
            return self.kill(id);
        }
        if leadership.is_leader {
            let before = self.leaders.insert(leadership.term, id);
            assert!(before.is_none_or(|before| before == id), "two leaders in term {}", leadership.term);
        }
    }

    /// Delivers all messages in random order, and then advances the time of each member by one
    /// tick.
    fn round(&mut self) {
        self.round_with(|_| true);
    }

    /// Like [`Group::round`], but drops all messages that do not pass the filter.
    fn round_with(&mut self, is_delivered: impl Fn(&RaftPacket) -> bool) {
        self.deliver_all(is_delivered);
        let ids: Vec<u64> = self.members.keys().copied().collect();
        for id in ids {
            self.members.get_mut(&id).unwrap().tick();
            self.drive(id, None);
        }
    }

    fn deliver_all(&mut self, is_delivered: impl Fn(&RaftPacket) -> bool) {
        for _ in 0..3 {
            let mut packets = std::mem::take(&mut self.packets);
            while !packets.is_empty() {
                let chosen = usize::try_from(self.seed.draw() % packets.len() as u128).unwrap();
                let packet = packets.swap_remove(chosen);
                if is_delivered(&packet) {
                    self.deliver(packet);
                }
            }
        }
    }

    fn deliver(&mut self, packet: RaftPacket) {
        let (from, to, has_snapshot) = (packet.from, packet.to, packet.has_snapshot());
        let arrives = self.members.contains_key(&to) && !self.cut.contains(&(from, to));
        if arrives {
            let out = self.members.get_mut(&to).unwrap().step(packet);
            self.packets.extend(out);
            self.drive(to, None);
        }
        if has_snapshot && let Some(sender) = self.members.get_mut(&from) {
            sender.snapshot_sent(to, arrives);
            self.drive(from, None);
        }
    }

    fn leader(&mut self) -> u64 {
        for _ in 0..TIMEOUT_TICKS {
            let newest = self.members.values().filter(|m| m.group().leadership.is_leader);
            if let Some(leader) = newest.max_by_key(|m| m.group().leadership.term) {
                return leader.raft_id();
            }
            self.round();
        }
        panic!("no member became leader");
    }

    fn submit(&mut self, id: u64, number: Option<u128>, term: Option<u64>) -> oneshot::Receiver<Answer> {
        let answer = self.propose(id, number, term);
        self.drive(id, None);
        answer
    }

    /// Queues a proposal on the member without processing it, so that later proposals share its log
    /// entry.
    fn propose(
        &mut self,
        id: u64,
        numbers: impl IntoIterator<Item = u128>,
        term: Option<u64>,
    ) -> oneshot::Receiver<Answer> {
        let put = |number| transaction(Moment(1).0, vec![Change::PutNode(Box::new(node(number)))]);
        self.propose_all(id, numbers.into_iter().map(put).collect(), term)
    }

    fn propose_all(&mut self, id: u64, transactions: Vec<Transaction>, term: Option<u64>) -> oneshot::Receiver<Answer> {
        let (reply, answer) = oneshot::channel();
        let proposal = Proposal { transactions, awaits_writes: false, term, reply };
        self.members.get_mut(&id).unwrap().propose(proposal);
        answer
    }

    /// Repeats a write until it is acknowledged.
    fn write(&mut self, number: u128) {
        for _ in 0..TIMEOUT_TICKS {
            let leader = self.leader();
            let mut answer = self.submit(leader, Some(number), None);
            for _ in 0..100 {
                self.round();
                match answer.try_recv() {
                    Ok(Ok(_)) => return,
                    Ok(Err(_)) => break,
                    Err(_) => {}
                }
            }
        }
        panic!("write {number} was not acknowledged");
    }

    fn until_all_have(&mut self, number: u128) {
        for _ in 0..TIMEOUT_TICKS {
            if self.stores.iter().all(|(id, s)| !self.members.contains_key(id) || has(s, number)) {
                return;
            }
            self.round();
        }
        panic!("write {number} did not reach all members");
    }
}

type Answer = Result<Vec<TransactionResult>, ProposeError>;

fn has(store: &Store, number: u128) -> bool {
    store.read().node(NodeId::new(number)).is_some()
}

#[test]
fn queued_proposals_are_combined_into_one_log_entry() {
    let mut group = Group::of(3, 5);
    let leader = group.leader();
    let term = group.members[&leader].group().leadership.term;
    let mut answers = [
        group.propose(leader, [100, 101], None),
        group.propose(leader, [102], Some(term - 1)),
        group.propose(leader, [100], Some(term)),
        group.propose(leader, [103], None),
    ];
    group.drive(leader, None);
    group.until_all_have(103);
    let [both, stale, twice, last] = answers.each_mut().map(|answer| answer.try_recv().unwrap());
    let (both, last) = (both.unwrap(), last.unwrap());
    assert!(both.len() == 2 && both.iter().all(|one| one == &last[0]), "all share one index: {both:?}, {last:?}");
    assert!(matches!(twice.unwrap()[..], [Err(_)]), "the node exists already");
    assert_eq!(stale, Err(ProposeError::NotLeader), "the proposal names an earlier term");
    assert!(group.stores.values().all(|store| !has(store, 102)));
}

#[test]
fn remaining_members_elect_a_new_leader() {
    let mut group = Group::of(3, 1);
    group.write(100);
    group.until_all_have(100);
    let leader = group.leader();
    let seen = group.members[&leader].group();
    assert_eq!(seen.voters().count(), 3);
    group.kill(leader);
    group.write(101);
    group.until_all_have(101);
}

#[test]
fn acknowledged_writes_survive_the_loss_of_the_leader() {
    let mut group = Group::of(3, 2);
    for number in 100..110 {
        group.write(number);
        let leader = group.leader();
        group.kill(leader);
        group.write(number + 1_000);
        group.start(leader);
    }
    for number in (100..110).flat_map(|number| [number, number + 1_000]) {
        group.until_all_have(number);
    }
}

#[test]
fn member_that_missed_many_entries_receives_a_snapshot() {
    let mut group = Group::of(3, 3);
    let leader = group.leader();
    let behind = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();
    group.kill(behind);
    for number in 100..200 {
        group.write(number);
    }
    let leader = group.leader();
    let member = group.members.get_mut(&leader).unwrap();
    member.snapshot();
    // Restart the leader, so that it has no entries from before the snapshot in memory.
    group.kill(leader);
    group.start(leader);
    group.start(behind);
    group.until_all_have(199);
    assert_eq!(group.stores[&behind].read().nodes().count(), 100);
}

#[test]
fn isolated_leader_does_not_acknowledge_writes() {
    let mut group = Group::of(3, 4);
    let old = group.leader();
    for other in [1, 2, 3].into_iter().filter(|id| *id != old) {
        group.cut.extend([(old, other), (other, old)]);
    }
    let mut lost = group.submit(old, Some(500), None);
    let mut read = group.submit(old, None, None);
    for _ in 0..TIMEOUT_TICKS {
        group.round();
    }
    assert!(matches!(lost.try_recv(), Ok(Err(ProposeError::NotLeader))), "the leader notices that it has no followers");
    assert!(matches!(read.try_recv(), Ok(Err(ProposeError::NotLeader))), "the leader answers no reads");
    group.write(501);
    group.cut.clear();
    group.until_all_have(501);
    assert!(group.stores.values().all(|store| !has(store, 500)), "an unacknowledged write may be lost");
    assert_ne!(group.leader(), old);
}

#[test]
fn read_request_waits_until_leadership_is_confirmed() {
    let mut group = Group::of(3, 5);
    let leader = group.leader();
    let mut read = group.submit(leader, None, None);
    assert!(read.try_recv().is_err(), "leadership is not confirmed yet");
    let term = group.members[&leader].group().leadership.term;
    let mut stale = group.submit(leader, Some(700), Some(term - 1));
    assert_eq!(stale.try_recv(), Ok(Err(ProposeError::NotLeader)));
    let mut good = group.submit(leader, Some(701), Some(term));
    (0..20).for_each(|_| group.round());
    assert_eq!(read.try_recv(), Ok(Ok(Vec::new())));
    assert_matches!(good.try_recv(), Ok(Ok(_)));
}

#[test]
fn read_request_waits_for_pending_writes_without_adding_a_log_entry() {
    let mut group = Group::of(3, 5);
    let leader = group.leader();
    for write in [Some(700), None] {
        let committed = group.members[&leader].group().committed;
        let _write = write.map(|number| group.propose(leader, [number], None));
        let (reply, mut settled) = oneshot::channel();
        let read = Proposal { transactions: Vec::new(), awaits_writes: true, term: None, reply };
        group.members.get_mut(&leader).unwrap().propose(read);
        group.drive(leader, None);
        assert!(settled.try_recv().is_err(), "no other member has the entry yet");
        let answer = (0..20).find_map(|_| {
            group.round();
            settled.try_recv().ok()
        });
        assert_eq!(answer, Some(Ok(Vec::new())));
        assert!(has(&group.stores[&leader], 700));
        assert_eq!(group.members[&leader].group().committed - committed, u64::from(write.is_some()));
    }
}

#[test]
fn single_member_needs_no_confirmation_for_a_read() {
    let mut group = Group::new(10);
    let at_once = |group: &Group, id: u64| group.stores[&id].barrier().now_or_never().is_some();
    assert!(at_once(&group, 1), "no other member can have acknowledged a write");
    group.join(2);
    let leader = group.leader();
    assert!(!at_once(&group, 1) && !at_once(&group, 2), "the other member may lead by now");
    group.change(MemberChange::Remove(3 - leader));
    group.write(100);
    assert!(at_once(&group, leader) && !at_once(&group, 3 - leader));
}

#[test]
fn leadership_transfer_takes_only_a_few_messages() {
    let mut group = Group::of(3, 6);
    group.write(100);
    group.until_all_have(100);
    let before = group.leader();
    (0..20).for_each(|_| group.round());
    group.members.get_mut(&before).unwrap().transfer(None);
    group.drive(before, None);
    (0..5).for_each(|_| group.round());
    assert_ne!(group.leader(), before);
}

#[test]
fn broken_connection_to_the_leader_triggers_an_early_election() {
    let mut group = Group::of(3, 7);
    (0..100).for_each(|_| group.round());
    let leader = group.leader();
    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    group.members.get_mut(&others[0]).unwrap().peer_disconnected(leader);
    (0..200).for_each(|_| group.round());
    assert_eq!(group.leader(), leader, "a living leader stays leader");
    group.kill(leader);
    others.iter().for_each(|id| group.members.get_mut(id).unwrap().peer_disconnected(leader));
    let elected = |group: &Group| group.members.values().any(|member| member.group().leadership.is_leader);
    let rounds = (0..TIMEOUT_TICKS)
        .take_while(|_| {
            group.round();
            !elected(&group)
        })
        .count();
    assert!(rounds < 50, "the election took {rounds} ticks, but the timeout is 50");
}

#[test]
fn last_remaining_member_becomes_leader_immediately() {
    let mut group = Group::of(2, 9);
    let last = group.leader();
    group.members.get_mut(&last).unwrap().snapshot();
    group.change(MemberChange::Remove(3 - last));
    group.write(100);
    group.kill(3 - last);
    group.kill(last);
    group.start(last);
    let member = &group.members[&last];
    assert!(member.leadership().is_leader && member.is_alone(), "a single member leads without a tick");
}

#[test]
fn removed_member_steps_down_if_it_wins_an_election() {
    let mut group = Group::of(3, 11);
    group.write(100);
    group.until_all_have(100);
    let before = group.leader();
    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != before).collect();
    let (removed, left) = (others[0], others[1]);
    group.members.get_mut(&before).unwrap().change(MemberChange::Remove(removed));
    group.drive(before, None);
    // Both followers now have the entry in their logs, but do not know that it is committed.
    group.round_with(|packet| packet.from == before);
    let term = group.members[&before].group().leadership.term;
    group.kill(before);
    others.iter().for_each(|id| group.members.get_mut(id).unwrap().peer_disconnected(before));
    // The removed member starts an election first and gets the vote of the other follower.
    while group.members[&left].group().leadership.term == term {
        group.members.get_mut(&removed).unwrap().tick();
        group.drive(removed, None);
        group.deliver_all(|_| true);
    }
    (0..5).for_each(|_| group.round());
    group.start(before);
    group.write(101);
    assert!(has(&group.stores[&left], 101) && !group.members[&removed].leadership().is_leader);
}

#[test]
fn removed_member_does_not_cause_an_election() {
    let mut group = Group::of(3, 8);
    let leader = group.leader();
    let removed = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();
    group.change(MemberChange::Remove(removed));
    let term = group.members[&leader].group().leadership.term;
    (0..TIMEOUT_TICKS).for_each(|_| group.round());
    assert_eq!(group.members[&leader].group().leadership.term, term);
    assert_eq!(group.members[&leader].group().voters().count(), 2);
    group.write(100);
}

fn torn_write(chance: u128) -> TornWrite {
    let number = u64::try_from((chance >> 8) & u128::from(u64::MAX)).unwrap();
    match chance % 4 {
        0 => TornWrite::Nothing,
        1 => TornWrite::All,
        2 => TornWrite::Sectors(number),
        _ => TornWrite::BitFlipped(number % 4_096),
    }
}

/// Injects faults in random order: crashes during writes, torn writes, and broken connections.
#[test]
fn acknowledged_writes_survive_random_faults() {
    for seed in 0..40 {
        let mut group = Group::of(3, 1_000 + seed);
        let mut acknowledged = Vec::new();
        let mut waiting: Vec<(u128, oneshot::Receiver<Answer>)> = Vec::new();
        for step in 0..400u128 {
            let chance = group.seed.draw();
            let id = u64::try_from(chance % 3).unwrap() + 1;
            match (chance >> 8) % 12 {
                0 if group.members.len() == 3 => {
                    let crash = CrashPoint { at_save: 0, torn_write: torn_write(chance >> 16) };
                    drop(group.members.contains_key(&id).then(|| group.submit(id, Some(90_000 + step), None)));
                    group.drive(id, Some(crash));
                }
                1 if group.members.len() == 3 => group.kill(id),
                2 => {
                    let other = u64::try_from((chance >> 24) % 3).unwrap() + 1;
                    group.cut.push((id, other));
                }
                3 => group.cut.clear(),
                4 | 5 => {
                    let dead: Vec<u64> = group.disks.keys().copied().collect();
                    dead.into_iter().for_each(|id| group.start(id));
                }
                6 if group.members.contains_key(&id) => group.members.get_mut(&id).unwrap().snapshot(),
                _ => {
                    let leads = group.members.values().find(|member| member.group().leadership.is_leader);
                    if let Some(leader) = leads.map(MemoryMember::raft_id) {
                        waiting.push((step + 1, group.submit(leader, Some(step + 1), None)));
                    }
                }
            }
            group.round();
            waiting.retain_mut(|(number, answer)| match answer.try_recv() {
                Ok(Ok(_)) => {
                    acknowledged.push(*number);
                    false
                }
                Ok(Err(_)) | Err(oneshot::error::TryRecvError::Closed) => false,
                Err(oneshot::error::TryRecvError::Empty) => true,
            });
        }
        group.cut.clear();
        let dead: Vec<u64> = group.disks.keys().copied().collect();
        dead.into_iter().for_each(|id| group.start(id));
        group.write(80_000);
        group.until_all_have(80_000);
        for number in &acknowledged {
            assert!(group.stores.values().all(|store| has(store, *number)), "seed {seed} lost {number}");
        }
        assert!(acknowledged.len() > 20, "seed {seed}: only {} writes were acknowledged", acknowledged.len());
    }
}

//! Decides which volumes have a standby, and on which node.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_manager_state::feature;
use skep_manager_state::store::{Change, DataClaim, LeaderState, State};
use skep_manager_swarm::data::{DataIdentities, GivenUpCopies};
use skep_manager_swarm::requests::{FreeDisks, check_slots};
use skep_manager_swarm::siblings::ClusterMembers;
use skep_proto::model::backup_policy::CaptureMode;
use skep_proto::model::data_mark::DataId;
use skep_proto::model::reboot::RebootMark;
use skep_proto::model::{Availability, Moment, Node, NodeId, NodeState, Seed, Service, Slot};
use skep_proto::pb;
use skep_proto::pb::backup_record::Record;

use super::StandbyReports;
use super::orders::{is_taken, node_of};
use crate::backups::coverage::{CoveredCopy, covered, groups};
use crate::backups::holders;

/// The node of a standby may be down for this long. The next one then begins to fill within a minute of the loss.
const ABSENCE_MAX: Duration = Duration::from_secs(30);
/// The same during `skep node reboot`.
const REBOOT_TIME_MAX: Duration = Duration::from_secs(10 * 60);

/// A standby that is full for this long leaves for a node with room. A pull of an image may fill a disk for a moment.
const FULL_TIME_MAX: Duration = Duration::from_secs(60);
/// Without such a node, one that has never been whole gives its room back after this time.
const HOPELESS_TIME_MAX: Duration = Duration::from_secs(10 * 60);

/// What the leader knows beside the state.
#[derive(Debug)]
pub struct StandbyFacts<'a> {
    /// The last word of both ends.
    pub reports: &'a StandbyReports,
    /// The space that a new standby may take on each node.
    pub room: FreeDisks,
    /// The time.
    pub now: Moment,
}

impl<'a> StandbyFacts<'a> {
    pub(in crate::backups) fn new(
        state: &State,
        leader: &LeaderState,
        reports: &'a StandbyReports,
        now: Moment,
    ) -> Self {
        let mut room = FreeDisks::of(state, leader);
        for node in state.nodes() {
            room.take(node.id, leader.load.disk(node.id).map_or(0, |disk| disk.backup_reserve_bytes()));
        }
        Self { reports, room, now }
    }
}

/// Why no node can have a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StandbyLack {
    NoNode,
    NoRoom { bytes: u64 },
}

/// Volumes that recover together, and that should have a standby.
pub(super) struct StandbyGroup<'a> {
    pub(super) records: Vec<&'a pb::VolumeBackup>,
    services: Vec<&'a Service>,
    pub(super) primary: NodeId,
}

/// Orders the nodes for a standby. The smallest rank is the best, and each field outweighs those after it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct StandbyRank {
    lacks_room_for_tasks: bool,
    /// After a recovery, the snapshots would need another holder.
    keeps_snapshots: bool,
    /// The volumes of one node get the same node, and another one than their holder.
    spread: Reverse<u128>,
}

/// Returns whether a copy recovers by itself, and its user allows pauses. A global task and a member of a cluster do not.
fn can_have_standby(state: &State, copy: &CoveredCopy<'_>) -> bool {
    let recovers = |claim: &&DataClaim| matches!(claim.slot, Slot::Replica(_)) && !state.is_member(claim);
    copy.policy.mode == CaptureMode::Pause && copy.claims.iter().any(recovers)
}

/// A worker that was down during an upgrade returns with its old version.
fn knows_standbys(node: &Node) -> bool {
    node.description.protocol() >= feature::NEWEST
}

impl<'a> StandbyGroup<'a> {
    pub(super) fn all(state: &'a State, copies: &BTreeMap<DataId, CoveredCopy<'a>>) -> Vec<Self> {
        if state.feature_level() < feature::NEWEST || !copies.values().any(|it| it.policy.is_for_recovery) {
            return Vec::new();
        }
        let of_copies = |copies: Vec<&CoveredCopy<'a>>| {
            let is_asked = copies.iter().any(|it| it.policy.is_for_recovery);
            let records: Vec<_> = copies.iter().filter_map(|it| state.backup_of_data(it.id)).collect();
            let services = copies.iter().flat_map(|it| &it.claims).filter_map(|claim| state.claimant(claim)).collect();
            let primary = node_of(&records.first()?.node)?;
            let is_together = records.iter().all(|it| it.node == records[0].node);
            let is_wanted = is_asked
                && state.node(primary).is_none_or(|node| knows_standbys(node))
                && is_together
                && copies.iter().all(|it| can_have_standby(state, it));
            is_wanted.then_some(Self { records, services, primary })
        };
        groups(state, copies, false).into_iter().filter_map(of_copies).collect()
    }

    /// Returns the standbys that the records have for their present data.
    fn standbys(&self) -> impl Iterator<Item = &'a pb::Standby> {
        self.records.iter().filter_map(|record| record.current_standby())
    }

    fn may_use(&self, node: &Node) -> bool {
        let is_allowed = self.services.iter().all(|service| service.spec.task.placement.allows(node));
        node.id != self.primary && knows_standbys(node) && is_allowed && holders::keeps_backups(node)
    }

    /// Returns the best node with room.
    pub(super) fn choose<'s>(&self, state: &'s State, facts: &StandbyFacts<'_>) -> Result<&'s Node, StandbyLack> {
        let bytes = self.size_bytes(facts.reports);
        let is_full = |node: &Node| {
            self.standbys().any(|it| it.node == node.id.to_bytes() && facts.reports.full_since(&it.id).is_some())
        };
        let mut nodes: Vec<&Node> = state.nodes().map(AsRef::as_ref).collect();
        nodes.retain(|node| node.has_contact() && node.accepts_tasks() && self.may_use(node));
        let lack = if nodes.is_empty() { StandbyLack::NoNode } else { StandbyLack::NoRoom { bytes } };
        nodes.retain(|node| facts.room.shortage(node.id, bytes) == 0 && !is_full(node));
        let ids = BTreeSet::from_iter(self.services.iter().map(|service| service.id));
        let slots = ids.iter().map(|id| (*id, Slot::Replica(1))).collect();
        let rank = |node: &&Node| StandbyRank {
            lacks_room_for_tasks: check_slots(state, node, &slots, &ids).is_err(),
            keeps_snapshots: self.records.iter().any(|record| holders::is_holder(record, node.id)),
            spread: Reverse(node.id.bits() ^ self.primary.bits()),
        };
        nodes.into_iter().min_by_key(rank).ok_or(lack)
    }

    fn size_bytes(&self, reports: &StandbyReports) -> u64 {
        let saved = self.records.iter().filter_map(|it| it.repositories.iter().map(|status| status.size_bytes).max());
        let copied = self.standbys().filter_map(|it| reports.copy(&it.id)).map(|copy| copy.size_bytes);
        copied.fold(saved.fold(0, u64::saturating_add), u64::max)
    }

    /// Returns what must become of the present standby.
    fn verdict(&self, state: &State, standby: &pb::Standby, facts: &StandbyFacts<'_>) -> StandbyVerdict {
        let Some(node) = node_of(&standby.node).and_then(|id| state.node(id)).filter(|it| self.may_use(it)) else {
            return StandbyVerdict::Ends;
        };
        let reboots = RebootMark::is_away(&node.spec);
        let absence_max = if reboots { REBOOT_TIME_MAX } else { ABSENCE_MAX };
        let is_lost = node.status.state == NodeState::Down && facts.now.since(node.status.since) >= absence_max;
        let full_time = facts.reports.full_since(&standby.id).map(|since| facts.now.since(since));
        let is_hopeless = !standby.is_filled && full_time >= Some(HOPELESS_TIME_MAX);
        if node.has_left() || is_hopeless || (node.spec.availability != Availability::Active && !reboots) {
            StandbyVerdict::Ends
        } else if is_lost || full_time >= Some(FULL_TIME_MAX) {
            StandbyVerdict::GivesWay
        } else {
            StandbyVerdict::Stays
        }
    }

    /// Returns the standby that the group should have. `used` has those of the other groups.
    fn next(
        &self,
        state: &State,
        facts: &mut StandbyFacts<'_>,
        used: &BTreeSet<String>,
        seed: &mut Seed,
    ) -> Option<pb::Standby> {
        let present = self.standbys().filter(|it| !used.contains(&it.id)).min_by_key(|it| it.since);
        let verdict = present.map_or(StandbyVerdict::Ends, |it| self.verdict(state, it, facts));
        if verdict == StandbyVerdict::Stays {
            return present.cloned();
        }
        let Ok(node) = self.choose(state, facts) else {
            return present.filter(|_| verdict == StandbyVerdict::GivesWay).cloned();
        };
        facts.room.take(node.id, self.size_bytes(facts.reports));
        Some(pb::Standby {
            id: format!("{:016x}", seed.draw() >> 64),
            node: node.id.to_bytes(),
            node_name: node.description.hostname.clone(),
            since: facts.now.0,
            ..Default::default()
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StandbyVerdict {
    Stays,
    /// It stays only if no other node can have one.
    GivesWay,
    Ends,
}

/// Returns whether the standby of a record may be the newest copy of its data, also if a user has gone on without it.
/// `is_needed` says that services use it.
fn is_last_copy(state: &State, record: &pb::VolumeBackup, is_needed: bool) -> bool {
    let is_away = node_of(&record.node).and_then(|id| state.node(id)).map_or(is_needed, |node| !node.has_contact());
    let is_taken = record.standby.as_ref().is_some_and(|it| is_taken(state, &it.id));
    is_taken || (record.current_standby().is_some() && is_away)
}

/// Returns the standby of a group as one of its records stores it, while the node of the data is ready.
fn for_record(
    state: &State,
    record: &pb::VolumeBackup,
    standby: &pb::Standby,
    reports: &StandbyReports,
) -> pb::Standby {
    let was_filled = record.current_standby().is_some_and(|it| it.id == standby.id && it.is_filled);
    let is_whole = reports.copy(&standby.id).is_some_and(|it| it.data_ids.get(&record.name) == Some(&record.data_id));
    pb::Standby {
        data_id: record.data_id,
        epoch: state.epoch_of_claims(),
        is_filled: was_filled || is_whole,
        ..standby.clone()
    }
}

/// Returns the transactions that add, move and end standbys.
#[must_use]
pub fn plan_standbys(state: &State, mut facts: StandbyFacts<'_>, mut seed: Seed) -> Vec<Vec<Change>> {
    let is_asked = state.services().any(|it| it.spec.settings().recover_after().is_some());
    let copies = if is_asked { covered(state) } else { BTreeMap::new() };
    let (mut transactions, mut used, mut grouped) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    let with = |record: &pb::VolumeBackup, standby: Option<pb::Standby>| {
        (standby != record.standby)
            .then(|| Change::put_backup(Record::Volume(pb::VolumeBackup { standby, ..record.clone() })))
    };
    for group in StandbyGroup::all(state, &copies) {
        grouped.extend(group.records.iter().map(|record| &record.name));
        let has_contact = state.node(group.primary).is_some_and(|node| node.has_contact());
        if has_contact && !group.records.iter().any(|record| is_last_copy(state, record, true)) {
            let next = group.next(state, &mut facts, &used, &mut seed);
            let own = |record| with(record, next.as_ref().map(|it| for_record(state, record, it, facts.reports)));
            transactions.push(group.records.iter().copied().filter_map(own).collect());
            used.extend(next.map(|it| it.id));
        }
    }
    for record in state.volume_backups().filter(|it| it.standby.is_some() && !grouped.contains(&it.name)) {
        if !is_last_copy(state, record, record.is_protected()) {
            transactions.push(Vec::from_iter(with(record, None)));
        }
    }
    transactions.retain(|changes: &Vec<Change>| !changes.is_empty());
    transactions
}

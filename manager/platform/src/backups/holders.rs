//! The rules of the target `nodes`. Each repository has one holder, which is not the node of its data.
//!
//! A node becomes the holder with its first complete snapshot. Each former holder then copies the older
//! snapshots to it, and deletes its own. So moves and outages lose no history.
//!
//! A new holder should have room, and be able to run the service. If a holder is full, the next one gets a try at once.

use std::time::Duration;

use skep_proto::model::backup_policy::{Retention, written_keep};
use skep_proto::model::{Availability, Moment, Node, NodeId, NodeState, Service};
use skep_proto::pb::backup_record::Record;
use skep_proto::pb::{self, BackupFailure, HolderRight, TrimRule};

use super::{may_use, retry, standbys};
use skep_manager_state::feature;
use skep_manager_state::store::{Change, State};
use skep_manager_swarm::requests::FreeDisks;

/// A node on which this label is `false` keeps no backups.
const HOLDER_LABEL: &str = "skep.backups";

/// A holder may be down for this long before a new copy is due, because a reboot should cause none.
const ABSENCE_MAX: Duration = Duration::from_secs(5 * 60);

/// After this many failures, the next node gets a try.
const FAILURES_MAX: u32 = 2;

/// After this many full holders, the attempts return to the current one, which then makes room.
const FULL_MAX: usize = 3;

/// A new holder should have this much room, or twice the size of the volume if that is known and more.
const ROOM_BYTES_MIN: u64 = 2_000_000_000;

/// Maximum number of former holders of a repository. An earlier one keeps its snapshots.
const FORMER_MAX: usize = 16;

fn can_hold(node: &Node, data_node: NodeId, current: &[u8]) -> bool {
    // The holder needs a moment to connect to a new leader.
    let is_up = node.has_contact() || (node.id.to_bytes() == current && node.status.state != NodeState::Down);
    node.id != data_node && is_up && keeps_backups(node)
}

pub(super) fn keeps_backups(node: &Node) -> bool {
    node.spec.labels.get(HOLDER_LABEL).is_none_or(|value| value != "false")
}

/// A node that only reboots keeps its snapshots.
fn is_drained(node: &Node) -> bool {
    node.spec.availability == Availability::Drain && !skep_proto::model::reboot::RebootMark::is_away(&node.spec)
}

/// The search for the holder of the next snapshot.
#[derive(Clone, Copy)]
struct HolderSearch<'a> {
    data_node: NodeId,
    current: &'a [u8],
    /// The nodes that have just had no room.
    full: &'a [Vec<u8>],
    /// The other failures for which a holder may be to blame.
    failures: u32,
    /// The service that uses the data.
    service: Option<&'a Service>,
    size_bytes: u64,
}

/// Orders the nodes for a snapshot. The smallest rank is the best, and each field outweighs those after it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct HolderRank {
    was_full: bool,
    is_drained: bool,
    is_new: bool,
    lacks_room: bool,
    cannot_run_service: bool,
    disk_shortage: u64,
    /// It gives the nodes with data different holders.
    spread: u128,
}

impl<'a> HolderSearch<'a> {
    fn new(data_node: NodeId, current: &'a [u8], failures: u32) -> Self {
        Self { data_node, current, full: &[], failures, service: None, size_bytes: 0 }
    }

    fn of_volume(data_node: NodeId, status: &'a pb::RepositoryStatus) -> Self {
        let full = if status.has_failures() { status.full_holders.as_slice() } else { &[] };
        let failures = retry::holder_failures(status).saturating_sub(u32::try_from(full.len()).unwrap_or(u32::MAX));
        let full = if full.len() < FULL_MAX { full } else { &[] };
        Self { full, size_bytes: status.size_bytes, ..Self::new(data_node, &status.holder, failures) }
    }

    fn was_full(&self, node: &Node) -> bool {
        self.full.iter().any(|id| NodeId::from_bytes(id).is_ok_and(|id| id == node.id))
    }

    fn candidates<'s>(&self, state: &'s State) -> impl Iterator<Item = &'s Node> {
        state.nodes().map(AsRef::as_ref).filter(|node: &&Node| can_hold(node, self.data_node, self.current))
    }

    /// Returns the best node. The current holder stays while it can. The leader asks this for every volume, so that
    /// case must not look at the other nodes.
    fn choose(&self, state: &State, disks: &FreeDisks) -> Result<NodeId, String> {
        let (holder, turn) = (node_of(state, self.current), (self.failures / FAILURES_MAX) as usize);
        if let Some(node) = holder
            && turn == 0
            && can_hold(node, self.data_node, self.current)
            && !is_drained(node)
            && !self.was_full(node)
        {
            return Ok(node.id);
        }
        let needed_bytes = self.size_bytes.saturating_mul(2).max(ROOM_BYTES_MIN);
        let rank = |node: &Node| HolderRank {
            was_full: self.was_full(node),
            is_drained: is_drained(node),
            is_new: holder.is_none_or(|it| it.id != node.id),
            lacks_room: disks.shortage(node.id, needed_bytes) > 0,
            cannot_run_service: !node.accepts_tasks()
                || self.service.is_some_and(|it| !it.spec.task.placement.allows(node)),
            disk_shortage: disks.shortage(node.id, needed_bytes),
            spread: node.id.bits() ^ self.data_node.bits(),
        };
        let mut ranked = Vec::from_iter(self.candidates(state).map(|node| (rank(node), node.id)));
        if ranked.is_empty() {
            return Err("no other node can keep a copy; add a node, or another target".to_owned());
        }
        let position = turn % ranked.len();
        let (_, (_, chosen), _) = ranked.select_nth_unstable(position);
        Ok(*chosen)
    }
}

/// Returns a holder for a job that is planned. [`assign`] makes the final choice.
pub(super) fn choose(state: &State, data_node: NodeId, status: &pb::RepositoryStatus) -> Result<NodeId, String> {
    HolderSearch::of_volume(data_node, status).choose(state, &FreeDisks::default())
}

/// Chooses the holders for a snapshot whose turn has come, and says how its node frees room there.
pub(super) fn assign(state: &State, job: &mut pb::BackupJob, disks: &FreeDisks) {
    let data_node = job.node_id();
    for volume in &mut job.volumes {
        let Some(record) = state.volume_backup(&volume.backup) else { continue };
        let service = state.service_by_name(&volume.service).map(AsRef::as_ref);
        for place in volume.repositories.iter_mut().filter(|it| !it.holder.is_empty()) {
            let Some(status) = record.status(place.target_name()) else { continue };
            if let Ok(holder) =
                (HolderSearch { service, ..HolderSearch::of_volume(data_node, status) }).choose(state, disks)
            {
                place.holder = holder.to_bytes();
            }
            if place.holder == status.holder {
                place.set_trim(trim_rule(state, record, status));
            }
        }
    }
}

/// Returns how a node may free room on the current holder of a volume.
fn trim_rule(state: &State, record: &pb::VolumeBackup, status: &pb::RepositoryStatus) -> TrimRule {
    // A trim would delete the files that a former holder has sent so far. A full holder takes none anyway.
    let is_receiving = status.former_holders.iter().filter_map(|id| node_of(state, id)).any(Node::has_contact);
    let is_standard = written_keep(&record.settings).is_none_or(|keep| keep == Retention::STANDARD);
    let is_automatic = state.backup_target(&status.target).is_some_and(pb::BackupTarget::is_automatic);
    if state.feature_level() < feature::NEWEST || (is_receiving && status.failure() != BackupFailure::HolderFull) {
        TrimRule::None
    } else if is_automatic && is_standard && record.written_keeps.is_empty() {
        TrimRule::Budget
    } else {
        TrimRule::Keep
    }
}

/// Notes a holder that has had no room. The note outlasts one success, for [`must_change`].
pub(super) fn note_attempt(status: &mut pb::RepositoryStatus, holder: &[u8], failure: BackupFailure) {
    if !status.has_failures() {
        status.full_holders.clear();
    }
    let is_new = !holder.is_empty() && status.full_holders.iter().all(|id| id != holder);
    if failure == BackupFailure::HolderFull && is_new && status.full_holders.len() < FULL_MAX {
        status.full_holders.push(holder.to_vec());
    }
}

/// Returns whether each failure was that of a full holder, and another node has not had its try yet.
pub(super) fn has_untried(state: &State, data_node: NodeId, status: &pb::RepositoryStatus) -> bool {
    let search = HolderSearch::of_volume(data_node, status);
    status.failures as usize == search.full.len() && search.candidates(state).any(|node| !search.was_full(node))
}

/// Returns whether a node keeps the snapshots of the volume with this record.
pub(crate) fn is_holder(record: &pb::VolumeBackup, node: NodeId) -> bool {
    record.repositories.iter().any(|it| NodeId::from_bytes(&it.holder).is_ok_and(|holder| holder == node))
}

fn node_of<'a>(state: &'a State, holder: &[u8]) -> Option<&'a Node> {
    state.node(NodeId::from_bytes(holder).ok()?).map(AsRef::as_ref)
}

/// Returns whether a repository needs another holder now, and not only at its next snapshot. A drained holder stays
/// until then if the nodes in `full` have just had no room.
pub(super) fn must_change(state: &State, data_node: NodeId, current: &[u8], full: &[Vec<u8>], now: Moment) -> bool {
    let Some(holder) = node_of(state, current) else { return true };
    match holder.status.state {
        NodeState::Unknown => false,
        NodeState::Down => holder.has_left() || now.since(holder.status.since) >= ABSENCE_MAX,
        _ if !full.is_empty() => !can_hold(holder, data_node, current),
        _ => HolderSearch::new(data_node, current, 0).choose(state, &FreeDisks::default()) != Ok(holder.id),
    }
}

/// Returns whether a scheduled snapshot waits for a node: for a holder that may only reboot, or for any holder.
pub(super) fn is_awaited(state: &State, data_node: NodeId, current: &[u8], now: Moment) -> bool {
    let is_away = |node: &Node| !node.has_contact() && !node.has_left();
    let may_only_reboot = |node: &Node| is_away(node) && now.since(node.status.since) < ABSENCE_MAX;
    if node_of(state, current).is_some_and(may_only_reboot) {
        return true;
    }
    let has_candidate = state.nodes().any(|node| can_hold(node, data_node, current));
    !has_candidate && state.nodes().any(|node| is_away(node))
}

/// Returns the former holders of a repository after a snapshot on `next`.
#[must_use]
pub fn former_holders(current: &[u8], former: &[Vec<u8>], next: &[u8]) -> Vec<Vec<u8>> {
    let all = [current].into_iter().chain(former.iter().map(Vec::as_slice));
    all.filter(|id| !id.is_empty() && *id != next).take(FORMER_MAX).map(<[u8]>::to_vec).collect()
}

/// Returns the former holders that have not passed on the older snapshots of some records, each with a sentence.
pub(super) fn absent_history<'a>(state: &'a State, names: &'a [String]) -> impl Iterator<Item = (&'a Node, String)> {
    names.iter().filter_map(|name| state.volume_backup(name)).flat_map(move |record| {
        let former = record.repositories.iter().flat_map(|it| &it.former_holders);
        former.filter_map(move |id| node_of(state, id)).map(|node| {
            let host = &node.description.hostname;
            let cure = if node.has_contact() { "is sending them; try again later" } else { "is down; start it" };
            (node, format!("its older snapshots are on node {host}, which {cure}"))
        })
    })
}

/// Returns the node that must not keep the copy of the managers' state: their only one.
fn state_node(state: &State) -> NodeId {
    let mut managers = state.managers();
    match (managers.next(), managers.next()) {
        (Some(only), None) => only.id,
        _ => NodeId::new(0),
    }
}

/// Returns the node for the next copy of the managers' state.
///
/// # Errors
/// A sentence, if no node can keep it.
pub fn state_holder(state: &State, copy: &pb::StateCopy, failures: u32) -> Result<NodeId, String> {
    let current = copy.holders.first().map_or(&[][..], Vec::as_slice);
    HolderSearch::new(state_node(state), current, failures).choose(state, &FreeDisks::default())
}

/// Returns whether the copy of the managers' state needs another holder now.
#[must_use]
pub fn state_lacks_holder(state: &State, copy: &pb::StateCopy, now: Moment) -> bool {
    copy.holders.first().is_none_or(|current| must_change(state, state_node(state), current, &[], now))
}

/// Returns what `client` may do with a repository on `holder`.
pub(super) fn right(state: &State, client: NodeId, holder: NodeId, path: &str) -> Option<HolderRight> {
    if standbys::may_feed(state, client, holder, path) {
        return Some(HolderRight::Standby);
    }
    let target = state.backup_targets().find(|it| it.is_nodes())?;
    let is_manager = state.node(client)?.manager.is_some() && path.starts_with(&format!("{}/", target.prefix));
    let has_job = state.backup_jobs_on(client).any(|job| uses(job, target, holder, path));
    let may = |writes| has_job && may_use(state, client, &target.name, path, writes);
    if may(true) || (is_manager && target.is_active() && path == target.state_path()) {
        Some(HolderRight::Write)
    } else if duty(state, client, path).successor == holder.to_bytes() {
        Some(HolderRight::Add)
    } else {
        (is_manager || may(false)).then_some(HolderRight::Read)
    }
}

fn places<'a>(
    job: &'a pb::BackupJob,
    target: &pb::BackupTarget,
    path: &str,
) -> impl Iterator<Item = &'a pb::JobRepository> {
    job.volumes.iter().filter(move |it| target.repository_path(&it.backup) == path).flat_map(|it| &it.repositories)
}

fn uses(job: &pb::BackupJob, target: &pb::BackupTarget, holder: NodeId, path: &str) -> bool {
    places(job, target, path).any(|it| it.holder == holder.to_bytes())
}

/// The nodes that have a repository, as far as the leader knows.
struct RepositoryHolders<'a> {
    current: &'a [u8],
    former: &'a [Vec<u8>],
    /// Whether its first snapshot has found no room.
    is_too_large: bool,
}

impl<'a> RepositoryHolders<'a> {
    fn of(state: &'a State, target: &'a pb::BackupTarget, path: &str) -> Option<Self> {
        if path == target.state_path() {
            let (current, former) = target.state.as_ref()?.holders.split_first()?;
            return Some(Self { current, former, is_too_large: false });
        }
        let name = path.strip_prefix(&target.repository_path(""))?;
        let status = state.volume_backup(name)?.status(&target.name)?;
        Some(Self { current: &status.holder, former: &status.former_holders, is_too_large: status.is_too_large() })
    }
}

/// Returns what a node must do with a repository on its disk. In each doubtful case, it keeps it.
pub(super) fn duty(state: &State, node: NodeId, path: &str) -> pb::HolderDuty {
    let (keep, delete) = (pb::HolderDuty::default(), pb::HolderDuty { successor: Vec::new(), is_stray: true });
    let Some(target) = state.backup_targets().find(|it| it.is_nodes() && it.is_active()) else { return keep };
    let Some(holders) = RepositoryHolders::of(state, target, path) else { return keep };
    // A handover takes no lock, so it waits for a trim.
    let is_in_the_way = |place: &pb::JobRepository| place.holder == node.to_bytes() || place.trim() != TrimRule::None;
    if state.backup_jobs().any(|job| !job.has_ended() && places(job, target, path).any(is_in_the_way)) {
        return keep;
    }
    // The rests of a first snapshot that did not fit must not take the room of other volumes.
    if holders.is_too_large {
        return delete;
    }
    match node_of(state, holders.current) {
        Some(holder) if holder.id == node || !holder.has_contact() => keep,
        Some(holder) if holders.former.contains(&node.to_bytes()) => {
            pb::HolderDuty { successor: holder.id.to_bytes(), is_stray: false }
        }
        Some(_) => delete,
        None => keep,
    }
}

/// Returns the change that forgets a former holder of a volume's repository.
pub(super) fn after_handover(state: &State, node: NodeId, path: &str) -> Option<Change> {
    let stored = state.volume_backup(path.rsplit('/').next()?)?;
    let mut record = stored.clone();
    for status in &mut record.repositories {
        status.former_holders.retain(|id| *id != node.to_bytes());
    }
    (record != *stored).then(|| Change::put_backup(Record::Volume(record)))
}

/// Shows a repository as failing while its holder is down, because no snapshot can be restored then. So is one whose
/// first snapshot waits for a node that is down.
pub(super) fn show_outage(state: &State, data_node: NodeId, status: &mut pb::RepositoryStatus) {
    if !status.error.is_empty() || !state.backup_target(&status.target).is_some_and(pb::BackupTarget::is_nodes) {
        return;
    }
    let is_down = |node: &Node| node.status.state == NodeState::Down;
    if let Some(holder) = node_of(state, &status.holder).filter(|it| is_down(it)) {
        status.error = format!("node {}, which keeps the snapshots, is down", holder.description.hostname);
        status.failures = 1;
    } else if !status.has_snapshot()
        && choose(state, data_node, status).is_err()
        && let Some(absent) = state.nodes().find(|it| it.id != data_node && is_down(it))
    {
        let name = &absent.description.hostname;
        status.error = format!("no other node can keep a copy while node {name} is down");
        status.advice = format!("start node {name}, or add a node; the snapshot then follows by itself");
        status.failures = 1;
    }
}

/// Shows a repository without its snapshots while they are on the node of the data, because they would be lost with it.
pub(super) fn hide_if_beside(data_node: NodeId, status: &mut pb::RepositoryStatus) {
    if status.has_snapshot() && status.holder == data_node.to_bytes() {
        status.forget_snapshots();
        status.is_beside_data = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{World, node_id};

    #[test]
    fn holder_is_never_the_node_of_the_data() {
        let world = World::new(3);
        let status = |current, failures| pb::RepositoryStatus {
            holder: node_id(current).to_bytes(),
            failures,
            ..Default::default()
        };
        let after = |current, failures| choose(&world.state, node_id(1), &status(current, failures));
        assert_eq!([0, 1, 2, 3, 4].map(|failures| after(3, failures).unwrap()), [3, 3, 2, 2, 3].map(node_id));
        assert_ne!(after(1, 0).unwrap(), node_id(1));
        assert!(choose(&World::new(1).state, node_id(1), &status(9, 0)).is_err());
    }

    #[test]
    fn reboot_of_a_holder_causes_no_new_copy() {
        let mut world = World::new(3);
        world.set_node_state(2, NodeState::Down);
        let changes = |holder, now| must_change(&world.state, node_id(1), &node_id(holder).to_bytes(), &[], now);
        assert_eq!([1, 2, 3, 9].map(|holder| changes(holder, world.now)), [true, false, false, true]);
        assert!(changes(2, world.now + ABSENCE_MAX));
    }

    #[test]
    fn holder_that_returns_is_no_former_one() {
        assert_eq!(former_holders(&[1], &[vec![2], vec![3]], &[2]), [[1], [3]]);
    }
}

//! The rules of the target `nodes`. Each repository has one holder, which is not the node of its data.
//!
//! A node becomes the holder with its first complete snapshot. Each former holder then copies the older
//! snapshots to it, and deletes its own. So moves and outages lose no history.

use std::time::Duration;

use skep_proto::model::backup::HOLDER_FULL;
use skep_proto::model::{Availability, Moment, Node, NodeId, NodeState};
use skep_proto::pb::backup_record::Record;
use skep_proto::pb::{self, HolderRight};

use super::may_use;
use crate::store::{Change, State};

/// A node on which this label is `false` keeps no backups.
const HOLDER_LABEL: &str = "skep.backups";

/// A holder may be down for this long before a new copy is due, because a reboot should cause none.
const ABSENCE_MAX: Duration = Duration::from_secs(5 * 60);

/// After this many failures, the next node gets a try. A holder may be full.
const FAILURES_MAX: u32 = 2;

/// Maximum number of former holders of a repository. An earlier one keeps its snapshots.
const FORMER_MAX: usize = 16;

fn can_hold(node: &Node, data_node: NodeId, current: &[u8]) -> bool {
    // The holder needs a moment to connect to a new leader.
    let is_up = node.has_contact() || (node.id.to_bytes() == current && node.status.state != NodeState::Down);
    node.id != data_node && is_up && node.spec.labels.get(HOLDER_LABEL).is_none_or(|value| value != "false")
}

/// Returns the node for the next snapshot of data on `data_node`. The current holder stays while it can.
/// The leader asks this for every volume, so that case must not look at the other nodes.
pub(crate) fn choose(state: &State, data_node: NodeId, current: &[u8], failures: u32) -> Result<NodeId, String> {
    let (holder, turn) = (NodeId::from_bytes(current).ok(), (failures / FAILURES_MAX) as usize);
    let rank = |it: &Node| {
        let key = (it.spec.availability == Availability::Drain, Some(it.id) != holder, it.id.bits() ^ data_node.bits());
        can_hold(it, data_node, current).then_some((key, it.id))
    };
    if let (0, Some(((false, ..), id))) = (turn, holder.and_then(|id| rank(state.node(id)?))) {
        return Ok(id);
    }
    let mut usable: Vec<_> = state.nodes().filter_map(|it| rank(it)).collect();
    (turn.checked_rem(usable.len()).map(|turn| usable.select_nth_unstable(turn).1.1))
        .ok_or_else(|| "no other node can keep a copy; add a node, or another target".to_owned())
}

/// Returns whether a repository needs another holder now, and not only at its next snapshot.
pub(crate) fn must_change(state: &State, data_node: NodeId, current: &[u8], now: Moment) -> bool {
    let Some(holder) = NodeId::from_bytes(current).ok().and_then(|id| state.node(id)) else { return true };
    match holder.status.state {
        NodeState::Unknown => false,
        NodeState::Down => holder.has_left() || now.since(holder.status.since) >= ABSENCE_MAX,
        _ => choose(state, data_node, current, 0) != Ok(holder.id),
    }
}

/// Returns whether a scheduled snapshot waits for a node: for a holder that may only reboot, or for any holder.
pub(super) fn is_awaited(state: &State, data_node: NodeId, current: &[u8], now: Moment) -> bool {
    let is_away = |node: &Node| !node.has_contact() && !node.has_left();
    let holder = NodeId::from_bytes(current).ok().and_then(|id| state.node(id));
    holder.is_some_and(|it| is_away(it) && now.since(it.status.since) < ABSENCE_MAX)
        || (!state.nodes().any(|it| can_hold(it, data_node, current)) && state.nodes().any(|it| is_away(it)))
}

/// Returns the former holders of a repository after a snapshot on `next`.
#[must_use]
pub fn former_holders(current: &[u8], former: &[Vec<u8>], next: &[u8]) -> Vec<Vec<u8>> {
    let all = [current].into_iter().chain(former.iter().map(Vec::as_slice));
    all.filter(|id| !id.is_empty() && *id != next).take(FORMER_MAX).map(<[u8]>::to_vec).collect()
}

/// Returns the node that must not keep the copy of the managers' state: their only one.
fn state_node(state: &State) -> NodeId {
    state.managers().next().filter(|_| state.managers().count() == 1).map_or(NodeId::new(0), |node| node.id)
}

/// Returns the node for the next copy of the managers' state.
///
/// # Errors
/// A sentence, if no node can keep it.
pub fn state_holder(state: &State, copy: &pb::StateCopy, failures: u32) -> Result<NodeId, String> {
    choose(state, state_node(state), copy.holders.first().map_or(&[], Vec::as_slice), failures)
}

/// Returns whether the copy of the managers' state needs another holder now.
#[must_use]
pub fn state_lacks_holder(state: &State, copy: &pb::StateCopy, now: Moment) -> bool {
    copy.holders.first().is_none_or(|current| must_change(state, state_node(state), current, now))
}

/// Returns what `client` may do with a repository on `holder`.
pub(super) fn right(state: &State, client: NodeId, holder: NodeId, path: &str) -> Option<HolderRight> {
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

fn uses(job: &pb::BackupJob, target: &pb::BackupTarget, holder: NodeId, path: &str) -> bool {
    let volumes = job.volumes.iter().filter(|it| target.repository_path(&it.backup) == path);
    volumes.flat_map(|it| &it.repositories).any(|it| it.holder == holder.to_bytes())
}

/// Returns what a node must do with a repository on its disk. In each doubtful case, it keeps it.
pub(super) fn duty(state: &State, node: NodeId, path: &str) -> pb::HolderDuty {
    let find = || {
        let target = state.backup_targets().find(|it| it.is_nodes() && it.is_active())?;
        let mut is_too_large = false;
        let (holder, former) = if path == target.state_path() {
            target.state.as_ref()?.holders.split_first()?
        } else {
            let status = state.volume_backup(path.strip_prefix(&target.repository_path(""))?)?.status(&target.name)?;
            is_too_large = status.saved_at == 0 && status.error.contains(HOLDER_FULL);
            (&status.holder, status.former_holders.as_slice())
        };
        if state.backup_jobs().any(|job| !job.has_ended() && uses(job, target, node, path)) {
            return None;
        }
        // The rests of a first snapshot that did not fit must not take the room of other volumes.
        if is_too_large {
            return Some(pb::HolderDuty { successor: Vec::new(), is_stray: true });
        }
        let holder = state.node(NodeId::from_bytes(holder).ok()?).filter(|it| it.id != node && it.has_contact())?;
        Some(match former.contains(&node.to_bytes()) {
            true => pb::HolderDuty { successor: holder.id.to_bytes(), is_stray: false },
            false => pb::HolderDuty { successor: Vec::new(), is_stray: true },
        })
    };
    find().unwrap_or_default()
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
    let holder = NodeId::from_bytes(&status.holder).ok().and_then(|id| state.node(id));
    if let Some(holder) = holder.filter(|it| is_down(it)) {
        status.error = format!("node {}, which keeps the snapshots, is down", holder.description.hostname);
        status.failures = 1;
    } else if status.saved_at == 0
        && choose(state, data_node, &status.holder, 0).is_err()
        && let Some(absent) = state.nodes().find(|it| it.id != data_node && is_down(it))
    {
        let name = &absent.description.hostname;
        status.error = format!("no other node can keep a copy while node {name} is down");
        status.advice = format!("start node {name}, or add a node; the snapshot then follows by itself");
        status.failures = 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{World, node_id};

    #[test]
    fn holder_is_never_the_node_of_the_data() {
        let world = World::new(3);
        let after = |current, failures| choose(&world.state, node_id(1), &node_id(current).to_bytes(), failures);
        assert_eq!([0, 1, 2, 3, 4].map(|failures| after(3, failures).unwrap()), [3, 3, 2, 2, 3].map(node_id));
        assert_ne!(after(1, 0).unwrap(), node_id(1));
        assert!(choose(&World::new(1).state, node_id(1), &[], 0).is_err());
    }

    #[test]
    fn reboot_of_a_holder_causes_no_new_copy() {
        let mut world = World::new(3);
        world.set_node_state(2, NodeState::Down);
        let changes = |holder, now| must_change(&world.state, node_id(1), &node_id(holder).to_bytes(), now);
        assert_eq!([1, 2, 3, 9].map(|holder| changes(holder, world.now)), [true, false, false, true]);
        assert!(changes(2, world.now + ABSENCE_MAX));
    }

    #[test]
    fn holder_that_returns_is_no_former_one() {
        assert_eq!(former_holders(&[1], &[vec![2], vec![3]], &[2]), [[1], [3]]);
    }
}

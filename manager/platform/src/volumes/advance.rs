//! The phases of a move: the leader's next step, the orders of the nodes, and the effect of their
//! reports.

use std::time::Duration;

use skep_manager_swarm::data::VolumeUsers;
use skep_proto::model::stop::stop_time_max;
use skep_proto::model::text::{REASON_BYTES_MAX, shorten};
use skep_proto::model::{Availability, Moment, MovePhase, NodeId, NodeSpec, NodeState, VolumeMove};
use skep_proto::pb;

use super::Handover;
use super::start::{VolumeGroup, check_complete};
use skep_manager_state::store::{Change, ImageSupply, State};

/// A move fails if it makes no progress for this long. The nodes notice a silent connection much
/// sooner, so this limit only has to leave enough time for the sync of a slow disk.
pub(super) const STALL_MAX: Duration = Duration::from_secs(5 * 60);

/// Returns the changes of the next step of a move, for one transaction. `led_since` is the time when
/// this manager became the leader.
#[must_use]
pub fn advance(state: &State, it: &VolumeMove, times: (Moment, Moment)) -> Vec<Change> {
    advance_with(state, it, ImageSupply::Ready, times)
}

/// Like [`advance`], for a move whose target may lack the images of the users.
pub(super) fn advance_with(
    state: &State,
    it: &VolumeMove,
    images: ImageSupply,
    (now, led_since): (Moment, Moment),
) -> Vec<Change> {
    let set = |next| vec![Change::SetVolumeMove(Box::new(next))];
    if it.has_ended() {
        let is_removed = !it.is_source_done && state.node(it.source).is_none();
        return if is_removed { set(VolumeMove { is_source_done: true, ..it.clone() }) } else { Vec::new() };
    }
    if let Err(reason) = check(state, it) {
        return set(it.failed(reason));
    }
    let tasks = state.tasks_of_move(it);
    let graces = tasks.iter().filter_map(|task| {
        let service = state.service(task.service)?;
        Some(service.longest_grace(&service.revision_of(task)?.task))
    });
    let limit = STALL_MAX + stop_time_max(graces.max().unwrap_or_default());
    // A time in the future comes from a leader with a fast clock.
    let since = if it.updated_at > now { led_since } else { it.updated_at.max(led_since) };
    let has_daemons = [it.source, it.target].iter().all(|node| state.away_node(*node).is_none());
    match it.phase {
        MovePhase::Queued if state.volume_moves().any(|other| goes_first(other, it)) => Vec::new(),
        MovePhase::Queued => set(it.in_phase(MovePhase::Checking)),
        MovePhase::Checking if it.is_target_done && has_daemons => match images {
            ImageSupply::Ready => set(it.in_phase(MovePhase::Stopping)),
            ImageSupply::Fetching(_) => Vec::new(),
            ImageSupply::Failed(_, why) => set(it.failed(why)),
        },
        MovePhase::Stopping if tasks.is_empty() => set(it.in_phase(MovePhase::Copying)),
        MovePhase::Stopping if has_daemons && tasks.iter().any(|task| task.desired.is_live()) => {
            Handover::Move(it).stop(state, &tasks)
        }
        MovePhase::Copying if it.is_target_done => {
            // The drain is first, because the commit changes the version of the node.
            drain(state, it).into_iter().chain(set(it.in_phase(MovePhase::Committed))).collect()
        }
        _ if now.since(since) > limit => set(
            it.failed(format!("it made no progress for {} minutes; see the logs of both nodes", limit.as_secs() / 60))
        ),
        _ => Vec::new(),
    }
}

/// Returns the drain that comes with the commit of a move, if the source then has no data that a service needs.
fn drain(state: &State, it: &VolumeMove) -> Option<Change> {
    let is_last = state.volume_moves().all(|other| other.id == it.id || other.source != it.source || other.has_ended());
    let source = state.node(it.source).filter(|_| it.drains && is_last)?;
    check_complete(state, source, std::slice::from_ref(it)).ok()?;
    let spec = NodeSpec { availability: Availability::Drain, ..source.spec.clone() };
    Some(Change::SetNodeSpec { node: source.id, if_version: source.meta.version, spec })
}

/// Returns whether a queued move must wait for another one. A node works on one move at a time, so
/// each user is down only while its own volumes are copied.
fn goes_first(other: &VolumeMove, queued: &VolumeMove) -> bool {
    let is_ahead = other.phase > MovePhase::Queued || (other.version, other.id) < (queued.version, queued.id);
    is_ahead && !other.has_ended() && (other.occupies(queued.source) || other.occupies(queued.target))
}

/// Repeats the checks of the start, because nodes and services can change during a move.
fn check(state: &State, it: &VolumeMove) -> Result<(), String> {
    let node = |id| match state.node(id) {
        Some(node) if node.status.state == NodeState::Down => {
            Err(format!("node {} is down", node.description.hostname))
        }
        Some(node) => Ok(node),
        None => Err(format!("node {id} was removed from the swarm")),
    };
    let (source, target) = (node(it.source)?, node(it.target)?);
    let users = state.volume_users(source);
    let group = VolumeGroup::of(state, &users, source, it.volumes.iter().cloned().collect());
    if let Some(name) = group.volumes.iter().find(|name| !it.volumes.contains(name)) {
        return Err(format!("a user has begun to mount volume {name}, too; repeat the command"));
    }
    group.check_source()?;
    group.check_target(target)?;
    // An earlier move or a deploy may have taken the room, and the users are about to stop.
    if it.phase == MovePhase::Checking && it.is_target_done { group.check_room(target, &[]) } else { Ok(()) }
}

/// Returns the move after a report of a node, or `None` if the report does not count.
#[must_use]
pub fn after_report(state: &State, node: NodeId, report: &pb::VolumeMoveReport) -> Option<VolumeMove> {
    let it = state.volume_moves().find(|it| it.id.to_bytes() == report.id && it.occupies(node))?;
    // A complete copy does not need its source any more.
    if report.phase() != it.phase.into() || (it.is_target_done && !it.has_ended()) {
        return None;
    }
    if !report.error.is_empty() {
        let host = &state.node(node)?.description.hostname;
        let error = shorten(&format!("node {host} {}", report.error), REASON_BYTES_MAX).into_owned();
        return match it.phase {
            MovePhase::Failed => None,
            MovePhase::Committed if it.is_target_done => None,
            // A target that is done and has an error has lost its copy.
            MovePhase::Committed => {
                Some(VolumeMove { error, is_target_done: report.is_done && node == it.target, ..it.clone() })
            }
            _ => Some(it.failed(error)),
        };
    }
    if node == it.source {
        // The target's reports show the progress of a copy. The source measures the volumes alone.
        let counts = if it.has_ended() { report.is_done } else { it.phase == MovePhase::Checking };
        return counts.then(|| VolumeMove { is_source_done: report.is_done, ..it.clone() });
    }
    Some(VolumeMove {
        is_target_done: report.is_done,
        error: String::new(),
        port: u16::try_from(report.port).ok()?,
        total_bytes: it.total_bytes.max(report.total_bytes),
        done_bytes: it.done_bytes.max(report.done_bytes),
        ..it.clone()
    })
}

//! The leader's steps in a restore: it stops the users, and binds their slots to the restored data.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use skep_manager_swarm::data::DataIdentities;
use skep_manager_swarm::data::GivenUpCopies;
use skep_proto::model::backup_policy::CaptureMode;
use skep_proto::model::data::image_volume_path;
use skep_proto::model::data_mark::{DataContent, DataId, DataMark};
use skep_proto::model::{Moment, Node, NodeId, NodeState, ServiceId, Slot, Task};
use skep_proto::pb::backup_record::Record;
use skep_proto::pb::{self, BackupJobPhase as Phase};

use super::coverage::policy_at;
use super::job_end::JobEnd;
use super::jobs::{ended, put};
use super::{lost_copies, safety};
use skep_manager_state::store::{Change, DataClaim, State};
use skep_manager_swarm::data::mark_on;
use skep_manager_swarm::requests::{Handover, check_room};

pub(super) fn data_id(claim: &DataClaim) -> u64 {
    claim.mark.id.map_or(0, DataId::get)
}

/// Returns the claims that get a restored volume on a node. The slot of a global service cannot follow it.
pub(super) fn rebound<'a>(state: &'a State, node: NodeId, volume: &pb::BackupJobVolume) -> Vec<&'a DataClaim> {
    let follows = |it: &DataClaim| matches!(it.slot, Slot::Replica(_)) && volume.replaced_ids.contains(&data_id(it));
    state.claims().on_source(&volume.source).filter(|it| it.node == node || follows(it)).collect()
}

/// Returns the claims of the rebound slots on local data that the job does not restore.
pub(super) fn other_data<'a>(state: &'a State, job: &pb::BackupJob) -> Vec<&'a DataClaim> {
    let claims = job.volumes.iter().flat_map(|volume| rebound(state, job.node_id(), volume));
    let users = claims.filter(|it| it.is_left() || state.claimant(it).is_some());
    let slots: BTreeSet<_> = users.map(|claim| (&claim.service, claim.slot)).collect();
    let mut all: Vec<_> = slots.into_iter().flat_map(|(service, slot)| state.claims().of_slot(service, slot)).collect();
    all.retain(|it| state.claimant(it).is_some() && state.is_binding(it) && !it.is_shared);
    all.retain(|it| job.volumes.iter().all(|volume| volume.source != it.source));
    all
}

/// Returns the part of [`other_data`] that is not on the node of the job.
pub(super) fn left_behind<'a>(state: &'a State, job: &pb::BackupJob) -> Vec<&'a DataClaim> {
    let mut all = other_data(state, job);
    all.retain(|it| !state.nodes_with_data(it).contains(&job.node_id()));
    all
}

/// Returns whether a slot may start without the data of a claim after a restore of its other data.
pub(super) fn is_dispensable(state: &State, claim: &DataClaim) -> bool {
    let is_off = |it: &DataClaim| {
        state.claimant(it).is_none_or(|user| policy_at(&user.spec, &it.target).mode == CaptureMode::Off)
    };
    !claim.is_filled() || state.claims().on_source(&claim.source).filter(|it| it.mark.id == claim.mark.id).all(is_off)
}

/// Returns a restore whose copies are complete. The data may have moved since its start.
pub(super) fn stopping(state: &State, job: &pb::BackupJob) -> pb::BackupJob {
    let mut next = job.in_phase(Phase::Stopping);
    for volume in &mut next.volumes {
        let claims = rebound(state, job.node_id(), volume).into_iter();
        let nodes: BTreeSet<NodeId> =
            claims.flat_map(|it| state.nodes_with_data(it).into_iter().chain([it.node])).collect();
        let others = nodes.iter().filter(|id| **id != job.node_id()).filter_map(|id| state.node(*id));
        let keeps_copy = |node: &Node| node.has_contact() && node.description.data.volumes.contains_key(&volume.source);
        for node in others.filter(|node| keeps_copy(node)) {
            next.notices.push(format!("node {} keeps its copy of volume {}", node.description.hostname, volume.volume));
        }
        volume.former_nodes = nodes.into_iter().map(NodeId::to_bytes).collect();
    }
    next
}

/// Returns the changes of the next step that does not depend on a report of the job's node.
pub(super) fn advance(state: &State, job: &pb::BackupJob, now: Moment) -> Vec<Change> {
    match job.phase() {
        Phase::Stopping => match JobEnd::of_move(state, job) {
            Some(end) => ended(state, end.applied_to(job), now),
            None if partners(state, job).any(|it| it.phase() < Phase::Stopping) => Vec::new(),
            None => match ready_to_install(state, job, now) {
                ControlFlow::Break(changes) => changes,
                ControlFlow::Continue(next) if job.attempt().is_none() => put(next),
                ControlFlow::Continue(_) => install_together(state, job, now).unwrap_or_default(),
            },
        },
        Phase::Binding => commit(state, job, now).unwrap_or_default(),
        _ => Vec::new(),
    }
}

/// Returns the jobs that the leader has begun together with this one.
fn partners<'a>(state: &'a State, job: &'a pb::BackupJob) -> impl Iterator<Item = &'a pb::BackupJob> {
    state.backup_jobs().filter(|it| job.attempt().is_some() && it.attempt() == job.attempt())
}

/// Returns the changes that let all jobs of an attempt install, once each is ready. They form one transaction, so
/// that no cancellation and no outage ends a job after its partner has begun. The first job speaks for all.
fn install_together(state: &State, job: &pb::BackupJob, now: Moment) -> Option<Vec<Change>> {
    let waiting = Vec::from_iter(partners(state, job).filter(|it| it.phase() == Phase::Stopping));
    let is_first = waiting.first()?.id == job.id;
    let must_end =
        |it: &&pb::BackupJob| JobEnd::of(state, it, &BTreeSet::new()).or(JobEnd::of_move(state, it)).is_some();
    if !is_first || waiting.iter().any(must_end) {
        return None;
    }
    let ready: Option<Vec<_>> = waiting.iter().map(|it| ready_to_install(state, it, now).continue_value()).collect();
    Some(ready?.into_iter().flat_map(put).collect())
}

pub(super) fn failure_of_partner(state: &State, job: &pb::BackupJob) -> Option<JobEnd> {
    partners(state, job).find(|it| it.phase() == Phase::Failed).map(JobEnd::inherited_from)
}

/// Returns the changes that store why the node cannot finish an installation, if that is news.
pub(super) fn with_obstacle(job: pb::BackupJob, obstacle: String) -> Vec<Change> {
    let is_news = job.phase() == Phase::Installing && job.obstacle != obstacle;
    if is_news { put(pb::BackupJob { obstacle, ..job }) } else { Vec::new() }
}

/// Checks that the tasks which run on other nodes, and follow the restored data, fit on its node.
pub(super) fn check_arrivals(state: &State, job: &pb::BackupJob, node: &Node) -> Result<(), String> {
    let claims = job.volumes.iter().flat_map(|volume| rebound(state, node.id, volume));
    let slots: Vec<_> = claims.filter_map(|claim| Some((state.claimant(claim)?.id, claim.slot))).collect();
    let runs_elsewhere = |task: &&Task| {
        let host = task.node.filter(|id| *id != node.id).and_then(|id| state.node(id));
        task.is_live() && task.holds_resources() && host.is_some_and(|it| it.has_contact())
    };
    let tasks: Vec<&Task> = slots.iter().flat_map(|(id, slot)| state.slot(*id, *slot)).filter(runs_elsewhere).collect();
    check_room(state, node, &tasks, &slots.iter().map(|(id, _)| *id).collect())
}

/// Returns the slots that a job brings to its node, and that should run.
pub(super) fn arriving_slots(state: &State, job: &pb::BackupJob) -> BTreeSet<(ServiceId, Slot)> {
    let claims = job.volumes.iter().flat_map(|volume| rebound(state, job.node_id(), volume));
    let slots = claims.filter_map(|claim| Some((state.claimant(claim)?.id, claim.slot)));
    slots.filter(|slot| is_absent_from(state, job.node_id(), *slot)).collect()
}

/// Returns whether a slot should run, and takes no resources of a node yet.
pub(super) fn is_absent_from(state: &State, node: NodeId, (service, slot): (ServiceId, Slot)) -> bool {
    let live = || state.slot(service, slot).filter(|task| task.is_live());
    live().next().is_some() && !live().any(|task| task.node == Some(node) && task.holds_resources())
}

/// Continues with the job in its next phase, or breaks with the changes that stop its users and save their data.
/// Also stops the tasks on a lost node, which would otherwise keep their slots when it returns.
fn ready_to_install(state: &State, job: &pb::BackupJob, now: Moment) -> ControlFlow<Vec<Change>, pb::BackupJob> {
    let nodes = job.volumes.iter().flat_map(|it| &it.former_nodes).chain([&job.node]);
    let nodes: BTreeSet<NodeId> = nodes.filter_map(|id| NodeId::from_bytes(id).ok()).collect();
    let tasks = nodes.into_iter().flat_map(|node| state.tasks_on(node));
    let users: Vec<&Task> =
        tasks.filter(|it| it.holds_resources() && state.is_user_of_restore(job, it, it.node)).collect();
    let stops = Handover::Restore(job).stop(state, &users);
    let is_lost =
        |it: &&Task| it.node.and_then(|id| state.node(id)).is_none_or(|it| it.status.state == NodeState::Down);
    let have_stopped = users.iter().all(|it| is_lost(it) && !it.desired.is_live());
    if !have_stopped || state.away_node(job.node_id()).is_some() {
        return ControlFlow::Break(stops);
    }
    let notices = [job.notices.clone(), safety::before_restore(state, job, now)?].concat();
    ControlFlow::Continue(pb::BackupJob { notices, ..job.in_phase(Phase::Installing) })
}

/// Returns the changes that make the restored copies the current ones, once their node has reported them.
fn commit(state: &State, job: &pb::BackupJob, now: Moment) -> Option<Vec<Change>> {
    let node = state.node(job.node_id())?;
    let bind = |old: &DataClaim, mark: DataMark| {
        // The slots of a service with several copies keep their rank for a scale-down.
        let has_rank = state.claims().of_service(&old.service).any(|other| other.slot != old.slot);
        DataClaim {
            node: node.id,
            hostname: node.description.hostname.clone(),
            mark,
            is_shared: false,
            since: if has_rank { old.since + 1 } else { state.index() },
            epoch: state.epoch_of_claims(),
            replaces: old.mark.id.or(old.replaces),
            lost_at: Moment(0),
            ..old.clone()
        }
    };
    let empty = left_behind(state, job).into_iter().filter(|it| is_dispensable(state, it));
    let mut claims: Vec<DataClaim> = empty.map(|it| bind(it, DataMark::default())).collect();
    let mut changes = ended(state, job.clone(), now);
    changes.extend(lost_copies::records_for_claims(state, &claims));
    for volume in &job.volumes {
        let mark =
            mark_on(node, &volume.source).filter(|it| it.id.is_some() && it.id == DataId::new(volume.data_id))?;
        claims.extend(rebound(state, node.id, volume).into_iter().map(|it| bind(it, mark)));
        claims.extend(emptied_globals(state, volume));
        let mut records = records_after(state, job, volume);
        add_lost_copies(state, job, volume, &mut records);
        changes.extend(records.into_iter().map(|it| Change::put_backup(Record::Volume(it))));
    }
    changes.push(Change::SetDataClaims(claims));
    Some(changes)
}

/// Returns the claims of global services on lost nodes, whose files are now on the node of a restore.
fn emptied_globals(state: &State, volume: &pb::BackupJobVolume) -> Vec<DataClaim> {
    let is_lost = |it: &&DataClaim| {
        matches!(it.slot, Slot::Node(_))
            && volume.replaced_ids.contains(&data_id(it))
            && state.node(it.node).is_some_and(|node| node.status.state == NodeState::Down)
    };
    let emptied =
        |it: &DataClaim| DataClaim { mark: DataMark { content: DataContent::Empty, ..it.mark }, ..it.clone() };
    state.claims().on_source(&volume.source).filter(is_lost).map(emptied).collect()
}

/// Adds the copies that a restore replaces on lost nodes to the records after it.
fn add_lost_copies(
    state: &State,
    job: &pb::BackupJob,
    volume: &pb::BackupJobVolume,
    records: &mut Vec<pb::VolumeBackup>,
) {
    let saved_at = volume.repositories.first().map_or(0, |it| it.saved_at);
    for old in rebound(state, job.node_id(), volume).into_iter().filter(|it| it.node != job.node_id()) {
        let Some((id, mut copy)) = lost_copies::loss(state, old, saved_at, Moment(job.started_at)) else { continue };
        // The node may be back by now.
        copy.lost_at = job.recovery.as_ref().map_or(copy.lost_at, |cause| cause.lost_at);
        if id.get() == volume.data_id {
            continue;
        }
        // A standby that the restore has passed over may have the last writes.
        let passed = state.backup_of_data(id).and_then(|it| it.current_standby()).filter(|_| volume.standby.is_empty());
        match records.iter_mut().find(|it| it.data_id == id.get()) {
            Some(record) => record.lost_copy = Some(copy),
            None => records
                .push(pb::VolumeBackup { standby: passed.cloned(), ..lost_copies::new_record(state, old, id, copy) }),
        }
    }
}

/// Returns the record that follows a restored copy. A copy under another name leaves the original its own.
fn following_record<'a>(state: &'a State, volume: &pb::BackupJobVolume) -> Option<&'a pb::VolumeBackup> {
    if volume.replaced_ids.is_empty() {
        return None;
    }
    let read = state.volume_backup(&volume.backup)?;
    if read.source == volume.source || image_volume_path(&volume.source).is_some() {
        return Some(read);
    }
    volume.replaced_ids.iter().find_map(|id| state.backup_of_data(DataId::new(*id)?))
}

/// Lets the repository of a volume follow the restored copy. A volume with a new name changes no record.
fn records_after(state: &State, job: &pb::BackupJob, volume: &pb::BackupJobVolume) -> Vec<pb::VolumeBackup> {
    let Some(own) = following_record(state, volume) else { return Vec::new() };
    let mut own = pb::VolumeBackup {
        source: volume.source.clone(),
        data_id: volume.data_id,
        node: job.node.clone(),
        node_name: job.node_name.clone(),
        is_replaced: false,
        lost_copy: None,
        ..own.clone()
    };
    for status in &mut own.repositories {
        status.make_due();
        status.forget_failures();
    }
    let ids: BTreeSet<&u64> = volume.replaced_ids.iter().chain([&volume.data_id]).collect();
    let others = ids.into_iter().filter_map(|id| state.backup_of_data(DataId::new(*id)?));
    let name = own.name.clone();
    let replaced = others.filter(|it| it.name != name).map(|it| pb::VolumeBackup {
        // All anonymous volumes of a slot have one id on a machine.
        data_id: if it.data_id == volume.data_id { 0 } else { it.data_id },
        is_replaced: true,
        ..it.clone()
    });
    replaced.chain([own]).collect()
}

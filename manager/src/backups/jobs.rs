//! The life of a job: its turn, the reports of its node, its rights, and its effect on the records.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_proto::model::backup_policy::split_command;
use skep_proto::model::text::{REASON_BYTES_MAX, shorten};
use skep_proto::model::{FeatureLevel, Moment, NodeId, NodeState, Seed};
use skep_proto::pb::backup_record::Record;
use skep_proto::pb::{self, BackupJobKind as Kind, BackupJobPhase as Phase};

use super::{rebind, retry};
use crate::feature;
use crate::requests::Handover;
use crate::store::{Change, State};

/// The job of a user is kept for this long after its end, so that the client learns the result.
const ENDED_KEPT: Duration = Duration::from_secs(10 * 60);

/// The same for a restore, whose client also waits for services that may need long to start.
const RESTORE_KEPT: Duration = Duration::from_secs(24 * 3600);

/// Returns a queued job without volumes.
pub(super) fn new_job(state: &State, kind: Kind, node: NodeId, now: Moment, seed: &mut Seed) -> pb::BackupJob {
    pb::BackupJob {
        id: format!("{:016x}", seed.draw() >> 64),
        kind: kind.into(),
        node: node.to_bytes(),
        node_name: state.node(node).map(|node| node.description.hostname.clone()).unwrap_or_default(),
        epoch: state.epoch_of_claims(),
        started_at: now.0,
        ..Default::default()
    }
}

/// Returns the place of the snapshots that a volume has in a target.
pub(super) fn job_repository(target: &pb::BackupTarget, record: &pb::VolumeBackup) -> pb::JobRepository {
    let pb::RepositoryStatus { holder, snapshot, .. } = record.status(&target.name).cloned().unwrap_or_default();
    let target = pb::BackupTarget { state: None, ..target.without_secrets() };
    pb::JobRepository { target: Some(target), holder, snapshot, ..Default::default() }
}

pub(super) fn put(job: pb::BackupJob) -> Vec<Change> {
    vec![Change::put_backup(Record::Job(job))]
}

fn backups(job: &pb::BackupJob) -> impl Iterator<Item = &String> {
    job.volumes.iter().map(|volume| &volume.backup).filter(|name| !name.is_empty())
}

/// Returns one transaction for each job that can take a step. `silent` has the jobs whose nodes have
/// ceased to report.
pub(super) fn advance(state: &State, now: Moment, silent: &BTreeSet<String>) -> Vec<Vec<Change>> {
    let mut jobs: Vec<&pb::BackupJob> = state.backup_jobs().collect();
    jobs.sort_by_key(|job| job.version);
    let mut taken: BTreeSet<&String> = state.backup_jobs().filter(|it| it.is_active()).flat_map(backups).collect();
    let is_awaited = |job: &&pb::BackupJob| job.kind() == Kind::Restore || job.cause() == pb::SnapshotCause::Job;
    let urgent: BTreeSet<&String> =
        state.backup_jobs().filter(is_awaited).filter(|it| !it.has_ended()).flat_map(backups).collect();
    let mut steps = Vec::new();
    for job in jobs {
        let kept = if job.kind() == Kind::Restore { RESTORE_KEPT } else { ENDED_KEPT };
        let is_old = job.has_ended() && Duration::from_millis(now.0.abs_diff(job.ended_at)) > kept;
        let is_expired = is_old && !super::unattended::is_veto(state, job);
        let gives_way =
            job.is_scheduled && (job.epoch != state.epoch_of_claims() || backups(job).any(|it| urgent.contains(it)));
        if is_expired || gives_way {
            steps.push(vec![Change::remove_backup(Record::Job(job.clone()))]);
        } else if let Some(error) = obstacle(state, job, silent).filter(|_| !job.has_ended()) {
            steps.push(ended(state, pb::BackupJob { error, ..job.clone() }, now));
        } else if job.phase() != Phase::Queued {
            steps.push(rebind::advance(state, job, now));
        } else if !backups(job).any(|name| taken.contains(name)) {
            taken.extend(backups(job));
            steps.push(put(started(state, job, now)));
        }
    }
    steps.retain(|changes| !changes.is_empty());
    steps
}

/// Returns a job whose turn has come. A check or a removal must expect the snapshot of the job before it.
fn started(state: &State, job: &pb::BackupJob, now: Moment) -> pb::BackupJob {
    let mut next = pb::BackupJob { counter: state.index(), started_at: now.0, ..job.in_phase(Phase::Running) };
    for volume in next.volumes.iter_mut().filter(|_| matches!(job.kind(), Kind::Check | Kind::Remove)) {
        for place in &mut volume.repositories {
            if let Some(status) = state.volume_backup(&volume.backup).and_then(|it| it.status(place.target_name())) {
                place.snapshot.clone_from(&status.snapshot);
                place.holder.clone_from(&status.holder);
            }
        }
    }
    next
}

/// Returns why a job cannot continue.
fn obstacle(state: &State, job: &pb::BackupJob, silent: &BTreeSet<String>) -> Option<String> {
    let host = &job.node_name;
    let has_other_data =
        |it: &pb::BackupJobVolume| state.volume_backup(&it.backup).is_none_or(|record| record.data_id != it.data_id);
    // A command that hangs must not block the one that corrects it.
    let has_old_command = |it: &pb::BackupJobVolume| {
        let labels = state.service_by_name(&it.service).map(|service| &service.spec.labels);
        let command = split_command(&it.policy).1;
        command.is_some() && labels.is_some_and(|all| all.values().all(|text| split_command(text).1 != command))
    };
    // Only the recovery of a node names former nodes before its users stop.
    let former = job.volumes.iter().flat_map(|it| &it.former_nodes);
    let returned = former.filter_map(|id| state.node(NodeId::from_bytes(id).ok()?)).find(|node| node.has_contact());
    if !job.error.is_empty() {
        Some(job.error.clone())
    } else if job.epoch != state.epoch_of_claims() {
        Some("the managers were restored meanwhile".to_owned())
    } else if Handover::Restore(job).is_committed() && state.node(job.node_id()).is_some() {
        let is_lost = job.phase() == Phase::Binding && silent.contains(&job.id);
        is_lost.then(|| format!("node {host} has lost the restored copy; mount its disk, and repeat the restore"))
    } else if state.node(job.node_id()).is_none_or(|node| node.status.state == NodeState::Down) {
        Some(format!("node {host} is down or was removed"))
    } else if let Some(node) = returned.filter(|_| matches!(job.phase(), Phase::Queued | Phase::Running)) {
        Some(format!("node {} has returned, so its services keep their newer data", node.description.hostname))
    } else if super::unattended::is_withdrawn(state, job) {
        Some("a user has paused or drained the lost node".to_owned())
    } else if job.kind() == Kind::Snapshot && job.volumes.iter().any(has_other_data) {
        Some("the volume was restored meanwhile".to_owned())
    } else if job.volumes.iter().any(has_old_command) {
        Some("its settings were changed meanwhile".to_owned())
    } else {
        silent.contains(&job.id).then(|| format!("node {host} does not answer; start its daemon"))
    }
}

/// Returns the changes that end a job, and that store its results in the records of its volumes.
pub(super) fn ended(state: &State, mut job: pb::BackupJob, now: Moment) -> Vec<Change> {
    let mut changes = Vec::new();
    let mut errors = Vec::new();
    for volume in &job.volumes {
        let failed = volume.repositories.iter().filter(|it| !it.error.is_empty());
        errors.extend(failed.map(|it| format!("target {}: {}", it.target_name(), it.error)));
        let Some(stored) = state.volume_backup(&volume.backup) else { continue };
        let mut record = stored.clone();
        for status in &mut record.repositories {
            // A user may have replaced the target meanwhile.
            let writer = state.backup_target(&status.target).map_or("", |it| it.writer.as_str());
            let is_same = |it: &pb::BackupTarget| it.name == status.target && it.writer == writer;
            let result = volume.repositories.iter().find(|it| it.target.as_ref().is_some_and(is_same));
            let Some(result) = result else { continue };
            let has_failed = job.kind() == Kind::Snapshot && !(job.error.is_empty() && result.error.is_empty());
            if !(has_failed && retry::has_met_outage(state, &job, result)) {
                update_status(status, &job, result, state.feature_level(), now);
            }
        }
        if record != *stored {
            changes.push(Change::put_backup(Record::Volume(record)));
        }
    }
    if job.error.is_empty() {
        errors.dedup();
        job.error = short(&errors.join("; "));
    }
    job.ended_at = now.0;
    job.done_bytes = 0;
    job.needed_pause_ms = 0;
    job.set_phase(if job.error.is_empty() { Phase::Done } else { Phase::Failed });
    let change = if job.is_scheduled { Change::remove_backup } else { Change::put_backup };
    changes.push(change(Record::Job(job)));
    changes
}

fn update_status(
    status: &mut pb::RepositoryStatus,
    job: &pb::BackupJob,
    result: &pb::JobRepository,
    level: FeatureLevel,
    now: Moment,
) {
    let error = if result.error.is_empty() { job.error.clone() } else { result.error.clone() };
    match job.kind() {
        Kind::Snapshot if error.is_empty() => {
            if status.holder != result.holder {
                status.check_error.clear();
            }
            // Only the target `nodes` has a holder. Its first snapshot says nothing about the cost of the next.
            let is_incremental = status.saved_at > 0 && status.tried_at > 0 && status.holder == result.holder;
            let is_measured = is_incremental && !result.holder.is_empty();
            *status = pb::RepositoryStatus {
                work_ms: if is_measured { now.0.saturating_sub(job.started_at) } else { 0 },
                added_bytes: if is_measured { result.added_bytes } else { 0 },
                tried_at: now.0,
                failures: 0,
                error,
                saved_at: job.started_at,
                snapshot: result.snapshot.clone(),
                size_bytes: result.size_bytes,
                pause_ms: job.pause_ms,
                needed_pause_ms: 0,
                fitting_pause_ms: 0,
                holder: result.holder.clone(),
                former_holders: super::former_holders(&status.holder, &status.former_holders, &result.holder),
                ..status.clone()
            };
        }
        Kind::Snapshot => {
            if level >= feature::NEWEST {
                let fitting = if status.failures == 0 { status.pause_ms } else { status.fitting_pause_ms };
                let has_overrun = job.needed_pause_ms > 0 && job.pause_ms > fitting;
                status.fitting_pause_ms = if has_overrun { 0 } else { fitting };
                status.needed_pause_ms = job.needed_pause_ms;
            }
            // A job that has only waited for its target has cost nothing.
            status.work_ms = if job.done_bytes > 0 { now.0.saturating_sub(job.started_at) } else { 0 };
            status.added_bytes = 0;
            status.tried_at = now.0;
            status.failures = status.failures.saturating_add(1);
            status.error = error;
            status.pause_ms = job.pause_ms;
        }
        Kind::Check if status.saved_at > 0 => {
            status.checked_at = now.0;
            status.checks = status.checks.wrapping_add(1);
            status.check_error = error;
        }
        Kind::Remove if error.is_empty() && result.snapshot != status.snapshot => {
            status.snapshot.clone_from(&result.snapshot);
            status.saved_at = result.saved_at.min(now.0);
        }
        Kind::Check | Kind::Restore | Kind::Probe | Kind::Remove => {}
    }
}

/// Returns a job as its user sees it. A snapshot is done only when its targets also have a state that
/// knows the volume, because `skep restore --from` needs both.
pub(super) fn with_state_copies(state: &State, job: &pb::BackupJob) -> pb::BackupJob {
    let mut shown = job.clone();
    if job.kind() != Kind::Snapshot || job.phase() != Phase::Done {
        return shown;
    }
    let is_used = |name: &str| job.volumes.iter().flat_map(|it| &it.repositories).any(|it| it.target_name() == name);
    for target in state.backup_targets().filter(|it| it.is_active() && is_used(&it.name)) {
        let copy = target.state.clone().unwrap_or_default();
        if copy.tried_index < job.counter {
            return job.in_phase(Phase::Running);
        }
        if copy.index < job.counter {
            shown.set_phase(Phase::Failed);
            shown.error = format!(
                "target {} has the snapshot, but not the state that `skep restore --from` needs: {}",
                target.name, copy.error
            );
        } else if !copy.error.is_empty() {
            shown.notices.push(format!("target {} may not bring the whole swarm back: {}", target.name, copy.error));
        }
    }
    shown
}

pub(super) fn short(text: &str) -> String {
    shorten(text, REASON_BYTES_MAX).into_owned()
}

/// Returns the changes after a node has ended a phase of its job. Only the results are taken from it.
pub(super) fn after_report(state: &State, node: NodeId, report: &pb::BackupJobReport, now: Moment) -> Vec<Change> {
    let job = state.backup_jobs_on(node).find(|job| job.id == report.id && job.phase == report.phase);
    let Some(mut job) = job.cloned() else { return Vec::new() };
    let Some(result) = &report.result else { return rebind::with_obstacle(job, short(&report.obstacle)) };
    job.obstacle.clear();
    let phase = job.phase();
    for (volume, done) in job.volumes.iter_mut().zip(&result.volumes) {
        if phase == Phase::Installing {
            volume.data_id = done.data_id;
        }
        for (repository, done) in volume.repositories.iter_mut().zip(&done.repositories) {
            repository.snapshot = short(&done.snapshot);
            repository.error = short(&done.error);
            repository.size_bytes = done.size_bytes;
            repository.saved_at = done.saved_at;
            repository.added_bytes = done.added_bytes;
        }
    }
    job.error = short(&result.error);
    job.pause_ms = result.pause_ms;
    job.notices.extend(result.notices.iter().take(job.volumes.len()).map(|it| short(it)));
    match phase {
        Phase::Stopping | Phase::Binding => Vec::new(),
        _ if job.kind() != Kind::Restore || !job.error.is_empty() => {
            let needed_pause_ms = result.needed_pause_ms;
            ended(state, pb::BackupJob { done_bytes: report.done_bytes, needed_pause_ms, ..job }, now)
        }
        Phase::Running => put(rebind::stopping(state, &job)),
        _ => put(job.in_phase(Phase::Binding)),
    }
}

/// Returns whether a job of a node needs a path in a target.
pub(crate) fn may_use(state: &State, node: NodeId, target: &str, path: &str, writes: bool) -> bool {
    let Some(target) = state.backup_target(target).filter(|it| it.is_active() || !writes) else { return false };
    let jobs = state.backup_jobs_on(node).filter(|job| job.kind() != Kind::Restore || !writes);
    let volumes = jobs.flat_map(|job| &job.volumes);
    let mut volumes = volumes.filter(|it| it.repositories.iter().any(|it| it.target_name() == target.name));
    let is_inside = |folder: String| path.strip_prefix(&folder).is_some_and(|it| it.is_empty() || it.starts_with('/'));
    path.split('/').all(|part| !["", ".", ".."].contains(&part))
        && volumes.any(|it| is_inside(target.repository_path(&it.backup)) || (!writes && path == target.writer_path()))
}

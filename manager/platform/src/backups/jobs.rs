//! The life of a job: its turn, the reports of its node, its end, and its rights.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_manager_swarm::data::GivenUpCopies;
use skep_proto::model::backup::BackupJobState;
use skep_proto::model::text::{REASON_BYTES_MAX, shorten};
use skep_proto::model::{Moment, NodeId, Seed};
use skep_proto::pb::backup_record::Record;
use skep_proto::pb::{self, BackupJobKind as Kind, BackupJobPhase as Phase};

use super::job_end::JobEnd;
use super::{holders, rebind, removed_stacks, results, unattended};
use crate::images::prefetch::handover_supply;
use skep_manager_state::store::{Change, Fetches, ImageSupply, State};
use skep_manager_swarm::requests::{FreeDisks, Handover};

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

/// Returns whether a job that has not ended uses the repository of the record with this name.
pub(super) fn has_open_job(state: &State, backup: &str) -> bool {
    state.backup_jobs().any(|job| !job.has_ended() && job.uses_backup(backup))
}

/// Returns whether services or a deploy wait for a job.
fn is_urgent(job: &pb::BackupJob) -> bool {
    !job.has_ended() && (job.kind() == Kind::Restore || job.cause() == pb::SnapshotCause::Job)
}

/// Returns whether an ended job is of no further use. A time in the future comes from a leader with a wrong clock.
fn is_expired(state: &State, job: &pb::BackupJob, now: Moment) -> bool {
    let (BackupJobState::Done { at } | BackupJobState::Failed { at, .. }) = job.state() else { return false };
    let kept = if job.kind() == Kind::Restore { RESTORE_KEPT } else { ENDED_KEPT };
    Duration::from_millis(now.0.abs_diff(at.0)) > kept && !unattended::is_veto(state, job)
}

/// Returns whether a scheduled job goes without a result. `wanted` has the repositories of the urgent jobs.
fn gives_way(state: &State, job: &pb::BackupJob, wanted: &BTreeSet<&String>) -> bool {
    let is_from_before_restore = job.epoch != state.epoch_of_claims();
    // The old copy of a moved volume must not keep the new one waiting.
    let has_moved =
        |name: &String| state.volume_backup(name).is_some_and(|it| it.is_protected() && it.node != job.node);
    job.is_scheduled
        && (is_from_before_restore
            || (job.kind() == Kind::Snapshot && job.volumes.iter().all(|it| has_moved(&it.backup)))
            || removed_stacks::is_revoked(state, job)
            || backups(job).any(|name| wanted.contains(name)))
}

/// Returns one transaction for each job that can take a step. `silent` has the jobs whose nodes have
/// ceased to report.
pub(super) fn advance(state: &State, now: Moment, silent: &BTreeSet<String>, disks: &FreeDisks) -> Vec<Vec<Change>> {
    advance_with(state, now, (silent, disks), None)
}

/// Like [`advance`]. With `fetches`, a restore stops no service before its node has the images.
pub(super) fn advance_with(
    state: &State,
    now: Moment,
    (silent, disks): (&BTreeSet<String>, &FreeDisks),
    fetches: Option<&Fetches>,
) -> Vec<Vec<Change>> {
    let images = |job: &pb::BackupJob| match fetches {
        Some(fetches) if job.phase() == Phase::Stopping && job.stopped_slots.is_empty() => {
            handover_supply(state, Handover::Restore(job), fetches)
        }
        _ => ImageSupply::Ready,
    };
    let mut jobs: Vec<&pb::BackupJob> = state.backup_jobs().collect();
    jobs.sort_by_key(|job| job.version);
    let mut taken: BTreeSet<&String> = state.backup_jobs().filter(|it| it.is_active()).flat_map(backups).collect();
    let wanted: BTreeSet<&String> = state.backup_jobs().filter(|it| is_urgent(it)).flat_map(backups).collect();
    let mut steps = Vec::new();
    for job in jobs {
        if is_expired(state, job, now) || gives_way(state, job, &wanted) {
            steps.push(vec![Change::remove_backup(Record::Job(job.clone()))]);
        } else if job.has_ended() {
            continue;
        } else if let Some(end) = JobEnd::of(state, job, silent) {
            steps.push(ended(state, end.applied_to(job), now));
        } else if job.is_active() {
            steps.push(match images(job) {
                ImageSupply::Ready => rebind::advance(state, job, now),
                ImageSupply::Fetching(_) => continue,
                ImageSupply::Failed(_, why) => ended(state, JobEnd::NoImage { why }.applied_to(job), now),
            });
        } else if backups(job).all(|name| !taken.contains(name)) {
            taken.extend(backups(job));
            steps.push(put(started(state, job, disks, now)));
        }
    }
    steps.retain(|changes| !changes.is_empty());
    steps
}

/// Returns a job whose turn has come. A check or a removal must expect the snapshot of the job before it.
fn started(state: &State, job: &pb::BackupJob, disks: &FreeDisks, now: Moment) -> pb::BackupJob {
    let mut next = pb::BackupJob { counter: state.index(), started_at: now.0, ..job.in_phase(Phase::Running) };
    if job.kind() == Kind::Snapshot {
        holders::assign(state, &mut next, disks);
    }
    if !matches!(job.kind(), Kind::Check | Kind::Remove) {
        return next;
    }
    for volume in &mut next.volumes {
        for place in &mut volume.repositories {
            if let Some(status) = state.volume_backup(&volume.backup).and_then(|it| it.status(place.target_name())) {
                place.snapshot.clone_from(&status.snapshot);
                place.holder.clone_from(&status.holder);
            }
        }
    }
    next
}

/// Returns the changes that end a job, and that store its results in the records of its volumes.
pub(super) fn ended(state: &State, mut job: pb::BackupJob, now: Moment) -> Vec<Change> {
    let records = job.volumes.iter().filter_map(|volume| results::record_after(state, &job, volume, now));
    let mut changes = Vec::from_iter(records.map(|record| Change::put_backup(Record::Volume(record))));
    if job.error.is_empty() {
        job.error = errors_of_targets(&job);
    }
    job.ended_at = now.0;
    job.done_bytes = 0;
    job.needed_pause_ms = 0;
    job.trim_ms = 0;
    job.set_phase(if job.error.is_empty() { Phase::Done } else { Phase::Failed });
    // No user waits for the result of a scheduled job.
    let change = if job.is_scheduled { Change::remove_backup } else { Change::put_backup };
    changes.push(change(Record::Job(job)));
    changes
}

fn errors_of_targets(job: &pb::BackupJob) -> String {
    let failed = job.volumes.iter().flat_map(|volume| &volume.repositories).filter(|place| !place.error.is_empty());
    let mut errors = Vec::from_iter(failed.map(|place| format!("target {}: {}", place.target_name(), place.error)));
    errors.dedup();
    short(&errors.join("; "))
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
            repository.set_failure(done.failure());
            repository.size_bytes = done.size_bytes;
            repository.saved_at = done.saved_at;
            repository.added_bytes = done.added_bytes;
        }
    }
    job.error = short(&result.error);
    job.set_failure(result.failure());
    job.pause_ms = result.pause_ms;
    job.trim_ms = result.trim_ms;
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
    let Some(target) = state.backup_target(target) else { return false };
    let is_plain_path = path.split('/').all(|part| !["", ".", ".."].contains(&part));
    if !is_plain_path || (writes && !target.is_active()) {
        return false;
    }
    let reads_writer_mark = !writes && path == target.writer_path();
    let needs_path = |volume: &pb::BackupJobVolume| {
        let uses_target = volume.repositories.iter().any(|place| place.target_name() == target.name);
        uses_target && (reads_writer_mark || is_inside(path, &target.repository_path(&volume.backup)))
    };
    let has_right = |job: &&pb::BackupJob| !(writes && job.kind() == Kind::Restore);
    state.backup_jobs_on(node).filter(has_right).flat_map(|job| &job.volumes).any(needs_path)
}

fn is_inside(path: &str, folder: &str) -> bool {
    path.strip_prefix(folder).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

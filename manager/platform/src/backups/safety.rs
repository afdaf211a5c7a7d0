//! Orders the snapshots before steps that may destroy data: a removal, a restore in place, and an awaited job.
//! Also orders those of volumes that no service uses any more.
//!
//! A safety snapshot is an ordinary job with a cause. Its failure stops only a removal, which keeps no other copy.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use skep_common::kept_volume::SLOT_LABELS;
use skep_manager_swarm::data::DataIdentities;
use skep_proto::model::backup_policy::{BackupPolicy, CaptureMode, Retention};
use skep_proto::model::data::ImageVolumeSource;
use skep_proto::model::data_mark::{DataContent, DataId};
use skep_proto::model::stack::stack_of;
use skep_proto::model::{DataKind, Moment, Node, NodeId, Seed};
use skep_proto::pb::backup_record::Record;
use skep_proto::pb::{self, BackupJobKind, BackupJobPhase as Phase, SnapshotCause as Cause};

use super::automatic;
use super::choice::short_id;
use super::coverage::{CoveredCopy, anonymous_labels, covered, groups, late_record};
use super::jobs::{has_open_job, new_job, put};
use super::retention::with_keep;
use super::schedule::destination;
use crate::backups::SNAPSHOT_WAIT_MAX;
use crate::backups::StepData;
use skep_manager_state::store::{Change, State};
use skep_manager_swarm::data::DataView;
use skep_manager_swarm::data::mark_on;

/// Returns the node of a record, if its last report shows the data.
pub(super) fn present_on<'a>(state: &'a State, record: &pb::VolumeBackup) -> Option<&'a Node> {
    let node = state.node(NodeId::from_bytes(&record.node).ok()?)?;
    (data_on(node, &record.source)?.get() == record.data_id).then_some(node)
}

/// Returns the identity of the current copy that a node has under a name.
pub(super) fn data_on(node: &Node, source: &str) -> Option<DataId> {
    mark_on(node, source)?.id.filter(|_| node.description.data.kind(source) != Some(DataKind::Old))
}

/// Returns whether the last service of a volume has turned its snapshots off.
pub(super) fn is_off(record: &pb::VolumeBackup) -> bool {
    record.settings.parse::<BackupPolicy>().is_ok_and(|policy| policy.mode == CaptureMode::Off)
}

/// Returns whether a job has a target that its node may try.
fn can_store(job: &pb::BackupJob) -> bool {
    job.volumes.iter().flat_map(|it| &it.repositories).any(|it| it.error.is_empty())
}

/// Keeps the items that fit, if there are any.
fn prefer<T>(items: &mut Vec<T>, fits: impl Fn(&T) -> bool) {
    if items.iter().any(&fits) {
        items.retain(fits);
    }
}

/// Plans safety snapshots with one cause.
struct SafetyDraft<'c, 'a> {
    state: &'a State,
    copies: &'c BTreeMap<DataId, CoveredCopy<'a>>,
    cause: Cause,
    now: Moment,
}

impl SafetyDraft<'_, '_> {
    fn copy(&self, record: &pb::VolumeBackup) -> Option<&CoveredCopy<'_>> {
        self.copies.get(&DataId::new(record.data_id)?)
    }

    /// Returns the part of a job for one volume. Without a service, the stored settings choose the targets.
    fn volume(&self, record: &pb::VolumeBackup, node: NodeId) -> pb::BackupJobVolume {
        let copy = self.copy(record);
        let stored: BackupPolicy = record.settings.parse().unwrap_or_default();
        let is_used = |it: &&pb::RepositoryStatus| {
            if record.is_protected() { it.is_wanted() } else { stored.uses(&it.target) && !it.holds_target }
        };
        // The id stays empty unless the node stores a snapshot.
        let place =
            |status| pb::JobRepository { snapshot: String::new(), ..destination(self.state, record, status, node) };
        let mut statuses: Vec<_> = record.repositories.iter().filter(is_used).collect();
        statuses.retain(|it| !automatic::is_dormant(self.state, &it.target));
        // The targets get a snapshot together, so one that fails would delay the others.
        prefer(&mut statuses, |it| {
            !it.has_failures() && self.state.backup_target(&it.target).is_some_and(|it| it.is_active())
        });
        pb::BackupJobVolume {
            backup: record.name.clone(),
            volume: record.volume.clone(),
            source: record.source.clone(),
            data_id: record.data_id,
            repositories: statuses.into_iter().map(place).collect(),
            // An expiry costs time, and could hit the snapshot that a restore reads.
            policy: with_keep(copy.map_or("", CoveredCopy::policy_text), Retention::ALL),
            service: copy.map(|it| it.spec.name.to_string()).unwrap_or_default(),
            labels: self.state.claims().on_source(&record.source).next().map(anonymous_labels).unwrap_or_default(),
            inner_paths: super::host_paths::inner_paths(self.state, &record.source, Some(node)),
            ..Default::default()
        }
    }

    /// Returns the job for volumes of one node, or `None` if none of them has a target.
    fn job(&self, records: &[&pb::VolumeBackup], node: NodeId, seed: &mut Seed) -> Option<pb::BackupJob> {
        let mut job = new_job(self.state, BackupJobKind::Snapshot, node, self.now, seed);
        job.set_cause(self.cause);
        job.volumes.extend(records.iter().map(|it| self.volume(it, node)).filter(|it| !it.repositories.is_empty()));
        Some(job).filter(|job| !job.volumes.is_empty())
    }

    /// Returns the other volumes of the same tasks on a node, which a restore must return together with this one.
    fn partners(&self, record: &pb::VolumeBackup, node: &Node) -> Vec<&pb::VolumeBackup> {
        let state = self.state;
        let own = state.claims().on_source(&record.source).filter(|it| it.mark.id == DataId::new(record.data_id));
        // The restore of a volume that a service has left must not take its successor back in time.
        let slots = own.filter(|it| !it.is_abandoned()).flat_map(|it| state.claims().of_slot(&it.service, it.slot));
        let claims = slots.filter(|it| !it.is_abandoned());
        let ids: BTreeSet<DataId> = claims.filter_map(|it| it.mark.id).collect();
        let pauses = |it: &pb::VolumeBackup| self.copy(it).is_none_or(|copy| copy.policy.mode == CaptureMode::Pause);
        let is_here = |it: &pb::VolumeBackup| present_on(state, it).is_some_and(|other| other.id == node.id);
        let all = ids.into_iter().filter_map(|id| state.backup_of_data(id));
        all.filter(|it| it.name != record.name && is_here(it) && pauses(it)).collect()
    }
}

/// Returns the changes that end the safety snapshots which are too late, or else those that order the
/// snapshots for which jobs wait.
pub(super) fn plan<'a>(
    state: &'a State,
    copies: &BTreeMap<DataId, CoveredCopy<'a>>,
    now: Moment,
    seed: &mut Seed,
) -> Vec<Vec<Change>> {
    // The records do not count this as a failure, because the target may only be slow.
    let given_up = |job: &pb::BackupJob| put(pb::BackupJob { ended_at: now.0, ..job.in_phase(Phase::Failed) });
    let late = state.backup_jobs().filter(|it| !it.has_ended() && it.deadline().is_some_and(|at| at <= now));
    let mut transactions: Vec<Vec<Change>> = late.map(given_up).collect();
    let draft = SafetyDraft { state, copies, cause: Cause::Job, now };
    let waiting: BTreeSet<_> = state.unassigned().map(|((service, _), _)| service).collect();
    let mut ordered = BTreeSet::new();
    for service in waiting.into_iter().filter_map(|id| state.service(id)) {
        let Some(wait) = state.snapshot_wait(service, now).filter(|it| !it.unordered.is_empty()) else { continue };
        for group in groups(state, copies, true) {
            let records: Vec<_> = group.iter().filter_map(|copy| state.backup_of_data(copy.id)).collect();
            let is_meant = records.iter().any(|it| wait.unordered.iter().any(|other| other.name == it.name));
            if is_meant && ordered.insert(group[0].id) {
                let node = group[0].node(state).unwrap_or(group[0].claim.node);
                let services = vec![service.spec.name.to_string()];
                let job = draft.job(&records, node, seed);
                transactions.extend(
                    job.map(|job| put(pb::BackupJob { services, awaited_until: (now + SNAPSHOT_WAIT_MAX).0, ..job })),
                );
            }
        }
    }
    transactions
}

/// Returns the change that gives a snapshot before a job more time, or that lets the job start beside its upload.
pub(super) fn after_progress(state: &State, report: &pb::BackupJobReport, has_moved: bool, now: Moment) -> Vec<Change> {
    let Some(job) = state.backup_job(&report.id) else { return Vec::new() };
    let Some(deadline) = job.deadline() else { return Vec::new() };
    let is_awaited = job.cause() == Cause::Job && job.is_active() && deadline > now;
    let is_running_out = deadline < now + SNAPSHOT_WAIT_MAX * 2 / 3;
    if is_awaited && report.is_moment_fixed {
        put(pb::BackupJob { awaited_until: 0, ..job.clone() })
    } else if is_awaited && has_moved && is_running_out {
        put(pb::BackupJob { awaited_until: (now + SNAPSHOT_WAIT_MAX).0, ..job.clone() })
    } else {
        Vec::new()
    }
}

/// Returns the snapshot of a copy that its services have left.
pub(super) fn of_lost_copy(
    state: &State,
    record: &pb::VolumeBackup,
    node: NodeId,
    now: Moment,
    seed: &mut Seed,
) -> Option<pb::BackupJob> {
    SafetyDraft { state, copies: &BTreeMap::new(), cause: Cause::Restore, now }
        .job(&[record], node, seed)
        .filter(can_store)
}

/// Returns the node of a named volume that gets no scheduled snapshots only because no service uses it.
fn unused_on<'a>(state: &'a State, record: &pb::VolumeBackup) -> Option<&'a Node> {
    let is_unused = !record.is_protected() && state.data_users(&record.source).all(|it| it.removing);
    let is_named = ImageVolumeSource::parse(&record.source).is_none();
    if is_unused && is_named && !is_off(record) { present_on(state, record) } else { None }
}

/// Returns one last snapshot for the volumes that a service has left, once their tasks have ended.
pub(super) fn after_leaving(state: &State, now: Moment, seed: &mut Seed) -> Vec<pb::BackupJob> {
    let mut due = BTreeMap::<_, Vec<&pb::VolumeBackup>>::new();
    for claim in state.claims().iter().filter(|it| it.is_abandoned()) {
        let Some(record) = claim.mark.id.and_then(|id| state.backup_of_data(id)) else { continue };
        let Some(node) = unused_on(state, record).filter(|it| it.has_contact()) else { continue };
        let Some(service) = state.service_by_name(&claim.service) else { continue };
        let view = DataView::of_spec(state, service.id, &service.spec);
        let tasks = || state.tasks_on(node.id).filter(|it| view.is_mounted_by(it, &record.source));
        let tried_at = Moment(record.repositories.iter().map(|it| it.tried_at).max().unwrap_or(0));
        let has_run_since = tasks().any(|it| it.status.applied_at > tried_at && it.status.applied_at <= now);
        let may_still_write = tasks().any(|it| it.holds_resources());
        if has_run_since && !may_still_write && !has_open_job(state, &record.name) {
            due.entry((node.id, &claim.service)).or_default().push(record);
        }
    }
    let copies = BTreeMap::new();
    let draft = SafetyDraft { state, copies: &copies, cause: Cause::Unspecified, now };
    let mut seen = BTreeSet::new();
    let mut jobs = Vec::new();
    for ((node, _), mut records) in due {
        records.retain(|it| seen.insert(it.data_id));
        jobs.extend(
            draft.job(&records, node, seed).filter(can_store).map(|job| pb::BackupJob { is_scheduled: true, ..job }),
        );
    }
    jobs
}

/// Returns the jobs for those of the records that no service uses. An empty `target` means all.
pub(super) fn of_unused(
    state: &State,
    records: &[&pb::VolumeBackup],
    target: &str,
    now: Moment,
    seed: &mut Seed,
) -> Vec<pb::BackupJob> {
    let copies = covered(state);
    let draft = SafetyDraft { state, copies: &copies, cause: Cause::Unspecified, now };
    let mut jobs = Vec::new();
    for (record, node) in records.iter().filter_map(|it| Some((*it, unused_on(state, it)?))) {
        let mut together = vec![record];
        together.extend(draft.partners(record, node));
        let Some(mut job) = draft.job(&together, node.id, seed) else { continue };
        for volume in &mut job.volumes {
            volume.repositories.retain(|it| target.is_empty() || it.target_name() == target);
        }
        job.volumes.retain(|it| !it.repositories.is_empty());
        if job.uses_backup(&record.name) {
            jobs.push(job);
        }
    }
    jobs
}

/// Returns the results of the snapshots before the jobs of a stack's newest deploy.
pub(crate) fn before_jobs_of(state: &State, stack: &str) -> Vec<pb::SafetySnapshot> {
    let mut revisions = state.stack(stack).into_iter().flat_map(|(_, it)| &it.revisions);
    let Some(deploy) = revisions.rfind(|it| it.origin() == pb::StackOrigin::Deploy) else { return Vec::new() };
    let is_own = |name: &String| state.service_by_name(name).is_some_and(|it| stack_of(&it.spec.labels) == Some(stack));
    let jobs = state.backup_jobs().filter(|it| it.cause() == Cause::Job && it.started_at >= deploy.created_at);
    let jobs = jobs.filter(|it| (it.has_ended() || it.deadline().is_none()) && it.services.iter().any(is_own));
    jobs.map(|job| if job.has_ended() { outcome(state, job) } else { upload(job) }).collect()
}

/// Describes a snapshot before a job, whose upload goes on.
fn upload(job: &pb::BackupJob) -> pb::SafetySnapshot {
    let volumes: Vec<String> = job.volumes.iter().map(|it| it.volume.escape_debug().to_string()).collect();
    let command = format!("skep volume snapshot ls {}", job.volumes.first().map_or("", name_in_commands));
    let message = format!(
        "the snapshot of {} before job {} is still being uploaded; `{command}` then shows its id",
        volumes.join(", "),
        job.services.join(", ")
    );
    pb::SafetySnapshot { volumes, command, message }
}

/// Returns a name of a volume that needs no quotes in a shell.
fn name_in_commands(volume: &pb::BackupJobVolume) -> &str {
    let is_plain = volume.volume.chars().all(|it| it.is_ascii_alphanumeric() || "_.-:/".contains(it));
    if is_plain { &volume.volume } else { &volume.backup }
}

/// Decides whether a restore whose users have stopped may replace its volumes. It breaks with the changes
/// to store while it must wait, and continues with the notices for the user.
pub(super) fn before_restore(
    state: &State,
    restore: &pb::BackupJob,
    now: Moment,
) -> ControlFlow<Vec<Change>, Vec<String>> {
    let prefix = format!("{}-", restore.id);
    let ordered: Vec<_> = state.backup_jobs().filter(|it| it.id.starts_with(&prefix)).collect();
    if ordered.iter().any(|it| !it.has_ended()) {
        return ControlFlow::Break(Vec::new());
    }
    if ordered.is_empty() {
        let changes = order_before_restore(state, restore, &prefix, now);
        if !changes.is_empty() {
            return ControlFlow::Break(changes);
        }
    }
    let mut notices = Vec::from_iter(ordered.iter().map(|job| outcome(state, job).message));
    for record in replaced(state, restore).into_values().flatten() {
        if !is_off(record) && !ordered.iter().any(|job| job.uses_backup(&record.name)) {
            notices.push(format!(
                "volume {} gets no snapshot before the restore, because none of its targets can be written",
                record.volume.escape_debug()
            ));
        }
    }
    ControlFlow::Continue(notices)
}

/// Returns the changes that order the snapshots before a restore. The ids of their jobs begin with `prefix`.
fn order_before_restore(state: &State, restore: &pb::BackupJob, prefix: &str, now: Moment) -> Vec<Change> {
    let copies = covered(state);
    let draft = SafetyDraft { state, copies: &copies, cause: Cause::Restore, now };
    // The services are down meanwhile, so only the target that has just answered counts.
    let answers = |place: &pb::JobRepository| {
        let mut read = restore.volumes.iter().filter_map(|volume| volume.repositories.first());
        place.error.is_empty() && read.any(|read| read.target_name() == place.target_name())
    };
    // The restore has the lease on its repositories, and is idle.
    let is_free = |name: &str| restore.uses_backup(name) || !has_open_job(state, name);
    let mut changes = Vec::new();
    for (node, records) in replaced(state, restore) {
        let Some(mut job) = draft.job(&records, node, &mut Seed::new(0)) else { continue };
        for volume in &mut job.volumes {
            prefer(&mut volume.repositories, answers);
        }
        job.id = format!("{prefix}{}", changes.len());
        job.awaited_until = (now + SNAPSHOT_WAIT_MAX).0;
        if job.volumes.iter().all(|volume| is_free(&volume.backup)) {
            job.counter = state.index();
            job.set_phase(Phase::Running);
        }
        if can_store(&job) {
            changes.extend(put(job));
        }
    }
    changes
}

/// Returns the records of the data that a restore replaces, for each node that can still read it.
fn replaced<'a>(state: &'a State, restore: &pb::BackupJob) -> BTreeMap<NodeId, Vec<&'a pb::VolumeBackup>> {
    let mut ids = BTreeSet::new();
    for volume in restore.volumes.iter().filter(|it| !it.replaced_ids.is_empty()) {
        ids.extend(state.node(restore.node_id()).and_then(|node| data_on(node, &volume.source)));
        let claimed = state.claims().on_source(&volume.source).filter_map(|claim| claim.mark.id);
        ids.extend(claimed.filter(|id| volume.replaced_ids.contains(&id.get())));
    }
    let mut all = BTreeMap::<NodeId, Vec<_>>::new();
    for record in ids.into_iter().filter_map(|id| state.backup_of_data(id)) {
        if let Some(node) = present_on(state, record).filter(|node| node.has_contact()) {
            all.entry(node.id).or_default().push(record);
        }
    }
    all
}

/// Returns the id of the job that a removal must await, and the changes that order it. Returns `None` if
/// the volume has no data of a service, or gets no snapshots.
pub(super) fn before_removal(
    state: &State,
    node: NodeId,
    found: &pb::FoundVolume,
    now: Moment,
    mut seed: Seed,
) -> Option<(String, Vec<Change>)> {
    if found.is_old {
        return None;
    }
    let node = state.node(node)?;
    let anonymous = ImageVolumeSource::from_labels(&found.labels).map(|it| it.to_string());
    let record = record_for_removal(state, node, anonymous.as_ref().unwrap_or(&found.name))?;
    let mut open = state.backup_jobs().filter(|it| it.cause() == Cause::Removal && !it.has_ended());
    if let Some(job) = open.find(|job| job.uses_backup(&record.name)) {
        return Some((job.id.clone(), Vec::new()));
    }
    let copies = covered(state);
    let draft = SafetyDraft { state, copies: &copies, cause: Cause::Removal, now };
    let mut records = vec![&record];
    records.extend(draft.partners(&record, node));
    let mut job = draft.job(&records, node.id, &mut seed).filter(|job| job.volumes[0].backup == record.name)?;
    if anonymous.is_some() {
        job.volumes[0].labels.clone_from(&found.labels);
        job.volumes[0].labels.retain(|key, _| SLOT_LABELS.contains(&key.as_str()));
    }
    let id = job.id.clone();
    let mut changes = put(job);
    if state.volume_backup(&record.name) != Some(&record) {
        changes.push(Change::put_backup(Record::Volume(record)));
    }
    Some((id, changes))
}

/// Returns the record of the data that a node has under a name, with a status for each of its targets.
pub(super) fn record_for_removal(state: &State, node: &Node, source: &str) -> Option<pb::VolumeBackup> {
    let mut known = state.volume_backups().filter(|it| it.source == source && it.node == node.id.to_bytes());
    // A node reports no identity for the anonymous volume of a removed service.
    let last = || DataId::new(known.find(|it| !it.is_replaced && ImageVolumeSource::parse(source).is_some())?.data_id);
    let id = data_on(node, source).or_else(last)?;
    let claim = state.claims().on_source(source).find(|it| it.mark.id == Some(id) && it.is_filled() && !it.is_shared);
    let stored = state.backup_of_data(id).filter(|it| it.source == source).cloned();
    let mut record = stored.or_else(|| Some(late_record(state, claim?, id)))?;
    if !record.is_protected() {
        record.node = node.id.to_bytes();
        record.node_name.clone_from(&node.description.hostname);
        let policy: BackupPolicy = record.settings.parse().unwrap_or_default();
        for target in state.backup_targets().filter(|it| policy.uses(&it.name) && !it.is_copy_of_nodes()) {
            if record.status(&target.name).is_none() {
                record.repositories.push(pb::RepositoryStatus { target: target.name.clone(), ..Default::default() });
            }
        }
    }
    Some(record)
}

/// Returns the result of the snapshot before the removal of a volume. An empty volume has nothing to lose, so a
/// failure does not concern it.
pub(super) fn removal_outcome(state: &State, job: &pb::BackupJob, volume: &str) -> Option<pb::SafetySnapshot> {
    let mark = state.node(job.node_id()).and_then(|node| mark_on(node, volume));
    let is_empty = mark.is_some_and(|it| it.content == DataContent::Empty);
    Some(outcome(state, job)).filter(|it| !(it.has_failed() && is_empty))
}

/// Returns the first volume of a job with its new snapshot, if each volume has reached a target.
fn first_stored(job: &pb::BackupJob) -> Option<(&pb::BackupJobVolume, &pb::JobRepository)> {
    let is_stored = |place: &pb::JobRepository| place.error.is_empty() && !place.snapshot.is_empty();
    if !job.volumes.iter().all(|volume| volume.repositories.iter().any(is_stored)) {
        return None;
    }
    let volume = job.volumes.first()?;
    Some((volume, volume.repositories.iter().find(|place| is_stored(place))?))
}

/// Describes a safety snapshot that has ended. It counts if each volume has reached one target in time.
pub(super) fn outcome(state: &State, job: &pb::BackupJob) -> pb::SafetySnapshot {
    let volumes: Vec<String> = job.volumes.iter().map(|it| it.volume.escape_debug().to_string()).collect();
    let subject = format!("{} {}", if volumes.len() == 1 { "volume" } else { "volumes" }, volumes.join(", "));
    let step = match job.cause() {
        Cause::Job => format!("job {}", job.services.join(", ")),
        Cause::Restore => "the restore".to_owned(),
        _ => "the removal".to_owned(),
    };
    let is_late = job.deadline().is_some_and(|at| at <= Moment(job.ended_at));
    let (Some((volume, place)), false) = (first_stored(job), is_late) else {
        let fault = if job.cause() == Cause::Job { "made no progress for" } else { "not finished within" };
        let late = format!("it has {fault} {} seconds", SNAPSHOT_WAIT_MAX.as_secs());
        let reason = if is_late { late } else { job.error.replace(char::is_control, " ") };
        let message = format!("the snapshot of {subject} before {step} has failed: {reason}");
        return pb::SafetySnapshot { volumes, message, ..Default::default() };
    };
    let name = name_in_commands(volume);
    let command = format!("skep volume snapshot restore {name} {}", short_id(&place.snapshot));
    if job.cause() == Cause::Removal && has_live_namesake(state, volume) {
        let copy = format!("removed-{}", short_id(&place.snapshot));
        let command = format!("{command} --as {copy}");
        let message = format!(
            "services use other data as volume {}; to read the removed copy in a new volume, run `{command}`",
            volumes[0]
        );
        return pb::SafetySnapshot { volumes, command, message };
    }
    let needs_service =
        job.cause() == Cause::Removal && job.volumes.iter().any(|it| ImageVolumeSource::parse(&it.source).is_some());
    let first = if needs_service { "start the service again, and " } else { "" };
    let loss = if job.cause() == Cause::Removal { "" } else { "without all later writes, " };
    let message = format!("to get {subject} back as before {step}, {loss}{first}run `{command}`");
    pb::SafetySnapshot { volumes, command, message }
}

/// Returns whether a service has files in another copy with the name of a volume. A restore would replace them.
fn has_live_namesake(state: &State, volume: &pb::BackupJobVolume) -> bool {
    let mut used = state.claims().on_source(&volume.source).filter(|it| state.claimant(it).is_some());
    used.any(|it| it.is_filled() && it.mark.id != DataId::new(volume.data_id))
}

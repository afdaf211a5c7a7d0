//! Creates the jobs for snapshots and checks, on schedule and for users.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::model::backup::HOLDER_FULL;
use skep_proto::model::backup_policy::{BackupPolicy, CaptureMode};
use skep_proto::model::{Moment, Node, NodeId, NodeState, Seed, Task};
use skep_proto::pb::{self, BackupJobKind};

use super::coverage::{CoveredCopy, anonymous_labels, covered, groups, update_records};
use super::jobs::{ended, job_repository, new_job, put};
use super::retry::{self, FAILURES_LASTING, OVERRUN_DELAY, is_due};
use super::run::TRANSACTIONS_MAX;
use super::{SnapshotError, automatic, holders, host_paths, lost_copies, retention, safety};
use crate::store::{Change, State};

/// A node gets no scheduled job while it has this many. The volume that has waited longest is next.
const NODE_JOBS_MAX: usize = 2;

/// The first snapshot waits this long for a starting task, which may still create its database.
const START_TIME_MAX: Duration = Duration::from_secs(120);

/// The first command on new or restored data waits this long, because the database may not answer yet.
const COMMAND_DELAY: Duration = Duration::from_secs(20);

/// Time between two checks of a repository.
pub(super) const CHECK_PERIOD: Duration = Duration::from_secs(24 * 3_600);

/// Time for the second scheduled run, before it counts as missed.
const OVERDUE_GRACE: Duration = Duration::from_secs(60);

/// A copy with its record.
type Member<'a> = (&'a CoveredCopy<'a>, &'a pb::VolumeBackup);

/// Returns the transactions that update the records, or else those that start the due jobs.
pub(super) fn plan(state: &State, now: Moment, check_period: Duration, mut seed: Seed) -> Vec<Vec<Change>> {
    let copies = if state.backup_targets().next().is_some() { covered(state) } else { BTreeMap::new() };
    let updates = update_records(state, &copies, now);
    if !updates.is_empty() {
        return updates.into_iter().map(|change| vec![change]).collect();
    }
    let urgent = safety::plan(state, &copies, now, &mut seed);
    if !urgent.is_empty() {
        return urgent;
    }
    let mut busy = BTreeSet::<&String>::new();
    let mut load = BTreeMap::<NodeId, usize>::new();
    for job in state.backup_jobs().filter(|job| !job.has_ended()) {
        busy.extend(job.volumes.iter().map(|volume| &volume.backup));
        *load.entry(job.node_id()).or_default() += 1;
    }
    let mut all: Vec<_> = groups(state, &copies, true).iter().map(|group| members(state, group)).collect();
    all.retain(|group| !group.iter().any(|it| busy.contains(&it.1.name) || must_wait(state, *it, now)));
    all.retain(|group| !group.iter().all(|(copy, _)| is_retired(state, copy)));
    all.sort_by_key(|group| group.iter().flat_map(|(_, record)| wanted(record)).map(|it| it.tried_at).min());
    let mut transactions: Vec<_> = safety::after_leaving(state, now, &mut seed).into_iter().map(put).collect();
    transactions.extend(lost_copies::plan(state, now, &mut seed));
    for group in all {
        if transactions.len() >= TRANSACTIONS_MAX {
            break;
        }
        let Some(job) = due_job(state, &group, now, check_period, &mut seed) else { continue };
        let job = pb::BackupJob { is_scheduled: true, ..job };
        let count = load.entry(job.node_id()).or_default();
        if !job.error.is_empty() {
            transactions.push(ended(state, job, now));
        } else if *count < NODE_JOBS_MAX {
            *count += 1;
            transactions.push(put(job));
        }
    }
    transactions
}

fn members<'a>(state: &'a State, group: &[&'a CoveredCopy<'a>]) -> Vec<Member<'a>> {
    group.iter().filter_map(|copy| Some((*copy, state.backup_of_data(copy.id)?))).collect()
}

fn wanted(record: &pb::VolumeBackup) -> impl Iterator<Item = &pb::RepositoryStatus> {
    record.repositories.iter().filter(|status| status.wanted_since > 0)
}

/// Returns whether a copy is in a passing state in which a snapshot would fail or be useless.
fn must_wait(state: &State, (copy, record): Member<'_>, now: Moment) -> bool {
    let starts = |task: &Task| task.is_live() && task.holds_resources() && task.status.running_since.is_none();
    let is_young = |task: &Task| task.is_live() && now.since(task.meta.created_at) < COMMAND_DELAY;
    let tasks = || state.claimant(&copy.claim).into_iter().flat_map(|it| state.slot(it.id, copy.claim.slot));
    let is_new = record.saved_at().is_none() && now.since(Moment(record.protected_since)) < START_TIME_MAX;
    let is_first_command =
        matches!(copy.policy.mode, CaptureMode::Command(_)) && wanted(record).all(|it| it.tried_at == 0);
    (is_new && tasks().any(starts))
        || (is_first_command && tasks().any(is_young))
        || state.node(copy.claim.node).is_some_and(|node| node.status.state == NodeState::Unknown)
        || state.volume_moves().any(|it| it.holds_users() && it.volumes.contains(&record.source))
}

fn due_job(
    state: &State,
    group: &[Member<'_>],
    now: Moment,
    check_period: Duration,
    seed: &mut Seed,
) -> Option<pb::BackupJob> {
    let mut targets = BTreeSet::new();
    for (copy, record) in group {
        for status in wanted(record) {
            let target = state.backup_target(&status.target);
            if target.is_some_and(|it| !it.is_active()) {
                continue;
            }
            // A time in the future comes from a leader with a wrong clock.
            let unchecked = now.0.abs_diff(status.checked_at.max(status.wanted_since));
            if status.saved_at > 0
                && status.tried_at > 0
                && !(1..FAILURES_LASTING).contains(&status.failures)
                && Duration::from_millis(unchecked) >= check_period
                && let Ok(mut job) = check_job(state, record, &status.target, now, seed)
            {
                // Only a check of all data can show that a damage is gone.
                let part = if status.check_error.is_empty() { status.checks.saturating_add(1) } else { 0 };
                job.volumes[0].repositories[0].check_part = part;
                return Some(job);
            }
            let is_due = match target {
                _ if retry::is_down(state, copy.last_node(state)) => false,
                Some(target) if target.is_nodes() => is_due_on_nodes(state, group, copy, status, now),
                _ => is_due(status, &copy.policy, now),
            };
            if is_due {
                targets.insert(status.target.as_str());
            }
        }
    }
    let uses = |it: &pb::RepositoryStatus| targets.contains(it.target.as_str()) && !lacks_room(it, now);
    (!targets.is_empty()).then(|| snapshot_job(state, group, &uses, now, seed))
}

/// Returns whether a member of a group asks for a snapshot on another node.
fn is_due_on_nodes(
    state: &State,
    group: &[Member<'_>],
    copy: &CoveredCopy<'_>,
    status: &pb::RepositoryStatus,
    now: Moment,
) -> bool {
    let node = copy.node(state);
    if node.is_some_and(|it| holders::is_awaited(state, it, &status.holder, now)) {
        return false;
    }
    if status.failures > 0 {
        return !lacks_room(status, now) && is_due(status, &copy.policy, now);
    }
    // The group gets its snapshots together, so a member that fails sets the pace.
    let fails = |(_, record): &Member<'_>| {
        record.status(&status.target).is_some_and(|it| it.failures > 0 && !lacks_room(it, now))
    };
    if group.iter().any(fails) {
        return false;
    }
    let is_frequent = copy.policy.schedule.is_none();
    is_due(status, &copy.policy, now)
        || (is_frequent && node.is_some() && now.since(Moment(status.saved_at)) >= automatic::period(status))
        || node.is_some_and(|it| holders::must_change(state, it, &status.holder, now))
}

/// Returns whether a volume rests for which no holder has ever had room. It would fill their disks again and again.
fn lacks_room(status: &pb::RepositoryStatus, now: Moment) -> bool {
    let is_too_large = status.saved_at == 0 && status.error.contains(HOLDER_FULL);
    is_too_large && status.failures > FAILURES_LASTING && now < Moment(status.tried_at) + OVERRUN_DELAY
}

/// Returns the time at which a repository has missed two runs.
pub(super) fn overdue_at(status: &pb::RepositoryStatus, policy: &BackupPolicy) -> Moment {
    overdue_after(Moment(status.saved_at.max(status.wanted_since)), policy)
}

/// Returns the time at which two runs after a snapshot are missed.
pub(super) fn overdue_after(saved: Moment, policy: &BackupPolicy) -> Moment {
    policy.next_after(policy.next_after(saved)) + OVERDUE_GRACE
}

/// Returns the job for a group that is not empty. The job has an error if no node can do it.
fn snapshot_job(
    state: &State,
    group: &[Member<'_>],
    uses: &dyn Fn(&pb::RepositoryStatus) -> bool,
    now: Moment,
    seed: &mut Seed,
) -> pb::BackupJob {
    let node = group[0].0.last_node(state);
    let mut job = new_job(state, BackupJobKind::Snapshot, node, now, seed);
    for (copy, record) in group {
        if state.node(node).is_none_or(|node| node.status.state == NodeState::Down) {
            job.error = format!("node {} is down or was removed", record.node_name);
        } else if copy.node(state).is_none() && copy.is_emptied(state) {
            job.error = format!("volume {} has lost all its files, and no task runs on it", record.volume);
        } else if state.is_given_up(&copy.claim) {
            let name = &copy.spec.name;
            job.error = format!(
                "service {name} waits for a decision on volume {}; see `skep service ps {name}`",
                record.volume
            );
        } else if copy.node(state) != Some(node) {
            job.error = format!("the data of volume {} is no longer on node {}", record.volume, record.node_name);
        }
        let repositories = wanted(record).filter(|it| uses(it)).map(|it| destination(state, record, it, node));
        job.volumes.push(pb::BackupJobVolume {
            backup: record.name.clone(),
            volume: record.volume.clone(),
            source: record.source.clone(),
            data_id: record.data_id,
            repositories: repositories.collect(),
            policy: retention::job_policy(state, copy, record),
            service: copy.spec.name.to_string(),
            labels: anonymous_labels(&copy.claim),
            inner_paths: host_paths::inner_paths(state, &record.source, Some(node)),
            ..Default::default()
        });
    }
    job.volumes.retain(|volume| !volume.repositories.is_empty());
    job
}

/// Returns a repository for a new snapshot. It has an error if the node must not try it.
pub(super) fn destination(
    state: &State,
    record: &pb::VolumeBackup,
    status: &pb::RepositoryStatus,
    node: NodeId,
) -> pb::JobRepository {
    let name = &status.target;
    let unknown = pb::BackupTarget { name: name.clone(), ..Default::default() };
    let target = state.backup_target(name);
    let repository = job_repository(target.unwrap_or(&unknown), record);
    let holder = match target {
        None => Err("there is no such target; add it, or change \"to\" in x-skep.backup".to_owned()),
        Some(it) if it.is_dormant() => Err("it rests while the swarm has one node, or a read-only target".to_owned()),
        Some(it) if !it.is_active() => Err(format!("it is read-only; see `skep backup-target resume {name}`")),
        Some(it) if it.is_nodes() => {
            holders::choose(state, node, &status.holder, retry::holder_failures(status)).map(NodeId::to_bytes)
        }
        Some(_) => Ok(Vec::new()),
    };
    match holder {
        Ok(holder) => pb::JobRepository { holder, ..repository },
        Err(error) => pb::JobRepository { error, ..repository },
    }
}

/// Returns whether a copy has gone with a removed node, and no task waits for it, as after a scale-down.
pub(super) fn is_retired(state: &State, copy: &CoveredCopy<'_>) -> bool {
    let mut slots = copy.claims.iter().filter_map(|claim| Some((state.claimant(claim)?.id, claim.slot)));
    state.node(copy.claim.node).is_none()
        && copy.node(state).is_none()
        && !slots.any(|(service, slot)| state.slot(service, slot).any(Task::is_live))
}

/// Returns the jobs that give these volumes a snapshot now. An empty `target` means all their targets.
pub(super) fn requested_snapshots(
    state: &State,
    records: &[&pb::VolumeBackup],
    target: &str,
    now: Moment,
    seed: &mut Seed,
) -> Result<Vec<pb::BackupJob>, SnapshotError> {
    // A user who has added a target means that one, and must not fail for the automatic one.
    let is_automatic = |name: &str| state.backup_target(name).is_some_and(pb::BackupTarget::is_automatic);
    let has_other = |record: &&pb::VolumeBackup| wanted(record).any(|it| !is_automatic(&it.target));
    let skips_automatic = records.iter().filter(|it| it.protected_since > 0).all(has_other);
    let uses = |name: &str| target == name || (target.is_empty() && !(skips_automatic && is_automatic(name)));
    let names: BTreeSet<_> =
        records.iter().filter(|it| wanted(it).any(|it| uses(&it.target))).map(|it| &it.name).collect();
    let copies = covered(state);
    let mut jobs = Vec::new();
    let is_named = |copy: &CoveredCopy<'_>| state.backup_of_data(copy.id).is_some_and(|it| names.contains(&it.name));
    let present = copies.values().filter(|it| is_named(it) && it.node(state).is_some());
    let present: BTreeSet<&String> = present.map(|it| &it.claim.source).collect();
    let is_meant =
        |copy: &CoveredCopy<'_>| is_named(copy) && !(is_retired(state, copy) && present.contains(&copy.claim.source));
    for group in groups(state, &copies, true) {
        let found = members(state, &group);
        if found.len() == group.len() && found.iter().any(|(copy, _)| is_meant(copy)) {
            jobs.push(snapshot_job(state, &found, &|it| uses(&it.target), now, seed));
        }
    }
    if jobs.is_empty() {
        let reason = match records {
            [] => "no service has files in a volume; try again after its first write",
            _ if records.iter().all(|it| safety::is_off(it)) => "the backup is turned off; see x-skep.backup",
            _ if records.iter().any(|it| it.protected_since > 0) => {
                "the volume uses other targets; see \"to\" in x-skep.backup"
            }
            _ if records.iter().all(|it| safety::present_on(state, it).is_none()) => {
                "no service has files in the volume, and its earlier files are on no node; see `skep volume ls --cluster`"
            }
            _ => "no service has files in the volume; mount it in a service first",
        };
        return Err(SnapshotError::Missing(format!("create a snapshot: {reason}")));
    }
    Ok(jobs)
}

/// Returns the job that reads all stored data of a volume. An empty `target` means all its targets.
pub(super) fn check_job(
    state: &State,
    record: &pb::VolumeBackup,
    target: &str,
    now: Moment,
    seed: &mut Seed,
) -> Result<pb::BackupJob, SnapshotError> {
    let refused = |reason| SnapshotError::Refused(format!("check the snapshots of volume {}: {reason}", record.volume));
    let own = NodeId::from_bytes(&record.node).ok().and_then(|id| state.node(id));
    let node = own.into_iter().chain(state.managers()).find(|node| Node::has_contact(node));
    let node = node.ok_or_else(|| refused("no node is ready; try again"))?;
    // A record has no status if its target was removed and added again.
    let is_meant = |name: &str| {
        if target.is_empty() { record.repositories.is_empty() || record.status(name).is_some() } else { target == name }
    };
    // Nobody has asked the automatic target for its first snapshot.
    let is_unused =
        |it: &pb::BackupTarget| it.is_automatic() && record.status(&it.name).is_some_and(|it| it.saved_at == 0);
    let targets = state.backup_targets().filter(|it| is_meant(&it.name) && !is_unused(it));
    let volume = pb::BackupJobVolume {
        backup: record.name.clone(),
        volume: record.volume.clone(),
        repositories: targets.map(|target| job_repository(target, record)).collect(),
        ..Default::default()
    };
    if volume.repositories.is_empty() {
        return Err(refused("it has none"));
    }
    Ok(pb::BackupJob { volumes: vec![volume], ..new_job(state, BackupJobKind::Check, node.id, now, seed) })
}

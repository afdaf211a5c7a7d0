//! Creates the jobs for snapshots and checks, on schedule and for users.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_manager_swarm::data::DataIdentities;
use skep_manager_swarm::data::GivenUpCopies;
use skep_proto::model::backup_policy::{BackupPolicy, CaptureMode};
use skep_proto::model::repository::RepositoryState;
use skep_proto::model::{Moment, Node, NodeId, NodeState, Seed, Task};
use skep_proto::pb::{self, BackupJobKind};

use super::coverage::{CoveredCopy, anonymous_labels, covered, groups, update_records};
use super::jobs::{ended, job_repository, new_job, put};
use super::retry::{self, FAILURES_LASTING, OVERRUN_DELAY, is_due};
use super::run::TRANSACTIONS_MAX;
use super::{SnapshotError, holders, host_paths, lost_copies, pace, removed_stacks, retention, safety};
use skep_manager_state::store::{Change, State};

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

/// A copy with its record. The members of a group get their snapshots together.
#[derive(Clone, Copy)]
struct Member<'a> {
    copy: &'a CoveredCopy<'a>,
    record: &'a pb::VolumeBackup,
}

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
    all.retain(|group| group.iter().all(|it| !busy.contains(&it.record.name) && !it.must_wait(state, now)));
    all.retain(|group| group.iter().any(|it| !is_retired(state, it.copy)));
    all.sort_by_key(|group| group.iter().flat_map(|it| wanted(it.record)).map(|status| status.tried_at).min());
    let mut transactions: Vec<_> = safety::after_leaving(state, now, &mut seed).into_iter().map(put).collect();
    transactions.extend(lost_copies::plan(state, now, &mut seed));
    transactions.extend(removed_stacks::plan(state, now, check_period, &mut seed));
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
    group.iter().filter_map(|copy| Some(Member { copy, record: state.backup_of_data(copy.id)? })).collect()
}

fn wanted(record: &pb::VolumeBackup) -> impl Iterator<Item = &pb::RepositoryStatus> {
    record.repositories.iter().filter(|status| status.is_wanted())
}

impl Member<'_> {
    /// Returns whether the copy is in a passing state in which a snapshot would fail or be useless.
    fn must_wait(self, state: &State, now: Moment) -> bool {
        let is_unconnected = |node: &Node| node.status.state == NodeState::Unknown;
        self.may_still_be_created(state, now)
            || self.may_not_answer_command(state, now)
            || state.node(self.copy.claim.node).is_some_and(|node| is_unconnected(node))
            || state.volume_moves().any(|it| it.holds_users() && it.volumes.contains(&self.record.source))
    }

    /// Returns whether the schedule, a retry or the pace asks for a snapshot in a target.
    fn is_due(self, state: &State, status: &pb::RepositoryStatus, now: Moment) -> bool {
        let policy = &self.copy.policy;
        let is_paced = |target| pace::is_due(self.record, target, policy, now) && self.copy.node(state).is_some();
        is_due(status, policy, now) || state.backup_target(&status.target).is_some_and(is_paced)
    }

    /// Returns whether a live task of the copy's slot passes a test.
    fn has_task(self, state: &State, test: impl Fn(&Task) -> bool) -> bool {
        let Some(service) = state.claimant(&self.copy.claim) else { return false };
        state.slot(service.id, self.copy.claim.slot).any(|task| task.is_live() && test(task))
    }

    fn may_still_be_created(self, state: &State, now: Moment) -> bool {
        let is_new = !self.record.has_snapshot() && now.since(Moment(self.record.protected_since)) < START_TIME_MAX;
        is_new && self.has_task(state, |task| task.holds_resources() && task.status.running_since.is_none())
    }

    fn may_not_answer_command(self, state: &State, now: Moment) -> bool {
        matches!(self.copy.policy.mode, CaptureMode::Command(_))
            && wanted(self.record).all(|status| status.state() == RepositoryState::Untried)
            && self.has_task(state, |task| now.since(task.meta.created_at) < COMMAND_DELAY)
    }
}

/// Returns the next check of a group, or else its snapshot, if one is due.
fn due_job(
    state: &State,
    group: &[Member<'_>],
    now: Moment,
    check_period: Duration,
    seed: &mut Seed,
) -> Option<pb::BackupJob> {
    let mut targets = BTreeSet::new();
    for &member in group {
        let Member { copy, record } = member;
        for status in wanted(record) {
            let target = state.backup_target(&status.target);
            if target.is_some_and(|it| !it.is_active()) {
                continue;
            }
            if is_check_due(status, check_period, now)
                && let Ok(mut job) = check_job(state, record, &status.target, now, seed)
            {
                // Only a check of all data can show that a damage is gone.
                let part = if status.check_error.is_empty() { status.checks.saturating_add(1) } else { 0 };
                job.volumes[0].repositories[0].check_part = part;
                return Some(job);
            }
            let is_due = match target {
                _ if retry::is_down(state, copy.last_node(state)) => false,
                Some(target) if target.is_nodes() => is_due_on_nodes(state, group, member, status, now),
                _ => member.is_due(state, status, now),
            };
            if is_due {
                targets.insert(status.target.as_str());
            }
        }
    }
    if targets.is_empty() {
        return None;
    }
    let uses = |it: &pb::RepositoryStatus| targets.contains(it.target.as_str()) && !lacks_room(it, now);
    Some(snapshot_job(state, group, &uses, now, seed))
}

/// Returns whether a repository is due for a check. A snapshot comes first, unless it keeps failing.
fn is_check_due(status: &pb::RepositoryStatus, period: Duration, now: Moment) -> bool {
    let awaits_snapshot = match status.state() {
        RepositoryState::Untried => true,
        RepositoryState::Saved { .. } => false,
        RepositoryState::Failing { failures, .. } => failures < FAILURES_LASTING,
    };
    // A time in the future comes from a leader with a wrong clock.
    let unchecked = Duration::from_millis(now.0.abs_diff(status.checked_at.max(status.wanted_since)));
    status.has_snapshot() && !awaits_snapshot && unchecked >= period
}

/// Returns whether a member of a group asks for a snapshot on another node.
fn is_due_on_nodes(
    state: &State,
    group: &[Member<'_>],
    member: Member<'_>,
    status: &pb::RepositoryStatus,
    now: Moment,
) -> bool {
    let copy = member.copy;
    let node = copy.node(state);
    if node.is_some_and(|it| holders::is_awaited(state, it, &status.holder, now)) {
        return false;
    }
    if status.has_failures() {
        let has_untried = node.is_some_and(|it| holders::has_untried(state, it, status));
        return !lacks_room(status, now) && (has_untried || is_due(status, &copy.policy, now));
    }
    // The group gets its snapshots together, so a member that fails sets the pace.
    let mut partners = group.iter().filter_map(|member| member.record.status(&status.target));
    if partners.any(|partner| partner.has_failures() && !lacks_room(partner, now)) {
        return false;
    }
    member.is_due(state, status, now)
        || node.is_some_and(|it| holders::must_change(state, it, &status.holder, &status.full_holders, now))
}

/// Returns whether a volume rests for which no holder has ever had room. It would fill their disks again and again.
fn lacks_room(status: &pb::RepositoryStatus, now: Moment) -> bool {
    let RepositoryState::Failing { tried_at, failures, .. } = status.state() else { return false };
    status.is_too_large() && failures > FAILURES_LASTING && now < tried_at + OVERRUN_DELAY
}

/// Returns the time at which a repository has missed two runs.
pub(super) fn overdue_at(record: &pb::VolumeBackup, status: &pb::RepositoryStatus, policy: &BackupPolicy) -> Moment {
    // The minute begins anew with each standby that fills, when the last snapshot may be some minutes old.
    let is_paced = pace::of(record, policy).is_for_recovery && record.current_standby().is_none();
    two_runs_after(Moment(status.saved_at.max(status.wanted_since)), record, policy, is_paced)
}

/// Returns the time from which a copy is too old for a recovery that no user has ordered.
pub(super) fn overdue_after(saved: Moment, record: &pb::VolumeBackup, policy: &BackupPolicy) -> Moment {
    two_runs_after(saved, record, policy, policy.is_for_recovery && policy.schedule.is_none())
}

/// Returns the time at which two runs after a snapshot are missed: of the pace, or else of the schedule.
fn two_runs_after(saved: Moment, record: &pb::VolumeBackup, policy: &BackupPolicy, is_paced: bool) -> Moment {
    let missed_at = if is_paced {
        saved + pace::of(record, policy).period() * 2
    } else {
        policy.next_after(policy.next_after(saved))
    };
    missed_at + OVERDUE_GRACE
}

/// Why no node can take the snapshot of a copy.
#[derive(Debug, thiserror::Error)]
enum SnapshotObstacle<'a> {
    #[error("node {node} is down or was removed")]
    NodeGone { node: &'a str },
    #[error("volume {volume} has lost all its files, and no task runs on it")]
    Emptied { volume: &'a str },
    #[error("service {service} waits for a decision on volume {volume}; see `skep service ps {service}`")]
    GivenUp { service: &'a str, volume: &'a str },
    #[error("the data of volume {volume} is no longer on node {node}")]
    Elsewhere { volume: &'a str, node: &'a str },
}

impl<'a> SnapshotObstacle<'a> {
    fn of(state: &State, Member { copy, record }: Member<'a>, job_node: NodeId) -> Option<Self> {
        let (volume, node) = (record.volume.as_str(), record.node_name.as_str());
        if state.node(job_node).is_none_or(|it| it.status.state == NodeState::Down) {
            Some(Self::NodeGone { node })
        } else if copy.node(state).is_none() && copy.is_emptied(state) {
            Some(Self::Emptied { volume })
        } else if state.is_given_up(&copy.claim) {
            Some(Self::GivenUp { service: copy.spec.name.as_str(), volume })
        } else if copy.node(state) != Some(job_node) {
            Some(Self::Elsewhere { volume, node })
        } else {
            None
        }
    }
}

/// Returns the job for a group that is not empty. The job has an error if no node can do it.
fn snapshot_job(
    state: &State,
    group: &[Member<'_>],
    uses: &dyn Fn(&pb::RepositoryStatus) -> bool,
    now: Moment,
    seed: &mut Seed,
) -> pb::BackupJob {
    let node = group[0].copy.last_node(state);
    let mut job = new_job(state, BackupJobKind::Snapshot, node, now, seed);
    for &member in group {
        let Member { copy, record } = member;
        if let Some(obstacle) = SnapshotObstacle::of(state, member, node) {
            job.error = obstacle.to_string();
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
        Some(it) if it.is_nodes() => holders::choose(state, node, status).map(NodeId::to_bytes),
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
    let skips_automatic = records.iter().filter(|it| it.is_protected()).all(has_other);
    let uses = |name: &str| if target.is_empty() { !(skips_automatic && is_automatic(name)) } else { target == name };
    let names: BTreeSet<_> =
        records.iter().filter(|it| wanted(it).any(|it| uses(&it.target))).map(|it| &it.name).collect();
    let copies = covered(state);
    let is_named = |copy: &CoveredCopy<'_>| state.backup_of_data(copy.id).is_some_and(|it| names.contains(&it.name));
    let present = copies.values().filter(|it| is_named(it) && it.node(state).is_some());
    let present: BTreeSet<&String> = present.map(|it| &it.claim.source).collect();
    // A retired copy must not fail the snapshot of its namesake.
    let is_meant =
        |copy: &CoveredCopy<'_>| is_named(copy) && !(is_retired(state, copy) && present.contains(&copy.claim.source));
    let mut jobs = Vec::new();
    for group in groups(state, &copies, true) {
        let found = members(state, &group);
        let has_all_records = found.len() == group.len();
        if has_all_records && found.iter().any(|member| is_meant(member.copy)) {
            jobs.push(snapshot_job(state, &found, &|it| uses(&it.target), now, seed));
        }
    }
    if jobs.is_empty() {
        return Err(SnapshotError::Missing(format!("create a snapshot: {}", lack_of_jobs(state, records))));
    }
    Ok(jobs)
}

/// Says why a request for these records leads to no snapshot.
fn lack_of_jobs(state: &State, records: &[&pb::VolumeBackup]) -> &'static str {
    if records.is_empty() {
        "no service has files in a volume; try again after its first write"
    } else if records.iter().all(|it| safety::is_off(it)) {
        "the backup is turned off; see x-skep.backup"
    } else if records.iter().any(|it| it.is_protected()) {
        "the volume uses other targets; see \"to\" in x-skep.backup"
    } else if records.iter().all(|it| safety::present_on(state, it).is_none()) {
        "no service has files in the volume, and its earlier files are on no node; see `skep volume ls --cluster`"
    } else {
        "no service has files in the volume; mount it in a service first"
    }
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
        |it: &pb::BackupTarget| it.is_automatic() && record.status(&it.name).is_some_and(|it| !it.has_snapshot());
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

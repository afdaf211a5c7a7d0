//! Decides whether the leader recovers a stack from a lost node by itself. The stack asks for it with a label.
//!
//! 1. The old writers have certainly stopped. `swarm/src/dispatcher/fence.rs` proves this, and counts anew under each leader.
//! 2. The newest copy was not overdue when the node went down, and no standby that is out of reach may be newer.
//!    [`LostStack::refusal`] checks this again on the copies that a plan has found.
//! 3. All restores of the stack install, or none (`rebind.rs`). None accepts a damaged or doubtful snapshot.
//! 4. Only a cache, and a volume whose backup is off, start empty.
//! 5. A person's decision wins: a pause, a drain, a cancelled restore, and a restore of the managers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_common::duration::human_duration;
use skep_manager_swarm::data::DataIdentities;
use skep_manager_swarm::data::GivenUpCopies;
use skep_proto::model::backup_policy::{BackupPolicy, CaptureMode};
use skep_proto::model::data::source_text;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Availability, DownCause, Moment, Node, NodeState, ServiceId, ServiceSpec, Task};
use skep_proto::pb::{self, BackupFailure};

use super::coverage::{covered, is_coverable, policy_at};
use super::rebind::is_dispensable;
use super::recovery::{LostNode, RecoveryPlan, longest_fence};
use super::schedule::overdue_after;
use super::standbys::StandbyOffer;
use super::{StandbyReports, pace};
use skep_manager_state::feature;
use skep_manager_state::store::{DataClaim, State};
use skep_manager_swarm::data::DataView;
use skep_proto::model::moment::millis;
use skep_proto::model::reboot::RebootMark;

/// With fewer managers, the loss of one leaves no leader to recover anything.
pub(crate) const MANAGERS_MIN: usize = 3;

/// The data that a stack with the label has on a node that is down.
pub(super) struct LostStack<'a> {
    pub(super) node: &'a Node,
    pub(super) name: &'a str,
    pub(super) claims: Vec<&'a DataClaim>,
    after: Duration,
    standbys: &'a StandbyReports,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Due,
    /// The time is an estimate while a task may still run.
    DueAt(Moment),
    Running,
    Held(Hold),
}

/// Why the leader leaves a recovery to a person.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Hold {
    #[error("the node is paused or drained, or has left")]
    Withdrawn,
    /// Nothing else holds the recovery.
    #[error("the node is paused or drained")]
    Paused,
    #[error("the standby of {0} may have the newest writes, and its node {1} is down too")]
    StandbyDown(String, String),
    #[error("a user has cancelled its recovery")]
    Cancelled,
    #[error("its recovery has failed: {0}")]
    Damaged(String),
    #[error("the machine has run on without its daemon")]
    DaemonLost,
    #[error("service {0} of another stack uses the same data")]
    Shared(String),
    #[error("service {0} does not stop by itself, and may still write there")]
    Unfenced(String),
    #[error("{0} has no snapshot")]
    Unsaved(String),
    #[error("the newest copy of {0} was already {age} old", age = human_duration(*.1).to_lowercase())]
    Stale(String, Duration),
    #[error("the newest copy of {0} may have wrong bytes")]
    Doubtful(String),
    #[error("the managers were restored after its newest copy")]
    Restored,
    /// The text says which service would keep waiting.
    #[error("{0}")]
    Incomplete(String),
}

/// Returns the stacks with the label whose services wait for a node that is down.
pub(super) fn lost_stacks<'a>(state: &'a State, standbys: &'a StandbyReports) -> Vec<LostStack<'a>> {
    let mut all = Vec::new();
    for node in state.nodes().filter(|node| node.status.state == NodeState::Down) {
        for (name, after) in asking_stacks(state, node) {
            let claims = LostNode::of_stack(node, name).claims(state);
            if !claims.is_empty() {
                all.push(LostStack { node, name, claims, after, standbys });
            }
        }
    }
    all
}

/// Returns the stacks with the label that have data on a node, each with the longest time of its services.
fn asking_stacks<'a>(state: &'a State, node: &Node) -> BTreeMap<&'a str, Duration> {
    let mut stacks = BTreeMap::<&str, Duration>::new();
    for service in state.claims().on_node(node.id).filter_map(|claim| state.claimant(claim)) {
        if let (Some(name), Some(after)) = (stack_of(&service.spec.labels), service.spec.settings().recover_after()) {
            let longest = stacks.entry(name).or_default();
            *longest = after.max(*longest);
        }
    }
    stacks
}

/// Returns whether a job belongs to the recovery from the present outage of a node.
fn concerns(job: &pb::BackupJob, node: &Node) -> bool {
    let Some(cause) = &job.recovery else { return false };
    let is_same_outage = node.status.state == NodeState::Down && cause.lost_at == node.status.since.0;
    is_same_outage && cause.node_id.parse().ok() == Some(node.id)
}

/// Returns whether an ended job keeps the leader from recovering a node. Such a job must stay in the state.
pub(super) fn is_veto(state: &State, job: &pb::BackupJob) -> bool {
    (is_cancelled(job) || is_damaged(job)) && state.nodes().any(|node| concerns(job, node))
}

fn is_cancelled(job: &pb::BackupJob) -> bool {
    job.has_failed_for(BackupFailure::Cancelled)
}

/// Returns whether a restore has met a damaged snapshot. Each such try leaves the intact files on its node.
fn is_damaged(job: &pb::BackupJob) -> bool {
    job.has_failed_for(BackupFailure::DamagedSnapshot)
}

/// Returns whether a user has paused or drained the node whose data the leader is recovering with this job.
pub(super) fn is_withdrawn(state: &State, job: &pb::BackupJob) -> bool {
    let is_active = |node: &Node| node.spec.availability == Availability::Active;
    job.attempt().is_some() && state.nodes().any(|node| concerns(job, node) && !is_active(node))
}

impl<'a> LostStack<'a> {
    /// Returns the restores of this data during this outage, including those of a user.
    pub(super) fn jobs(&self, state: &'a State) -> impl Iterator<Item = &'a pb::BackupJob> {
        let is_own = move |it: &pb::BackupJobVolume| self.claims.iter().any(|claim| claim.source == it.source);
        // The clocks of two leaders may differ, so the mark of a recovery counts beside its time.
        let is_current = move |job: &pb::BackupJob| {
            !job.has_ended() || concerns(job, self.node) || job.started_at >= self.node.status.since.0
        };
        let restores = state.backup_jobs().filter(|job| job.kind() == pb::BackupJobKind::Restore);
        restores.filter(move |job| is_current(job) && job.volumes.iter().any(is_own))
    }

    /// Returns the claims of all services on the same data.
    fn users(&self, state: &'a State) -> impl Iterator<Item = &'a DataClaim> {
        let same = move |own: &&'a DataClaim| {
            let id = own.mark.id;
            state.claims().on_source(&own.source).filter(move |it| it.mark.id == id && it.node == self.node.id)
        };
        self.claims.iter().flat_map(same).filter(move |it| state.claimant(it).is_some())
    }

    /// Returns the tasks that may still write the data.
    fn writers(&self, state: &'a State) -> Vec<&'a Task> {
        let services = BTreeSet::from_iter(self.users(state).filter_map(|it| Some(state.claimant(it)?.id)));
        state.tasks_on(self.node.id).filter(|it| it.holds_resources() && services.contains(&it.service)).collect()
    }

    /// Returns what the leader must do now. It has led since `leading_since`.
    pub(super) fn decide(&self, state: &'a State, leading_since: Moment, now: Moment) -> Decision {
        if self.jobs(state).any(|job| !job.has_ended()) {
            return Decision::Running;
        }
        if let Some(hold) = self.hold(state) {
            return Decision::Held(hold);
        }
        // The node has missed at least two heartbeats before it counted as down.
        let unnoticed = state.cluster().map_or(Duration::ZERO, |cluster| cluster.spec.heartbeat * 2);
        let silent_since = Moment(self.node.status.since.0.saturating_sub(millis(unnoticed))).max(leading_since);
        match longest_fence(state, self.writers(state).into_iter()) {
            Some(fence) => Decision::DueAt(silent_since + fence.max(self.after)),
            None if now < silent_since + self.after => Decision::DueAt(silent_since + self.after),
            None => Decision::Due,
        }
    }

    fn hold(&self, state: &'a State) -> Option<Hold> {
        let (node, obstacle) = (self.node, self.obstacle(state));
        if node.spec.availability == Availability::Active && !node.has_left() {
            return obstacle;
        }
        let is_only_paused = obstacle.is_none() && !node.has_left() && !RebootMark::is_away(&node.spec);
        Some(if is_only_paused { Hold::Paused } else { Hold::Withdrawn })
    }

    fn obstacle(&self, state: &'a State) -> Option<Hold> {
        let node = self.node;
        if self.jobs(state).any(is_cancelled) {
            return Some(Hold::Cancelled);
        }
        if let Some(job) = self.jobs(state).find(|job| is_damaged(job)) {
            return Some(Hold::Damaged(job.error.clone()));
        }
        if node.status.down_cause == DownCause::DaemonLost {
            return Some(Hold::DaemonLost);
        }
        if let Some(other) = self.users(state).find(|it| it.stack != self.name) {
            return Some(Hold::Shared(other.service.clone()));
        }
        self.unfenced_writer(state).or_else(|| self.missing_snapshot(state))
    }

    /// Names a service that may write on the lost node however long the leader waits.
    fn unfenced_writer(&self, state: &'a State) -> Option<Hold> {
        // After a day, the managers give up a task without a fence, although it may still run.
        let mut services = self.users(state).filter_map(|claim| state.claimant(claim));
        if let Some(service) = services.find(|it| it.spec.task.fence().is_none()) {
            return Some(Hold::Unfenced(service.spec.name.to_string()));
        }
        // A task of an earlier spec may lack the fence that its service has.
        let lacks_fence = |task: &&Task| longest_fence(state, [*task].into_iter()).is_none();
        let task = self.writers(state).into_iter().find(lacks_fence)?;
        Some(Hold::Unfenced(state.service(task.service)?.spec.name.to_string()))
    }

    /// Names data that had no current copy when the node was lost.
    fn missing_snapshot(&self, state: &State) -> Option<Hold> {
        let copies = covered(state);
        self.claims.iter().filter(|it| !is_dispensable(state, it)).find_map(|claim| {
            let known = claim.mark.id.and_then(|id| copies.get(&id).zip(state.backup_of_data(id)));
            let Some((copy, record)) = known else { return Some(Hold::Unsaved(source_text(&claim.source))) };
            match (self.standbys.offer(state, record), self.newest_copy(state, record)) {
                (StandbyOffer::Down(it), _) => {
                    Some(Hold::StandbyDown(source_text(&claim.source), it.node_name.clone()))
                }
                // The plan waits for its report.
                (StandbyOffer::Unknown(_), _) => None,
                (_, Some(at)) => self.staleness(record, at, &copy.policy),
                (_, None) => Some(Hold::Unsaved(source_text(&claim.source))),
            }
        })
    }

    fn newest_copy(&self, state: &State, record: &pb::VolumeBackup) -> Option<Moment> {
        record.saved_at().max(self.standbys.offer(state, record).saved_at()).map(Moment)
    }

    /// Returns the volumes that a recovery would bring back, each with the time of its newest copy.
    pub(super) fn newest_copies(&self, state: &'a State) -> BTreeSet<(&'a str, Moment)> {
        let records = self.claims.iter().filter_map(|claim| state.backup_of_data(claim.mark.id?));
        records.filter_map(|record| Some((record.volume.as_str(), self.newest_copy(state, record)?))).collect()
    }

    fn staleness(&self, record: &pb::VolumeBackup, saved: Moment, policy: &BackupPolicy) -> Option<Hold> {
        let lost = self.node.status.since;
        let is_stale = overdue_after(saved, record, policy) <= lost;
        is_stale.then(|| Hold::Stale(source_text(&record.source), lost.since(saved)))
    }

    /// Returns why a plan with these snapshots must not begin.
    pub(super) fn refusal(&self, state: &State, plan: &RecoveryPlan, found: &pb::VolumeSnapshots) -> Option<Hold> {
        if let Some(gap) = plan.gaps.first() {
            return Some(Hold::Incomplete(gap.fact.clone()));
        }
        let copies = covered(state);
        plan.reply.jobs.iter().flat_map(|job| &job.volumes).find_map(|volume| {
            let (place, record) = (volume.repositories.first()?, state.volume_backup(&volume.backup)?);
            let snapshot = found.snapshots.iter().find(|it| it.id == place.snapshot && it.backup == volume.backup);
            let epoch = snapshot.map(|it| it.epoch).or(record.current_standby().map(|it| it.epoch));
            if epoch.is_some_and(|epoch| epoch != state.epoch_of_claims()) {
                return Some(Hold::Restored);
            }
            if record.is_doubtful(place.saved_at) {
                return Some(Hold::Doubtful(source_text(&volume.source)));
            }
            let copy = copies.values().find(|it| volume.replaced_ids.contains(&it.id.get()));
            let policy = copy.map(|it| it.policy.clone()).unwrap_or_default();
            self.staleness(record, Moment(place.saved_at), &policy)
        })
    }
}

/// The fate of a service with the label when its node is lost.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum RecoveryOutlook {
    /// The data with this name gets no snapshots.
    Unsaved(String),
    /// Its data gets a standby.
    Standby,
    /// A user has written the schedule of its data.
    Scheduled,
    /// Its data gets snapshots at this pace.
    Paced(pb::SnapshotPace),
}

impl RecoveryOutlook {
    /// Returns the outlook of a service, if it has data.
    pub(crate) fn of(state: &State, id: ServiceId, spec: &ServiceSpec) -> Option<Self> {
        let mut written = Vec::from_iter(DataView::of_spec(state, id, spec).written_targets());
        written.retain(|(_, path)| policy_at(spec, path).mode != CaptureMode::Off);
        if let Some((mount, _)) = written.iter().find(|(mount, path)| !is_coverable(state, spec, &mount.source, path)) {
            return Some(Self::Unsaved(source_text(&mount.source)));
        }
        if !spec.task.is_single_writer() {
            return None;
        }
        let allows_pauses = written.iter().all(|(_, path)| policy_at(spec, path).mode == CaptureMode::Pause);
        if allows_pauses && state.feature_level() >= feature::NEWEST {
            return Some(Self::Standby);
        }
        if written.iter().any(|(_, path)| policy_at(spec, path).schedule.is_some()) {
            return Some(Self::Scheduled);
        }
        let is_own = |claim: &&DataClaim| state.claimant(claim).is_some_and(|service| service.id == id);
        let claims = written.iter().flat_map(|(mount, _)| state.claims().on_source(&mount.source)).filter(is_own);
        let paces = claims
            .filter_map(|claim| Some(pace::of(state.backup_of_data(claim.mark.id?)?, &policy_at(spec, &claim.target))));
        Some(Self::Paced(paces.max_by_key(|it| (it.period_ms, it.usual_cost.is_some())).unwrap_or_default()))
    }

    /// Returns the outlook without its measured figures, which differ from one deploy to the next.
    pub(crate) fn gist(&self) -> String {
        let restart = "it stops, and restarts elsewhere from a snapshot, without";
        match self {
            Self::Unsaved(data) => format!(
                "the stack still waits for a person, because {data} gets no snapshots; add `:ro` or \
                 `x-skep: {{backup: false}}` to its mount, or use a named volume"
            ),
            Self::Standby => "it stops, and restarts on its standby, without about 10 seconds of writes".to_owned(),
            Self::Scheduled => format!("{restart} the writes since then"),
            Self::Paced(pace) if pace.cause().is_some() => format!("{restart} MORE than a minute of writes"),
            Self::Paced(_) => format!("{restart} about a minute of writes"),
        }
    }

    /// Returns the measured figures, which follow the gist.
    pub(crate) fn figures(&self) -> String {
        let Self::Paced(pace) = self else { return String::new() };
        let pause = pace.other_pause().map(|pause| format!(" ({pause})")).unwrap_or_default();
        match (pace.cause(), pace.usual_cost) {
            (Some(_), _) => format!(": it loses {}, with a snapshot {pace}{pause}", pace.loss_text()),
            (None, Some(_)) => pause,
            (None, None) => " (if its snapshots prove too costly for that, `skep problems` says so)".to_owned(),
        }
    }
}

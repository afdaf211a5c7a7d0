//! Defines how an update reacts to failed tasks. Also defines the history of specs that is used for
//! rollbacks.

use std::sync::Arc;
use std::time::Duration;

use skep_common::delay::DoublingDelay;

use super::moment::Moment;
use super::service::{Service, TaskFailure, UpdateState};
use super::spec::{MONITOR_DEFAULT, RestartPolicy, ServiceSpec, TaskSpec, UpdateConfig};
use super::{Mount, MountKind, Task, TaskState};

/// Default timeout for a new task to start running. It is long enough to pull a large image.
pub const DEADLINE_DEFAULT: Duration = Duration::from_secs(600);

/// The service label that tells a written monitor time of updates from the equal default.
pub const WRITTEN_MONITOR_LABEL: &str = "skep.update-monitor-written";

/// The same for rollbacks.
pub const WRITTEN_ROLLBACK_MONITOR_LABEL: &str = "skep.rollback-monitor-written";

/// Default upper limit for the restart delay. It bounds the recovery time: a program that crashes
/// while its database is down restarts at most one minute after the database recovers.
pub(crate) const RESTART_MAX_DELAY_DEFAULT: Duration = Duration::from_secs(60);

/// The restart backoff of a slot is reset after a task has run for this long.
pub const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(60);

/// How long the tasks of a new service may be restarted before the service has failed. With the
/// default delays, the fifth try starts after 75 seconds, when most databases have set themselves up.
const RETRY_TIME: Duration = Duration::from_secs(90);

/// The same limit for a program that ends with code 0. It is shorter, because such a program is
/// usually meant to run once.
const RETRY_TIME_AFTER_SUCCESS: Duration = Duration::from_secs(20);

/// Minimum base for the exponential backoff. Without this minimum, a restart delay of zero would
/// never grow.
const BACKOFF_BASE_MIN: Duration = Duration::from_millis(50);

/// What an update does when too many new tasks fail.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FailureAction {
    /// The update replaces no more tasks.
    #[default]
    Pause,
    /// The update continues.
    Continue,
    /// The service returns to the last spec that worked.
    Rollback,
}

/// The fraction of a service's slots in which new tasks may fail. It is stored in millionths to
/// avoid rounding errors, so that 7 failures in 10 slots equal exactly 0.7.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailureRatio(u32);

impl FailureRatio {
    const ONE: u32 = 1_000_000;

    /// Returns the ratio, or `None` if the number is not between 0 and 1.
    #[must_use]
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the range is checked")]
    pub fn new(share: f64) -> Option<Self> {
        (0.0..=1.0).contains(&share).then(|| Self((share * f64::from(Self::ONE)).round() as u32))
    }

    /// Returns the ratio as a number from 0 to 1.
    #[must_use]
    pub fn share(self) -> f64 {
        f64::from(self.0) / f64::from(Self::ONE)
    }

    /// Returns whether the fraction `failed / slots` is larger than this ratio.
    #[must_use]
    pub fn is_exceeded(self, failed: usize, slots: usize) -> bool {
        failed as u128 * u128::from(Self::ONE) > slots as u128 * u128::from(self.0)
    }
}

/// A rollback to an earlier spec. The service gets a new spec version with a copy of that spec.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rollback {
    /// The spec version that was rolled back.
    pub from: u64,
    /// The spec version that was copied.
    pub to: u64,
    /// The failure that caused the rollback. `None` if a user requested the rollback.
    pub cause: Option<TaskFailure>,
}

/// The failures of a slot's tasks under one spec version. Each replacement task inherits them from
/// the task that it replaces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotFailures {
    /// Number of consecutive tasks that failed soon after they started.
    pub in_a_row: u32,
    /// The update during which a task of this slot failed, identified by its start time. Zero if no
    /// task has failed during an update.
    pub in_update: Moment,
}

/// The earlier specs of a service, and the origin of its current spec.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SpecHistory {
    /// Some of the earlier specs, oldest first.
    pub past: Vec<Arc<SpecRecord>>,
    /// Time at which the current spec was stored. `None` if this is unknown, or if the spec has
    /// never changed.
    pub changed_at: Option<Moment>,
    /// The spec version that a rollback has restored. `None` if the current spec does not come from
    /// a rollback.
    pub restores: Option<u64>,
}

/// One version of the spec of a service.
#[derive(Clone, Debug, PartialEq)]
pub struct SpecRecord {
    /// The spec version.
    pub spec_version: u64,
    /// The spec.
    pub spec: ServiceSpec,
    /// Time at which the spec was stored. `None` if the spec was stored by an older Skep version.
    pub created_at: Option<Moment>,
    /// The spec version that a rollback has restored. `None` if this spec does not come from a
    /// rollback.
    pub restores: Option<u64>,
    /// The result of the update to this spec.
    pub outcome: SpecOutcome,
}

/// The result of the update to a spec.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpecOutcome {
    /// The update has not ended.
    Unfinished,
    /// Every task has run for the whole monitoring period.
    Completed,
    /// A new task failed to start or to keep running.
    Failed,
    /// A user has paused the update.
    Paused,
}

impl RestartPolicy {
    /// Returns the delay before a slot's next task, after this number of consecutive failures. The
    /// first failure gets the configured delay, and each further failure doubles the delay.
    #[must_use]
    pub fn delay_after(&self, failures_in_a_row: u32) -> Duration {
        if failures_in_a_row <= 1 {
            return self.delay;
        }
        let delays = DoublingDelay { first: self.delay.max(BACKOFF_BASE_MIN), max: self.max_delay };
        delays.nth(failures_in_a_row - 1).max(self.delay)
    }
}

impl TaskSpec {
    /// Returns the volumes and host paths that a task may write, whether they are local or shared.
    pub fn writable_mounts(&self) -> impl Iterator<Item = &Mount> {
        let is_stored = |mount: &&Mount| matches!(mount.kind, MountKind::Volume(_) | MountKind::Bind(_));
        self.container.mounts.iter().filter(is_stored).filter(|mount| !mount.read_only)
    }
}

impl Service {
    /// Returns whether a task with this spec must stop before its replacement starts on another
    /// node. Otherwise both could write the same files.
    #[must_use]
    pub fn moves_stop_first(&self, task: &TaskSpec) -> bool {
        !self.spec.update.start_first && task.writable_mounts().next().is_some()
    }

    /// Returns whether the service has its first spec, or no earlier spec has worked.
    #[must_use]
    pub fn is_new(&self) -> bool {
        let past = &self.history.past;
        let has = |outcome| past.iter().any(|record| record.outcome == outcome);
        let is_whole = past.len() as u64 + 1 == self.spec_version;
        self.spec_version == 1 || (is_whole && has(SpecOutcome::Failed) && !has(SpecOutcome::Completed))
    }

    /// Returns whether the unfinished rollout lets the restart policy handle the first failures. It
    /// does so if it replaces no task that has worked.
    #[must_use]
    pub fn may_retry(&self) -> bool {
        self.update_status.as_ref().is_none_or(|status| {
            let is_undecided = status.state == UpdateState::Updating && status.failure.is_none();
            is_undecided && status.rollback.is_none() && (!status.replaces || self.is_new())
        })
    }

    /// Returns how long such a rollout restarts a task that ends like this one.
    #[must_use]
    pub fn retry_time(&self, ended: &Task) -> Duration {
        let time = if ended.status.state == TaskState::Complete { RETRY_TIME_AFTER_SUCCESS } else { RETRY_TIME };
        time.min(self.rollout().deadline)
    }

    /// Returns the rollback that has produced the current spec, if there was one.
    #[must_use]
    pub fn rollback(&self) -> Option<&Rollback> {
        self.update_status.as_ref()?.rollback.as_ref()
    }

    /// Returns the update settings that currently apply: the rollback settings if the current spec
    /// comes from a rollback, and the normal settings otherwise.
    #[must_use]
    pub fn rollout(&self) -> &UpdateConfig {
        if self.rollback().is_some() { &self.spec.rollback } else { &self.spec.update }
    }

    /// Returns whether a user has chosen the monitor time that currently applies.
    #[must_use]
    pub fn has_written_monitor(&self) -> bool {
        let label = if self.rollback().is_some() { WRITTEN_ROLLBACK_MONITOR_LABEL } else { WRITTEN_MONITOR_LABEL };
        self.rollout().monitor != MONITOR_DEFAULT || self.spec.labels.contains_key(label)
    }

    /// Returns the current spec as an entry of the history.
    #[must_use]
    pub fn current_record(&self) -> SpecRecord {
        let outcome = match self.update_status.as_ref().map(|status| (status.state, status.failure.is_some())) {
            Some((_, true)) => SpecOutcome::Failed,
            Some((UpdateState::Completed, false)) => SpecOutcome::Completed,
            Some((UpdateState::Paused, false)) => SpecOutcome::Paused,
            Some((UpdateState::Updating, false)) | None => SpecOutcome::Unfinished,
        };
        SpecRecord {
            spec_version: self.spec_version,
            spec: self.spec.clone(),
            created_at: if self.spec_version == 1 { Some(self.meta.created_at) } else { self.history.changed_at },
            restores: self.history.restores,
            outcome,
        }
    }

    /// Returns an earlier spec, or `None` if the service does not keep this version.
    #[must_use]
    pub fn past_spec(&self, spec_version: u64) -> Option<&ServiceSpec> {
        let record = self.history.past.iter().find(|record| record.spec_version == spec_version);
        let previous = self.previous_spec.as_deref().filter(|_| spec_version == self.spec_version - 1);
        record.map(|record| &record.spec).or(previous)
    }

    /// Returns whether the history marks an earlier spec version as failed.
    #[must_use]
    pub fn has_failed_version(&self, spec_version: u64) -> bool {
        self.history.past.iter().any(|it| it.spec_version == spec_version && it.outcome == SpecOutcome::Failed)
    }

    /// Returns the spec version to restore if an update fails. This is normally the version of the
    /// last completed update. But a newer version is used if it has the same task spec and ports,
    /// and has not failed. That way, a rollback does not undo a recent change of the replica count.
    /// If no update has ever completed, returns the previous version.
    #[must_use]
    pub fn last_good_version(&self) -> Option<u64> {
        let newest_first = || self.history.past.iter().rev();
        let good = newest_first().find(|record| record.outcome == SpecOutcome::Completed);
        let has_good_tasks = |record: &&Arc<SpecRecord>| {
            good.is_some_and(|good| (&good.spec.task, &good.spec.ports) == (&record.spec.task, &record.spec.ports))
                && record.outcome != SpecOutcome::Failed
        };
        let previous = self.previous_spec.as_ref().map(|_| self.spec_version - 1);
        newest_first().find(has_good_tasks).map(|record| record.spec_version).or(previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_tolerates_failures_up_to_the_max_failure_ratio() {
        let exceeds = |share: f32, failed| FailureRatio::new(share.into()).unwrap().is_exceeded(failed, 10);
        assert!(!exceeds(0.0, 0) && exceeds(0.0, 1));
        assert!(!exceeds(0.7, 7) && exceeds(0.7, 8));
        assert!(!exceeds(1.0, 10));
        assert_eq!([-0.1, 1.1, f64::NAN].map(FailureRatio::new), [None; 3]);
    }

    #[test]
    fn restart_delay_doubles_up_to_its_limit() {
        let delays = |delay_ms| {
            let policy = RestartPolicy { delay: Duration::from_millis(delay_ms), ..RestartPolicy::default() };
            [0, 1, 2, 3, 5, u32::MAX].map(|failures| policy.delay_after(failures).as_millis())
        };
        assert_eq!(delays(5_000), [5_000, 5_000, 10_000, 20_000, 60_000, 60_000]);
        assert_eq!(delays(0), [0, 0, 100, 200, 800, 60_000]);
        assert_eq!(delays(3_600_000), [3_600_000; 6], "the limit never shortens the configured delay");
    }
}

//! Says whether the update of a service has ended, to which spec it would return, and whether it may go on.

use skep_proto::model::{Mode, Service, ServiceSpec, UpdateState};

/// How far a release has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrialStage {
    /// No new task is ready. For a stack: its services still change.
    #[default]
    Before,
    /// Both versions have ready tasks.
    Beside,
    /// Only new tasks are ready, or only routes have changed.
    After,
}

/// Whether a release may go on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ReleaseGate {
    /// Nothing holds the release.
    #[default]
    Open,
    /// The release has not passed this stage yet.
    Held(TrialStage),
    /// The release has failed for this reason.
    Failed(String),
}

impl ReleaseGate {
    /// Returns whether the new version runs, but has not shown that it works.
    pub fn doubts_new_version(&self) -> bool {
        !matches!(self, Self::Open | Self::Held(TrialStage::Before))
    }
}

/// Returns whether the update of a service that is no job has not completed.
pub fn is_unfinished(service: &Service) -> bool {
    let is_completed = service.update_status.as_ref().is_some_and(|status| status.state == UpdateState::Completed);
    !is_completed && !service.removing && !service.spec.mode.is_job()
}

/// Returns the spec to which an unfinished update would return, with its version.
pub fn fallback_spec(service: &Service) -> Option<(u64, &ServiceSpec)> {
    let version = is_unfinished(service).then(|| service.last_good_version()).flatten()?;
    service.past_spec(version).filter(|_| !service.has_failed_version(version)).map(|spec| (version, spec))
}

/// Returns the earlier spec, if only the routes have changed and visitors must not get the new ones yet.
/// The first update status that is no failure ends this wait.
pub fn spec_in_force(service: &Service) -> Option<(u64, &ServiceSpec)> {
    let status = service.update_status.as_ref();
    let waits =
        status.is_none_or(|it| it.state == UpdateState::Paused && it.failure.is_some() && it.rollback.is_none());
    let spec = &service.spec;
    fallback_spec(service)
        .filter(|(_, old)| waits && old.routes != spec.routes && (&old.task, &old.ports) == (&spec.task, &spec.ports))
}

/// Returns whether two specs differ only by a restart and by their number of replicas. Such a change is no release.
pub fn is_same_release(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    let mut other = other.clone();
    other.task.force_update = one.task.force_update;
    if let (Mode::Replicated { .. }, Mode::Replicated { .. }) = (one.mode, other.mode) {
        other.mode = one.mode;
    }
    *one == other
}

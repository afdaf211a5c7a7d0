//! Chooses and checks the rollback of a service that a user asks for.

use skep_proto::model::{Mode, Service, ServiceSpec};
use skep_proto::pb;

use skep_manager_state::feature::NEWEST;
use skep_manager_state::store::{Change, State};
use skep_manager_swarm::late_crashes::has_only_crashed;
use skep_manager_swarm::requests::ApiError;
use skep_manager_swarm::requests::rollout::{RolloutError, history, rollback, unless_failed};
use skep_manager_swarm::updates::is_same_release;

/// Returns the change that rolls a service back.
///
/// # Errors
/// Like [`rollback`], if the earlier spec has failed, if the cluster has lost its image, and if the request must name a version.
pub fn checked_rollback(
    state: &State,
    service: &Service,
    request: &pb::RollbackServiceRequest,
) -> Result<Change, ApiError> {
    let to = match request.to_spec_version {
        0 if request.as_in_docker => None,
        0 => Some(before_last_release(state, service)?),
        version => Some(version),
    };
    let spec = to.map_or(service.previous_spec.as_deref(), |to| service.past_spec(to));
    if let Some(image) = spec.and_then(|spec| crate::images::records::lost_image(state, spec, Some(&service.spec))) {
        return Err(RolloutError::LostImage { name: service.spec.name.to_string(), image }.into());
    }
    let mut change = unless_failed(service, rollback(service, to)?)?;
    if let (Change::RollbackService { keeps_replicas, .. }, Some(spec)) = (&mut change, spec) {
        // A user who names a version of the running release can only mean its replicas.
        let is_release = !request.as_in_docker && !is_same_release(spec, &service.spec);
        *keeps_replicas = is_release && can_keep_replicas(state, &service.spec, spec);
    }
    Ok(change)
}

/// Returns whether a rollback keeps the number of replicas, and that differs from the earlier one. With other data it does not,
/// because the earlier version may allow only one writer.
pub(crate) fn can_keep_replicas(state: &State, live: &ServiceSpec, earlier: &ServiceSpec) -> bool {
    matches!((live.mode, earlier.mode), (Mode::Replicated { .. }, Mode::Replicated { .. }))
        && live.mode != earlier.mode
        && earlier.autoscale.is_none()
        && earlier.task.writable_mounts().all(|old| live.task.writable_mounts().any(|it| it.source == old.source))
        && state.feature_level() >= NEWEST
}

/// Describes a mount whose data a service would exchange if it returned to an earlier spec.
pub(crate) fn changed_data(live: &ServiceSpec, earlier: &ServiceSpec) -> Option<String> {
    let source_at = |spec: &ServiceSpec, target: &str| {
        spec.task.writable_mounts().find(|mount| mount.target == target).map(|mount| mount.source.clone())
    };
    let mounts = live.task.writable_mounts().chain(earlier.task.writable_mounts());
    let mut data = mounts.filter(|mount| !live.settings().is_cache(&mount.target) && !mount.source.is_empty());
    let changed = data.find(|mount| source_at(live, &mount.target) != source_at(earlier, &mount.target))?;
    Some(format!("service {} had other data at {} before its last release", live.name, changed.target.escape_debug()))
}

/// The versions of a service before its last release.
struct EarlierVersions<'a> {
    /// The newest one that has worked, or else the newest one that has not failed.
    target: Option<(u64, &'a ServiceSpec)>,
    has_failed_one: bool,
    is_rolled_back: bool,
}

impl<'a> EarlierVersions<'a> {
    /// Skips the versions that differ from the current one only by a restart or scaling.
    fn of(state: &State, service: &'a Service) -> Self {
        let has_failed =
            |version: u64| service.has_failed_version(version) || has_only_crashed(state, service, version);
        let (mut before, mut is_rolled_back, mut target) = (u64::MAX, false, None);
        let mut failed: Vec<&ServiceSpec> = Vec::new();
        for record in history(service).iter().rev() {
            let version = record.spec_version;
            let spec = if version == service.spec_version { Some(&service.spec) } else { service.past_spec(version) };
            let Some(spec) = spec.filter(|_| version <= before) else { continue };
            if is_same_release(spec, &service.spec) {
                is_rolled_back |= record.restores > 0;
                // A rollback has left the versions after its target.
                before = if record.restores > 0 { record.restores } else { before };
            } else if has_failed(version) {
                failed.push(spec);
            } else if record.outcome() == pb::SpecOutcome::Completed {
                target = Some((version, spec));
                break;
            } else if !failed.iter().any(|it| is_same_release(it, spec)) {
                target = target.or(Some((version, spec)));
            }
        }
        Self { target, has_failed_one: !failed.is_empty(), is_rolled_back }
    }
}

/// Returns the version before the last release of a service.
#[must_use]
pub fn version_before_release(state: &State, service: &Service) -> Option<u64> {
    EarlierVersions::of(state, service).target.map(|(version, _)| version)
}

/// Like [`version_before_release`], but fails if the user may mean another version.
fn before_last_release(state: &State, service: &Service) -> Result<u64, ApiError> {
    let name = service.spec.name.to_string();
    let EarlierVersions { target, has_failed_one, is_rolled_back } = EarlierVersions::of(state, service);
    let doubt = match target {
        _ if is_rolled_back => Some("its last release is rolled back already".to_owned()),
        Some((_, spec)) => changed_data(&service.spec, spec),
        None if service.previous_spec.is_none() => return Err(RolloutError::NoPreviousSpec(name).into()),
        None if has_failed_one => Some("no earlier version has worked".to_owned()),
        None => Some("it has only been restarted or scaled".to_owned()),
    };
    let reason = match (doubt, target) {
        (None, Some((version, _))) => return Ok(version),
        (Some(doubt), Some((version, _))) => {
            format!(
                "{doubt}; `skep service rollback --to {version} {name}` returns to the release before the one that runs"
            )
        }
        (doubt, None) => {
            format!("{}; see `skep service history {name}`, and name a version with --to", doubt.unwrap_or_default())
        }
    };
    Err(ApiError::NotPossible { action: "roll back", name, reason })
}

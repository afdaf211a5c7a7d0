//! Brings the requests for one service to the decisions in `crate::data`, and turns their refusals into errors.

use skep_proto::convert::ConvertError;
use skep_proto::model::{DataKind, Service, ServiceId, ServiceSpec};
use skep_proto::pb::{self, DataChoice};

use super::{ApiError, lookup};
use crate::data::Replacements;
use crate::data::review::{DataReview, SpecChange, SpecOrigin, review};
use skep_manager_state::store::{Change, State};

/// Checks the spec of a call that creates or updates one service. Returns the claims that belong into
/// the same transaction, and the warnings. `deployed` is set if the call is a part of a deploy.
///
/// # Errors
/// If the service would lose or corrupt its data, or would stop and could not start again.
pub fn admit(
    state: &State,
    (id, spec): (ServiceId, &ServiceSpec),
    deployed: Option<&pb::DeployedServices>,
) -> Result<(Option<Change>, Vec<String>), ApiError> {
    let (changes, warnings) = admit_service(state, (id, spec), deployed, None)?;
    Ok((changes.into_iter().find(|it| matches!(it, Change::SetDataClaims(_))), warnings))
}

/// Like [`admit`], but `paths` are those of its image, if the client has read it.
///
/// # Errors
/// As for [`admit`].
pub fn admit_service(
    state: &State,
    (id, spec): (ServiceId, &ServiceSpec),
    deployed: Option<&pb::DeployedServices>,
    paths: Option<&pb::VolumePaths>,
) -> Result<(Vec<Change>, Vec<String>), ApiError> {
    let origin = if deployed.is_some() { SpecOrigin::PartOfFiles } else { SpecOrigin::Command };
    let others = deployed.iter().flat_map(|it| &it.names).map(|name| name.to_ascii_lowercase());
    let declared = others.chain([spec.name.folded()]).collect();
    let pruned = deployed.iter().flat_map(|it| &it.pruned).filter(|name| state.service_by_name(name).is_none());
    let removed = pruned.map(|name| name.to_ascii_lowercase()).collect();
    let has_volume = deployed.is_some_and(|it| it.has_unmounted_volume == Some(true));
    let image_volumes = has_volume.then(|| spec.name.folded()).into_iter().collect();
    let volume_paths = paths.map(|it| (spec.name.folded(), it)).into_iter().collect();
    let change = SpecChange {
        origin,
        specs: vec![(id, spec)],
        declared,
        removed,
        image_volumes,
        volume_paths,
        ..SpecChange::default()
    };
    let action = if state.service_by_name(spec.name.as_str()).is_some() { "update" } else { "create" };
    let DataReview { claims, notices, .. } = accepted(review(state, &change), action)?;
    let claims = (!claims.is_empty()).then_some(Change::SetDataClaims(claims));
    Ok((Vec::from_iter(claims), notices.into_iter().map(|(_, text)| text).collect()))
}

/// Returns the changes with which a user removes one service.
#[must_use]
pub fn removal(state: &State, service: &Service) -> Vec<Change> {
    state.removal_of(service)
}

/// Checks a change that may be the rollback of a service. Returns the warnings.
///
/// # Errors
/// If the earlier spec would corrupt data, or could not start.
pub fn admit_rollback(state: &State, service: &Service, change: &Change) -> Result<Vec<String>, ApiError> {
    let Change::RollbackService { to, .. } = change else { return Ok(Vec::new()) };
    let specs = service.past_spec(*to).map(|spec| (service.id, spec)).into_iter().collect();
    let change = SpecChange { origin: SpecOrigin::Rollback, specs, ..SpecChange::default() };
    let DataReview { warnings, notices, .. } = accepted(review(state, &change), "roll back")?;
    Ok(warnings.into_iter().chain(notices).map(|(_, text)| text).collect())
}

fn accepted(mut found: DataReview, action: &'static str) -> Result<DataReview, ApiError> {
    match std::mem::take(&mut found.refusals).into_iter().next() {
        Some((name, reason)) => Err(ApiError::NotPossible { action, name, reason }),
        None => Ok(found),
    }
}

/// Returns the changes that bind waiting slots as a request says, and a sentence for each slot and source.
///
/// # Errors
/// If no slot waits for its data, or if no node has suitable data.
pub fn rebind(state: &State, request: &pb::RebindDataRequest) -> Result<(Vec<Change>, Vec<String>), ApiError> {
    let service = lookup::service(state, &request.r#ref)?;
    let action = match request.choice() {
        DataChoice::UseCopy => "choose a copy for",
        DataChoice::StartEmpty => "give empty data to",
        DataChoice::Unspecified => return Err(ConvertError::Missing { message: "request", field: "choice" }.into()),
    };
    let node = (!request.node.is_empty()).then(|| lookup::node(state, &request.node)).transpose()?;
    let refusal = super::handover::recovery_refusal(state, service);
    let planned = refusal.map_or_else(|| crate::data::rebind::rebind(state, service, request, node), Err);
    planned.map_err(|reason| ApiError::NotPossible { action, name: service.spec.name.to_string(), reason })
}

/// Returns whether a deploy mounts a volume that a user has created, but whose files no node has reported.
pub fn may_await_files(state: &State, request: &pb::DeployStackRequest) -> bool {
    let specs = request.spec.iter().flat_map(|it| &it.services).flat_map(|it| &it.spec);
    let mounts = specs.flat_map(|it| &it.task).flat_map(|it| &it.container).flat_map(|it| &it.mounts);
    mounts.filter(|it| it.kind() == pb::MountKind::Volume).any(|mount| {
        let is_empty = |(node, _)| {
            let mark = state.node(node).and_then(|node| crate::data::mark_on(node, &mount.source));
            mark.is_some_and(|mark| mark.content == skep_proto::model::data_mark::DataContent::Empty)
        };
        state.data_users(&mount.source).next().is_none() && state.data_holders(&mount.source).any(is_empty)
    })
}

/// Refuses a service of a stack if no node has one of its external volumes.
///
/// # Errors
/// If all nodes have listed their volumes, and one of the volumes is in no list.
pub fn check_external_volumes(state: &State, spec: &ServiceSpec) -> Result<(), ApiError> {
    let is_missing = |volume: &str| {
        state.nodes().next().is_some()
            && state
                .nodes()
                .all(|node| matches!(node.description.data.kind(volume), Some(DataKind::Missing | DataKind::Old)))
    };
    match spec.task.data_mounts().find(|mount| mount.is_external(spec) && is_missing(&mount.source)) {
        Some(mount) => Err(ApiError::NoExternalVolume { volume: mount.source }),
        None => Ok(()),
    }
}

//! Checks the rollback that a user asks for.

use skep_proto::model::Service;

use skep_manager_state::store::{Change, State};
use skep_manager_swarm::requests::ApiError;
use skep_manager_swarm::requests::rollout::{RolloutError, rollback, unless_failed};

/// Returns the change that rolls a service back.
///
/// # Errors
/// Like [`rollback`], and if the earlier spec has failed, or the cluster has lost its image.
pub fn checked_rollback(state: &State, service: &Service, to: Option<u64>) -> Result<Change, ApiError> {
    let spec = to.map_or(service.previous_spec.as_deref(), |to| service.past_spec(to));
    match spec.and_then(|spec| crate::images::records::lost_image(state, spec, Some(&service.spec))) {
        Some(image) => Err(RolloutError::LostImage { name: service.spec.name.to_string(), image }.into()),
        None => unless_failed(service, rollback(service, to)?),
    }
}

//! Builds the store change for the registry login of a service.

use skep_api::validate::at_most;
use skep_image_reference::ImageReference;
use skep_proto::model::{ServiceId, ServiceSpec};
use skep_proto::pb;

use super::ApiError;
use skep_manager_state::limits::LOGIN_BYTES_MAX;
use skep_manager_state::store::Change;

/// Returns the change that stores the registry login for the service's image. Returns `None` if the
/// login is missing or empty. The caller must add the returned change to the transaction after the
/// change that writes the service spec.
///
/// # Errors
/// If the registry credentials exceed the size limit.
pub fn login_change(
    service: ServiceId,
    spec: &ServiceSpec,
    login: Option<pb::RegistryLogin>,
) -> Result<Option<Change>, ApiError> {
    let Some(login) = login.filter(|login| *login != pb::RegistryLogin::default()) else { return Ok(None) };
    let count = login.username.len() + login.password.len() + login.identity_token.len();
    at_most("bytes in a registry login", count, LOGIN_BYTES_MAX)?;
    let Ok(image) = ImageReference::parse(&spec.task.container.image) else { return Ok(None) };
    let stored = pb::StoredLogin { service: Vec::new(), registry: image.registry().to_owned(), login: Some(login) };
    Ok(Some(Change::SetRegistryLogin { service, login: Box::new(stored.into()) }))
}

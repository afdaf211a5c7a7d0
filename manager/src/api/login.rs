//! Accepts the registry login in a request to create or update a service.

use skep_image_reference::ImageReference;
use skep_proto::model::{ServiceId, ServiceSpec};
use skep_proto::pb;

use super::ApiError;
use super::validate::Invalid;
use crate::limits::LOGIN_BYTES_MAX;
use crate::store::Change;

/// Returns the change that stores the registry login for the service's image. Returns `None` if the
/// login is missing or empty. In the transaction, this change must come after the change of the
/// spec.
///
/// # Errors
/// If the login is too large.
pub fn login_change(
    service: ServiceId,
    spec: &ServiceSpec,
    login: Option<pb::RegistryLogin>,
) -> Result<Option<Change>, ApiError> {
    let Some(login) = login.filter(|login| *login != pb::RegistryLogin::default()) else { return Ok(None) };
    let count = login.username.len() + login.password.len() + login.identity_token.len();
    if count > LOGIN_BYTES_MAX {
        return Err(Invalid::TooMany { what: "bytes in a registry login", count, max: LOGIN_BYTES_MAX }.into());
    }
    let Ok(image) = ImageReference::parse(&spec.task.container.image) else { return Ok(None) };
    let stored = pb::StoredLogin { service: Vec::new(), registry: image.registry().to_owned(), login: Some(login) };
    Ok(Some(Change::SetRegistryLogin { service, login: Box::new(stored.into()) }))
}

//! Builds the store changes for data that lives outside the service spec: registry logins, and new
//! versions of secrets and configs.

use std::collections::BTreeMap;

use skep_image_reference::ImageReference;
use skep_proto::model::{FileContent, Object, ObjectContent, ObjectKind, ObjectSpec, OnChange, ServiceId, ServiceSpec};
use skep_proto::pb;

use super::ApiError;
use super::validate::Invalid;
use crate::limits::LOGIN_BYTES_MAX;
use crate::stack::objects::successor;
use crate::store::{Change, State};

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
    if count > LOGIN_BYTES_MAX {
        return Err(Invalid::TooMany { what: "bytes in a registry login", count, max: LOGIN_BYTES_MAX }.into());
    }
    let Ok(image) = ImageReference::parse(&spec.task.container.image) else { return Ok(None) };
    let stored = pb::StoredLogin { service: Vec::new(), registry: image.registry().to_owned(), login: Some(login) };
    Ok(Some(Change::SetRegistryLogin { service, login: Box::new(stored.into()) }))
}

/// Returns the changes that add a new version of a secret or config, and the reply for the user.
/// The changes also start a rolling update of each service that uses the object with
/// `OnChange::Roll`.
///
/// # Errors
/// If the data is empty or too large, or if a deploy has replaced the object and no service uses it.
pub fn plan_version(
    state: &State,
    object: &Object,
    data: &[u8],
) -> Result<(Vec<Change>, pb::AddObjectVersionReply), ApiError> {
    if let Some(newer) = successor(state, object).filter(|_| state.file_users(object.id).is_empty()) {
        let (name, newer) = (object.spec.name.clone(), newer.spec.name.clone());
        return Err(ApiError::Replaced { kind: object.kind().word(), name, newer });
    }
    let content = FileContent { data: data.to_vec().into(), is_template: false };
    let kind = if object.kind() == ObjectKind::Secret { ObjectContent::Secret } else { ObjectContent::Config };
    ObjectSpec { content: kind(content.clone()), ..object.spec.clone() }.check()?;
    let (id, version) = (object.id, object.versions.newest().saturating_add(1));
    let mut changes = vec![Change::AddObjectVersion { id, if_version: object.meta.version, content }];
    let mut reply = pb::AddObjectVersionReply { version, ..pb::AddObjectVersionReply::default() };
    let users = state.file_users(id).into_iter().map(|(service, _)| (service.spec.name.as_str(), service));
    for (name, service) in users.collect::<BTreeMap<_, _>>() {
        let mut spec = Box::new(service.spec.clone());
        let (mut rolls, mut is_signalled, mut follows) = (false, false, false);
        for (_, file) in spec.task.container.files_mut().filter(|(_, file)| file.id == Some(id)) {
            match file.on_change {
                OnChange::Roll => (rolls, file.version) = (true, Some(version)),
                OnChange::Signal(_) => is_signalled = true,
                OnChange::Nothing => follows |= file.version.is_none(),
            }
        }
        if rolls {
            changes.push(Change::UpdateService { service: service.id, if_version: service.meta.version, spec });
            reply.rolled.push(name.to_owned());
        } else if is_signalled
            || state.files_of(&spec.task.container).is_ok_and(|it| it.has_signalled_template_with(&spec, id))
        {
            reply.signalled.push(name.to_owned());
        } else if follows {
            reply.unchanged.push(name.to_owned());
        }
    }
    Ok((changes, reply))
}

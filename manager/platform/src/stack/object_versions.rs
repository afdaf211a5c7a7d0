//! Adds a version to a secret or config, and decides what that means for each service that uses it.

use std::collections::BTreeMap;

use skep_proto::model::{FileContent, Object, ObjectContent, ObjectKind, ObjectSpec, OnChange};
use skep_proto::pb;

use super::objects::successor;
use skep_manager_state::store::{Change, State};
use skep_manager_swarm::requests::ApiError;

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

#[cfg(test)]
mod tests;

//! Decides whether a requested spec is confined.
//!
//! A stack is confined while one of its services is. Each new spec in it then gets the mark, unless the request
//! says `false` and its caller is not confined. So no omitted key releases a stack.

use std::collections::BTreeMap;

use skep_proto::convert::ConvertError;
use skep_proto::model::confine::{CONFINE_LABEL, ConfineMark, REACH_LABEL, ReachTarget, USERNS_LABEL};
use skep_proto::model::stack::stack_of;
use skep_proto::model::{ApiRights, ApiRole, ServiceSpec};
use skep_proto::pb;

use skep_manager_state::store::State;

/// Returns the mark of a stack, if it is confined.
pub fn stack_mark(state: &State, stack: &str) -> Option<ConfineMark> {
    let mut live = state.services_of_stack(stack).filter(|service| !service.removing);
    live.find_map(|service| ConfineMark::of(&service.spec.task.container.labels))
}

/// Returns whether [`mark`] can change a spec that replaces none. This needs no lock on the state.
pub fn may_mark(rights: &ApiRights, spec: &pb::ServiceSpec) -> bool {
    let mut keys = spec.task.iter().flat_map(|task| &task.container).flat_map(|container| container.labels.keys());
    rights.is_confined() || stack_of(&spec.labels).is_some() || keys.any(|key| key.starts_with(CONFINE_LABEL))
}

/// Writes or removes the mark of a requested spec. `stack` is that of a deploy. Returns a warning if the request
/// cannot release the service.
///
/// # Errors
/// If the spec is not valid for a confined service.
pub fn mark(
    state: &State,
    rights: &ApiRights,
    stack: Option<&str>,
    spec: &mut pb::ServiceSpec,
) -> Result<Option<String>, ConvertError> {
    let live = state.service_by_name(&spec.name).map(|service| &service.spec);
    let own = live.and_then(|live| ConfineMark::of(&live.task.container.labels));
    let was_confined = own.is_some();
    let mut inherited = own.or_else(|| stack_mark(state, stack.or(stack_of(&spec.labels))?));
    // The files of a deploy name all of its targets.
    if stack.is_some() {
        inherited = inherited.map(|_| ConfineMark::default());
    }
    // Scaling and restarting leave the mark alone, because they need no right to change a spec.
    if stack.is_none() && live.is_some_and(|live| has_same_container(live, spec) && only_scales(live, spec, rights)) {
        return Ok(None);
    }
    let Some(container) = spec.task.as_mut().and_then(|task| task.container.as_mut()) else { return Ok(None) };
    let wants_release = container.labels.get(CONFINE_LABEL).is_some_and(|value| value == "false");
    let drops_label = stack.is_none() && was_confined && !container.labels.contains_key(CONFINE_LABEL);
    let Some(mark) = choose(&container.labels, rights, inherited)? else {
        container.labels.retain(|key, _| ![CONFINE_LABEL, REACH_LABEL, USERNS_LABEL].contains(&key.as_str()));
        return Ok(None);
    };
    mark.write(&mut container.labels);
    if drops_label {
        return Ok(Some(
            "the service stays confined; to release its stack, deploy \"x-skep: {confine: false}\"".into(),
        ));
    }
    Ok(wants_release.then(|| "\"confine: false\" has no effect, because only an admin can release this stack".into()))
}

fn has_same_container(live: &ServiceSpec, spec: &pb::ServiceSpec) -> bool {
    let container = spec.task.as_ref().and_then(|task| task.container.as_ref());
    container.is_some_and(|it| it.labels == live.task.container.labels)
        && stack_of(&live.labels) == stack_of(&spec.labels)
}

/// Returns whether an update with the labels of `live` may keep them.
fn only_scales(live: &ServiceSpec, spec: &pb::ServiceSpec, rights: &ApiRights) -> bool {
    let is_same = |mut wanted: ServiceSpec| {
        (wanted.mode, wanted.task.force_update) = (live.mode, live.task.force_update);
        wanted == *live
    };
    live.task.is_confined() || !rights.is_confined() || ServiceSpec::try_from(spec.clone()).is_ok_and(is_same)
}

/// Returns the mark for a container with these labels. `inherited` is the mark of its stack.
fn choose(
    labels: &BTreeMap<String, String>,
    rights: &ApiRights,
    inherited: Option<ConfineMark>,
) -> Result<Option<ConfineMark>, ConvertError> {
    let form = |field, value: &str, rule| ConvertError::Form { field, value: format!("{value:.100}"), rule };
    let mut mark = match labels.get(CONFINE_LABEL).map(String::as_str) {
        Some("true") => ConfineMark::default(),
        Some("false") | None if rights.is_confined() => ConfineMark::default(),
        Some("false") => return Ok(None),
        Some(other) => return Err(form("the label skep.confine", other, "write true or false")),
        // A token opens only its own targets.
        None => match inherited {
            Some(mark) if rights.role == ApiRole::Admin => mark,
            Some(_) => ConfineMark::default(),
            None => return Ok(None),
        },
    };
    for text in labels.get(REACH_LABEL).into_iter().flat_map(|list| list.split(',')) {
        let target = text.parse::<ReachTarget>();
        mark.reach
            .insert(target.map_err(|_| form("a target to reach", text, "write CIDR[:PORT], as in 10.0.0.5:5432"))?);
    }
    mark.reach.extend(rights.mark().reach);
    Ok(Some(mark))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_explicit_request_of_an_unconfined_caller_releases() {
        let rights = |role, allowed: &[&str]| ApiRights {
            allowed: allowed.iter().map(|text| text.parse().unwrap()).collect(),
            ..ApiRights::of(role)
        };
        let (admin, plain) = (rights(ApiRole::Admin, &[]), rights(ApiRole::Deployer, &[]));
        let confined = rights(ApiRole::Deployer, &["confined", "reach=10.0.0.2"]);
        for (label, rights, stack, expected) in [
            (None, &admin, None, None),
            (None, &plain, None, None),
            (None, &admin, Some("10.0.0.1"), Some("10.0.0.1")),
            (None, &plain, Some("10.0.0.1"), Some("")),
            (None, &confined, None, Some("10.0.0.2")),
            (Some("true"), &admin, Some("10.0.0.1"), Some("")),
            (Some("false"), &admin, Some(""), None),
            (Some("false"), &plain, Some(""), None),
            (Some("false"), &confined, Some("10.0.0.1"), Some("10.0.0.2")),
        ] {
            let labels = label.map(|value| (CONFINE_LABEL.to_owned(), value.to_owned())).into_iter().collect();
            let mark = choose(&labels, rights, stack.map(ConfineMark::reaching)).unwrap();
            assert_eq!(mark.map(|it| it.reach_text()).as_deref(), expected, "{label:?} {rights:?} {stack:?}");
        }
    }
}

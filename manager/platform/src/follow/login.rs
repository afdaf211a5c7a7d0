//! Puts all routes of a follower's stacks behind a login that no commit can remove.

use skep_proto::model::ObjectKind;
use skep_proto::model::route::passwords::PasswordFile;
use skep_proto::model::stack::stack_of;
use skep_proto::pb;

use super::deploys::services_in_files;
use super::facts::owns;
use skep_manager_state::store::{Change, State, put_login};
use skep_manager_swarm::requests::owner::owner_of;

fn has_login(settings: &pb::FollowSpec) -> bool {
    !(settings.basic_auth().is_empty() && settings.forward_auth().is_empty())
}

/// Fails unless the secret and the service of the login exist, and no commit of the follower can read or change them.
pub(super) fn check(state: &State, settings: &pb::FollowSpec, follower: &str) -> Result<(), String> {
    let is_own = |owner: Option<&str>| {
        let name = owner.and_then(|stack| state.preview(stack)).map(|(it, _)| it.name.as_str()).or(owner);
        name.is_some_and(|it| it.eq_ignore_ascii_case(follower))
    };
    let name = settings.basic_auth();
    if !name.is_empty() {
        let missing = || format!("the secret {name} of its login does not exist; create it with `skep secret create`");
        let secret = &state.object_by_name(ObjectKind::Secret, name).ok_or_else(missing)?.spec;
        let is_allowed = settings.allowed.iter().any(|it| it.eq_ignore_ascii_case(&format!("secret={name}")));
        if is_allowed || is_own(owner_of(&secret.labels)) {
            return Err(format!("a commit could read the secret {name} of its login; create one for the login alone"));
        }
        if let Some(fault) = PasswordFile::read(secret.content.data()).fault() {
            return Err(format!("the secret {name} is no list of passwords: {fault}"));
        }
    }
    if !settings.forward_auth().is_empty() {
        let route = pb::HttpRoute { forward_auth: settings.forward_auth().to_owned(), ..Default::default() };
        let name =
            route.auth_service().ok_or("write --forward-auth SERVICE:PORT/PATH, as in sso_auth:9000/check")?.service;
        let missing = || format!("the service {name} of its login does not exist; write a name from `skep service ls`");
        if is_own(stack_of(&state.service_by_name(name).ok_or_else(missing)?.spec.labels)) {
            return Err(format!("a commit could change the service {name} of its login; run it in another stack"));
        }
    }
    Ok(())
}

/// Returns the changes that give the running routes the login. The next commit of a branch may never deploy.
pub(super) fn for_running(state: &State, follower: &pb::Follower) -> Vec<Change> {
    let stacks = match follower.makes_previews() {
        true => Vec::from_iter(follower.stacks.iter().filter(|it| owns(state, it)).map(|it| &it.stack)),
        false => vec![&follower.name],
    };
    let mut changes = Vec::new();
    for live in stacks.into_iter().flat_map(|stack| state.services_of_stack(stack)).filter(|it| !it.removing) {
        let mut spec = Box::new(live.spec.clone());
        if put_login(follower.spec(), &mut spec.routes) {
            changes.push(Change::UpdateService { service: live.id, if_version: live.meta.version, spec });
        }
    }
    changes
}

/// Gives all routes of a deploy the login. Fails if a service could be reached without it.
pub(super) fn add(state: &State, follower: &pb::Follower, stack: &mut pb::StackSpec) -> Result<(), String> {
    let settings = follower.spec();
    if !has_login(settings) {
        return Ok(());
    }
    check(state, settings, &follower.name)?;
    // A route prefers the secrets of its own stack.
    let mut secrets = stack.objects.iter().filter(|it| matches!(it.content, Some(pb::object_spec::Content::Secret(_))));
    if let Some(secret) = secrets.find(|it| it.name.eq_ignore_ascii_case(settings.basic_auth())) {
        return Err(format!("the files declare the secret {} of its login; give theirs another name", secret.name));
    }
    let pruned = services_in_files(state, &stack.name);
    for live in state.services_of_stack(&stack.name).filter(|it| !it.removing && !settings.prune) {
        let (name, spec) = (&live.spec.name, &live.spec);
        let is_omitted = stack.services.iter().all(|it| !it.name().eq_ignore_ascii_case(name.as_str()));
        if is_omitted
            && !pruned.contains(name.as_str())
            && (!spec.ports.is_empty() || put_login(settings, &mut spec.routes.clone()))
        {
            return Err(format!(
                "service {name} is not in the files, and lacks the login; run `skep service rm {name}`"
            ));
        }
    }
    for spec in stack.services.iter_mut().flat_map(|service| &mut service.spec) {
        if !spec.ports.is_empty() {
            return Err(format!("service {} publishes a port, which would bypass the login; use a route", spec.name));
        }
        put_login(settings, &mut spec.routes);
    }
    Ok(())
}

//! Reads from the state what has become of a followed stack, and whom it belongs to.

use skep_proto::model::follow::TOKEN_PREFIX;
use skep_proto::model::image::repository_stack;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{DataKind, NodeData, ObjectKind};
use skep_proto::pb::{self, FollowState, FollowedStack, StackOrigin, StackState};

use crate::store::{Change, State};

/// The label of each service that a follower has deployed as a preview. A rollback restores it with the spec.
pub(super) const PREVIEW_LABEL: &str = "skep.stack.preview-of";

fn revisions<'a>(state: &'a State, stack: &str) -> &'a [pb::StackRevision] {
    state.stack(stack).map_or(&[][..], |(_, content)| &content.revisions)
}

pub(super) fn newest_revision(state: &State, stack: &str) -> u64 {
    revisions(state, stack).last().map_or(0, |revision| revision.number)
}

/// Returns the revision that the newest try of a commit has made.
pub(super) fn own_revision<'a>(state: &'a State, entry: &FollowedStack) -> Option<&'a pb::StackRevision> {
    let mut later = revisions(state, &entry.stack).iter().filter(|it| it.number > entry.base_revision);
    later.rfind(|it| it.origin() == StackOrigin::Deploy && it.commit == entry.short_commit())
}

/// Returns the newest revision after the number `since` that is not the work of the managers.
pub(super) fn change_since<'a>(state: &'a State, stack: &str, since: u64) -> Option<&'a pb::StackRevision> {
    let all = revisions(state, stack);
    let is_automatic = |revision: &pb::StackRevision| {
        revision.origin() == StackOrigin::Found
            || all.iter().any(|it| it.number + 1 == revision.number && it.state() == StackState::RolledBack)
    };
    all.iter().rfind(|revision| revision.number > since && !is_automatic(revision))
}

/// Returns whether a user has deployed or rolled back the stack after this commit. A rollback does not replace
/// a commit that has not reached the stack.
pub(super) fn is_replaced(state: &State, entry: &FollowedStack) -> bool {
    let own = own_revision(state, entry);
    let has_run = own.is_some() || entry.state() == FollowState::Deployed;
    let change = change_since(state, &entry.stack, own.map_or(entry.base_revision, |own| own.number));
    change.is_some_and(|change| has_run || change.origin() != StackOrigin::Rollback)
}

fn has_services(state: &State, stack: &str) -> bool {
    state.services_of_stack(stack).next().is_some()
}

/// Returns whether all that has the name of a preview is from the follower. Its volumes outlast its object.
pub(super) fn owns(state: &State, entry: &FollowedStack) -> bool {
    // The object also outlasts `docker stack rm`, after which a user may create another stack with this name.
    let mut services = state.services_of_stack(&entry.stack).filter(|service| !service.removing);
    !entry.preview_id.is_empty()
        && state.stack(&entry.stack).is_none_or(|(object, _)| object.id.to_string() == entry.preview_id)
        && services.all(|service| service.spec.labels.contains_key(PREVIEW_LABEL))
}

/// Returns whether a preview would take over nothing that its follower has not created.
pub(super) fn may_deploy(state: &State, entry: &FollowedStack) -> bool {
    owns(state, entry) || (is_unused(state, &entry.stack) && state.follower(&entry.stack).is_none())
}

/// Returns the stack to whose images and volumes the name of a new preview belongs.
pub(super) fn name_owner<'a>(state: &State, entry: &'a FollowedStack) -> Option<&'a str> {
    let is_other = |name: &str| name != entry.stack && (has_services(state, name) || state.follower(name).is_some());
    repository_stack(&entry.stack, is_other).filter(|_| entry.preview_id.is_empty())
}

/// Returns whether nothing has the name of a stack, by the last reports of all nodes.
pub(super) fn is_unused(state: &State, name: &str) -> bool {
    let mut objects = ObjectKind::ALL.into_iter().flat_map(|kind| state.objects(kind));
    let with_objects = objects.any(|it| stack_of(&it.spec.labels).is_some_and(|it| it.eq_ignore_ascii_case(name)));
    // The token of a stack may mount each volume with its prefix, such as one of `docker compose`.
    let prefix = format!("{name}_");
    let has_volumes = |data: &NodeData| {
        data.stacks.contains(name)
            || data.volumes.iter().any(|(volume, kind)| volume.starts_with(&prefix) && *kind != DataKind::Missing)
    };
    let with_volumes = state.nodes().any(|node| has_volumes(&node.description.data));
    let exists = state.stack(name).is_some() || has_services(state, name);
    !(exists || with_objects || with_volumes)
}

/// Returns whether a preview exists, or its commit was tried.
pub(super) fn has_place(entry: &FollowedStack) -> bool {
    !entry.preview_id.is_empty() || entry.tries > 0
}

/// Returns the number of further previews that a follower may create.
pub(super) fn free_places(follower: &pb::Follower) -> usize {
    let taken = follower.stacks.iter().filter(|it| has_place(it)).count();
    (follower.spec().max_previews as usize).saturating_sub(taken)
}

/// Returns whether a stack may be deployed without exceeding the number of previews.
pub(super) fn has_room(follower: &pb::Follower, entry: &FollowedStack) -> bool {
    !follower.makes_previews() || has_place(entry) || free_places(follower) > 0
}

/// Returns a follower as users see it.
pub(super) fn shown(state: &State, follower: &pb::Follower) -> pb::Follower {
    let show = |entry: &FollowedStack| {
        let seen = match entry.state() {
            FollowState::Deployed if !has_services(state, &entry.stack) => FollowState::Replaced,
            FollowState::Deployed | FollowState::Failed | FollowState::RolledBack if is_replaced(state, entry) => {
                FollowState::Replaced
            }
            FollowState::Waiting if !has_room(follower, entry) => FollowState::NoRoom,
            stored => stored,
        };
        FollowedStack { state: seen.into(), release: None, ..entry.clone() }
    };
    let node = follower.node.parse().ok().and_then(|id| state.node(id)).filter(|_| !state.is_vacant(follower));
    pb::Follower {
        name: follower.name.clone(),
        spec: follower.spec.clone(),
        stacks: follower.stacks.iter().map(show).collect(),
        manager: node.map(|node| node.description.hostname.clone()).unwrap_or_default(),
        looked_at: follower.looked_at,
        error: follower.error.clone(),
        asked: follower.asked,
        answered: follower.answered,
        is_paused: follower.is_paused,
        seen: follower.seen,
        holdings: follower.secrets.as_ref().map(holdings),
        ..Default::default()
    }
}

fn holdings(secrets: &pb::FollowerSecrets) -> pb::FollowerHoldings {
    let file = |place| {
        let pb::EnvFileSource { name, variables, .. } = secrets.env_sources.get(place).cloned().unwrap_or_default();
        pb::EnvFileSource { name, variables, ..Default::default() }
    };
    pb::FollowerHoldings {
        env_files: (0..secrets.env_files.len()).map(file).collect(),
        has_token: !(secrets.git_token.is_empty() && secrets.git_header.is_empty()),
        registries: secrets.registry_logins.keys().cloned().collect(),
        deploy_key: secrets.deploy_key.clone(),
        known_hosts: secrets.known_hosts.clone(),
    }
}

/// Returns the changes that store a follower, and end the tokens of the steps that it has given up.
pub(super) fn changes_for(state: &State, follower: pb::Follower) -> Vec<Change> {
    changes_ending(state, follower, |_| false)
}

/// Like [`changes_for`]. It also ends the token of each entry for which `has_ended` holds.
pub(super) fn changes_ending(
    state: &State,
    mut follower: pb::Follower,
    has_ended: impl Fn(&FollowedStack) -> bool,
) -> Vec<Change> {
    let mut changes = Vec::new();
    let entries = state.follower(&follower.name).into_iter().flat_map(|old| &old.stacks);
    for old in entries.filter(|it| matches!(it.state(), FollowState::Deploying | FollowState::Removing)) {
        let goes_on = follower.stacks.iter().any(|it| it.branch == old.branch && it.state == old.state);
        let name = format!("{TOKEN_PREFIX}{}", old.stack);
        let token = state.api_tokens().find(|token| token.name == name);
        if let Some(token) = token.filter(|_| follower.is_removed || !goes_on || has_ended(old)) {
            changes.push(Change::RemoveApiToken(token.id));
            if follower.token_id == token.id.to_string() {
                follower.token_id.clear();
            }
        }
    }
    changes.push(Change::SetFollower(Box::new(follower)));
    changes
}

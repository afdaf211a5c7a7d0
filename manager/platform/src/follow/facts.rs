//! Reads from the state what has become of a followed stack, and whom it belongs to.

use skep_proto::model::follow::{COMMIT_LEN, TOKEN_PREFIX};
use skep_proto::model::image::repository_stack;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{DataKind, Moment, NodeData, ObjectKind, Service};
use skep_proto::pb::{self, FollowState, FollowedStack, StackOrigin, StackState};

use super::pause::pause_of;
use super::release::wait_of;
use super::variables::{names_in, unreleased};
use crate::stack::{changes_since, has_tasks_of, source_of};
use skep_manager_state::store::{Change, State};

pub(super) fn revisions<'a>(state: &'a State, stack: &str) -> &'a [pb::StackRevision] {
    state.stack(stack).map_or(&[][..], |(_, content)| &content.revisions)
}

pub(super) fn newest_revision(state: &State, stack: &str) -> u64 {
    revisions(state, stack).last().map_or(0, |revision| revision.number)
}

/// Returns the time at which a user has taken one service out of the follower's last release, with `service rollback`.
pub(super) fn service_rollback(state: &State, entry: &FollowedStack) -> Option<Moment> {
    let newest = revisions(state, &entry.stack).last().filter(|it| it.state() == StackState::Completed)?;
    let since = Moment(entry.release.as_ref()?.at.max(newest.created_at));
    let began = |service: &Service| {
        let update = service.update_status.as_ref().filter(|it| it.started_at > since)?;
        (update.rollback.as_ref()?.cause.is_none() && !has_tasks_of(newest, service)).then_some(update.started_at)
    };
    state.services_of_stack(&entry.stack).filter_map(|service| began(service)).max()
}

/// Returns the commit that all services of a stack run, or the start of its id. A deploy by hand may have none.
pub(super) fn running_commit<'a>(state: &'a State, entry: &'a FollowedStack) -> Option<&'a str> {
    if service_rollback(state, entry).is_some() {
        return None;
    }
    let newest = newest_revision(state, &entry.stack);
    let commit = match &entry.release {
        // The commit has changed nothing, and so has no revision.
        Some(last) if last.revision == newest && !last.commit.is_empty() => &last.commit,
        _ => &source_of(state, &entry.stack, newest)?.commit,
    };
    (commit.len() >= COMMIT_LEN && commit.bytes().all(|it| it.is_ascii_hexdigit())).then_some(commit)
}

/// Returns the commit of the newest revision whose tasks all services have.
fn commit_of_tasks<'a>(state: &'a State, stack: &str) -> Option<&'a str> {
    let runs = |revision: &&pb::StackRevision| state.services_of_stack(stack).all(|it| has_tasks_of(revision, it));
    Some(&source_of(state, stack, revisions(state, stack).iter().rfind(runs)?.number)?.commit)
}

/// Returns the time at which the last completed revision of a stack has got its variables.
pub(super) fn released_at(state: &State, stack: &str) -> u64 {
    let completed = revisions(state, stack).iter().rfind(|it| it.state() == StackState::Completed);
    completed.and_then(|it| source_of(state, stack, it.number)).map_or(0, |source| source.created_at)
}

/// Returns the revision that the newest try of a commit has made.
pub(super) fn own_revision<'a>(state: &'a State, entry: &FollowedStack) -> Option<&'a pb::StackRevision> {
    let mut later = revisions(state, &entry.stack).iter().filter(|it| it.number > entry.base_revision);
    later.rfind(|it| it.origin() == StackOrigin::Deploy && it.commit == entry.short_commit())
}

/// Returns whether a user has deployed or rolled back the stack after this commit. A rollback does not replace
/// a commit that has not reached the stack.
pub(super) fn is_replaced(state: &State, entry: &FollowedStack) -> bool {
    let own = own_revision(state, entry);
    let has_run = own.is_some() || entry.state() == FollowState::Deployed || entry.head.is_some();
    let since = own.map_or(entry.base_revision, |own| own.number);
    let change = changes_since(revisions(state, &entry.stack), since).next_back();
    change.is_some_and(|change| has_run || change.origin() != StackOrigin::Rollback)
        || (has_run && service_rollback(state, entry).is_some())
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
        && services.all(|service| service.spec.settings().is_preview())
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

fn shown_entry(state: &State, follower: &pb::Follower, entry: &FollowedStack, now: Moment) -> FollowedStack {
    let (pause, mut head) = (pause_of(state, follower, entry), entry.head.clone());
    let seen = match entry.state() {
        FollowState::Waiting if pause.is_some() && head.is_none() => {
            head = Some(pb::HeldCommit { commit: entry.commit.clone(), is_due: true });
            FollowState::Replaced
        }
        FollowState::Deploying => FollowState::Deploying,
        _ if pause.is_none() && head.as_ref().is_some_and(|head| head.is_due) => FollowState::Waiting,
        FollowState::Deployed if !has_services(state, &entry.stack) => FollowState::Replaced,
        FollowState::Deployed | FollowState::Failed | FollowState::RolledBack if is_replaced(state, entry) => {
            FollowState::Replaced
        }
        FollowState::Waiting if !has_room(follower, entry) => FollowState::NoRoom,
        stored => stored,
    };
    let is_next = seen == FollowState::Deploying && own_revision(state, entry).is_none();
    let wait = wait_of(state, &entry.stack, now).filter(|wait| is_next || !wait.job.is_empty());
    // A variable that no service uses causes no revision.
    let unreleased_variables =
        if seen == FollowState::Deployed { Vec::new() } else { unreleased(state, follower, &entry.stack) };
    let has_service_rollback = service_rollback(state, entry).is_some();
    let running =
        if has_service_rollback { commit_of_tasks(state, &entry.stack) } else { running_commit(state, entry) };
    let running_commit = running.and_then(|it| it.get(..COMMIT_LEN)).unwrap_or_default().to_owned();
    let state = seen.into();
    FollowedStack {
        state,
        release: None,
        head,
        pause,
        wait,
        unreleased_variables,
        running_commit,
        has_service_rollback,
        ..entry.clone()
    }
}

/// Returns a follower as users see it.
pub(super) fn shown(state: &State, follower: &pb::Follower, now: Moment) -> pb::Follower {
    let node = follower.node.parse().ok().and_then(|id| state.node(id)).filter(|_| !state.is_vacant(follower));
    // An earlier version has stored its logs with the values.
    let mask = follower.variable_mask();
    let masked = |entry: &FollowedStack| FollowedStack {
        log: mask.hide(&entry.log),
        ..shown_entry(state, follower, entry, now)
    };
    pb::Follower {
        name: follower.name.clone(),
        spec: follower.spec.clone(),
        stacks: follower.stacks.iter().map(masked).collect(),
        manager: node.map(|node| node.description.hostname.clone()).unwrap_or_default(),
        looked_at: follower.looked_at,
        error: follower.error.clone(),
        asked: follower.asked,
        answered: follower.answered,
        is_paused: follower.is_paused,
        seen: follower.seen,
        holdings: follower.secrets.as_ref().map(holdings),
        pauses: follower.pauses.clone().into_iter().filter(|(name, _)| *name == follower.name).collect(),
        variable_changes: follower.variable_changes.clone(),
        ..Default::default()
    }
}

fn holdings(secrets: &pb::FollowerSecrets) -> pb::FollowerHoldings {
    let file = |place: usize| {
        let name = secrets.env_sources.get(place).map(|it| it.name.clone()).unwrap_or_default();
        pb::EnvFileSource { name, variables: names_in(&secrets.env_files[place]), ..Default::default() }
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

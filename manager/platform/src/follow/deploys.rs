//! Restricts the deploys of followers, and keeps a follower in step with the changes of its stacks.

use std::collections::BTreeSet;

use skep_image_reference::ImageReference;
use skep_proto::model::backup_policy::POLICY_LABEL;
use skep_proto::model::confine::CONFINE_LABEL;
use skep_proto::model::follow::{TOKEN_PREFIX, follow_command};
use skep_proto::model::settings::PREVIEW_LABEL;
use skep_proto::model::stack::RECOVER_LABEL;
use skep_proto::model::stack::recorded_specs;
use skep_proto::model::{Moment, Seed};
use skep_proto::pb::{self, FollowState, StackOrigin};

use super::facts::{changes_for, may_deploy, released_at, revisions, running_commit};
use super::pause::{is_held, pause_of};
use super::steps::restart;
use super::{login, release, variables};
use crate::stack::deploy::deploy;
use crate::stack::{StackTransaction, source_of};
use skep_manager_state::store::{Change, State};
use skep_manager_swarm::requests::ApiError;

/// Returns the follower of a stack, and the entry of the stack.
fn followed<'a>(state: &'a State, stack: &str) -> Option<(&'a pb::Follower, &'a pb::FollowedStack)> {
    match state.follower(stack) {
        Some(follower) if !follower.makes_previews() => Some((follower.as_ref(), follower.stacks.first()?)),
        _ => state.preview(stack),
    }
}

fn is_follower(author: &str) -> bool {
    author.strip_prefix("token:").is_some_and(|name| name.starts_with(TOKEN_PREFIX))
}

/// Returns the services that are in a stack because a commit had them. Those that a deploy has kept without its
/// files are the user's, and so are those that were added by hand.
pub(super) fn services_in_files(state: &State, stack: &str) -> BTreeSet<String> {
    let is_own = |it: &&pb::StackRevision| it.origin() == StackOrigin::Deploy && it.author.starts_with("git:");
    let mut names = BTreeSet::new();
    for deploy in revisions(state, stack).iter().filter(is_own) {
        names.extend(recorded_specs(deploy).into_iter().map(|spec| spec.name));
        names.retain(|name| !deploy.orphans.contains(name));
    }
    names
}

/// Returns the message and the author of a release. They name changed variables, and who has changed them.
fn signature(state: &State, follower: &pb::Follower, entry: &pb::FollowedStack) -> (String, String) {
    let (subject, committer) = (&entry.subject, format!("git:{}", entry.author));
    let names = variables::unreleased(state, follower, &entry.stack);
    if names.is_empty() || released_at(state, &entry.stack) == 0 {
        return (subject.clone(), committer);
    }
    let authors = BTreeSet::from_iter(names.iter().map(|name| follower.variable_changes[name].author.as_str()));
    let (names, authors) = (names.join(", "), Vec::from_iter(authors).join(", "));
    match running_commit(state, entry).is_some_and(|running| entry.commit.starts_with(running)) {
        true => (format!("variables {names}"), authors),
        false => (format!("{subject}; variables {names} by {authors}"), committer),
    }
}

/// Completes the request of a follower. Its client has read the repository, so nothing that it says is trusted.
pub fn restrict(state: &State, author: &str, request: &mut pb::DeployStackRequest) {
    let Some(stack) = request.spec.as_mut().filter(|_| is_follower(author)) else { return };
    (request.allow_new_data, request.allow_second_writer, request.no_rollback) = (false, false, false);
    request.allow_new_data_for.clear();
    request.no_judge = false;
    let Some((follower, entry)) = followed(state, &stack.name) else { return };
    (request.commit, request.note) = (entry.short_commit().to_owned(), signature(state, follower, entry).0);
    request.prune_services = Vec::from_iter(services_in_files(state, &stack.name));
    for spec in stack.services.iter_mut().flat_map(|service| &mut service.spec) {
        if follower.makes_previews() {
            spec.labels.retain(|key, _| !key.starts_with(POLICY_LABEL) && key != RECOVER_LABEL);
            spec.labels.insert(POLICY_LABEL.to_owned(), false.to_string());
            spec.labels.insert(PREVIEW_LABEL.to_owned(), follower.name.clone());
        }
        if follower.spec().confine == Some(false)
            && let Some(container) = spec.task.as_mut().and_then(|task| task.container.as_mut())
        {
            container.labels.entry(CONFINE_LABEL.to_owned()).or_insert_with(|| false.to_string());
        }
        let container = spec.task.as_ref().and_then(|task| task.container.as_ref());
        let image = container.and_then(|container| ImageReference::parse(&container.image).ok());
        let login = image.and_then(|image| follower.secrets.as_ref()?.registry_logins.get(image.registry()));
        request.registry_logins.extend(login.map(|login| (spec.name.clone(), login.clone())));
    }
}

/// Gives the routes of a follower's deploy its login. Its specs must be complete, because a label can add routes.
///
/// # Errors
/// If the login cannot be added to a route.
pub fn add_login(state: &State, author: &str, stack: &mut pb::StackSpec) -> Result<(), ApiError> {
    let Some((follower, _)) = followed(state, &stack.name).filter(|_| is_follower(author)) else { return Ok(()) };
    let added = login::add(state, follower, stack);
    added.map_err(|problem| ApiError::Stack { action: "deploy", name: stack.name.clone(), problem })
}

/// Plans a deploy. Tells a follower the way out of each problem that only an option for data would solve.
///
/// # Errors
/// If the request is not valid.
pub fn plan(
    state: &State,
    author: &str,
    request: &pb::DeployStackRequest,
    now: Moment,
    seed: Seed,
) -> Result<StackTransaction, ApiError> {
    let mut planned = deploy(state, request, now, seed)?;
    let is_refused = is_follower(author) && !planned.plan.problems.is_empty();
    let stack = request.spec.as_ref().filter(|_| is_refused);
    let Some((follower, _)) = stack.and_then(|stack| followed(state, &stack.name)) else { return Ok(planned) };
    let way_out = match follower.makes_previews() {
        true => "after `skep stack rm --volumes`, the next commit creates the preview anew",
        false => "it needs one `skep stack deploy` by hand",
    };
    let with_options = pb::DeployStackRequest { allow_new_data: true, allow_second_writer: true, ..request.clone() };
    let remaining = deploy(state, &with_options, now, seed)?.plan.problems;
    for problem in planned.plan.problems.iter_mut().filter(|it| !remaining.contains(it)) {
        problem.message += &format!("; a follower cannot take this option; {way_out}");
    }
    Ok(planned)
}

/// Adds to the deploy of a follower what the follower must remember.
pub fn record(
    state: &State,
    author: &str,
    request: &pb::DeployStackRequest,
    mut planned: StackTransaction,
    now: Moment,
) -> StackTransaction {
    let stack = request.spec.as_ref().filter(|_| is_follower(author) && planned.plan.problems.is_empty());
    let Some((follower, entry)) = stack.and_then(|stack| followed(state, &stack.name)) else { return planned };
    let next = edited(follower, entry, |own| {
        release::admit(state, own, request, now);
        if !planned.plan.undone.is_empty() {
            own.undone.clone_from(&planned.plan.undone);
        }
        if let Some(Change::ChangeStack { id, .. }) = planned.changes.last()
            && follower.makes_previews()
        {
            own.preview_id = id.to_string();
        }
    });
    // The change of the stack stays the last one.
    planned.changes.splice(..0, changes_for(state, next));
    planned
}

/// Tells the user of a rollback that it pauses the follower, and which variables go back.
pub fn explain_rollback(state: &State, stack: &str, mut planned: StackTransaction) -> StackTransaction {
    let Some(Change::ChangeStack { change, .. }) = planned.changes.last() else { return planned };
    let (Some((follower, entry)), Some(rollback)) = (followed(state, stack), change.added.last()) else {
        return planned;
    };
    let mut notices = Vec::new();
    if let Some(source) = source_of(state, stack, rollback.restores).filter(|it| !it.commit.is_empty()) {
        let (number, commit) = (rollback.restores, &source.commit);
        notices.push(match running_commit(state, entry).is_some_and(|running| running.starts_with(commit)) {
            true => format!("revision {number} has the same commit {commit}; `skep stack history {stack}` has earlier ones for `--to`"),
            false => format!("the stack returns to revision {number}, with commit {commit}"),
        });
    }
    if pause_of(state, follower, entry).is_none() {
        notices.push(format!("the follower deploys no commit until `{} --resume`", follow_command(&entry.stack)));
    }
    let names =
        variables::changed_after(follower, source_of(state, stack, rollback.restores).map_or(0, |it| it.created_at));
    if !names.is_empty() {
        let (names, stack) = (names.join(", "), &entry.stack);
        notices.push(format!(
            "the variables {names} go back; `skep stack env apply {stack}` applies the stored ones again"
        ));
    }
    let step = |notice| pb::StackStep {
        kind: "follower".to_owned(),
        name: follower.name.clone(),
        notice,
        ..Default::default()
    };
    planned.plan.steps.extend(notices.into_iter().map(step));
    planned
}

/// Returns the warning for a user who deploys into a preview, with the name of a service that can carry it.
pub fn warning(state: &State, author: &str, request: &pb::DeployStackRequest) -> Option<(String, String)> {
    let stack = request.spec.as_ref().filter(|_| !is_follower(author))?;
    let (follower, entry) = state.preview(&stack.name).filter(|(_, entry)| !entry.preview_id.is_empty())?;
    let text = format!(
        "the deploy ends a preview of {}: the stack gets no commits of {}, and stays until you remove it",
        follower.name, entry.branch
    );
    Some((stack.services.first()?.name().to_owned(), text))
}

/// Returns whether the removal of this stack ends a follower, also if nothing was deployed yet.
pub fn has_follower(state: &State, stack: &str) -> bool {
    state.follower(stack).is_some_and(|follower| follower.name == stack && !follower.makes_previews())
}

/// Adds to the deploy, the rollback or the removal of a stack what it means for a follower.
///
/// # Errors
/// If the follower's state does not allow the change.
pub fn accompany(
    state: &State,
    (stack, author): (&str, &str),
    is_removal: bool,
    changes: &mut Vec<Change>,
) -> Result<(), &'static str> {
    let next = if is_follower(author) {
        return sign(state, stack, changes);
    } else if let Some(follower) = state.follower(stack).filter(|_| is_removal) {
        Some(pb::Follower { is_removed: true, ..pb::Follower::clone(follower) })
    } else if is_removal || changes.iter().any(is_deploy) {
        state.preview(stack).map(|(follower, entry)| without_preview(follower, entry))
    } else {
        None
    };
    if let Some(follower) = next {
        // The change of the stack stays the last one.
        *changes = changes_for(state, follower).into_iter().chain(changes.drain(..)).collect();
    }
    Ok(())
}

fn is_deploy(change: &Change) -> bool {
    matches!(change, Change::ChangeStack { change, .. } if change.added.iter().any(|it| it.origin() == StackOrigin::Deploy))
}

/// Signs a revision with the author of its commit. Fails if the stack is not the follower's, or is paused.
fn sign(state: &State, stack: &str, changes: &mut [Change]) -> Result<(), &'static str> {
    let found =
        followed(state, stack).filter(|(follower, entry)| !follower.makes_previews() || may_deploy(state, entry));
    let (follower, entry) = found.ok_or("it does not belong to the follower")?;
    if is_held(state, follower, entry) {
        return Err("its follower is paused");
    }
    if let Some(Change::ChangeStack { change, .. }) = changes.last_mut()
        && let Some(revision) = change.added.last_mut()
    {
        revision.author = signature(state, follower, entry).1;
    }
    Ok(())
}

/// Gives up a preview that a user removes or deploys. It returns with a commit that finds its name unused.
fn without_preview(follower: &pb::Follower, entry: &pb::FollowedStack) -> pb::Follower {
    edited(follower, entry, |entry| restart(entry, FollowState::Dormant))
}

fn edited(
    follower: &pb::Follower,
    entry: &pb::FollowedStack,
    edit: impl FnOnce(&mut pb::FollowedStack),
) -> pb::Follower {
    let mut next = follower.clone();
    if let Some(own) = next.stacks.iter_mut().find(|it| it.branch == entry.branch) {
        edit(own);
    }
    next
}

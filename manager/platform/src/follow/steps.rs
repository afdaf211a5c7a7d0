//! Records the reports of a follower's daemon, and chooses its next order.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use skep_api::exit::Exit;
use skep_proto::model::Moment;
use skep_proto::pb::follower_report::Step;
use skep_proto::pb::{self, FollowState, FollowedStack, FollowerOrder, FollowerTask, StackState};

use super::facts::{
    free_places, has_place, has_room, is_replaced, is_unused, may_deploy, name_owner, newest_revision, own_revision,
    owns, released_at, revisions, running_commit,
};
use super::pause::{enforce, is_held, pause_of, queue_head};
use super::settings::stack_for;
use super::variables::changed_after;
use skep_manager_state::store::State;

/// A preview goes after this time without a commit.
pub(super) const PREVIEW_LIFE: Duration = Duration::from_secs(7 * 24 * 3600);

/// A commit that fails before it changes the stack gets so many tries, each at the next regular look.
const TRIES_MAX: u32 = 3;
const BUILD_DELAY: Duration = Duration::from_secs(10);

/// A failed fetch or removal is repeated after this time, without end.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// A follower fetches and builds so many branches at once. Further ones wait, but not for a verdict.
const BUILDS_MAX: usize = 4;

/// Exit codes of `skep`.
const FAILED: u32 = Exit::Failed.number() as u32;
const ROLLED_BACK: u32 = Exit::RolledBack.number() as u32;

/// Records a step, and returns the next order.
pub(super) fn take(state: &State, follower: &mut pb::Follower, step: &Step, now: Moment) -> Option<FollowerOrder> {
    match step {
        Step::Listed(listing) => Some(listed(state, follower, listing, now)),
        Step::Printed(_) => None,
        Step::Fetched(commit) => {
            enforce(state, follower);
            fetched(state, follower, commit, now)
        }
        Step::Ended(result) => {
            ended(state, follower.stacks.iter_mut().find(|entry| entry.branch == result.branch)?, result, now);
            enforce(state, follower);
            None
        }
    }
}

/// Forgets the tries of an entry, and gives it a new state.
pub(super) fn restart(entry: &mut FollowedStack, state: FollowState) {
    (entry.tries, entry.retry_at, entry.exit_code, entry.log) = (0, 0, 0, String::new());
    entry.set_state(state);
    entry.cancelled_by.clear();
    if matches!(state, FollowState::Dormant | FollowState::Removing) {
        entry.head = None;
    }
    if state == FollowState::Dormant {
        (entry.preview_id, entry.release, entry.stale_paths, entry.is_announced) = Default::default();
    }
}

/// Makes the commit of an entry wait for its deploy.
pub(super) fn queue(state: &State, entry: &mut FollowedStack) {
    restart(entry, FollowState::Waiting);
    entry.base_revision = newest_revision(state, &entry.stack);
}

fn note_commit(state: &State, entry: &mut FollowedStack, commit: &str, now: Moment) {
    if entry.commit != commit {
        (entry.commit, entry.changed_at) = (commit.to_owned(), now.0);
        (entry.author, entry.subject) = (String::new(), String::new());
        queue(state, entry);
    }
}

/// Notes the head of a branch. Only a new one interrupts the release of the commit that runs.
fn note_head(state: &State, entry: &mut FollowedStack, commit: &str, is_paused: bool, now: Moment) {
    let is_busy = matches!(entry.state(), FollowState::Waiting | FollowState::Deploying);
    let Some(head) = &mut entry.head else { return note_commit(state, entry, commit, now) };
    let is_new = head.commit != commit;
    if is_new {
        (*head, entry.changed_at) = (pb::HeldCommit { commit: commit.to_owned(), is_due: true }, now.0);
    }
    if head.is_due && !is_paused && (is_new || !is_busy) {
        queue_head(state, entry);
    }
}

fn fail(entry: &mut FollowedStack, log: String, now: Moment) {
    entry.set_state(FollowState::Failed);
    (entry.exit_code, entry.log, entry.ended_at) = (FAILED, log, now.0);
    entry.retry_at = if entry.tries < TRIES_MAX { (now + BUILD_DELAY).0 } else { 0 };
}

fn order(task: FollowerTask, entry: &FollowedStack) -> FollowerOrder {
    FollowerOrder { task: task.into(), stack: entry.stack.clone(), branch: entry.branch.clone(), ..Default::default() }
}

fn is_expired(entry: &FollowedStack, now: Moment) -> bool {
    entry.changed_at != 0 && now.since(Moment(entry.changed_at)) >= PREVIEW_LIFE
}

fn listed(state: &State, follower: &mut pb::Follower, listing: &pb::BranchListing, now: Moment) -> FollowerOrder {
    (follower.looked_at, follower.error) = (now.0, listing.error.clone());
    let work = |follower: &pb::Follower, branch: &String| {
        let entry = follower.stacks.iter().find(|it| it.branch == *branch)?;
        let has_step = matches!(entry.state(), FollowState::Waiting | FollowState::Deploying | FollowState::Removing);
        has_step.then(|| (entry.commit.clone(), entry.state))
    };
    let before = Vec::from_iter(listing.busy.iter().map(|branch| work(follower, branch)));
    enforce(state, follower);
    if listing.error.is_empty() {
        note_heads(state, follower, listing, now);
        if follower.makes_previews() {
            retire_previews(state, follower, &listing.heads, now);
        }
    }
    let (mut busy, mut outdated) = (Vec::new(), Vec::new());
    for (branch, before) in listing.busy.iter().zip(before) {
        let goes_on = before.is_some() && before == work(follower, branch);
        if goes_on { &mut busy } else { &mut outdated }.push(branch.clone());
    }
    let mut orders = Vec::new();
    if listing.error.is_empty() {
        let idle = follower.stacks.iter_mut().filter(|entry| !busy.contains(&entry.branch));
        idle.for_each(|entry| resume(state, entry, now));
        orders = next_orders(state, follower, &busy, now);
    }
    follower.seen = follower.seen.max(listing.asked);
    if orders.is_empty() && busy.is_empty() {
        follower.answered = follower.answered.max(listing.asked);
    }
    let mut orders = orders.into_iter();
    let first = orders.next().unwrap_or_default();
    FollowerOrder { further: orders.collect(), outdated, ..first }
}

fn note_heads(state: &State, follower: &mut pb::Follower, listing: &pb::BranchListing, now: Moment) {
    for (branch, head) in &listing.heads {
        if let Some(place) = follower.stacks.iter().position(|entry| entry.branch == *branch) {
            let is_paused = pause_of(state, follower, &follower.stacks[place]).is_some();
            if follower.stacks[place].state() != FollowState::Removing {
                note_head(state, &mut follower.stacks[place], head, is_paused, now);
            }
        } else if let Some(stack) = stack_for(follower, branch) {
            let mut entry = FollowedStack { stack, branch: branch.clone(), ..Default::default() };
            // Only its commit can tell the age of a branch that is older than the follower.
            let committed_at = listing.committed_at.get(branch).map_or(0, |at| now.0.min(*at).max(1));
            note_commit(state, &mut entry, head, if follower.has_listed { now } else { Moment(committed_at) });
            follower.stacks.push(entry);
        }
    }
    follower.has_listed = true;
}

fn retire_previews(state: &State, follower: &mut pb::Follower, heads: &BTreeMap<String, String>, now: Moment) {
    for entry in &mut follower.stacks {
        let is_paused = [&follower.name, &entry.stack].iter().any(|name| follower.pauses.contains_key(*name));
        let is_old = !is_paused && is_expired(entry, now);
        if !owns(state, entry) {
            entry.preview_id.clear();
        }
        let is_gone = !heads.contains_key(&entry.branch);
        if is_gone {
            entry.commit.clear();
        }
        let end = if entry.preview_id.is_empty() { FollowState::Dormant } else { FollowState::Removing };
        if (is_gone || is_old || entry.state() == FollowState::Removing) && entry.state() != end {
            restart(entry, end);
        }
    }
    follower.stacks.retain(|entry| entry.state() != FollowState::Dormant || heads.contains_key(&entry.branch));
}

/// Continues after an interrupted or a failed try, unless a user has changed the stack meanwhile.
fn resume(state: &State, entry: &mut FollowedStack, now: Moment) {
    let is_due = match entry.state() {
        FollowState::Deploying if own_revision(state, entry).is_none() => {
            fail(entry, "failed to deploy: the manager that ran the deploy has stopped".to_owned(), now);
            entry.retry_at != 0
        }
        FollowState::Failed => (1..=now.0).contains(&entry.retry_at),
        _ => false,
    };
    if is_due {
        entry.retry_at = 0;
        if !is_replaced(state, entry) {
            entry.set_state(FollowState::Waiting);
        }
    }
}

/// Returns an order for each branch that is due and has no running step. The newest branches get the room.
fn next_orders(state: &State, follower: &pb::Follower, busy: &[String], now: Moment) -> Vec<FollowerOrder> {
    let (running, mut idle): (Vec<_>, Vec<_>) = follower.stacks.iter().partition(|it| busy.contains(&it.branch));
    let builds = |entry: &FollowedStack| entry.state() != FollowState::Removing && own_revision(state, entry).is_none();
    let mut free_builds = BUILDS_MAX.saturating_sub(running.iter().filter(|it| builds(it)).count());
    let mut free_places = free_places(follower).saturating_sub(running.iter().filter(|it| !has_place(it)).count());
    let mut orders = Vec::new();
    idle.sort_by_key(|entry| Reverse(entry.changed_at));
    for entry in idle {
        let needs_place = follower.makes_previews() && !has_place(entry) && entry.changed_at != 0;
        let task = match entry.state() {
            FollowState::Deploying => FollowerTask::Await,
            FollowState::Removing if entry.retry_at <= now.0 => FollowerTask::Remove,
            FollowState::Waiting if is_held(state, follower, entry) => continue,
            FollowState::Waiting if free_builds > 0 && (!needs_place || free_places > 0) => {
                free_builds -= 1;
                free_places -= usize::from(needs_place);
                FollowerTask::Fetch
            }
            _ => continue,
        };
        let revision = own_revision(state, entry).map_or(0, |own| own.number);
        let commit = if entry.head.is_some() { entry.commit.clone() } else { String::new() };
        orders.push(FollowerOrder { revision, commit, ..order(task, entry) });
    }
    orders.sort_by_key(|order| order.task);
    orders
}

fn fetched(
    state: &State,
    follower: &mut pb::Follower,
    commit: &pb::FetchedCommit,
    now: Moment,
) -> Option<FollowerOrder> {
    let is_wanted = |it: &FollowedStack| {
        let is_other = it.head.is_some() && !commit.commit.starts_with(&it.commit);
        it.branch == commit.branch && it.state() == FollowState::Waiting && !is_other && !is_held(state, follower, it)
    };
    let place = follower.stacks.iter().position(is_wanted)?;
    let changed_variables = only_changes(state, follower, &follower.stacks[place], &commit.commit);
    let (is_preview, has_room) = (follower.makes_previews(), has_room(follower, &follower.stacks[place]));
    let entry = &mut follower.stacks[place];
    if entry.head.is_some() {
        entry.commit.clone_from(&commit.commit);
    }
    note_commit(state, entry, &commit.commit, now);
    (entry.author, entry.subject) = (commit.author.clone(), commit.subject.clone());
    if entry.changed_at == 0 {
        entry.changed_at = commit.committed_at.min(now.0).max(1);
    }
    if !has_room || (is_preview && entry.head.is_none() && is_expired(entry, now)) {
        return None;
    }
    entry.tries += 1;
    let name = entry.stack.clone();
    if let Some(owner) = name_owner(state, entry).filter(|_| is_preview) {
        let log = format!(
            "failed to create the preview {name}: this name belongs to the stack {owner}; replace the follower with \
             one that has no _ in its name"
        );
        fail(entry, log, now);
        return None;
    }
    let is_of_other_branch = state.preview(&name).is_some() && entry.preview_id.is_empty();
    if is_preview && (is_of_other_branch || !may_deploy(state, entry)) {
        let log = format!(
            "failed to create the preview {name}: this stack or its volumes exist, and the follower does not own them; \
             rename the branch, or run `skep stack rm --volumes {name}` and remove other volumes named {name}_*"
        );
        fail(entry, log, now);
        return None;
    }
    entry.base_revision = newest_revision(state, &name);
    entry.set_state(FollowState::Deploying);
    let commit = if entry.head.is_some() { entry.commit.clone() } else { String::new() };
    Some(FollowerOrder { changed_variables, commit, ..order(FollowerTask::Deploy, entry) })
}

/// Returns the changed variables, if nothing else makes the release of a commit differ from the one that runs.
fn only_changes(state: &State, follower: &pb::Follower, entry: &FollowedStack, commit: &str) -> Vec<String> {
    let since = released_at(state, &entry.stack);
    let is_same = revisions(state, &entry.stack).last().is_some_and(|newest| newest.state() == StackState::Completed)
        && running_commit(state, entry).is_some_and(|running| commit.starts_with(running))
        && follower.configured_at < since;
    if is_same { changed_after(follower, since) } else { Vec::new() }
}

fn ended(state: &State, entry: &mut FollowedStack, result: &pb::FollowerResult, now: Moment) {
    let own = own_revision(state, entry).map(pb::StackRevision::state);
    let (next, retry_at) = match (entry.state(), result.task(), result.exit_code) {
        // The command also fails for a silent node that has never had a volume of the preview.
        (FollowState::Removing, FollowerTask::Remove, code) if code == 0 || is_unused(state, &entry.stack) => {
            return restart(entry, FollowState::Dormant);
        }
        (FollowState::Removing, FollowerTask::Remove, _) => (FollowState::Removing, (now + RETRY_DELAY).0),
        (FollowState::Waiting, FollowerTask::Fetch, _) => (FollowState::Failed, (now + RETRY_DELAY).0),
        (FollowState::Deploying, FollowerTask::Deploy, FAILED) if own.is_none() => {
            return fail(entry, result.log.clone(), now);
        }
        // The command may only have lost the leader. The next order waits for the verdict.
        (FollowState::Deploying, FollowerTask::Deploy, FAILED) if own != Some(StackState::Failed) => return,
        (FollowState::Deploying, _, 0) => (FollowState::Deployed, 0),
        (FollowState::Deploying, _, ROLLED_BACK) => (FollowState::RolledBack, 0),
        (FollowState::Deploying, ..) => (FollowState::Failed, 0),
        _ => return,
    };
    entry.set_state(next);
    (entry.exit_code, entry.log, entry.ended_at, entry.retry_at) =
        (result.exit_code, result.log.clone(), now.0, retry_at);
}

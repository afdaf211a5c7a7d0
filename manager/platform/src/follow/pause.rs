//! Decides which commit a follower may deploy: its head, or only the commit that runs.
//!
//! A rollback by hand is read from the history, so it pauses from its own transaction on. The next report stores
//! the pause, because the history forgets. An entry with a `head` stands for the commit that runs, and
//! so a pause does not hold it.

use skep_proto::model::Moment;
use skep_proto::model::follow::follow_command;
use skep_proto::pb::{self, FollowState, FollowedStack, StackOrigin};

use super::FollowError;
use super::facts::{is_replaced, newest_revision, own_revision, revisions, running_commit, service_rollback};
use super::steps::{queue, restart};
use crate::stack::changes_since;
use skep_manager_state::store::State;

/// What a user has changed in a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NewSettings {
    Variables,
    Others,
}

fn is_ending(entry: &FollowedStack) -> bool {
    matches!(entry.state(), FollowState::Dormant | FollowState::Removing)
}

/// Returns the pause that concerns an entry.
pub(super) fn pause_of(state: &State, follower: &pb::Follower, entry: &FollowedStack) -> Option<pb::FollowerPause> {
    let stored = follower.pauses.get(&follower.name).or_else(|| follower.pauses.get(&entry.stack));
    if is_ending(entry) { None } else { stored.cloned().or_else(|| by_rollback(state, follower, entry)) }
}

fn by_rollback(state: &State, follower: &pb::Follower, entry: &FollowedStack) -> Option<pb::FollowerPause> {
    if follower.makes_previews() && entry.preview_id.is_empty() {
        return None;
    }
    let since = entry.release.as_ref().map_or(entry.base_revision, |release| release.revision);
    let resumed_at = entry.release.as_ref().map_or(0, |release| release.resumed_at);
    let mut changes = changes_since(revisions(state, &entry.stack), since);
    let (author, at) = match changes.rfind(|it| it.origin() == StackOrigin::Rollback) {
        Some(rollback) => (rollback.author.clone(), rollback.created_at),
        None => (String::new(), service_rollback(state, entry).filter(|at| at.0 > resumed_at)?.0),
    };
    Some(pb::FollowerPause { name: entry.stack.clone(), author, at, is_rollback: true })
}

/// Returns whether a pause keeps the commit of an entry from its deploy.
pub(super) fn is_held(state: &State, follower: &pb::Follower, entry: &FollowedStack) -> bool {
    entry.head.is_none() && pause_of(state, follower, entry).is_some()
}

/// Stores the pauses of rollbacks, and takes back each commit that must not reach its stack any more.
pub(super) fn enforce(state: &State, follower: &mut pb::Follower) {
    for place in 0..follower.stacks.len() {
        let entry = &follower.stacks[place];
        if let Some(pause) = by_rollback(state, follower, entry) {
            follower.pauses.entry(entry.stack.clone()).or_insert(pause);
        }
        if !entry.is_open() || own_revision(state, entry).is_some() {
            continue;
        }
        let next = match (entry.head.is_some(), is_replaced(state, entry)) {
            (true, true) => FollowState::Replaced,
            (false, false) if is_held(state, follower, entry) => FollowState::Waiting,
            _ => continue,
        };
        restart(&mut follower.stacks[place], next);
    }
    let is_live = |name: &String| follower.stacks.iter().any(|it| it.stack == *name && !is_ending(it));
    follower.pauses.retain(|name, _| *name == follower.name || is_live(name));
}

/// Ends the pause of a follower, or of one of its previews.
pub(super) fn resume(state: &State, follower: &mut pb::Follower, name: &str, now: Moment) -> Result<(), FollowError> {
    let means_all = follower.name.eq_ignore_ascii_case(name);
    if !means_all && follower.pauses.contains_key(&follower.name) {
        let command = follow_command(&follower.name);
        return Err(FollowError::Refused(format!("all previews are paused; run `{command} --resume`")));
    }
    follower.pauses.retain(|paused, _| !means_all && paused != name);
    for entry in follower.stacks.iter_mut().filter(|it| !is_ending(it) && (means_all || it.stack == name)) {
        let (newest, last) = (newest_revision(state, &entry.stack), entry.release.get_or_insert_default());
        last.resumed_at = now.0;
        if last.revision != newest {
            (last.revision, last.commit) = (newest, String::new());
        }
    }
    Ok(())
}

/// Makes the head of an entry's branch wait for its deploy.
pub(super) fn queue_head(state: &State, entry: &mut FollowedStack) {
    if let Some(head) = entry.head.take() {
        (entry.commit, entry.author, entry.subject) = (head.commit, String::new(), String::new());
    }
    queue(state, entry);
}

/// Releases new settings in the named stacks. They get the commit that runs if a user has chosen it. So do
/// variables if the head has failed. It then gets another try, unless it has reached the stack and was rolled back.
pub(super) fn release_settings(state: &State, follower: &mut pb::Follower, name: &str, new: NewSettings) {
    let means_all = follower.name.eq_ignore_ascii_case(name);
    let paused = Vec::from_iter(follower.stacks.iter().map(|entry| pause_of(state, follower, entry).is_some()));
    for (entry, is_paused) in follower.stacks.iter_mut().zip(paused) {
        if is_ending(entry) || !(means_all || entry.stack == name) {
            continue;
        }
        let is_replaced = match entry.state() {
            FollowState::Waiting => false,
            own => own == FollowState::Replaced || is_replaced(state, entry),
        };
        let is_due = !is_replaced && !matches!(entry.state(), FollowState::Deployed | FollowState::RolledBack);
        let mut head = entry.head.clone().unwrap_or_else(|| pb::HeldCommit { commit: entry.commit.clone(), is_due });
        let is_chosen = is_paused || is_replaced || entry.head.as_ref().is_some_and(|head| !head.is_due);
        let has_failed = entry.head.is_some() || entry.exit_code != 0;
        let running = running_commit(state, entry).map(str::to_owned);
        let runs_head = running.as_ref().is_some_and(|commit| head.commit.starts_with(commit));
        let needs_head = !(is_chosen || (has_failed && new == NewSettings::Variables));
        match running {
            _ if needs_head || head.commit.is_empty() || (runs_head && !is_paused) => queue_head(state, entry),
            Some(commit) => {
                head.is_due &= !runs_head;
                (entry.commit, entry.head) = (commit, Some(head));
                (entry.author, entry.subject) = Default::default();
                queue(state, entry);
            }
            None if is_chosen => {}
            None => queue_head(state, entry),
        }
    }
}

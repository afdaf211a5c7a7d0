//! Decides when a commit waits for the running release, and cancels a release or a build.

use std::time::Duration;

use skep_proto::model::follow::follow_command;
use skep_proto::model::{DesiredState, Moment, Seed, Service, Task, TaskState, UpdateState};
use skep_proto::pb::{self, FollowState, FollowedStack, StackOrigin, StackState};

use super::FollowError;
use super::facts::{newest_revision, own_revision, revisions};
use super::steps::restart;
use crate::stack::advance;
use skep_manager_state::store::{Change, State};

/// A newer commit replaces a release in which no task has become ready for this time.
pub(super) const PATIENCE: Duration = Duration::from_secs(20);

fn running_release<'a>(state: &'a State, stack: &str) -> Option<&'a pb::StackRevision> {
    revisions(state, stack).last().filter(|it| it.state() == StackState::Deploying)
}

/// Returns why the next commit of a stack must wait: for a rollback, for a running job, or for a release
/// that makes progress.
#[must_use]
pub fn wait_of(state: &State, stack: &str, now: Moment) -> Option<pb::FollowerWait> {
    let newest = running_release(state, stack)?;
    let is_rollback = newest.origin() == StackOrigin::Rollback;
    let services = || state.services_of_stack(stack).filter(|it| it.spec.job.schedule.is_none());
    let tasks = || services().flat_map(|service| state.tasks_of(service.id).map(move |task| (service, task)));
    let runs_job = |service: &Service, task: &Task| match task.status.state {
        TaskState::Starting | TaskState::Running if service.spec.mode.is_job() => {
            task.desired != DesiredState::Shutdown
        }
        // Such a step may be a migration.
        TaskState::Starting => !service.spec.task.container.pre_start.is_empty() && task.desired.is_live(),
        _ => false,
    };
    if let Some((service, task)) = tasks().find(|(service, task)| !is_rollback && runs_job(service, task)) {
        let (job, since) = (service.spec.name.to_string(), task.status.applied_at.0);
        return Some(pb::FollowerWait { job, since, is_rollback });
    }
    let is_recent = |at: Moment| now.since(at) < PATIENCE;
    let returns = |service: &Service| {
        service.rollback().is_some()
            && service.update_status.as_ref().is_some_and(|status| status.state == UpdateState::Updating)
    };
    let is_ready = |task: &Task| matches!(task.status.state, TaskState::Running | TaskState::Complete);
    let is_busy = is_rollback
        || is_recent(Moment(newest.created_at))
        || services().any(|service| returns(service))
        || tasks().any(|(_, task)| is_ready(task) && is_recent(task.status.applied_at));
    is_busy.then(|| pb::FollowerWait { job: String::new(), since: newest.created_at, is_rollback })
}

/// Stores a request in its entry.
pub(super) fn admit(state: &State, entry: &mut FollowedStack, request: &pb::DeployStackRequest, now: Moment) {
    let last = entry.release.take().unwrap_or_default();
    let mut unsent_files = request.unsent_files.clone();
    entry.stale_paths.clear();
    for (path, hash) in &mut unsent_files {
        if let Some(first) = last.unsent_files.get(path).filter(|first| *first != hash) {
            hash.clone_from(first);
            entry.stale_paths.push(path.clone());
        }
    }
    entry.base_revision = newest_revision(state, &entry.stack);
    let (commit, revision) = (entry.commit.clone(), entry.base_revision);
    entry.release = Some(pb::FollowerRelease { commit, revision, at: now.0, unsent_files, ..Default::default() });
}

/// Ends the running release of each named stack, or else its build. A commit that waits for the release goes on.
/// Returns the changes of the stacks.
pub(super) fn cancel(
    state: &State,
    follower: &mut pb::Follower,
    request: &pb::ControlFollowerRequest,
    (author, now): (&str, Moment),
    mut seed: Seed,
) -> Result<Vec<Change>, FollowError> {
    let refuse = |why: String| FollowError::Cancel { name: request.name.clone(), why };
    let (mut changes, mut has_cancelled) = (Vec::new(), false);
    let may_release = |entry: &FollowedStack| !follower.makes_previews() || !entry.preview_id.is_empty();
    let owned = Vec::from_iter(follower.stacks.iter().map(may_release));
    let means_all = follower.name.eq_ignore_ascii_case(&request.name);
    for (entry, is_owned) in follower.stacks.iter_mut().zip(owned).filter(|it| means_all || it.0.stack == request.name)
    {
        let release = running_release(state, &entry.stack).filter(|it| is_owned && it.origin() == StackOrigin::Deploy);
        let mut ends_commit = entry.is_open();
        if let Some(release) = release {
            if let Some(wait) = wait_of(state, &entry.stack, now).filter(|it| !it.job.is_empty() && !request.ends_job) {
                let (what, command) = (wait.describe(&entry.stack, now).0, follow_command(&request.name));
                return Err(refuse(format!("{what}, and may stop half done; `{command} --cancel --force` ends it")));
            }
            let message = format!("{author} has cancelled it");
            changes.extend(advance::cancel(state, &entry.stack, message, now, Seed::new(seed.draw())));
            ends_commit = own_revision(state, entry).is_some_and(|own| own.number == release.number);
        }
        if ends_commit {
            restart(entry, FollowState::Replaced);
            (entry.cancelled_by, entry.ended_at) = (author.to_owned(), now.0);
        }
        has_cancelled |= ends_commit || release.is_some();
    }
    if has_cancelled { Ok(changes) } else { Err(refuse("no build or release runs; see `skep stack ls`".to_owned())) }
}

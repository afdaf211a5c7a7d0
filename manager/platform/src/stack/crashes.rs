//! Finds the services of a revision that crash only after their monitor time, as a worker does that loads slowly.

use crate::releases::Symptoms;
use skep_proto::model::stack::StackContent;
use skep_proto::model::{Moment, Service, Task, TaskState};
use skep_proto::pb::{self, StackOrigin, StackState};

use super::draft::{StackDraft, outcome};
use super::revision::has_tasks_of;
use skep_manager_state::store::State;

/// Returns a message if a task has crashed a second time, after the update of its service and before the end of the
/// deploy. A successor that has run twice as long clears it, so that a failed deploy can still complete.
pub(super) fn late_crash(state: &State, stack: &StackContent, service: &Service, now: Moment) -> Option<String> {
    let newest = stack.revisions.last().filter(|it| it.origin() == StackOrigin::Deploy)?;
    let completed_at = service.update_status.as_ref().filter(|it| it.failure.is_none())?.completed_at?;
    if service.spec.mode.is_job() || completed_at.0 < newest.created_at {
        return None;
    }
    let has_recovered = |crashed: &Task| {
        let live = state.slot(service.id, crashed.slot).filter(|it| it.status.state == TaskState::Running);
        live.filter_map(|it| it.status.running_since).any(|since| now.since(since) > 2 * crashed.status.run_time())
    };
    let crashed = state.tasks_of(service.id).find(|task| {
        task.status.state == TaskState::Failed
            && task.failures.in_a_row > 0
            && task.status.applied_at > completed_at
            && service.revision_of(task) == Some(service.current())
            && !has_recovered(task)
    })?;
    Some(format!("a task has crashed twice: {}", crashed.status.error))
}

impl StackDraft<'_> {
    /// Returns the outcome for a completed revision whose tasks are known to crash, so that no rollback chooses it.
    /// It stays completed unless the revision before it has better tasks to offer.
    pub(super) fn crash_outcome(&self, revision: &pb::StackRevision, now: Moment) -> Option<pb::StackOutcome> {
        let is_completed = |it: &pb::StackRevision| it.state() == StackState::Completed;
        let others = self.history()?.revisions.iter().filter(|it| it.number != revision.number);
        // A service that crashes in every release must not send a rollback far back.
        let fallback = others.rev().find(|it| matches!(it.state(), StackState::Completed | StackState::Failed));
        let crashing = self.live.values().find(|service| {
            is_completed(revision)
                && self.state.crashes_since_change(service, now)
                && has_tasks_of(revision, service)
                && fallback.is_some_and(|other| is_completed(other) && !has_tasks_of(other, service))
        })?;
        outcome(StackState::Failed, format!("service {} has kept crashing", crashing.spec.name))
    }
}

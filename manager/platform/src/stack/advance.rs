//! Decides the next step of a stack after a deploy, a rollback or a removal.

use std::collections::BTreeSet;

use skep_proto::model::stack::recorded_specs;
use skep_proto::model::stack::{StackContent, stack_of};
use skep_proto::model::{FailureAction, Moment, Object, ObjectKind, RunState, Seed, Service, ServiceId, ServiceSpec};
use skep_proto::pb::{self, StackState};

use super::crashes::late_crash;
use super::deferred::due_changes;
use super::draft::{StackDraft, belongs_to, change_of, outcome, services_of};
use super::objects::{KINDS, NAME_LABEL};
use super::progress::{expects_rollback, failure, is_due, stored_progress};
use super::revision::without_counters;
use super::rollback::{mark_as_rollback, restore};
use super::rollback_target::other_data;
use super::stall::stall;
use super::steps::has_running_step;
use crate::images::rollback::restore_names;
use crate::releases::Trials;
use skep_manager_state::store::{Change, State};
use skep_manager_swarm::late_crashes;
use skep_manager_swarm::updates::ReleaseGate;

/// The next step of a stack.
#[derive(Debug, Default)]
pub struct StackAdvance {
    /// Changes that remove objects. Each change has its own transaction. If another service still
    /// uses an object, the store refuses the removal and the object stays.
    pub cleanup: Vec<Change>,
    /// The changes that are proposed as one transaction after the cleanup.
    pub changes: Vec<Change>,
    /// If `changes` rolls the stack back, this is the failure that caused the rollback.
    pub failure: Option<String>,
}

impl StackAdvance {
    fn of(change: Change) -> Self {
        Self { changes: vec![change], ..Self::default() }
    }
}

/// Returns the next step of a stack. The step is empty if nothing must be done now.
#[must_use]
pub fn advance(state: &State, name: &str, now: Moment, seed: Seed) -> StackAdvance {
    advance_through(state, (name, &ReleaseGate::Open), &BTreeSet::new(), now, seed)
}

/// Does the same as [`advance`], for a stack whose requests may hold or fail its deploy. `overdue` are the
/// services with a started task that is slow to become healthy.
pub(super) fn advance_through(
    state: &State,
    (name, gate): (&str, &ReleaseGate),
    overdue: &BTreeSet<ServiceId>,
    now: Moment,
    seed: Seed,
) -> StackAdvance {
    let Some((object, stack)) = state.stack(name) else { return StackAdvance::default() };
    if stack.rollout.removing {
        return finish_removal(state, object);
    }
    if !stack.is_open() {
        // Only a stack that wakes has waiting services without a deploy.
        let wakes = !stack.rollout.waiting.is_empty();
        let step = wakes.then(|| release(StackDraft::new(state, name, seed), (object, stack), overdue, now));
        let undone = || undo_crashing_release(StackDraft::new(state, name, seed), stack, now);
        return step.flatten().or_else(undone).unwrap_or_default();
    }
    let watched = state.watched(stack).filter(|service| stack.jobs_before_update_of(service.id).is_none());
    let watched: Vec<(&Service, pb::ServiceProgress)> =
        watched.map(|service| (service, stored_progress(state, service))).collect();
    let failed = watched.iter().find_map(|(service, progress)| {
        let why =
            failure(progress, expects_rollback(stack, service)).or_else(|| late_crash(state, stack, service, now))?;
        Some((service, format!("service {} has failed: {why}", service.spec.name)))
    });
    let is_deploying = stack.state() == Some(StackState::Deploying);
    if let Some((service, message)) = failed.clone().filter(|_| is_deploying) {
        if service.spec.update.failure_action == FailureAction::Continue {
            return StackAdvance::of(fail(object, stack, message));
        }
        return handle_failure(StackDraft::new(state, name, seed), (object, stack), message, now);
    }
    if is_deploying && let ReleaseGate::Failed(why) = gate {
        return handle_failure(StackDraft::new(state, name, seed), (object, stack), why.clone(), now);
    }
    let is_waiting = !stack.rollout.waiting.is_empty() || !stack.rollout.deferred.is_empty();
    if is_waiting && let Some(step) = release(StackDraft::new(state, name, seed), (object, stack), overdue, now) {
        return step;
    }
    let has_converged = failed.is_none() && !is_waiting && watched.iter().all(|(_, progress)| progress.converged);
    let Some(newest) = stack.revisions.last().filter(|_| has_converged) else {
        // No service has failed, so a rollback would not help. The revision can still complete.
        let stalled = is_deploying.then(|| stall(state, (name, stack), now)).flatten();
        return stalled.map(|why| StackAdvance::of(fail(object, stack, why))).unwrap_or_default();
    };
    if gate.doubts_new_version() {
        return StackAdvance::default();
    }
    let draft = StackDraft::new(state, name, seed);
    if is_deploying {
        // Do not roll back after another command has interfered, because that would undo it.
        let found = interference(&draft, (newest, &stack.rollout));
        return found
            .map_or_else(|| complete(&draft, object, stack, now), |why| StackAdvance::of(fail(object, stack, why)));
    }
    // A failed revision is marked complete if its services converge later. This applies only while
    // the services still use the specs from that revision. If a user repaired the services with
    // `service update`, the specs differ, so the revision stays failed.
    if draft.has_specs_of(newest) { complete(&draft, object, stack, now) } else { StackAdvance::default() }
}

/// Returns the rollback of a completed deploy, if a service that it has changed has begun to crash. A person's later
/// change prevents that, and so does a change of volume.
fn undo_crashing_release(draft: StackDraft<'_>, stack: &StackContent, now: Moment) -> Option<StackAdvance> {
    let state = draft.state;
    let rolls_back = |service: &&Service| {
        service.spec.update.failure_action != FailureAction::Continue
            && late_crashes::is_from_last_deploy(state, service)
    };
    let crashed =
        |service: &Service| Some((service.spec.name.clone(), late_crashes::after_release(state, service, now)?));
    let (name, task) = state.watched(stack).filter(rolls_back).find_map(crashed)?;
    let target = stack.last_wanted().filter(|_| stack.rollout.rolls_back && !stack.is_rollback())?;
    if !draft.has_specs_of(stack.revisions.last()?) || other_data(state, target).is_some() {
        return None;
    }
    let message = format!("service {name} has failed after the deploy: {}", late_crashes::failure_of(task).reason);
    let mut rollback = restore(draft, target, now, outcome(StackState::RolledBack, &message));
    rollback.sign("leader");
    let step = StackAdvance { cleanup: Vec::new(), changes: rollback.changes, failure: Some(message) };
    rollback.plan.problems.is_empty().then_some(step)
}

/// Returns the step that lets waiting services go on, or `None` if all of them must still wait.
fn release(
    draft: StackDraft<'_>,
    (object, stack): (&Object, &StackContent),
    overdue: &BTreeSet<ServiceId>,
    now: Moment,
) -> Option<StackAdvance> {
    let state = draft.state;
    let is_deploying = stack.state() == Some(StackState::Deploying);
    let mut rollout = stack.rollout.clone();
    let mut changes = match due_changes(state, (stack, &mut rollout), overdue, now) {
        Ok(changes) => changes,
        Err(message) => return is_deploying.then(|| handle_failure(draft, (object, stack), message, now)),
    };
    // A migration that another command has removed or replaced has not prepared the new code.
    if !changes.is_empty()
        && let Some(why) = interference(&draft, (stack.revisions.last()?, &stack.rollout))
    {
        return is_deploying.then(|| StackAdvance::of(fail(object, stack, why)));
    }
    rollout.waiting.retain(|waiting| {
        let service = ServiceId::from_bytes(&waiting.id).ok().and_then(|id| state.service(id));
        let Some(service) = service.filter(|service| !service.removing) else { return false };
        !is_due(state, (service, &waiting.dependencies), overdue, now)
    });
    if rollout == stack.rollout {
        return None;
    }
    changes.push(change_of(object, pb::StackChange { rollout: Some(rollout), ..Default::default() }));
    if stack.is_rollback() {
        mark_as_rollback(state, &mut changes, stack.is_automatic_rollback());
    }
    Some(StackAdvance { changes, ..StackAdvance::default() })
}

/// Returns a message if one of the services that the revision has changed was removed in the
/// meantime, or has got another task spec. A job that removes itself does not count.
fn interference(
    draft: &StackDraft<'_>,
    (revision, rollout): (&pb::StackRevision, &pb::StackRollout),
) -> Option<String> {
    let watched: BTreeSet<ServiceId> = rollout.watched.iter().filter_map(|id| ServiceId::from_bytes(id).ok()).collect();
    let has_lost_service = watched.iter().any(|id| draft.state.service(*id).is_none_or(|service| service.removing));
    recorded_specs(revision).into_iter().filter_map(|spec| ServiceSpec::try_from(spec).ok()).find_map(|spec| {
        let what = match draft.live.get(&spec.name.folded()) {
            None if has_lost_service && spec.job.remove_after.is_none() => "removed",
            // A failed deploy may go on much later, and must not overwrite a repair.
            Some(live) if rollout.deferred.iter().any(|it| it.id == live.id.to_bytes()) => {
                if revision.state() != StackState::Failed || !is_changed_by_user(live, revision) {
                    return None;
                }
                "changed"
            }
            Some(live)
                if (has_lost_service || watched.contains(&live.id))
                    && without_counters(&live.spec.task) != without_counters(&spec.task) =>
            {
                // The service may have failed and rolled itself back.
                if let Some(why) = failure(&stored_progress(draft.state, live), false) {
                    return Some(format!("service {} has failed: {why}", spec.name));
                }
                "changed"
            }
            _ => return None,
        };
        Some(format!("service {} was {what} in the meantime; deploy the stack again to restore it", spec.name))
    })
}

/// Returns whether a service has got other tasks while it waited for its turn in the revision.
fn is_changed_by_user(live: &Service, revision: &pb::StackRevision) -> bool {
    let is_later = live.history.changed_at.is_some_and(|at| at.0 > revision.created_at);
    // An automatic rollback leaves no previous spec.
    let before = live.previous_spec.as_ref().filter(|_| is_later);
    before.is_some_and(|before| without_counters(&before.task) != without_counters(&live.spec.task))
}

fn handle_failure(
    draft: StackDraft<'_>,
    (object, stack): (&Object, &StackContent),
    message: String,
    now: Moment,
) -> StackAdvance {
    // A first deploy has no target, and its services stay. Their removal would delete the logs, and
    // could interrupt a database while it sets up its volume.
    let Some(target) = stack.last_wanted().filter(|_| stack.rollout.rolls_back) else {
        return StackAdvance::of(fail(object, stack, message));
    };
    let state = draft.state;
    if has_running_step(state, stack, now) {
        return StackAdvance::default();
    }
    let mut rollback = restore(draft, target, now, outcome(StackState::RolledBack, &message));
    rollback.sign("leader");
    match rollback.plan.problems.first() {
        Some(problem) => StackAdvance::of(fail(object, stack, without_rollback(&message, &problem.message))),
        None => StackAdvance { cleanup: Vec::new(), changes: rollback.changes, failure: Some(message) },
    }
}

/// Returns the changes that fail the running deploy of a stack. If it runs jobs, they fail, and the loop rolls it back.
pub(crate) fn cancel(state: &State, name: &str, message: String, now: Moment, seed: Seed) -> Vec<Change> {
    let Some(stack) = state.stack(name) else { return Vec::new() };
    let end_run = |job: &Service| {
        let mut status = Box::new(job.job_status.clone()?);
        let run = status.runs.last_mut().filter(|run| run.is_active() && stored_progress(state, job).running > 0)?;
        (run.state, run.ended_at, run.message) = (RunState::Failed, Some(now), message.clone());
        Some(Change::SetJobStatus { service: job.id, if_version: job.meta.version, status })
    };
    let watched = services_of(state, name).filter(|it| stack.1.rollout.watched.contains(&it.id.to_bytes()));
    let ends = Vec::from_iter(watched.filter(|it| it.spec.job.schedule.is_none()).filter_map(end_run));
    if ends.is_empty() { handle_failure(StackDraft::new(state, name, seed), stack, message, now).changes } else { ends }
}

/// Returns the change that marks a deploy as failed. Call this when the store has refused the
/// rollback. Returns `None` if the stack object no longer has the given version.
#[must_use]
pub fn give_up(state: &State, (name, was): (&str, u64), failure: &str, refusal: &str) -> Option<Change> {
    let (object, stack) = state.stack(name).filter(|(object, _)| object.meta.version == was)?;
    Some(fail(object, stack, without_rollback(failure, refusal)))
}

fn without_rollback(failure: &str, problem: &str) -> String {
    format!("{failure}; the rollback has failed to {problem}")
}

fn fail(object: &Object, stack: &StackContent, message: String) -> Change {
    let (outcome, rollout) = (outcome(StackState::Failed, message), Some(stack.rollout.clone()));
    change_of(object, pb::StackChange { outcome, rollout, ..Default::default() })
}

/// Completes the newest revision. Removes the objects that earlier deploys created and that no
/// revision needs any more. A rollback also takes the names from the builds that it has replaced.
fn complete(draft: &StackDraft<'_>, object: &Object, stack: &StackContent, now: Moment) -> StackAdvance {
    let state = draft.state;
    let needed: BTreeSet<&Vec<u8>> = stack.revisions.iter().flat_map(|revision| &revision.objects).collect();
    let is_unused = |part: &Object| part.spec.labels.contains_key(NAME_LABEL) && !needed.contains(&part.id.to_bytes());
    // Late crashes of these services can still undo the deploy.
    let (watched, rolls_back) = (stack.rollout.watched.clone(), stack.rollout.rolls_back);
    let rollout = Some(pb::StackRollout { watched, rolls_back, ..Default::default() });
    let change = change_of(
        object,
        pb::StackChange { outcome: outcome(StackState::Completed, ""), rollout, ..Default::default() },
    );
    let restored = draft.live.values().filter(|_| stack.is_rollback()).map(|service| &service.spec.task.container);
    let mut changes = restore_names(state, draft.name, restored, now);
    changes.push(change);
    StackAdvance { cleanup: removals(state, draft.name, is_unused), changes, failure: None }
}

fn finish_removal(state: &State, object: &Object) -> StackAdvance {
    let name = &object.spec.name;
    if services_of(state, name).any(|service| service.removing) {
        return StackAdvance::default();
    }
    StackAdvance { cleanup: removals(state, name, |_| true), ..StackAdvance::of(object_removal(object)) }
}

/// Finds the stacks that have no services, and returns the changes that remove their stack objects.
/// `docker stack rm` does not know about stack objects, so it does not remove them.
#[must_use]
pub fn abandoned(state: &State) -> Vec<Change> {
    let used: BTreeSet<String> =
        state.services().filter_map(|service| stack_of(&service.spec.labels).map(str::to_ascii_lowercase)).collect();
    let stacks = state.objects(ObjectKind::Stack).filter_map(|object| state.stack(&object.spec.name));
    let unused = stacks
        .filter(|(object, stack)| !stack.rollout.removing && !used.contains(&object.spec.name.to_ascii_lowercase()));
    unused.map(|(object, _)| object_removal(object)).collect()
}

fn removals(state: &State, name: &str, selects: impl Fn(&Object) -> bool) -> Vec<Change> {
    let own = KINDS.into_iter().flat_map(|kind| state.objects(kind)).filter(|part| belongs_to(&part.spec.labels, name));
    own.filter(|part| selects(part)).map(|part| object_removal(part)).collect()
}

fn object_removal(object: &Object) -> Change {
    Change::RemoveObject { id: object.id, if_version: object.meta.version }
}

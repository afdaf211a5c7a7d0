//! Decides what an update does when its new tasks fail.
//!
//! **A slot has failed** in an update if one of its new tasks did not keep running
//! ([`monitor::has_failed`]), or missed the start deadline ([`monitor::is_overdue`]). A slot counts
//! only once, even if its task is restarted many times. The failure is recorded in the task that
//! replaces the failed one ([`SlotFailures`]). A list in the update status would be too large,
//! because a service can have a million slots.
//!
//! **The failure action** is applied when a task fails and the share of failed slots exceeds the
//! limit in the spec. Until then, the restart policy handles the failed tasks, and their slots do
//! not block the update.
//! - *Pause*: the update replaces no more tasks. A slot whose new task fails returns to its
//!   previous spec ([`monitor::fallback`]).
//! - *Rollback*: the service returns to the last spec that worked. A rollback is an update with its
//!   own settings. It can pause, but it is never rolled back.
//! - *Continue*: the update continues, however many tasks fail.
//!
//! The decision to pause or roll back is stored in its own transaction, before any task is changed
//! because of the failure. So every later leader knows the decision. The failure action does not
//! apply to an update that replaces no task, such as the start of a new service. Such an update
//! only records when its retries begin ([`monitor::is_retried`]), and its first failure after them.
//!
//! **Failed requests** count like a failed task, whatever the limit of failed slots. They also fail
//! an update that changes only routes.
//!
//! **A failed pull** pauses or rolls back the update before a task has stopped.
//!
//! [`SlotFailures`]: skep_proto::model::SlotFailures

use skep_proto::model::{
    FailureAction, FailureEvidence, Service, Task, TaskFailure, TaskState, UpdateState, UpdateStatus,
};

use super::plan::PlanDraft;
use super::update::{set_status, under_way};
use super::{displaced, monitor};
use crate::late_crashes;
use crate::successors::view::{NodeFit, PlannerView, SlotTasks};
use crate::updates::{ReleaseGate, fallback_spec};
use skep_manager_state::store::{Change, ImageSupply};

/// Records the failure of a new task, or pauses or rolls back the update. Returns `true` if a
/// change was added to the plan. The caller must then add no other change.
pub(super) fn react(view: &PlannerView<'_>, slots: &[SlotTasks<'_>], draft: &mut PlanDraft) -> bool {
    let status = view.service.update_status.as_ref();
    let decision = match under_way(view) {
        Some(status) => judge_update(view, status, slots),
        None if status.is_some_and(|status| status.state != UpdateState::Updating || status.failure.is_some()) => None,
        None => slots.iter().find_map(|tasks| monitor::failure_in(view, tasks)).map(|failure| {
            let begun = status.cloned().unwrap_or_else(|| UpdateStatus::begun(false, 0, view.now));
            let message = format!("task {} did not stay up", failure.task);
            (set_status(view, UpdateStatus { message, failure: Some(failure.clone()), ..begun }), failure)
        }),
    };
    let decision = judge_requests(view, slots).or(decision).or_else(|| judge_images(view, slots));
    let decision = decision.or_else(|| judge_late_crashes(view));
    if decision.is_none() {
        let noted = late_crashes::history_change(view.state, view.service, view.now);
        draft.add_atomic(Vec::from_iter(noted), || "the history notes whether the version only crashes".to_owned());
    }
    let Some((change, failure)) = decision else { return status.is_none() && begin_retries(view, slots, draft) };
    draft.add_atomic(vec![change], || match failure.evidence() {
        FailureEvidence::Task => format!("task {} has failed: {}", failure.task, failure.reason),
        FailureEvidence::Requests | FailureEvidence::Image => failure.reason.clone(),
    });
    true
}

/// Returns the change that handles a release whose requests have failed.
fn judge_requests(view: &PlannerView<'_>, slots: &[SlotTasks<'_>]) -> Option<(Change, TaskFailure)> {
    let ReleaseGate::Failed(reason) = &view.gate else { return None };
    let (service, status) = (view.service, view.service.update_status.as_ref());
    if status.is_some_and(|it| it.failure.is_some() && (it.state == UpdateState::Paused || !it.replaces)) {
        return None;
    }
    let failure = TaskFailure::of_requests(slots.first()?.slot, reason.clone());
    let begun = status.cloned().unwrap_or_else(|| UpdateStatus::begun(false, 0, view.now));
    let failed = UpdateStatus { message: reason.clone(), failure: Some(failure.clone()), ..begun };
    let change = match fallback_spec(service) {
        Some((to, _)) if service.rollout().failure_action == FailureAction::Rollback => {
            rollback_to(service, to, &failure)
        }
        None if !failed.replaces => set_status(view, failed),
        _ => {
            let message = "update paused due to failed requests".to_owned();
            set_status(view, UpdateStatus { state: UpdateState::Paused, replaces: true, message, ..failed })
        }
    };
    Some((change, failure))
}

/// Returns the change that ends an update for which a node cannot get an image. No action lets it continue, because
/// it would stop a task that has no successor.
fn judge_images(view: &PlannerView<'_>, slots: &[SlotTasks<'_>]) -> Option<(Change, TaskFailure)> {
    let (service, status) = (view.service, under_way(view)?);
    let ImageSupply::Failed(node, reason) = view.supply() else { return None };
    let waits = |task: &&Task| view.is_outdated(task) && view.node_fit(task) == NodeFit::Suitable;
    let mut old = slots.iter().flat_map(SlotTasks::wanted).filter(waits).collect::<Vec<_>>();
    old.sort_by_key(|task| task.node != Some(*node));
    let failure = TaskFailure::of_image(old.first()?.slot, reason.clone());
    let change = match fallback_spec(service).filter(|_| status.rollback.is_none()) {
        Some((to, _)) if service.rollout().failure_action == FailureAction::Rollback => {
            rollback_to(service, to, &failure)
        }
        _ => {
            let (message, failure) = (format!("{} paused due to a failed pull", name(status)), Some(failure.clone()));
            set_status(view, UpdateStatus { state: UpdateState::Paused, message, failure, ..status.clone() })
        }
    };
    Some((change, failure))
}

/// Returns the rollback of a completed update whose tasks have begun to crash. A stack rolls back as a whole.
fn judge_late_crashes(view: &PlannerView<'_>) -> Option<(Change, TaskFailure)> {
    let (state, service) = (view.state, view.service);
    if service.spec.update.failure_action != FailureAction::Rollback {
        return None;
    }
    let failure = late_crashes::failure_of(late_crashes::after_release(state, service, view.now)?);
    let to = service.spec_version - 1;
    let is_deployed = late_crashes::is_from_last_deploy(state, service);
    (!is_deployed && !service.has_failed_version(to)).then(|| (rollback_to(service, to, &failure), failure))
}

fn rollback_to(service: &Service, to: u64, failure: &TaskFailure) -> Change {
    let (if_version, cause) = (service.meta.version, Some(failure.clone()));
    Change::RollbackService { service: service.id, if_version, to, cause, keeps_replicas: false }
}

/// Returns whether failed requests have paused an update that replaces tasks. All its slots then return to
/// their previous spec, because every new task would fail its visitors.
pub(super) fn has_paused_for_requests(view: &PlannerView<'_>) -> bool {
    let failure = view.service.update_status.as_ref().and_then(|status| status.failure.as_ref());
    view.is_paused()
        && failure.is_some_and(|failure| failure.evidence() == FailureEvidence::Requests)
        && fallback_spec(view.service).is_some_and(|(_, spec)| spec.task != view.service.spec.task)
}

/// Stores the update status at the first failure of a new task, because the retry time counts from
/// there. Returns whether a change was added to the plan.
fn begin_retries(view: &PlannerView<'_>, slots: &[SlotTasks<'_>], draft: &mut PlanDraft) -> bool {
    let ended = slots.iter().filter_map(SlotTasks::head).find(|head| {
        head.status.state.is_terminal() && monitor::has_failed(view, head) && monitor::is_retried(view, head)
    });
    let Some(task) = ended else { return false };
    let message = format!("task {} did not stay up, and is restarted", task.id);
    let status = UpdateStatus { message: message.clone(), ..UpdateStatus::begun(false, 0, view.now) };
    draft.add_atomic(vec![set_status(view, status)], || message);
    true
}

/// Looks for a new task that has just failed. Returns the failure, and the change that handles it:
/// a pause, a rollback, or just a record of the failure.
fn judge_update(
    view: &PlannerView<'_>,
    status: &UpdateStatus,
    slots: &[SlotTasks<'_>],
) -> Option<(Change, TaskFailure)> {
    let overdue = overdue_slots(view, slots);
    let ended = slots.iter().find_map(|tasks| monitor::failure_in(view, tasks));
    let failure = ended.or_else(|| overdue.first()?.head().map(|head| monitor::missed_deadline(view, head)))?;
    let only_overdue = overdue.iter().filter(|tasks| !has_failed_task(view, tasks)).count();
    let failed = only_overdue + slots.iter().filter(|tasks| has_failed_task(view, tasks)).count();
    let config = view.service.rollout();
    let is_tolerated = !config.max_failure_ratio.is_exceeded(failed, slots.len());
    let what = name(status);
    let recorded = |state, message| {
        set_status(view, UpdateStatus { state, message, failure: Some(failure.clone()), ..status.clone() })
    };
    let good_version = view
        .service
        .last_good_version()
        .filter(|good| status.rollback.is_none() && !view.service.has_failed_version(*good));
    let change = match (config.failure_action, good_version) {
        (action, _) if is_tolerated || action == FailureAction::Continue => {
            let message = format!("{what} in progress, although task {} has failed", failure.task);
            status.failure.is_none().then(|| recorded(UpdateState::Updating, message))?
        }
        (FailureAction::Rollback, Some(to)) => rollback_to(view.service, to, &failure),
        _ => recorded(
            UpdateState::Paused,
            format!("{what} paused due to failure or early termination of task {}", failure.task),
        ),
    };
    Some((change, failure))
}

/// Returns the word that describes this kind of update in messages.
pub(super) fn name(status: &UpdateStatus) -> &'static str {
    if status.rollback.is_some() { "rollback" } else { "update" }
}

/// Returns the slots whose new task has missed its start deadline because of the new spec. Skips
/// the slots that would lack capacity even without the update (displaced slots).
fn overdue_slots<'a>(view: &PlannerView<'_>, slots: &'a [SlotTasks<'a>]) -> Vec<&'a SlotTasks<'a>> {
    let is_overdue = |tasks: &&SlotTasks<'_>| tasks.head().is_some_and(|head| monitor::is_overdue(view, head));
    let mut overdue: Vec<&SlotTasks<'_>> = slots.iter().filter(is_overdue).collect();
    let waits = |tasks: &&SlotTasks<'_>| tasks.head().is_some_and(|head| head.status.state == TaskState::Pending);
    let unplaced: Vec<&SlotTasks<'_>> = overdue.iter().copied().filter(waits).collect();
    let displaced = displaced::among(view, &unplaced);
    overdue.retain(|tasks| !displaced.contains(&tasks.slot));
    overdue
}

/// Returns whether a new task of this slot has ended with a failure during the current update.
pub(super) fn has_failed_task(view: &PlannerView<'_>, tasks: &SlotTasks<'_>) -> bool {
    let status = view.service.update_status.as_ref().filter(|status| status.replaces);
    let Some(status) = status else { return false };
    tasks.head().into_iter().chain(tasks.newest()).any(|task| {
        let is_marked = task.failures.in_update == status.started_at && !view.is_outdated(task);
        is_marked || (task.status.state.is_terminal() && monitor::fails_the_update(view, tasks, task))
    })
}

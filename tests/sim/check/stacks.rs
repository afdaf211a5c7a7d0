//! Checks deploys, rollbacks and the removal of the stack.

use std::collections::BTreeMap;

use prost::Message;
use skep_manager::store::{Change, ChangedObjects, State, Transaction};
use skep_proto::model::stack::{StackContent, stack_of};
use skep_proto::model::{Mode, Moment, ObjectId, ObjectKind, Service, ServiceId, ServiceSpec, Task, TaskState};
use skep_proto::pb::{self, DependencyCondition, StackOrigin, StackState};

use super::super::scenarios::Scenarios;
use super::super::stacks::STACK;
use super::convergence::{is_current, is_paused};
use super::{Verdict, violated};

/// The earlier state of the stack.
#[derive(Debug, Default)]
pub(super) struct StackChecker {
    /// The stack's object, and the number of its newest revision.
    revision: Option<(ObjectId, u64)>,
    /// The last seen versions of the stack object and of each service spec. The checker compares
    /// the specs only if one of these versions has changed.
    versions: (u64, Vec<(ServiceId, u64)>),
    is_removing: bool,
}

fn services(state: &State) -> impl Iterator<Item = &Service> {
    state.services().map(|service| &**service).filter(|service| stack_of(&service.spec.labels) == Some(STACK))
}

fn live_services(state: &State) -> impl Iterator<Item = &Service> {
    services(state).filter(|service| !service.removing)
}

fn specs_in(revision: &pb::StackRevision) -> Vec<pb::ServiceSpec> {
    pb::StackSnapshot::decode(revision.snapshot.clone()).expect("the managers have encoded it").services
}

/// Returns the specs that the services have after the changes that wait for their turn.
fn planned_specs(state: &State) -> Vec<pb::ServiceSpec> {
    let stack = state.stack(STACK).map(|(_, stack)| stack);
    let newest = stack.and_then(|stack| stack.revisions.last()).map(specs_in).unwrap_or_default();
    let planned = |service: &Service| match stack.and_then(|stack| stack.jobs_before_update_of(service.id)) {
        Some(_) => newest.iter().find(|spec| spec.name == service.spec.name.as_str()).cloned(),
        None => Some((&service.spec).into()),
    };
    live_services(state).filter_map(planned).collect()
}

impl StackChecker {
    /// Checks the stored state after an entry.
    pub(super) fn check(&mut self, state: &State, seen: &mut Scenarios) -> Verdict {
        let Some((object, stack)) = state.stack(STACK) else {
            if !std::mem::take(self).is_removing {
                return Ok(());
            }
            seen.count("stacks removed");
            return invariant_removed_stack_leaves_nothing(state);
        };
        self.is_removing = stack.rollout.removing;
        invariant_service_gets_no_task_before_its_dependencies(state)?;
        let versions = (object.meta.version, live_services(state).map(|it| (it.id, it.spec_version)).collect());
        if versions == self.versions {
            return Ok(());
        }
        self.versions = versions;
        let newest = stack.revisions.last();
        let before = std::mem::replace(&mut self.revision, newest.map(|newest| (object.id, newest.number)));
        if let Some(newest) = newest.filter(|_| before != self.revision) {
            seen.count(if newest.origin() == StackOrigin::Rollback { "stack rollbacks" } else { "stack deploys" });
            let has_failed = stack.revisions.iter().nth_back(1).is_some_and(|it| it.state() == StackState::RolledBack);
            seen.count_if(has_failed, "stack rollbacks after a failure");
        }
        invariant_stack_changes_as_a_whole(state, stack)?;
        invariant_stack_rollback_restores_a_completed_revision(stack)?;
        invariant_failed_deploy_is_rolled_back(stack)
    }
}

/// The store must accept a deploy plan unchanged. Afterwards, each service in the Compose file must
/// have the settings from that file. Other services are removed if and only if `prune` is set.
pub(crate) fn invariant_deploy_applies_its_file(
    before: &State,
    request: &pb::DeployStackRequest,
    changes: &[Change],
    at: Moment,
) -> Verdict {
    let mut after = before.clone();
    let transaction = Transaction { changes: changes.to_vec(), at };
    let results = after.apply(before.index() + 1, vec![transaction], &mut ChangedObjects::default());
    let settings = |spec: &pb::ServiceSpec| {
        let container = spec.task.as_ref().and_then(|task| task.container.as_ref());
        let container = container.map(|it| (it.image.clone(), it.env.clone()));
        (spec.name.clone(), (container, spec.mode, spec.update, spec.ports.clone()))
    };
    let stored = |state: &State| -> BTreeMap<_, _> {
        live_services(state).map(|service| settings(&pb::ServiceSpec::from(&service.spec))).collect()
    };
    let mut expected = if request.prune { BTreeMap::new() } else { stored(before) };
    let requested = request.spec.iter().flat_map(|spec| &spec.services).filter_map(|service| service.spec.as_ref());
    expected.extend(requested.map(settings));
    let planned: BTreeMap<_, _> = planned_specs(&after).iter().map(settings).collect();
    if results.iter().all(Result::is_ok) && planned == expected {
        return Ok(());
    }
    violated("deploy_applies_its_file", format!("{results:?}: {planned:?} instead of {expected:?}"))
}

/// The services must match the newest revision or wait for their turn, so that no mix of two Compose
/// files stays. The exception is a service that was rolled back by its own failure action.
fn invariant_stack_changes_as_a_whole(state: &State, stack: &StackContent) -> Verdict {
    let newest = stack.revisions.last();
    let specs = newest.map(specs_in).unwrap_or_default();
    let planned = planned_specs(state);
    let matches = |spec: &pb::ServiceSpec| {
        state.service_by_name(&spec.name).is_some_and(|service| {
            let has_rolled_back = service.history.restores.is_some() && service.previous_spec.is_none();
            has_rolled_back || planned.contains(spec)
        })
    };
    if specs.len() == planned.len() && specs.iter().all(matches) {
        return Ok(());
    }
    let live: Vec<_> = live_services(state).map(|service| &service.spec).collect();
    violated("stack_changes_as_a_whole", format!("the services are {live:?} instead of {specs:?}"))
}

/// Returns whether a rollback has the specs of its target. A service may keep the order `start-first`, and its replicas.
fn restores_specs(rollback: &pb::StackRevision, target: &pb::StackRevision) -> bool {
    let read = |revision| specs_in(revision).into_iter().map(|it| ServiceSpec::try_from(it).expect("it is stored"));
    let restored: Vec<ServiceSpec> = read(rollback).collect();
    let mut wanted: Vec<ServiceSpec> = read(target).collect();
    for (wanted, restored) in wanted.iter_mut().zip(&restored) {
        if let (Mode::Replicated { .. }, Mode::Replicated { .. }) = (wanted.mode, restored.mode) {
            wanted.mode = restored.mode;
        }
        if restored.update.start_first && restored.rollback.start_first {
            wanted.update.start_first = true;
            wanted.rollback.start_first = true;
        }
    }
    restored == wanted
}

/// A rollback must restore a revision that was deployed successfully.
pub(super) fn invariant_stack_rollback_restores_a_completed_revision(stack: &StackContent) -> Verdict {
    let Some(newest) = stack.revisions.last().filter(|it| it.origin() == StackOrigin::Rollback) else { return Ok(()) };
    match stack.revisions.iter().find(|revision| revision.number == newest.restores) {
        Some(target) if target.state() != StackState::Completed || !restores_specs(newest, target) => {
            let details =
                format!("revision {} restores {}, which is {:?}", newest.number, target.number, target.state());
            violated("stack_rollback_restores_a_completed_revision", details)
        }
        _ => Ok(()),
    }
}

/// A failed deploy must be rolled back, unless rollbacks are disabled or impossible. If the
/// rollback itself fails, the message must say so. A deploy that only stalls is not rolled back.
pub(super) fn invariant_failed_deploy_is_rolled_back(stack: &StackContent) -> Verdict {
    let failed = stack.revisions.last().filter(|newest| newest.state() == StackState::Failed);
    let failed = failed.filter(|_| stack.rollout.rolls_back && stack.rollback_target().is_some());
    let excuses = ["the rollback has failed", "has made no progress"];
    match failed.filter(|failed| !excuses.iter().any(|excuse| failed.message().contains(excuse))) {
        Some(failed) => violated("failed_deploy_is_rolled_back", format!("{}: {}", failed.number, failed.message())),
        None => Ok(()),
    }
}

/// A new service must not start before the services in its `depends_on`.
fn invariant_service_gets_no_task_before_its_dependencies(state: &State) -> Verdict {
    match services(state).find(|it| state.is_held_by_stack(it) && state.tasks_of(it.id).next().is_some()) {
        Some(service) => violated("service_gets_no_task_before_its_dependencies", service.spec.name.to_string()),
        None => Ok(()),
    }
}

/// Once the stack object is deleted, all its names, ports and networks must be free, because `stack
/// rm` returns at that moment.
fn invariant_removed_stack_leaves_nothing(state: &State) -> Verdict {
    let objects = ObjectKind::ALL.into_iter().flat_map(|kind| state.objects(kind));
    let objects =
        objects.filter(|object| stack_of(&object.spec.labels).is_some()).map(|object| object.spec.name.as_str());
    let left: Vec<&str> = services(state).map(|service| service.spec.name.as_str()).chain(objects).collect();
    if left.is_empty() { Ok(()) } else { violated("removed_stack_leaves_nothing", format!("{left:?} remain")) }
}

/// Checks the changes that the stack loop has planned from this state.
pub(crate) fn check_stack_step(state: &State, changes: &[Change], seen: &mut Scenarios) -> Verdict {
    let (Some((_, stack)), [.., Change::ChangeStack { change, .. }]) = (state.stack(STACK), changes) else {
        return Ok(());
    };
    if change.outcome.as_ref().is_some_and(|outcome| outcome.state() == StackState::Completed) {
        seen.count("stack deploys completed");
        return invariant_deploy_completes_only_when_its_services_run(state, stack);
    }
    let Some(rollout) = change.rollout.as_ref().filter(|_| change.added.is_empty()) else { return Ok(()) };
    for released in stack.rollout.waiting.iter().filter(|waiting| !rollout.waiting.contains(waiting)) {
        seen.count("dependencies met");
        invariant_service_is_released_only_when_its_dependencies_run(state, released)?;
    }
    for released in stack.rollout.deferred.iter().filter(|waiting| !rollout.deferred.contains(waiting)) {
        seen.count("changes after their dependencies");
        invariant_service_is_released_only_when_its_dependencies_run(state, released)?;
    }
    Ok(())
}

/// Returns two numbers: the slots that run the current spec, and the desired replicas.
fn running_slots(state: &State, service: &Service) -> (usize, usize) {
    let runs =
        |task: &&Task| task.is_live() && task.status.state == TaskState::Running && is_current(state, service, task);
    let replicas = if let Mode::Replicated { replicas } = service.spec.mode { replicas } else { 0 };
    let running = state.slots(service.id).filter(|(_, tasks)| tasks.iter().any(runs)).count();
    (running, usize::try_from(replicas).unwrap_or(usize::MAX))
}

/// A deploy may be marked completed only if every changed service is running, because `stack
/// deploy` then exits with code 0.
fn invariant_deploy_completes_only_when_its_services_run(state: &State, stack: &StackContent) -> Verdict {
    for service in live_services(state).filter(|service| stack.rollout.watched.contains(&service.id.to_bytes())) {
        let (running, replicas) = running_slots(state, service);
        if running < replicas {
            let details = format!("{} runs {running} of {replicas} tasks", service.spec.name);
            return violated("deploy_completes_only_when_its_services_run", details);
        }
    }
    Ok(())
}

/// A service may start only when its dependencies are ready. With `service_started`, one task of
/// the dependency must run. With `service_healthy`, all its tasks must run.
fn invariant_service_is_released_only_when_its_dependencies_run(
    state: &State,
    waiting: &pb::WaitingService,
) -> Verdict {
    for dependency in &waiting.dependencies {
        let Some(other) = state.service_by_name(&dependency.service) else { continue };
        let (running, replicas) = running_slots(state, other);
        if running < if dependency.condition() == DependencyCondition::Started { 1 } else { replicas } {
            let details = format!("{running} tasks run for {dependency:?}");
            return violated("service_is_released_only_when_its_dependencies_run", details);
        }
    }
    Ok(())
}

/// A deploy or a removal must finish even after a leader change. It may stay blocked only if an
/// operator must act: a task cannot be scheduled, an update is paused, or the last tasks are on
/// lost nodes.
pub(super) fn invariant_deploy_and_removal_end(state: &State) -> Verdict {
    let Some((_, stack)) = state.stack(STACK) else { return Ok(()) };
    let is_blocked = |service: &Service| {
        is_paused(service) || state.tasks_of(service.id).any(|task| task.status.state == TaskState::Pending)
    };
    let is_deploying = stack.state() == Some(StackState::Deploying) && !live_services(state).any(is_blocked);
    if is_deploying || (stack.rollout.removing && services(state).next().is_none()) {
        let statuses: Vec<_> = services(state).map(|it| (it.spec.name.as_str(), &it.update_status)).collect();
        return violated("deploy_and_removal_end", format!("{:?}: {statuses:?}", stack.rollout));
    }
    Ok(())
}

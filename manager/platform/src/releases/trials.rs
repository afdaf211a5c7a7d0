//! The releases that requests can judge, and what the findings on them mean for updates and deploys.
//!
//! The findings exist only in the leader's memory, and a new leader judges again by the stored baseline
//! (`state/src/store/releases.rs`). A failed release is stored as the failure of an update or of a stack's revision.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use easy_ext::ext;
use skep_manager_swarm::updates::{ReleaseGate, TrialStage, fallback_spec, is_unfinished, spec_in_force};
use skep_proto::model::stack::{StackContent, stack_of};
use skep_proto::model::{
    FailureAction, Moment, Service, ServiceId, ServiceSpec, SpecOutcome, Task, TaskSpec, UpdateState,
};
use skep_proto::pb::{HttpRoute, RouteTls, StackState};

use skep_manager_state::store::{Release, State, is_ready};

/// The clocks of a node and of the leader may differ by this time.
const CLOCK_MARGIN: Duration = Duration::from_secs(1);

/// An unfinished release with routes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Trial {
    pub(crate) release: Release,
    pub(crate) stage: TrialStage,
}

/// What a release waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrialWait {
    /// The answers of the old version.
    Baseline,
    /// The answers to the probes of the new version.
    Probe,
    /// The end of the old tasks behind a proxy.
    OldTasks,
    /// A ready task for a route that had an answer.
    Task,
    /// The first reading of the logs since the old tasks have ended.
    Logs,
    /// A few requests that are certain to meet the new version.
    Visitors,
    /// Further requests, after some have failed.
    Failures,
    /// The end of a request that is slow so far.
    SlowRequest,
}

/// What requests have shown about a release.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// The release may leave this stage.
    Passed(TrialStage),
    /// Nothing is decided yet.
    Waiting(TrialWait),
    /// The text names the requests that have failed.
    Failed(String),
}

/// The findings on the current trials.
pub type Findings = BTreeMap<Release, Finding>;

fn gate_of(trial: Option<Trial>, findings: &Findings, ignores_failures: bool) -> ReleaseGate {
    let Some(trial) = trial.filter(|_| !ignores_failures) else { return ReleaseGate::Open };
    match findings.get(&trial.release) {
        Some(Finding::Passed(stage)) if *stage >= trial.stage => ReleaseGate::Open,
        Some(Finding::Failed(why)) => ReleaseGate::Failed(format!("its routes do not work: {why}")),
        _ => ReleaseGate::Held(trial.stage),
    }
}

/// Returns whether the tasks of two specs answer requests in the same way.
fn is_same_program(one: &TaskSpec, other: &TaskSpec) -> bool {
    (&one.container, &one.networks, one.limits, one.force_update)
        == (&other.container, &other.networks, other.limits, other.force_update)
}

/// Returns whether a task has another program than the current spec.
pub fn runs_earlier_program(service: &Service, task: &Task) -> bool {
    task.spec_version != service.spec_version
        && service.revision_of(task).is_some_and(|revision| !is_same_program(&revision.task, &service.spec.task))
}

/// Returns the number of a program: the oldest spec version with it that the service still keeps.
pub fn program_number(service: &Service, program: &TaskSpec) -> u64 {
    let oldest = service.revisions.iter().find(|(_, revision)| is_same_program(&revision.task, program));
    oldest.map_or(service.spec_version, |(version, _)| *version)
}

/// Returns the spec version with which the current release began. Scaling does not change it.
pub fn release_version(service: &Service) -> u64 {
    let same = service.history.past.iter().rev().take_while(|record| {
        record.outcome == SpecOutcome::Unfinished
            && (&record.spec.task, &record.spec.routes) == (&service.spec.task, &service.spec.routes)
    });
    same.last().map_or(service.spec_version, |record| record.spec_version)
}

/// The releases that requests judge.
#[ext(Trials)]
pub(crate) impl State {
    /// Returns the routes of all services, and the earlier routes whose certificates an update still needs.
    fn routes_in_use(&self) -> impl Iterator<Item = (&Service, &HttpRoute)> {
        let earlier = self.routed_services().filter_map(|service| Some((service, fallback_spec(service)?.1)));
        let earlier = earlier.flat_map(|(service, spec)| spec.routes.iter().map(move |route| (service, route)));
        let is_dropped = |(service, old): &(&Service, &HttpRoute)| {
            let has_tls = |new: &&HttpRoute| new.tls() != RouteTls::Off;
            let kept = || service.spec.routes.iter().filter(has_tls).flat_map(HttpRoute::hosts);
            old.hosts().any(|host| !kept().any(|other| other == host))
        };
        earlier.filter(is_dropped).chain(self.routes())
    }

    /// Returns all unfinished releases that have routes. A rollback is not judged.
    fn trials(&self) -> Vec<Trial> {
        let stacks: BTreeSet<String> =
            self.routed_services().filter_map(|it| stack_of(&it.spec.labels)).map(str::to_ascii_lowercase).collect();
        let in_stacks = stacks.iter().flat_map(|name| self.services_of_stack(name)).map(|service| &**service);
        let services = self.routed_services().filter(|it| stack_of(&it.spec.labels).is_none()).chain(in_stacks);
        let of_stacks = stacks.iter().filter_map(|name| self.stack_trial(name));
        services.filter_map(|service| self.service_trial(service)).chain(of_stacks).collect()
    }

    /// Returns whether the update of a service may go on.
    fn service_gate(&self, service: &Service, findings: &Findings) -> ReleaseGate {
        if self.routed.is_empty() || !is_unfinished(service) {
            return ReleaseGate::Open;
        }
        let gate = gate_of(self.service_trial(service), findings, ignores_failures(service));
        // The routes of a stack have answered before its first task stops.
        let awaits_stack = || {
            let trial = stack_of(&service.spec.labels).and_then(|name| self.stack_trial(name));
            trial.is_some_and(|it| {
                matches!(findings.get(&it.release), None | Some(Finding::Waiting(TrialWait::Baseline)))
            })
        };
        if gate == ReleaseGate::Open && awaits_stack() { ReleaseGate::Held(TrialStage::Before) } else { gate }
    }

    /// Returns whether the newest revision of a stack may complete.
    fn stack_gate(&self, name: &str, findings: &Findings) -> ReleaseGate {
        let Some((_, stack)) = self.stack(name) else { return ReleaseGate::Open };
        let mut changed = self.watched(stack).filter(|service| !service.spec.mode.is_job()).peekable();
        let ignores = changed.peek().is_some() && changed.all(ignores_failures);
        let mut trial = self.stack_trial(name);
        // A failed revision completes if its services recover, but only after its routes have answered.
        if let Some(trial) = trial.as_mut().filter(|_| stack.state() == Some(StackState::Failed)) {
            trial.stage = TrialStage::After;
        }
        gate_of(trial, findings, ignores)
    }

    /// Returns whether requests judge an update of a service that has not failed.
    fn is_on_trial(&self, service: &Service) -> bool {
        service.update_status.as_ref().is_none_or(|it| it.failure.is_none()) && self.service_trial(service).is_some()
    }

    /// Returns the times at which a service may have answered with code that was undone or is new, or not at all.
    fn times_of_other_code(&self, service: &Service) -> Vec<Range<Moment>> {
        let mut times = Vec::new();
        let old = &fallback_spec(service).map_or(&service.spec, |(_, spec)| spec).task;
        let tasks = || self.tasks_of(service.id);
        times.extend(tasks().map(|task| task.meta.created_at).min().map(|first| Moment(0)..first));
        let has_old_program = |task: &Task| service.revision_of(task).is_some_and(|it| is_same_program(&it.task, old));
        let old_since = tasks().filter(|task| has_old_program(task)).map(|task| task.meta.created_at).min();
        for task in tasks() {
            // A release can follow the last one at once, so the good versions before that one count too.
            let is_earlier = Some(task.meta.created_at) < old_since && !service.has_failed_version(task.spec_version);
            let end = match task.status.running_since {
                Some(ready_at) if is_earlier || has_old_program(task) => ready_at + CLOCK_MARGIN,
                _ if task.status.state.is_terminal() => task.status.applied_at + CLOCK_MARGIN,
                Some(_) => Moment(u64::MAX),
                None => continue,
            };
            times.push(task.meta.created_at..end);
        }
        times
    }

    /// Returns whether the stack of a service holds back its update.
    fn is_update_deferred(&self, service: &Service) -> bool {
        self.stack_of_service(service).is_some_and(|stack| stack.jobs_before_update_of(service.id).is_some())
    }

    /// Returns the services that the newest revision of a stack changes.
    fn watched<'a>(&'a self, stack: &'a StackContent) -> impl Iterator<Item = &'a Service> {
        let ids = stack.rollout.watched.iter().filter_map(|id| ServiceId::from_bytes(id).ok());
        ids.filter_map(|id| self.service(id)).map(|service| &**service).filter(|service| !service.removing)
    }
}

#[ext(PrivateTrials)]
impl State {
    fn stack_has_routes(&self, name: &str) -> bool {
        self.services_of_stack(name).any(|service| self.routed.contains(&service.id))
    }

    fn service_trial(&self, service: &Service) -> Option<Trial> {
        let spec = &service.spec;
        if !is_unfinished(service) || service.rollback().is_some() || self.is_held_by_stack(service) {
            return None;
        }
        let name = stack_of(&spec.labels);
        let deploying = self.stack_of_service(service).filter(|it| it.state() == Some(StackState::Deploying));
        let is_same =
            |(_, old): (u64, &ServiceSpec)| is_same_program(&old.task, &spec.task) && old.routes == spec.routes;
        // During a deploy, the trial of the stack judges its services without routes.
        let is_judged =
            !spec.routes.is_empty() || (deploying.is_none() && name.is_some_and(|it| self.stack_has_routes(it)));
        if !is_judged
            || deploying.is_some_and(|it| it.rollout.is_unjudged)
            || self.is_update_deferred(service)
            || fallback_spec(service).is_some_and(is_same)
        {
            return None;
        }
        let ready = || self.tasks_of(service.id).filter(|task| is_ready(task));
        let has_tasks = |is_earlier| ready().any(|task| runs_earlier_program(service, task) == is_earlier);
        let stage = match (has_tasks(true), has_tasks(false)) {
            (_, false) => TrialStage::Before,
            (true, true) => TrialStage::Beside,
            (false, true) => TrialStage::After,
        };
        let release = Release::Service { id: service.id, spec_version: release_version(service) };
        Some(Trial { release, stage })
    }

    fn stack_trial(&self, name: &str) -> Option<Trial> {
        let is_judged =
            |it: &StackContent| it.is_open() && !it.is_rollback() && !it.rollout.is_unjudged && !it.rollout.removing;
        let (object, stack) = self.stack(name).filter(|(_, it)| is_judged(it) && self.stack_has_routes(name))?;
        let revision = stack.revisions.last()?;
        let is_over = if revision.state() == StackState::Deploying {
            let waits = !stack.rollout.waiting.is_empty() || !stack.rollout.deferred.is_empty();
            !waits && self.watched(stack).all(|service| self.runs_only_newest(service))
        } else {
            self.watched(stack).all(|service| self.runs_only_newest(service) || self.is_stuck(service))
        };
        let stage = if is_over { TrialStage::After } else { TrialStage::Before };
        Some(Trial { release: Release::Stack { name: object.spec.name.clone(), revision: revision.number }, stage })
    }

    /// Returns whether an unfinished update has stopped, or waits for a node or for another service.
    fn is_stuck(&self, service: &Service) -> bool {
        service.update_status.as_ref().is_some_and(|it| it.failure.is_some() || it.state == UpdateState::Paused)
            || self.is_held_by_stack(service)
            || self.tasks_of(service.id).any(|task| task.is_live() && task.node.is_none())
    }

    /// Returns whether a service serves as it will after its update. Its monitor time may still last.
    fn runs_only_newest(&self, service: &Service) -> bool {
        let mut live = self.tasks_of(service.id).filter(|task| task.is_live()).peekable();
        if service.spec.mode.is_job() {
            return service.spec.job.schedule.is_some() || live.all(|task| task.status.state.is_terminal());
        }
        let is_newest = |task: &Task| is_ready(task) && service.revision_of(task) == Some(service.current());
        !is_unfinished(service) || (spec_in_force(service).is_none() && live.peek().is_some() && live.all(is_newest))
    }
}

fn ignores_failures(service: &Service) -> bool {
    service.spec.update.failure_action == FailureAction::Continue
}

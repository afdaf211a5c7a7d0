//! Decides when a stack sleeps, and plans the steps that stop and wake it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_manager_swarm::fit::NodeFit;
use skep_proto::model::network::overlays;
use skep_proto::model::settings::TimeSetting;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Moment, ObjectKind, RunState, Seed, Service, UpdateState};
use skep_proto::pb::{self, BackupJobKind, DependencyCondition};

use crate::sleep::SleepRules;
use crate::sleep::sleep_time;
use crate::stack::draft::StackDraft;
use crate::stack::order::{changing_dependencies, edges_of};
use crate::stack::progress::stored_progress;
use skep_manager_state::store::{Change, State};
use skep_manager_swarm::data::stop_task;

/// The interval at which a stop looks for the end of a snapshot.
const SNAPSHOT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The next step of one stack.
#[derive(Debug, PartialEq)]
pub(in crate::stack) enum SleepStep {
    Nothing,
    /// The leader must ask the edges, and plan again at this time.
    Due(Moment),
    /// The changes of one transaction.
    Propose(Vec<Change>),
}

/// The times since which stacks are idle. All names are in lower case.
#[derive(Debug, Default)]
pub(in crate::stack) struct SleepClock {
    idle_since: BTreeMap<String, Moment>,
    /// The time of a question that the edges have just answered. Only such an answer starts a sleep.
    pub(in crate::stack) asked_at: Option<Moment>,
}

impl SleepClock {
    /// Returns the stacks that are asleep or have the label, and forgets all others.
    pub(super) fn stacks(&mut self, state: &State) -> BTreeSet<String> {
        let labelled = state.routed_services().filter(|it| it.spec.settings().sleep() != TimeSetting::Absent);
        let labelled = labelled.map(|it| &it.spec.labels);
        let objects = state.objects(ObjectKind::Stack).map(|object| object.spec.name.as_str());
        let asleep = objects.filter(|name| state.stack(name).is_some_and(|(_, it)| !it.rollout.asleep.is_empty()));
        let names: BTreeSet<String> =
            labelled.filter_map(stack_of).chain(asleep).map(str::to_ascii_lowercase).collect();
        self.idle_since.retain(|name, _| names.contains(name));
        names
    }

    /// Notes the end of a request.
    pub(in crate::stack) fn visit(&mut self, name: &str, at: Moment) {
        if let Some(since) = self.idle_since.get_mut(name) {
            *since = at.max(*since);
        }
    }

    /// Starts all idle times again.
    pub(super) fn restart(&mut self) {
        self.idle_since.clear();
    }

    /// Returns the next step of a stack. `is_used` says that a request or a command needs it.
    pub(in crate::stack) fn step(
        &mut self,
        state: &State,
        (name, is_used): (&str, bool),
        now: Moment,
        seed: Seed,
    ) -> SleepStep {
        // A new object must have the spelling of the labels.
        let written = state.services_of_stack(name).find_map(|service| stack_of(&service.spec.labels));
        let draft = StackDraft::new(state, written.unwrap_or(name), seed);
        let rollout = state.stack(name).map(|(_, stack)| stack.rollout.clone()).unwrap_or_default();
        let time = sleep_time(draft.live.values().map(|service| &service.spec));
        let Some(time) = time.filter(|_| !is_used && draft.may_sleep()) else {
            self.idle_since.remove(name);
            return draft.wake(rollout);
        };
        let due = *self.idle_since.entry(name.to_owned()).or_insert(now) + time;
        let is_idle = self.asked_at.is_some_and(|at| at >= due);
        let is_closing = draft.live.values().any(|service| state.is_asleep(service) && has_tasks(state, service));
        match self.asked_at {
            _ if is_idle => draft.stop_next(rollout, now),
            _ if rollout.asleep.is_empty() => SleepStep::Due(due),
            _ if !is_closing => draft.stop_next(rollout, now),
            // A request may have reached a task before the routes were closed.
            None => SleepStep::Due(now),
            Some(_) => draft.wake(rollout),
        }
    }
}

/// Returns whether a service has tasks that are not told to stop.
fn has_tasks(state: &State, service: &Service) -> bool {
    state.tasks_of(service.id).any(|task| task.desired.is_live())
}

impl<'a> StackDraft<'a> {
    /// Returns whether the stack has no work and no problem, and could start again.
    fn may_sleep(&self) -> bool {
        let state = self.state;
        let is_at_rest = |service: &Service| match &service.job_status {
            Some(job) => job.runs.iter().all(|run| run.state != RunState::Running),
            None if state.is_stranded(service) => false,
            None if state.is_asleep(service) => {
                service.update_status.as_ref().is_some_and(|status| status.state == UpdateState::Completed)
            }
            None => stored_progress(state, service).converged,
        };
        let has_guest = |service: &Service| {
            overlays(&service.spec.task.networks).any(|id| state.networks().containers(id).next().is_some())
        };
        let is_changing = state
            .stack(self.name)
            .is_some_and(|(_, it)| it.is_open() || it.rollout.removing || !it.rollout.waiting.is_empty());
        !is_changing
            && self.live.values().all(|service| {
                state.sleep_obstacle(self.name, &service.spec).is_none() && !has_guest(service) && is_at_rest(service)
            })
    }

    /// Returns the services that are no jobs, each with those that must run before it.
    fn start_order(&self) -> Vec<(&'a Service, Vec<pb::Dependency>)> {
        let edges = edges_of(self.newest().map(|it| &it.dependencies[..]).unwrap_or_default());
        let services = || self.live.values().copied().filter(|service| !service.spec.mode.is_job());
        let names: BTreeSet<String> = services().map(|service| service.spec.name.to_string()).collect();
        let mut order: Vec<_> =
            services().map(|it| (it, changing_dependencies(&edges, it.spec.name.as_str(), &names))).collect();
        // Without `depends_on`, the first request must not meet a server whose database is still starting.
        let others = order.iter().filter(|(it, own)| own.is_empty() && it.spec.routes.is_empty());
        let implied = others.map(|(it, _)| pb::Dependency {
            service: it.spec.name.to_string(),
            condition: DependencyCondition::Healthy.into(),
            optional: true,
        });
        let implied: Vec<_> = implied.collect();
        for (_, own) in order.iter_mut().filter(|(it, own)| own.is_empty() && !it.spec.routes.is_empty()) {
            own.clone_from(&implied);
        }
        order
    }

    /// Stops the services that no running service needs. The first step only lists them, which closes the routes.
    fn stop_next(mut self, mut rollout: pb::StackRollout, now: Moment) -> SleepStep {
        let state = self.state;
        let order = self.start_order();
        let is_stopping = |service: &Service| state.is_asleep(service) && !has_tasks(state, service);
        let has_stopped =
            |service: &Service| !has_tasks(state, service) && stored_progress(state, service).leftover == 0;
        let running = order.iter().filter(|(service, _)| !has_stopped(service));
        let needed: BTreeSet<&str> = running.flat_map(|(_, own)| own).map(|it| it.service.as_str()).collect();
        let is_next = |service: &&Service| !is_stopping(service) && !needed.contains(service.spec.name.as_str());
        let next: Vec<&Service> = order.iter().map(|(service, _)| *service).filter(is_next).collect();
        if next.is_empty() {
            return SleepStep::Nothing;
        }
        // A stop would break the pause or the command of a snapshot.
        let snapshots = state.backup_jobs().filter(|job| job.kind() == BackupJobKind::Snapshot && !job.has_ended());
        if snapshots.flat_map(|job| &job.volumes).any(|it| next.iter().any(|own| own.spec.name.as_str() == it.service))
        {
            return SleepStep::Due(now + SNAPSHOT_CHECK_INTERVAL);
        }
        let is_closed = !rollout.asleep.is_empty();
        rollout.asleep.extend(next.iter().filter(|it| !state.is_asleep(it)).map(|service| service.id.to_bytes()));
        // The tasks stop in a transaction of this loop, so a wake never takes a stopping one for a running dependency.
        let tasks = next.iter().flat_map(|it| state.tasks_of(it.id)).filter(|task| is_closed && task.desired.is_live());
        SleepStep::Propose(tasks.map(stop_task).chain([self.rollout_change(rollout)]).collect())
    }

    /// Lets each service that is asleep start after its dependencies.
    fn wake(mut self, mut rollout: pb::StackRollout) -> SleepStep {
        let asleep = std::mem::take(&mut rollout.asleep);
        if asleep.is_empty() {
            return SleepStep::Nothing;
        }
        let order = self.start_order().into_iter();
        let waiting = order.map(|(it, dependencies)| pb::WaitingService { id: it.id.to_bytes(), dependencies });
        rollout.waiting.extend(waiting.filter(|it| asleep.contains(&it.id) && !it.dependencies.is_empty()));
        SleepStep::Propose(vec![self.rollout_change(rollout)])
    }

    fn rollout_change(&mut self, rollout: pb::StackRollout) -> Change {
        self.object_change(pb::StackChange { name: self.name.to_owned(), rollout: Some(rollout), ..Default::default() })
    }
}

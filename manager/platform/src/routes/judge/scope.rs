//! Says which services, routes and tasks a release concerns.

use std::collections::BTreeSet;
use std::ops::Range;

use skep_proto::model::stack::stack_of;
use skep_proto::model::{
    DesiredState, Mode, Moment, NodeId, NodeState, Service, ServiceId, Task, TaskState, UpdateState,
};
use skep_proto::pb::{self, StackState};

use crate::releases::Trials;
use crate::releases::{dependents, runs_earlier_program, shares_source};
use crate::routes::probes::{EARLIER_LIMIT, NEWEST_LIMIT, ProbedRoute, ready_tasks};
use crate::routes::versions::route_for;
use skep_manager_state::store::{Release, State};
use skep_manager_swarm::updates::spec_in_force;

/// The code that a request meets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Old,
    New,
}

/// The services that a release concerns.
pub(super) struct ReleaseScope<'a> {
    state: &'a State,
    /// The service of the release. A release of a stack has none.
    pub(super) own: Option<&'a Service>,
    /// The other services of the stack, without its jobs.
    others: Vec<&'a Service>,
    /// The services that the release changes, also jobs.
    changed: Vec<&'a Service>,
    /// Whether `skep stack deploy` has begun the release.
    pub(super) is_from_command: bool,
    /// Whether a failure of their routes would be the fault of this release.
    answers_for_others: bool,
    /// Whether the release is a revision of a stack that has already failed or completed.
    pub(super) is_at_rest: bool,
}

fn is_completed(service: &Service) -> bool {
    service.update_status.as_ref().is_some_and(|status| status.state == UpdateState::Completed)
}

/// Returns whether an update or its rollback goes on.
fn is_under_way(service: &Service) -> bool {
    service.update_status.as_ref().is_none_or(|it| it.state == UpdateState::Updating && it.failure.is_none())
}

impl<'a> ReleaseScope<'a> {
    pub(super) fn new(state: &'a State, release: &Release) -> Self {
        let (own, stack) = match release {
            Release::Stack { name, .. } => (None, Some(name.as_str())),
            Release::Service { id, .. } => {
                let own = state.service(*id).map(|service| &**service);
                (own, own.and_then(|service| stack_of(&service.spec.labels)))
            }
        };
        let members = stack.into_iter().flat_map(|name| state.services_of_stack(name)).map(|service| &**service);
        let is_other = |it: &&Service| !it.removing && !it.spec.mode.is_job() && own.is_none_or(|own| own.id != it.id);
        let others = members.filter(is_other).collect();
        let is_followed = stack.is_some_and(|name| state.follower(name).is_some() || state.preview(name).is_some());
        let stack = stack.and_then(|name| state.stack(name));
        let is_deploying = stack.is_some_and(|(_, stack)| stack.state() == Some(StackState::Deploying));
        let is_at_rest = own.is_none() && stack.is_some() && !is_deploying;
        let watched = || stack.into_iter().flat_map(|(_, stack)| state.watched(stack)).collect();
        let changed = own.map_or_else(watched, |own| vec![own]);
        let is_from_command = is_deploying && !is_followed;
        Self {
            state,
            own,
            answers_for_others: own.is_none() || !is_deploying,
            others,
            changed,
            is_from_command,
            is_at_rest,
        }
    }

    fn judged(&self) -> impl Iterator<Item = &'a Service> {
        self.own.into_iter().chain(self.others.iter().copied().filter(|_| self.answers_for_others))
    }

    /// Returns the routes as they were before the change, if their tasks still run and they stay judged.
    pub(super) fn earlier_routes(&self) -> Vec<ProbedRoute<'a>> {
        let mut routes = Vec::new();
        for service in self.judged().filter(|service| is_completed(service) || !service.is_new()) {
            let good = service.last_good_version().filter(|_| !is_completed(service));
            let spec = good.and_then(|version| service.past_spec(version)).unwrap_or(&service.spec);
            let has_spec =
                |task: &Task| service.revision_of(task).is_some_and(|it| it.task.container == spec.task.container);
            let is_judged = |old: &ProbedRoute<'_>| {
                !service.spec.routes.iter().find(|new| new.key() == old.route.key()).unwrap_or(old.route).is_unjudged
            };
            routes.extend(
                ProbedRoute::all(self.state, (service, spec), &has_spec, EARLIER_LIMIT).into_iter().filter(is_judged),
            );
        }
        routes
    }

    /// Returns the services with a route that is judged.
    pub(super) fn routed_services(&self) -> impl Iterator<Item = &'a Service> {
        self.judged().filter(|service| service.spec.routes.iter().any(|route| !route.is_unjudged))
    }

    /// Returns the routes that have a task of their newest spec. Outside a deploy, the earlier routes of other
    /// services may serve instead.
    pub(super) fn judged_routes(&self) -> Vec<ProbedRoute<'a>> {
        let may_be_earlier = |id: ServiceId| self.own.map_or(self.is_at_rest, |own| own.id != id);
        let mut routes = Vec::new();
        for service in self.routed_services().filter(|it| !may_be_earlier(it.id) || spec_in_force(it).is_none()) {
            let is_new = |task: &Task| !runs_earlier_program(service, task);
            routes.extend(ProbedRoute::all(self.state, (service, &service.spec), &is_new, NEWEST_LIMIT));
        }
        routes.retain(|it| !it.route.is_unjudged);
        let mut earlier = self.earlier_routes();
        earlier.retain(|old| may_be_earlier(old.service) && routes.iter().all(|new| new.service != old.service));
        routes.extend(earlier);
        routes
    }

    /// Returns the ids of the ready tasks that run the newest program of a service.
    pub(super) fn new_tasks(&self, service: &'a Service) -> impl Iterator<Item = String> {
        let tasks = ready_tasks(self.state, service.id).map(|(_, task)| task);
        tasks.filter(move |task| !runs_earlier_program(service, task)).map(|task| task.id.to_string())
    }

    /// Returns whether the release must wait until a service without a ready task has one.
    pub(super) fn awaits_task_of(&self, service: &Service, is_late: bool) -> bool {
        let mut tasks = self.state.tasks_of(service.id);
        let is_starting = tasks.any(|task| task.desired.is_live() && task.status.state < TaskState::Running);
        let gets_task = is_under_way(service) || (is_starting && !is_completed(service));
        match self.own {
            Some(own) => own.id != service.id && gets_task && !is_late,
            None => self.is_at_rest && service.spec.mode != Mode::Replicated { replicas: 0 },
        }
    }

    /// Returns the last task of an unchanged service that has failed since this update began.
    pub(super) fn crash_of(&self, service: &Service) -> Option<&'a Task> {
        let own = self.own.filter(|own| own.id != service.id && is_completed(service))?;
        let began = own.history.changed_at?;
        let failed = self.state.tasks_of(service.id).filter(|task| task.status.state == TaskState::Failed);
        failed.max_by_key(|task| task.status.applied_at).filter(|task| task.status.applied_at >= began)
    }

    /// Returns whether a user has paused a route in the stack of a service. The edge then answers 503 on purpose.
    pub(super) fn has_paused_route(&self, service: &Service) -> bool {
        let stack = stack_of(&service.spec.labels).unwrap_or_default();
        self.state.pauses().any(|pause| pause.stack.eq_ignore_ascii_case(stack))
    }

    /// Returns whether a node starts a task of a service. The store rarely has the state STARTING.
    pub(super) fn is_warming_up(&self, service: &Service) -> bool {
        let mut wanted = self.state.tasks_of(service.id).filter(|task| task.desired == DesiredState::Running);
        wanted.any(|task| task.node.is_some() && task.status.state < TaskState::Running)
    }

    /// Returns whether another service is updated at the same time. Its routes then judge that update first.
    pub(super) fn has_rival(&self, id: ServiceId) -> bool {
        let other = self.own.filter(|own| own.id != id).and_then(|_| self.state.service(id));
        other.is_some_and(|it| self.state.is_on_trial(it))
    }

    /// Returns the judged route that gets a request, with its service.
    pub(super) fn route_of(&self, record: &pb::RequestRecord) -> Option<(&'a Service, &'a pb::HttpRoute)> {
        let place = pb::HttpRoute { host: record.host.clone(), path: record.path.clone(), ..Default::default() };
        let routes = self.judged().filter_map(|service| Some((service, route_for(&service.spec, &place)?)));
        routes.max_by_key(|(_, it)| (it.host == place.host, it.path.len())).filter(|(_, it)| !it.is_unjudged)
    }

    /// Returns a task of each changed service that can affect a route only by accepting connections.
    pub(super) fn possible_backends(&self) -> Vec<(ServiceId, NodeId, &'a Task)> {
        let unrouted = self.changed.iter().filter(|it| it.spec.routes.is_empty() && !it.spec.mode.is_job());
        let first_task = |it: &&Service| ready_tasks(self.state, it.id).min_by_key(|(_, task)| task.meta.created_at);
        unrouted.filter_map(|it| first_task(it).map(|(node, task)| (it.id, node, task))).collect()
    }

    /// Returns the changed services that can affect others. `deaf` are those whose old tasks accept no connection.
    fn causes(&self, deaf: &BTreeSet<ServiceId>) -> impl Iterator<Item = &'a Service> {
        let shares_files = |one: &Service| self.others.iter().any(|it| it.id != one.id && shares_source(one, it));
        let is_cause = move |it: &&Service| match it.spec.mode.is_job() {
            true => it.spec.job.schedule.is_none(),
            false => !deaf.contains(&it.id) || shares_files(it),
        };
        self.changed.iter().copied().filter(is_cause)
    }

    /// Returns the services that the release can affect, or `None` if it may be any.
    pub(super) fn affected(&self, deaf: &BTreeSet<ServiceId>) -> Option<BTreeSet<ServiceId>> {
        let stack = stack_of(&self.changed.first()?.spec.labels);
        if stack.is_some_and(|name| self.state.services_of_stack(name).any(|it| it.removing)) {
            return None;
        }
        Some(dependents(self.causes(deaf).collect(), &self.others))
    }

    /// Returns the code that requests meet now, apart from that of `except`. Returns `None` during the change.
    pub(super) fn side(&self, deaf: &BTreeSet<ServiceId>, except: Option<ServiceId>) -> Option<Side> {
        let mut side = Some(Side::Old);
        for service in self.causes(deaf).filter(|it| Some(it.id) != except && !it.spec.mode.is_job()) {
            if self.state.is_update_deferred(service) {
                continue;
            }
            let mut ready = ready_tasks(self.state, service.id).peekable();
            if ready.peek().is_none() {
                side = None;
            } else if ready.any(|(_, task)| !runs_earlier_program(service, task)) {
                return Some(Side::New);
            }
        }
        side
    }

    /// Returns the times at which requests may have met other code than the old version, such as that of a release
    /// that was rolled back.
    pub(super) fn other_times(&self) -> Vec<Range<Moment>> {
        let services = self.changed.iter().copied().chain(self.routed_services());
        let known = services.filter(|it| !it.spec.mode.is_job() && (is_completed(it) || !it.is_new()));
        known.flat_map(|service| self.state.times_of_other_code(service)).collect()
    }

    /// Returns whether a replaced task still runs, which the route of another service could reach.
    pub(super) fn has_stopping_backend(&self, deaf: &BTreeSet<ServiceId>) -> bool {
        let has_front = |backend: &Service| self.routed_services().any(|it| it.id != backend.id);
        let is_up = |id| self.state.node(id).is_some_and(|node| node.status.state != NodeState::Down);
        let is_stopping = |task: &Task| {
            !task.desired.is_live() && task.status.state == TaskState::Running && task.node.is_some_and(is_up)
        };
        self.causes(deaf).filter(|service| self.state.tasks_of(service.id).any(is_stopping)).any(has_front)
    }

    /// Returns whether another service is starting a new task. A route may fail until that task runs. A service
    /// that has never found a node counts only while `is_early`.
    pub(super) fn has_starting_neighbor(&self, is_early: bool) -> bool {
        let may_start = |service: &Service| is_early || self.state.tasks_of(service.id).any(|task| task.node.is_some());
        let changing = self.others.iter().filter(|service| is_under_way(service) && may_start(service));
        let mut tasks = changing.flat_map(|service| self.state.tasks_of(service.id));
        tasks.any(|task| task.desired.is_live() && task.status.state < TaskState::Running)
    }
}

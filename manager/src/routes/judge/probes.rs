//! Chooses the routes and tasks that a release probes, and says what their answers mean.

use std::time::Duration;

use skep_proto::model::moment::millis;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{
    DesiredState, FailureAction, Mode, NodeId, NodeState, Service, ServiceId, ServiceSpec, Task, TaskState, UpdateState,
};
use skep_proto::pb::{self, ProbeFailure, RouteTls, StackState};

use crate::policy::{runs_earlier_program, spec_in_force};
use crate::routes::table::port_in;
use crate::store::{Release, State, is_ready};

/// A route that is slower before the change counts as broken.
const EARLIER_LIMIT: Duration = Duration::from_secs(3);

/// The limit for a new task, whose caches are empty.
const NEWEST_LIMIT: Duration = Duration::from_secs(10);

/// A route of one spec, with the tasks that can answer for it.
pub(super) struct ProbedRoute<'a> {
    pub(super) service: ServiceId,
    pub(super) route: &'a pb::HttpRoute,
    spec: &'a ServiceSpec,
    tasks: Vec<(NodeId, &'a Task)>,
    limit: Duration,
}

impl ProbedRoute<'_> {
    /// Returns whether the same spec has another route with this host and path.
    pub(super) fn is_added_to(&self, other: &pb::HttpRoute) -> bool {
        self.route.key() != other.key() && self.spec.routes.iter().any(|route| route.key() == other.key())
    }

    /// Returns a probe and its node. Each turn takes the next task.
    pub(super) fn probe(&self, turn: usize) -> (NodeId, pb::TaskProbe) {
        let (node, task) = self.tasks[turn % self.tasks.len()];
        let route = self.route;
        let probe = pb::TaskProbe {
            task: task.id.to_string(),
            port: Some(port_in(self.spec, route)),
            host: route.host.replace('*', "skep-probe"),
            path: if route.strip_path || route.path.is_empty() { "/".to_owned() } else { route.path.clone() },
            is_https: route.tls() != RouteTls::Off,
            limit_ms: millis(self.limit),
        };
        (node, probe)
    }
}

/// The services that a release concerns.
pub(super) struct ReleaseScope<'a> {
    state: &'a State,
    /// The service of the release. A release of a stack has none.
    pub(super) own: Option<&'a Service>,
    /// The other services of the stack, without its jobs.
    others: Vec<&'a Service>,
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

/// Returns whether the last change of a service has stopped it, or has changed a route whose failures it ignores.
fn may_break_routes(service: &Service) -> bool {
    let (Some(old), new) = (&service.previous_spec, &service.spec) else { return false };
    let is_stopped = |spec: &ServiceSpec| spec.mode == Mode::Replicated { replicas: 0 };
    let ignores_failures = new.update.failure_action == FailureAction::Continue && !new.routes.is_empty();
    (is_stopped(new) && !is_stopped(old)) || (ignores_failures && (&old.task, &old.routes) != (&new.task, &new.routes))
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
        let mut others: Vec<&Service> = Vec::new();
        for service in stack.into_iter().flat_map(|name| state.services_of_stack(name)) {
            if !service.removing && !service.spec.mode.is_job() && own.is_none_or(|own| own.id != service.id) {
                others.push(service);
            }
        }
        let stack = stack.and_then(|name| state.stack(name));
        let is_deploying = stack.is_some_and(|(_, stack)| stack.state() == Some(StackState::Deploying));
        let is_to_blame = |own: &Service| {
            let mut later = others.iter().filter(|other| other.history.changed_at > own.history.changed_at);
            !is_deploying && !later.any(|other| may_break_routes(other))
        };
        let is_at_rest = own.is_none() && stack.is_some() && !is_deploying;
        Self { state, own, answers_for_others: own.is_none_or(is_to_blame), others, is_at_rest }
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
            routes.extend(self.routes_of((service, spec), &has_spec, EARLIER_LIMIT).into_iter().filter(is_judged));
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
            routes.extend(self.routes_of((service, &service.spec), &is_new, NEWEST_LIMIT));
        }
        routes.retain(|it| !it.route.is_unjudged);
        let mut earlier = self.earlier_routes();
        earlier.retain(|old| may_be_earlier(old.service) && routes.iter().all(|new| new.service != old.service));
        routes.extend(earlier);
        routes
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

    fn routes_of(
        &self,
        (service, spec): (&Service, &'a ServiceSpec),
        is_wanted: &dyn Fn(&Task) -> bool,
        limit: Duration,
    ) -> Vec<ProbedRoute<'a>> {
        let mut tasks = Vec::new();
        for task in self.state.tasks_of(service.id).filter(|task| is_ready(task) && is_wanted(task)) {
            let node = task.node.and_then(|id| self.state.node(id)).filter(|it| it.status.state != NodeState::Down);
            tasks.extend(node.map(|node| (node.id, task)));
        }
        let routes = spec.routes.iter().filter(|_| !tasks.is_empty());
        routes.map(|route| ProbedRoute { service: service.id, route, spec, tasks: tasks.clone(), limit }).collect()
    }

    /// Returns the names of the services whose access logs judge the release.
    pub(super) fn logged_services(&self) -> Vec<String> {
        let is_judged = |it: &&Service| !it.spec.routes.is_empty() && it.spec.routes.iter().all(|it| !it.is_unjudged);
        self.judged()
            .filter(is_judged)
            .filter(|it| !self.has_rival(it.id))
            .map(|service| service.spec.name.to_string())
            .collect()
    }

    /// Returns whether a replaced task still runs, which the route of another service could reach.
    pub(super) fn has_stopping_backend(&self) -> bool {
        let has_front = |backend: &Service| self.judged().any(|it| it.id != backend.id && !it.spec.routes.is_empty());
        let is_stopping = |task: &Task| !task.desired.is_live() && task.status.state == TaskState::Running;
        self.judged().filter(|service| self.state.tasks_of(service.id).any(is_stopping)).any(has_front)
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

/// Returns whether a visitor would get the page. Programs answer a wrong host or protocol with 400 or 421.
pub(super) fn is_answer(result: pb::ProbeResult) -> bool {
    result.failure() == ProbeFailure::None && !matches!(result.status, 400 | 421 | 500..)
}

/// Returns whether the port or the protocol of a route is wrong.
pub(super) fn is_misdirected(result: pb::ProbeResult) -> bool {
    matches!(result.failure(), ProbeFailure::Unreachable | ProbeFailure::Broken)
}

/// Explains why a route has failed.
pub(super) fn explain(route: &pb::HttpRoute, last: pb::ProbeResult, probes: usize) -> String {
    let request = format!("GET {}{}", route.host, if route.path.is_empty() { "/" } else { route.path.as_str() });
    let port = if route.port == 0 { "its port".to_owned() } else { format!("port {}", route.port) };
    match last.failure() {
        ProbeFailure::None => format!("{request} got {} ({probes} probes)", last.status),
        ProbeFailure::Silent => format!("{request} got no response in time ({probes} probes)"),
        ProbeFailure::Unreachable if route.https => {
            format!("{request} got no TLS connection on {port} ({probes} probes); check the port and the protocol")
        }
        ProbeFailure::Unreachable => {
            format!("{request} got no connection on {port} ({probes} probes); write the right port as HOST:PORT")
        }
        ProbeFailure::Broken => {
            format!("{request} got no valid response on {port} ({probes} probes); check the protocol of the route")
        }
    }
}

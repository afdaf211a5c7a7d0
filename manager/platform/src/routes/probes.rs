//! Makes the probes of a route, and says what their answers mean.

use std::time::Duration;

use skep_proto::model::moment::millis;
use skep_proto::model::text::shorten;
use skep_proto::model::{NodeId, NodeState, Service, ServiceId, ServiceSpec, Task};
use skep_proto::pb::{self, ProbeFailure, RouteTls};

use crate::routes::table::port_in;
use skep_manager_state::store::{State, is_ready};

/// A route that is slower before the change counts as broken.
pub(super) const EARLIER_LIMIT: Duration = Duration::from_secs(3);

/// The limit for a new task, whose caches are empty.
pub(super) const NEWEST_LIMIT: Duration = Duration::from_secs(10);

/// A message cuts a longer path.
const END_BYTES_MAX: usize = 120;

/// A route of one spec, with the tasks that can answer for it.
pub(super) struct ProbedRoute<'a> {
    pub(super) service: ServiceId,
    pub(super) route: &'a pb::HttpRoute,
    state: &'a State,
    spec: &'a ServiceSpec,
    tasks: Vec<(NodeId, &'a Task)>,
    limit: Duration,
}

/// Returns the ready tasks of a service on nodes that are not down.
pub(super) fn ready_tasks(state: &State, id: ServiceId) -> impl Iterator<Item = (NodeId, &Task)> {
    let is_up = |id: &NodeId| state.node(*id).is_some_and(|node| node.status.state != NodeState::Down);
    state.tasks_of(id).filter(|task| is_ready(task)).filter_map(move |task| Some((task.node.filter(is_up)?, task)))
}

impl<'a> ProbedRoute<'a> {
    /// Returns the routes of a spec, if a wanted task is ready.
    pub(super) fn all(
        state: &'a State,
        (service, spec): (&Service, &'a ServiceSpec),
        is_wanted: &dyn Fn(&Task) -> bool,
        limit: Duration,
    ) -> Vec<Self> {
        let tasks = Vec::from_iter(ready_tasks(state, service.id).filter(|(_, task)| is_wanted(task)));
        let routes = spec.routes.iter().filter(|_| !tasks.is_empty());
        routes.map(|route| Self { service: service.id, route, state, spec, tasks: tasks.clone(), limit }).collect()
    }

    /// Returns whether the same spec has another route with this host and path.
    pub(super) fn is_added_to(&self, other: &pb::HttpRoute) -> bool {
        self.route.key() != other.key() && self.spec.routes.iter().any(|route| route.key() == other.key())
    }

    /// Returns the ids of the tasks, in the order of their turns.
    pub(super) fn task_ids(&self) -> impl Iterator<Item = String> {
        self.tasks.iter().map(|(_, task)| task.id.to_string())
    }

    /// Returns a probe and its node. Each turn takes the next task.
    pub(super) fn probe(&self, turn: usize) -> (NodeId, pb::TaskProbe) {
        let (node, task) = self.tasks[turn % self.tasks.len()];
        let route = self.route;
        let others = self.state.routes().filter(|(_, it)| it.host == route.host && it.path.len() > route.path.len());
        let probe = pb::TaskProbe {
            other_paths: others.map(|(_, it)| it.path.clone()).collect(),
            task: task.id.to_string(),
            port: Some(port_in(self.spec, route)),
            host: route.host.replace('*', "skep-probe"),
            path: if route.strip_path || route.path.is_empty() { "/".to_owned() } else { route.path.clone() },
            route_path: route.path.clone(),
            is_https: route.tls() != RouteTls::Off,
            limit_ms: millis(self.limit),
        };
        (node, probe)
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

/// Returns the request of a route's probe, as a message names it.
fn request_of(route: &pb::HttpRoute) -> String {
    format!("GET {}{}", route.host, if route.path.is_empty() { "/" } else { route.path.as_str() })
}

/// Explains why a route has failed. `end` is the path to which redirects have led.
pub(super) fn explain(route: &pb::HttpRoute, last: pb::ProbeResult, end: &str) -> String {
    let end = shorten(end, END_BYTES_MAX).replace(char::is_control, " ");
    let request = if end.is_empty() { request_of(route) } else { format!("{} led to {end}, which", request_of(route)) };
    let port = if route.port == 0 { "its port".to_owned() } else { format!("port {}", route.port) };
    match last.failure() {
        ProbeFailure::None if last.status == 508 => format!("{request} is redirected in a loop"),
        ProbeFailure::None => format!("{request} got {}", last.status),
        ProbeFailure::Silent => format!("{request} got no response in time"),
        ProbeFailure::Unreachable if route.https => {
            format!("{request} got no TLS connection on {port}; check the port and the protocol")
        }
        ProbeFailure::Unreachable => {
            format!("{request} got no connection on {port}; write the right port as HOST:PORT")
        }
        ProbeFailure::Broken => {
            format!("{request} got no valid response on {port}; check the protocol of the route")
        }
    }
}

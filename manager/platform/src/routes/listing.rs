//! Describes the routes for users, and explains why a route does not work.

use std::collections::BTreeMap;

use skep_proto::model::route::{plain_host, wildcard_of};
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Moment, Node, NodeState, Service};
use skep_proto::pb::{self, RouteState, RouteTls};

use super::table::{RouteOffer, chosen_routes, is_stopped, item_keys, serving_tasks, stand_in};
use super::versions::{has_ready_newest, route_for};
use crate::routes::{EdgeReports, RouteTable};
use skep_manager_state::store::State;
use skep_manager_swarm::updates::{fallback_spec, spec_in_force};

/// The words of a user name no route.
#[derive(Debug, thiserror::Error)]
#[error("find a route for {0}; see `skep route ls`")]
pub struct UnknownRoute(pub(super) String);

/// Returns whether one of the words names the service or its stack.
pub(super) fn names_service(words: &[String], service: &Service) -> bool {
    let names = [Some(service.spec.name.as_str()), stack_of(&service.spec.labels)];
    names.into_iter().flatten().any(|name| words.iter().any(|word| word.eq_ignore_ascii_case(name)))
}

/// Returns the routes that one of the words names, or all routes if there is no word.
pub(super) fn selected<'a>(state: &'a State, words: &[String]) -> Vec<(&'a Service, &'a pb::HttpRoute)> {
    let names_route = |word: &str, route: &pb::HttpRoute| {
        let (host, path) = word.split_at(word.find('/').unwrap_or(word.len()));
        route.hosts().any(|own| own == plain_host(host))
            && (path.is_empty() || path.trim_end_matches('/') == route.path)
    };
    let mut routes: Vec<_> = state.routes().collect();
    routes.retain(|(service, route)| {
        words.is_empty() || names_service(words, service) || words.iter().any(|word| names_route(word, route))
    });
    routes.sort_by_key(|&(_, route)| (&route.host, &route.path));
    routes
}

/// The knowledge of the leader about the routes.
#[derive(Debug)]
pub struct RouteListing<'a> {
    state: &'a State,
    table: &'a RouteTable,
    reports: &'a EdgeReports,
    chosen: BTreeMap<String, RouteOffer<'a>>,
}

/// The state of a route, with its reason.
struct RouteObstacle {
    state: RouteState,
    message: String,
    /// Whether the whole edge of a node does not work.
    has_failed_edge: bool,
}

impl RouteObstacle {
    fn new(state: RouteState, message: String) -> Self {
        Self { state, message, has_failed_edge: false }
    }
}

impl<'a> RouteListing<'a> {
    /// Prepares the listing of this table.
    pub fn new(state: &'a State, table: &'a RouteTable, reports: &'a EdgeReports) -> Self {
        Self { state, table, reports, chosen: chosen_routes(state) }
    }

    /// Describes the routes that the words name.
    pub(super) fn entries(&self, words: &[String], now: Moment) -> Vec<pb::RouteEntry> {
        self.describe(selected(self.state, words), now)
    }

    /// Describes the routes of a service.
    pub fn entries_of(&self, service: &Service, now: Moment) -> Vec<pb::RouteEntry> {
        self.describe(service.spec.routes.iter().map(|route| (service, route)).collect(), now)
    }

    fn describe(&self, routes: Vec<(&Service, &pb::HttpRoute)>, now: Moment) -> Vec<pb::RouteEntry> {
        let settings = self.state.edge_settings();
        let absence = self.absence().unwrap_or_default();
        let entry = |(service, route): (&Service, &pb::HttpRoute)| {
            let warning = || self.hidden_wildcard(route).unwrap_or_else(|| absence.clone());
            let RouteObstacle { state, message, has_failed_edge } =
                self.obstacle(service, route).unwrap_or_else(|| RouteObstacle::new(RouteState::Ready, warning()));
            let hosts = route.hosts().filter(|_| route.tls() != RouteTls::Off);
            pb::RouteEntry {
                route: Some(route.clone()),
                service: service.spec.name.to_string(),
                stack: stack_of(&service.spec.labels).unwrap_or_default().to_owned(),
                url: route.url(&settings),
                state: state.into(),
                message,
                has_failed_edge,
                is_asleep: self.state.is_in_sleeping_stack(service),
                ready_tasks: u32::try_from(self.nodes_of(service).len()).unwrap_or(u32::MAX),
                certificates: hosts.map(|host| self.state.certificate_status(host, now)).collect(),
                ..Default::default()
            }
        };
        routes.into_iter().map(entry).map(|it| super::pause::marked(self.state, it)).collect()
    }

    /// Returns a warning if a route for one path takes its whole host away from a wildcard.
    fn hidden_wildcard(&self, route: &pb::HttpRoute) -> Option<String> {
        let host = &route.host;
        let wildcard =
            wildcard_of(host).filter(|it| self.chosen.contains_key(it) && !self.chosen.contains_key(host))?;
        Some(format!(
            "{wildcard} does not apply to {host}, whose other paths get 404; add a route for {host} without a path"
        ))
    }

    /// Returns a warning if a node that accepts clients gets no changes, although its edge may run.
    fn absence(&self) -> Option<String> {
        let name = &self.table.public.iter().find_map(|id| self.state.away_node(*id))?.description.hostname;
        Some(format!("node {name} keeps its earlier routes until its daemon returns"))
    }

    /// Returns the node of each ready task, unless it is down.
    fn nodes_of(&self, service: &Service) -> Vec<&'a Node> {
        let nodes = serving_tasks(self.state, service).into_iter().map(|(_, node)| node);
        nodes.filter(|node| node.status.state != NodeState::Down).collect()
    }

    /// Returns whether the service has ready tasks, but none of them serves the route as it is written.
    fn is_withheld(&self, service: &Service, route: &pb::HttpRoute) -> bool {
        let Some((_, earlier)) = fallback_spec(service).filter(|(_, spec)| !spec.routes.contains(route)) else {
            return false;
        };
        let waits = match spec_in_force(service) {
            Some(_) => route_for(earlier, route).is_some(),
            None => !has_ready_newest(self.state, service),
        };
        waits && !self.nodes_of(service).is_empty()
    }

    fn obstacle(&self, service: &Service, route: &pb::HttpRoute) -> Option<RouteObstacle> {
        let name = &service.spec.name;
        if let Some(other) = self.chosen.get(&route.key()).filter(|other| other.service.id != service.id) {
            let other = &other.service.spec.name;
            return Some(RouteObstacle::new(
                RouteState::Shadowed,
                format!("service {other} has the same route, and gets its requests"),
            ));
        }
        if is_stopped(service) {
            return Some(RouteObstacle::new(RouteState::Stopped, format!("service {name} is scaled to zero")));
        }
        if let Some(other) = stand_in(self.state, &self.chosen, service, route) {
            let why = format!("service {} gets its requests until a new task of {name} runs", other.spec.name);
            return Some(RouteObstacle::new(RouteState::Pending, why));
        }
        if self.is_withheld(service, route) {
            let why = format!(
                "service {name} serves its earlier routes until its update works; see `skep service ps {name}`"
            );
            return Some(RouteObstacle::new(RouteState::Pending, why));
        }
        let mut needed = vec![service];
        if let Some(auth) = route.auth_service() {
            let Some(other) = self.state.service_by_name(auth.service) else {
                let why = format!("service {} for forward auth does not exist; see `skep service ls`", auth.service);
                return Some(RouteObstacle::new(RouteState::Failed, why));
            };
            needed.push(other);
        }
        self.obstacle_on_nodes(route, &needed).or_else(|| {
            let name = &needed.iter().find(|it| self.nodes_of(it).is_empty() && !self.state.is_asleep(it))?.spec.name;
            Some(RouteObstacle::new(
                RouteState::Pending,
                format!("service {name} has no running task; see `skep service ps {name}`"),
            ))
        })
    }

    /// Returns the worst fault of the nodes that accept clients or run a task of these services.
    fn obstacle_on_nodes(&self, route: &pb::HttpRoute, services: &[&Service]) -> Option<RouteObstacle> {
        let key = route.key();
        let [Some(rules), Some(target)] = item_keys(&key).map(|key| self.table.items.get(&key).map(|it| it.0)) else {
            return Some(RouteObstacle::new(RouteState::Pending, "the leader has not sent the route yet".to_owned()));
        };
        let mut nodes: Vec<&Node> = self.table.public.iter().filter_map(|id| Some(&**self.state.node(*id)?)).collect();
        if nodes.iter().all(|node| node.status.state == NodeState::Down) {
            let why = "no running node accepts clients; see `skep node ls` and `skep swarm update --edge-constraint`";
            return Some(RouteObstacle::new(RouteState::Failed, why.to_owned()));
        }
        nodes.extend(services.iter().flat_map(|service| self.nodes_of(service)));
        let subjects = ["", key.as_str(), route.auth_service().map_or("", |auth| auth.address)];
        let mut pending = None;
        for node in nodes.into_iter().filter(|node| node.status.state == NodeState::Ready) {
            let name = &node.description.hostname;
            let Some(report) = self.reports.get(&node.id).filter(|it| it.generation >= rules.max(target)) else {
                pending.get_or_insert_with(|| format!("node {name} does not have the route yet"));
                continue;
            };
            for fault in report.faults.iter().filter(|fault| subjects.contains(&fault.subject.as_str())) {
                let is_auth = !fault.subject.is_empty() && fault.subject != key;
                let part = if is_auth { format!("forward auth at {} fails: ", fault.subject) } else { String::new() };
                let message = format!("{part}on node {name}, {}", fault.message);
                if !fault.is_temporary {
                    let has_failed_edge = fault.subject.is_empty();
                    return Some(RouteObstacle { state: RouteState::Failed, message, has_failed_edge });
                }
                pending = Some(message);
            }
        }
        pending.map(|message| RouteObstacle::new(RouteState::Pending, message))
    }
}

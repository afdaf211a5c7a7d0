//! Decides which tasks and rules a route has while its service changes.
//!
//! Each task gets requests only for the routes of its own spec, and in their form: with their port, their
//! protocol and their stripped prefix.

use std::collections::BTreeSet;

use skep_proto::model::route::wildcard_of;
use skep_proto::model::{NodeState, Service, ServiceSpec, Task};
use skep_proto::pb::{self, HttpRoute};

use super::table::{earlier_version, port_in, target};
use crate::releases::{program_number, release_version, runs_earlier_program};
use skep_manager_state::store::{State, is_ready};
use skep_manager_swarm::updates::{fallback_spec, spec_in_force};

/// Returns the route of a spec that gets the requests for the host and the path of `place`.
pub(super) fn route_for<'a>(spec: &'a ServiceSpec, place: &HttpRoute) -> Option<&'a HttpRoute> {
    let has_host = spec.routes.iter().any(|route| route.host == place.host);
    let host = if has_host { place.host.clone() } else { wildcard_of(&place.host)? };
    let covers = |route: &&HttpRoute| {
        let rest = place.path.strip_prefix(&route.path);
        route.host == host && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    spec.routes.iter().filter(covers).max_by_key(|route| route.path.len())
}

/// A task that serves under an earlier spec.
#[derive(Clone, Copy)]
struct EarlierTask<'a> {
    task: &'a Task,
    spec_version: u64,
    spec: &'a ServiceSpec,
}

/// The tasks of a service, by the specs under which they serve.
pub(super) struct ServiceVersions<'a> {
    state: &'a State,
    service: &'a Service,
    earlier: Vec<EarlierTask<'a>>,
    /// Only the routes have changed, and visitors still get the earlier ones.
    is_withheld: bool,
    /// Whether a task of the newest spec gets visitors.
    has_newest: bool,
}

/// The rules and the tasks for one host and path.
pub(super) struct VersionedRoute {
    pub(super) rules: HttpRoute,
    /// Further rules for access, which a request must pass too.
    pub(super) earlier_rules: Vec<HttpRoute>,
    pub(super) versions: Vec<pb::RouteVersion>,
    pub(super) targets: Vec<pb::RouteTarget>,
}

impl<'a> ServiceVersions<'a> {
    pub(super) fn new(state: &'a State, service: &'a Service) -> Self {
        let in_force = spec_in_force(service);
        let is_down =
            |task: &Task| task.node.and_then(|id| state.node(id)).is_some_and(|it| it.status.state == NodeState::Down);
        let earlier = state.tasks_of(service.id).filter(|task| !task.status.state.is_terminal()).filter_map(|task| {
            let (spec_version, spec) = earlier_version(service, task).or(in_force).filter(|_| !is_down(task))?;
            Some(EarlierTask { task, spec_version, spec })
        });
        let has_newest = in_force.is_none() && has_ready_newest(state, service);
        Self { state, service, earlier: earlier.collect(), is_withheld: in_force.is_some(), has_newest }
    }

    /// Returns the routes of the specs that still have tasks, and those to which the update may return.
    pub(super) fn earlier_routes(&self) -> impl Iterator<Item = (&'a ServiceSpec, &'a HttpRoute)> + use<'a> {
        let mut specs: Vec<_> = self.earlier.iter().map(|it| (it.spec_version, it.spec)).collect();
        specs.extend(fallback_spec(self.service).filter(|_| !self.has_newest));
        specs.sort_by_key(|(version, _)| std::cmp::Reverse(*version));
        specs.dedup_by_key(|(version, _)| *version);
        specs.into_iter().flat_map(|(_, spec)| spec.routes.iter().map(move |route| (spec, route)))
    }

    /// Returns whether the update adds this route, and no task serves it yet.
    pub(super) fn is_unproven(&self, route: &HttpRoute) -> bool {
        !self.has_newest && fallback_spec(self.service).is_some_and(|(_, spec)| route_for(spec, route).is_none())
    }

    /// Returns the earlier tasks whose spec has a route for `place`, each with this route. Ready ones are last.
    fn earlier_for(&self, place: &HttpRoute) -> Vec<(EarlierTask<'a>, &'a HttpRoute)> {
        let mut tasks: Vec<_> = self.earlier.iter().filter_map(|it| Some((*it, route_for(it.spec, place)?))).collect();
        tasks.sort_by_key(|(it, _)| (is_ready(it.task), it.spec_version));
        tasks
    }

    /// Returns the ids of the earlier tasks that cannot serve the newest routes.
    fn outdated_ids(&self) -> BTreeSet<String> {
        let outdated = self.earlier.iter().filter(|it| runs_earlier_program(self.service, it.task));
        outdated.map(|it| it.task.id.to_string()).collect()
    }

    /// Returns a route that only an earlier spec has, or `None` if it is of no more use.
    pub(super) fn dropped(&self, spec: &ServiceSpec, route: &HttpRoute) -> Option<VersionedRoute> {
        let earlier = self.earlier_for(route);
        if self.has_newest && !earlier.iter().any(|(it, _)| is_ready(it.task)) {
            return None;
        }
        let target = self.earlier_target(route.key(), port_in(spec, route), &earlier);
        let (rules, earlier_rules) = self.rules(route, &earlier);
        Some(VersionedRoute {
            rules: moved_to(route, &rules),
            earlier_rules,
            versions: Vec::new(),
            targets: vec![target],
        })
    }

    /// Returns whether an earlier task has a route for `place`.
    pub(super) fn has_earlier_tasks(&self, place: &HttpRoute) -> bool {
        !self.earlier_for(place).is_empty()
    }

    fn earlier_target(
        &self,
        key: String,
        port: pb::TaskPort,
        tasks: &[(EarlierTask<'_>, &HttpRoute)],
    ) -> pb::RouteTarget {
        let ports = tasks.iter().map(|(it, route)| (it.task.id.to_string(), port_in(it.spec, route)));
        let ids = tasks.iter().map(|(it, _)| it.task.id.to_string()).collect();
        pb::RouteTarget {
            earlier_ports: ports.filter(|(_, own)| *own != port).collect(),
            ..target(self.state, self.service, (key, port), (ids, true))
        }
    }

    /// Returns the route for `place`, whose requests the newest tasks get through `route` of `spec`.
    pub(super) fn served(&self, place: &HttpRoute, spec: &ServiceSpec, route: &HttpRoute) -> VersionedRoute {
        let (key, port) = (place.key(), port_in(spec, route));
        let earlier = self.earlier_for(place);
        let mut without_route = self.outdated_ids();
        for (it, _) in &earlier {
            without_route.remove(&it.task.id.to_string());
        }
        let all = pb::RouteTarget {
            earlier_ports: self.earlier_target(String::new(), port, &earlier).earlier_ports,
            ..target(self.state, self.service, (key.clone(), port), (without_route, false))
        };
        let (rules, earlier_rules) = self.rules(route, &earlier);
        let rules = moved_to(place, &rules);
        let Some((last, old_route)) = earlier.last() else {
            return VersionedRoute { rules, earlier_rules, versions: Vec::new(), targets: vec![all] };
        };
        let [old_key, new_key] = self.version_keys(&key, last.task);
        let old = self.earlier_target(old_key, port_in(last.spec, old_route), &earlier);
        let new = target(self.state, self.service, (new_key, port), (self.outdated_ids(), false));
        let old_version =
            pb::RouteVersion { tasks: old.listed_tasks.clone(), ..version(&old, last.spec_version, old_route) };
        let mut new_version = version(&new, release_version(self.service), route);
        if self.is_withheld {
            new_version.share = 0;
        }
        VersionedRoute { rules, earlier_rules, versions: vec![old_version, new_version], targets: vec![all, old, new] }
    }

    /// Returns the keys of the targets for the version of an earlier task, and for the newest version.
    ///
    /// An edge asks another edge for a target by its key, and they get a new table at different
    /// times. A rollback swaps the roles of two programs, so a key names the program, not its role.
    fn version_keys(&self, key: &str, earlier: &Task) -> [String; 2] {
        let service = self.service;
        let Some(old) = service.revision_of(earlier).filter(|_| runs_earlier_program(service, earlier)) else {
            return [format!("{key} earlier"), format!("{key} newest")];
        };
        [&old.task, &service.spec.task].map(|program| format!("{key} program {}", program_number(service, program)))
    }

    /// Returns the route that applies to visitors, and further rules for access. A new rule applies at once. An
    /// earlier one stays while requests could reach a program that was deployed with it.
    fn rules(&self, new: &HttpRoute, earlier: &[(EarlierTask<'_>, &HttpRoute)]) -> (HttpRoute, Vec<HttpRoute>) {
        let mut rules = new.clone();
        let mut further = Vec::new();
        for (it, old) in earlier.iter().rev() {
            let rest = add_access(&mut rules, old);
            if runs_earlier_program(self.service, it.task) {
                rules.allow_preflight &= old.allow_preflight || old.basic_auth.is_empty();
                if rest != HttpRoute::default() && !further.contains(&rest) {
                    further.push(rest);
                }
            }
        }
        let access = |it: &HttpRoute| (it.allow.clone(), it.basic_auth.clone(), it.forward_auth.clone());
        match earlier.last() {
            Some((it, old)) if !self.has_newest && is_ready(it.task) && access(old) == access(&rules) => {
                (HttpRoute { allow_preflight: old.allow_preflight && rules.allow_preflight, ..(*old).clone() }, further)
            }
            _ => (rules, further),
        }
    }
}

/// Gives `route` each kind of rule for access that only `other` has. Returns the rules of `other` for which
/// `route` has another value.
fn add_access(route: &mut HttpRoute, other: &HttpRoute) -> HttpRoute {
    fn add<T: Clone + Default + PartialEq>(own: &mut T, other: &T) -> T {
        if *own == T::default() {
            own.clone_from(other);
        }
        if own == other { T::default() } else { other.clone() }
    }
    if route.basic_auth.is_empty() {
        (route.hide_password, route.allow_preflight) = (other.hide_password, other.allow_preflight);
    }
    HttpRoute {
        allow: add(&mut route.allow, &other.allow),
        basic_auth: add(&mut route.basic_auth, &other.basic_auth),
        forward_auth: add(&mut route.forward_auth, &other.forward_auth),
        ..HttpRoute::default()
    }
}

/// Returns whether a ready task has the program of the current spec.
pub(super) fn has_ready_newest(state: &State, service: &Service) -> bool {
    state.tasks_of(service.id).any(|task| is_ready(task) && !runs_earlier_program(service, task))
}

/// Returns the rules of `route` for the host and the path of `place`.
fn moved_to(place: &HttpRoute, route: &HttpRoute) -> HttpRoute {
    if (&place.host, &place.path) == (&route.host, &route.path) {
        return route.clone();
    }
    HttpRoute {
        host: place.host.clone(),
        path: place.path.clone(),
        strip_path: route.strip_path && route.path == place.path,
        redirect_from: Vec::new(),
        ..route.clone()
    }
}

fn version(target: &pb::RouteTarget, spec_version: u64, route: &HttpRoute) -> pb::RouteVersion {
    pb::RouteVersion {
        target: target.key.clone(),
        spec_version,
        stripped_prefix: if route.strip_path { route.path.clone() } else { String::new() },
        share: target.nodes.values().sum(),
        tasks: Vec::new(),
    }
}

//! Computes the route table from the state.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::route::wildcard_of;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Mode, Node, NodeState, ObjectKind, Service, ServiceSpec, SpecOutcome, Task};
use skep_proto::pb;
use skep_proto::pb::edge_item::Item;

use super::versions::{ServiceVersions, VersionedRoute, has_ready_newest, route_for};
use crate::releases::runs_earlier_program;
use crate::routes::RouteTable;
use crate::routes::rules::access_rules;
use skep_manager_state::store::{State, is_ready};
use skep_manager_swarm::updates::fallback_spec;

/// A route of a service. `spec` is its current spec, or the previous one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RouteOffer<'a> {
    pub(crate) service: &'a Service,
    spec: &'a ServiceSpec,
    route: &'a pb::HttpRoute,
}

/// Returns the ready tasks of a service. Tasks on nodes that are down count only if there are no others.
pub(super) fn serving_tasks<'a>(state: &'a State, service: &Service) -> Vec<(&'a Task, &'a Node)> {
    let ready = state.tasks_of(service.id).filter(|task| is_ready(task));
    let placed = ready.filter_map(|task| Some((task, &**state.node(task.node?)?)));
    let (down, up): (Vec<_>, Vec<_>) = placed.partition(|(_, node)| node.status.state == NodeState::Down);
    if up.is_empty() { down } else { up }
}

fn is_changed_in(service: &Service, revision: &pb::StackRevision) -> bool {
    service.history.changed_at.is_some_and(|at| at.0 >= revision.created_at)
}

/// Returns the routes that services have given up in an unfinished deploy, and that their stack keeps.
fn passing_routes(state: &State) -> Vec<RouteOffer<'_>> {
    let mut offers = Vec::new();
    for (object, stack) in state.objects(ObjectKind::Stack).filter_map(|it| state.stack(&it.spec.name)) {
        let Some(revision) = stack.revisions.last().filter(|it| it.state() == pb::StackState::Deploying) else {
            continue;
        };
        let services = || state.services_of_stack(&object.spec.name).filter(|service| !service.removing);
        for service in services().filter(|it| is_changed_in(it, revision)) {
            let Some(spec) = service.previous_spec.as_deref().filter(|it| it.routes != service.spec.routes) else {
                continue;
            };
            let kept: BTreeSet<String> = services().flat_map(|it| &it.spec.routes).map(pb::HttpRoute::key).collect();
            let routes = spec.routes.iter().filter(|route| kept.contains(&route.key()));
            offers.extend(routes.map(|route| RouteOffer { service, spec, route }));
        }
    }
    offers
}

/// Returns the service that gets the requests of each route. If a route moves to another service, the old
/// one serves it until the new one has a ready task.
pub(crate) fn chosen_routes(state: &State) -> BTreeMap<String, RouteOffer<'_>> {
    let rank = |offer: &RouteOffer<'_>| {
        let service = offer.service;
        let is_current = std::ptr::eq(offer.spec, &service.spec);
        let stack = state.stack_of_service(service);
        let awaited =
            stack.filter(|it| it.jobs_before_update_of(service.id).is_some()).and_then(|it| it.revisions.last());
        // A service can get the route before its turn, while it still has its old program.
        let is_early = awaited.is_some_and(|revision| is_changed_in(service, revision));
        let serves =
            if is_current { has_ready_newest(state, service) } else { state.tasks_of(service.id).any(is_ready) };
        (!is_early, serves, is_current, awaited.is_none(), service.meta.created_at)
    };
    let current = state.routes().map(|(service, route)| RouteOffer { service, spec: &service.spec, route });
    let mut chosen = BTreeMap::new();
    for offer in current.chain(passing_routes(state)) {
        let key = offer.route.key();
        if chosen.get(&key).is_none_or(|other| rank(other) < rank(&offer)) {
            chosen.insert(key, offer);
        }
    }
    chosen
}

/// Returns how the tasks of a spec get the requests of one of its routes.
pub(super) fn port_in(spec: &ServiceSpec, route: &pb::HttpRoute) -> pb::TaskPort {
    pb::TaskPort { number: spec.port_of(route), h2c: route.h2c, https: route.https }
}

/// Returns the last spec that had the program of an outdated task, with its version. A failed spec
/// counts only if there is no other.
pub(super) fn earlier_version<'a>(service: &'a Service, task: &Task) -> Option<(u64, &'a ServiceSpec)> {
    let program = &service.revision_of(task).filter(|_| runs_earlier_program(service, task))?.task;
    let records = service.history.past.iter().filter(|record| record.spec.task == *program);
    let record = records.max_by_key(|record| (record.outcome != SpecOutcome::Failed, record.spec_version));
    let previous = || service.previous_spec.as_deref().filter(|spec| spec.task == *program);
    record.map(|it| (it.spec_version, &it.spec)).or_else(|| Some((service.spec_version - 1, previous()?)))
}

/// Returns the offer that gets the requests of a route while the table lacks this route.
fn covering<'a, 'b>(chosen: &'b BTreeMap<String, RouteOffer<'a>>, route: &pb::HttpRoute) -> Option<&'b RouteOffer<'a>> {
    let hosts = [Some(route.host.clone()), wildcard_of(&route.host)].into_iter().flatten();
    let paths = || [&*route.path].into_iter().chain(route.path.rmatch_indices('/').map(|(end, _)| &route.path[..end]));
    hosts.flat_map(|host| paths().map(move |path| format!("{host}{path}"))).skip(1).find_map(|key| chosen.get(&key))
}

/// Returns the other service that keeps the requests of a route which a deploy adds, until a task can serve
/// it. A route with a rule for access is in force at once.
pub(super) fn stand_in<'a>(
    state: &State,
    chosen: &BTreeMap<String, RouteOffer<'a>>,
    service: &Service,
    route: &pb::HttpRoute,
) -> Option<&'a Service> {
    let stack = state.stack_of_service(service)?;
    let revision = stack.revisions.last().filter(|it| it.state() == pb::StackState::Deploying)?;
    let is_added = service.meta.created_at.0 >= revision.created_at
        || fallback_spec(service).is_some_and(|(_, spec)| route_for(spec, route).is_none());
    let waits = is_added && access_rules(route).is_empty() && !has_ready_newest(state, service);
    let other = covering(chosen, route).filter(|_| waits && stack.rollback_target().is_some())?.service;
    (other.id != service.id && stack_of(&other.spec.labels) == stack_of(&service.spec.labels)).then_some(other)
}

/// Decides between routes that use one host in different ways. The first kind wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum HostClaim {
    Current,
    /// Only an earlier spec has the route.
    Dropped,
    /// An update adds the route, and no task serves it yet.
    Unproven,
}

/// Returns all routes that the edges serve, each with its service.
fn served_routes(state: &State) -> Vec<(&Service, VersionedRoute)> {
    let chosen = chosen_routes(state);
    let mut versions = BTreeMap::new();
    for service in state.routed_services().chain(chosen.values().map(|offer| offer.service)) {
        versions.entry(service.id).or_insert_with(|| ServiceVersions::new(state, service));
    }
    let mut routes = BTreeMap::new();
    for (key, &RouteOffer { service, spec, route }) in &chosen {
        if stand_in(state, &chosen, service, route).is_some() {
            continue;
        }
        let own = &versions[&service.id];
        let claim = if own.is_unproven(route) { HostClaim::Unproven } else { HostClaim::Current };
        routes.insert(key.clone(), (claim, service, own.served(route, spec, route)));
    }
    for service in state.routed_services() {
        let own = &versions[&service.id];
        for (spec, route) in own.earlier_routes() {
            let Entry::Vacant(entry) = routes.entry(route.key()) else { continue };
            let served = match covering(&chosen, route).filter(|offer| offer.service.id == service.id) {
                Some(offer) => own.has_earlier_tasks(route).then(|| own.served(route, offer.spec, offer.route)),
                None => own.dropped(spec, route),
            };
            if let Some(served) = served {
                entry.insert((HostClaim::Dropped, service, served));
            }
        }
    }
    without_conflicts(routes.into_values().collect())
}

/// Makes each host either a site of one stack, or a redirect to one site.
fn without_conflicts(mut routes: Vec<(HostClaim, &Service, VersionedRoute)>) -> Vec<(&Service, VersionedRoute)> {
    routes.sort_by_key(|(claim, ..)| *claim);
    let mut uses = BTreeMap::new();
    routes.retain_mut(|(claim, service, served)| {
        let wanted = (served.rules.host.clone(), stack_of(&service.spec.labels).map(str::to_ascii_lowercase));
        let mut takes = |host: &String| *uses.entry(host.clone()).or_insert_with(|| wanted.clone()) == wanted;
        let stays = takes(&served.rules.host) || *claim == HostClaim::Current;
        served.rules.redirect_from.retain(|host| stays && takes(host));
        stays
    });
    routes.into_iter().map(|(_, service, served)| (service, served)).collect()
}

/// Returns whether no task of the service is expected.
pub(super) fn is_stopped(service: &Service) -> bool {
    service.spec.mode == Mode::Replicated { replicas: 0 }
}

/// Returns a target with the listed tasks of a service, or with all others. That of a sleeping stack has no
/// task, so each request waits until the stack wakes.
pub(super) fn target(
    state: &State,
    service: &Service,
    (key, port): (String, pb::TaskPort),
    chosen: (BTreeSet<String>, bool),
) -> pb::RouteTarget {
    let is_asleep = state.is_in_sleeping_stack(service) && !is_stopped(service);
    let (listed, only_listed) = if is_asleep { (BTreeSet::new(), true) } else { chosen };
    let mut nodes = BTreeMap::new();
    for (task, node) in serving_tasks(state, service) {
        if only_listed == (!listed.is_empty() && listed.contains(&task.id.to_string())) {
            *nodes.entry(node.status.number.into()).or_default() += 1;
        }
    }
    pb::RouteTarget {
        key,
        service_id: service.id.to_bytes(),
        port: Some(port),
        earlier_ports: BTreeMap::new(),
        nodes,
        is_stopped: is_stopped(service),
        is_asleep,
        listed_tasks: listed.into_iter().collect(),
        only_listed,
    }
}

/// Returns the keys of the table's items for the rules and for the tasks of a route.
pub(super) fn item_keys(key: &str) -> [String; 2] {
    [format!("route {key}"), format!("target {key}")]
}

/// Returns the items of the table. `identity` is called only if there is a route.
pub(crate) fn items(state: &State, identity: impl FnOnce() -> pb::EdgeIdentity) -> BTreeMap<String, Item> {
    let mut items = BTreeMap::new();
    if state.routed_services().next().is_none() {
        return items;
    }
    let users_of = |route: &pb::HttpRoute| {
        let secret = state.object_by_name(ObjectKind::Secret, &route.basic_auth).and_then(|it| it.data_of(None));
        String::from_utf8_lossy(secret.unwrap_or_default()).into_owned()
    };
    for (service, VersionedRoute { rules: route, earlier_rules, versions, targets }) in served_routes(state) {
        let earlier = earlier_rules.iter().map(|it| pb::EarlierRules { route: Some(it.clone()), users: users_of(it) });
        let served = pb::ServedRoute {
            route: Some(route.clone()),
            service: service.spec.name.to_string(),
            stack: stack_of(&service.spec.labels).unwrap_or_default().to_owned(),
            users: users_of(&route),
            versions,
            earlier_rules: earlier.collect(),
        };
        let [route_key, _] = item_keys(&route.key());
        items.insert(route_key, Item::Route(Box::new(served)));
        items.extend(targets.into_iter().map(|target| (format!("target {}", target.key), Item::Target(target))));
        for auth in earlier_rules.iter().chain([&route]).filter_map(pb::HttpRoute::auth_service) {
            let Some(service) = state.service_by_name(auth.service) else { continue };
            let port = pb::TaskPort { number: auth.port.into(), ..Default::default() };
            let entry = items.entry(format!("target {}", auth.address));
            entry.or_insert_with(|| {
                Item::Target(target(state, service, (auth.address.to_owned(), port), Default::default()))
            });
        }
    }
    for (host, pem) in state.served_certificates() {
        let served = pb::ServedCertificate { host: host.to_owned(), pem: Some(pem.clone()) };
        items.insert(format!("certificate {host}"), Item::Certificate(served));
    }
    for challenge in state.acme_challenges() {
        items.insert(format!("challenge {} {}", challenge.host, challenge.token), Item::Challenge(challenge));
    }
    items.extend(state.challenge_zones().map(|zone| (format!("zone {}", zone.name), Item::Zone(zone))));
    items.insert("settings".to_owned(), Item::Settings(state.edge_settings()));
    items.insert("identity".to_owned(), Item::Identity(identity()));
    items
}

/// Returns a table with these items, or `None` if `old` has the same content.
pub(super) fn successor(state: &State, old: Option<&RouteTable>, items: BTreeMap<String, Item>) -> Option<RouteTable> {
    let settings = state.edge_settings();
    let nodes = state.nodes().take_while(|_| !items.is_empty()).filter(|node| settings.is_public(node));
    let public = nodes.map(|node| node.id).collect();
    let mut table = RouteTable { generation: state.index().max(1), public, ..RouteTable::default() };
    let mut is_changed = old.is_none_or(|old| old.items.len() != items.len() || old.public != table.public);
    for (key, item) in items {
        let same = old.and_then(|old| old.items.get(&key)).filter(|(_, known)| *known == item);
        is_changed |= same.is_none();
        table.items.insert(key, (same.map_or(table.generation, |(since, _)| *since), item));
    }
    is_changed.then_some(table)
}

//! Computes the route table from the state.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::stack::stack_of;
use skep_proto::model::{Mode, Node, NodeState, ObjectKind, Service, ServiceSpec, Task};
use skep_proto::pb;
use skep_proto::pb::edge_item::Item;

use crate::api::routes::access_rules;
use crate::store::{RouteTable, State, is_ready};

/// A route of a service. `spec` is its current spec, or the previous one.
#[derive(Clone, Copy)]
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
        let stack = stack_of(&service.spec.labels).and_then(|name| state.stack(name)).map(|(_, stack)| stack);
        let awaited =
            stack.filter(|it| it.jobs_before_update_of(service.id).is_some()).and_then(|it| it.revisions.last());
        // A service can get the route before its turn, while it still has its old program.
        let is_early = awaited.is_some_and(|revision| is_changed_in(service, revision));
        (!is_early, state.tasks_of(service.id).any(is_ready), is_current, awaited.is_none(), service.meta.created_at)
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

fn port_in(spec: &ServiceSpec, route: &pb::HttpRoute) -> pb::TaskPort {
    pb::TaskPort { number: spec.port_of(route), h2c: route.h2c }
}

/// Returns the last spec under which an outdated task was up to date.
fn earlier_spec<'a>(service: &'a Service, task: &Task) -> Option<&'a ServiceSpec> {
    let revision =
        service.revision_of(task).filter(|_| task.holds_resources() && task.spec_version != service.spec_version);
    let revision = revision.filter(|it| it.task.container != service.spec.task.container)?;
    let past = service.history.past.iter().rev().map(|record| &record.spec);
    service.previous_spec.as_deref().into_iter().chain(past).find(|spec| spec.task == revision.task)
}

fn earlier_port(service: &Service, task: &Task, key: &str) -> Option<pb::TaskPort> {
    let spec = earlier_spec(service, task)?;
    spec.routes.iter().find(|route| route.key() == key).map(|route| port_in(spec, route))
}

/// Returns each route with the offer that has its tasks. A route whose rule for access was dropped stays
/// while its requests could reach a program that was deployed with the rule.
fn served_routes(state: &State) -> BTreeMap<String, (&pb::HttpRoute, RouteOffer<'_>)> {
    let chosen = chosen_routes(state);
    let mut served: BTreeMap<_, _> = chosen.iter().map(|(key, offer)| (key.clone(), (offer.route, *offer))).collect();
    let is_up =
        |task: &&Task| task.node.and_then(|id| state.node(id)).is_some_and(|it| it.status.state != NodeState::Down);
    for service in state.routed_services() {
        let specs = state.tasks_of(service.id).filter(is_up).filter_map(|task| earlier_spec(service, task));
        for old in specs.flat_map(|spec| &spec.routes) {
            let key = old.key();
            let parents = key.rmatch_indices('/').map(|(end, _)| &key[..end]);
            let offer = [key.as_str()].into_iter().chain(parents).find_map(|key| chosen.get(key));
            if let Some(offer) = offer.filter(|it| it.service.id == service.id)
                && access_rules(old).iter().any(|rule| !access_rules(offer.route).contains(rule))
            {
                served.insert(key, (old, *offer));
            }
        }
    }
    served
}

/// Returns whether no task of the service is expected.
pub(super) fn is_stopped(service: &Service) -> bool {
    service.spec.mode == Mode::Replicated { replicas: 0 }
}

fn target(state: &State, key: String, service: &Service, port: pb::TaskPort) -> Item {
    let mut target = pb::RouteTarget {
        key,
        service_id: service.id.to_bytes(),
        port: Some(port),
        is_stopped: is_stopped(service),
        ..Default::default()
    };
    for (_, node) in serving_tasks(state, service) {
        *target.nodes.entry(node.status.number.into()).or_default() += 1;
    }
    for task in state.tasks_of(service.id) {
        if let Some(earlier) = earlier_port(service, task, &target.key).filter(|earlier| *earlier != port) {
            target.earlier_ports.insert(task.id.to_string(), earlier);
        }
    }
    Item::Target(target)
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
    for (key, (route, RouteOffer { service, spec, route: current })) in served_routes(state) {
        let secret = state.object_by_name(ObjectKind::Secret, &route.basic_auth).and_then(|it| it.data_of(None));
        let users = String::from_utf8_lossy(secret.unwrap_or_default()).into_owned();
        let served = pb::ServedRoute { route: Some(route.clone()), service: spec.name.to_string(), users };
        let [route_key, target_key] = item_keys(&key);
        items.insert(route_key, Item::Route(Box::new(served)));
        items.insert(target_key, target(state, key, service, port_in(spec, current)));
        if let Some(auth) = route.auth_service()
            && let Some(service) = state.service_by_name(auth.service)
        {
            let port = pb::TaskPort { number: auth.port.into(), h2c: false };
            let entry = items.entry(format!("target {}", auth.address));
            entry.or_insert_with(|| target(state, auth.address.to_owned(), service, port));
        }
    }
    for (host, pem) in state.served_certificates() {
        let served = pb::ServedCertificate { host: host.to_owned(), pem: Some(pem.clone()) };
        items.insert(format!("certificate {host}"), Item::Certificate(served));
    }
    for challenge in state.acme_challenges() {
        items.insert(format!("challenge {} {}", challenge.host, challenge.token), Item::Challenge(challenge));
    }
    items.insert("settings".to_owned(), Item::Settings(state.edge_settings()));
    items.insert("identity".to_owned(), Item::Identity(identity()));
    items
}

/// Returns a table with these items, or `None` if `old` has the same content.
pub(super) fn successor(state: &State, old: Option<&RouteTable>, items: BTreeMap<String, Item>) -> Option<RouteTable> {
    let settings = state.edge_settings();
    let nodes = state.nodes().take_while(|_| !items.is_empty()).filter(|node| settings.is_public(node));
    let public = nodes.map(|node| node.id).collect();
    let mut table = RouteTable { generation: state.index().max(1), items: BTreeMap::new(), public };
    let mut is_changed = old.is_none_or(|old| old.items.len() != items.len() || old.public != table.public);
    for (key, item) in items {
        let same = old.and_then(|old| old.items.get(&key)).filter(|(_, known)| *known == item);
        is_changed |= same.is_none();
        table.items.insert(key, (same.map_or(table.generation, |(since, _)| *since), item));
    }
    is_changed.then_some(table)
}

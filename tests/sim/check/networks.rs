//! Checks the addresses and names of overlay networks, and that the networks are isolated.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use skep_manager::store::State;
use skep_proto::model::network::overlays;
use skep_proto::model::subnet::overlap;
use skep_proto::model::{
    DesiredState, NetworkContent, NodeId, NodeState, Object, ObjectId, ObjectKind, Service, ServiceId, Task, TaskId,
    TaskState,
};
use skep_proto::pb;
use skep_proto::pb::network_change::Change;

use super::super::agent::SimAgent;
use super::super::executor::STEADY;
use super::{Verdict, violated};

/// The history of all networks, with every service and node that was ever connected to them. The
/// checks need this history, because an agent can get a message long after the state has changed.
#[derive(Debug, Default)]
pub(crate) struct NetworkChecker {
    networks: BTreeMap<ObjectId, NetworkContent>,
    services: BTreeSet<(ObjectId, ServiceId)>,
    nodes: BTreeSet<(ObjectId, NodeId)>,
}

impl NetworkChecker {
    pub(super) fn record_service(&mut self, service: &Service) {
        self.services.extend(overlays(&service.spec.task.networks).map(|network| (network, service.id)));
    }

    /// Records a task that has just been assigned to its node.
    pub(super) fn record_task(&mut self, state: &State, task: &Task) {
        let revision = state.service(task.service).and_then(|service| service.revision_of(task));
        if let Some((revision, node)) = revision.zip(task.node) {
            self.nodes.extend(overlays(&revision.task.networks).map(|network| (network, node)));
        }
    }

    /// Each network must have a unique VXLAN id and subnet, because the kernel has no other way to
    /// distinguish networks. The id of a removed network must never be reused, because that network
    /// can still exist on a disconnected node.
    pub(super) fn invariant_networks_share_no_identifier_or_subnet(&mut self, state: &State) -> Verdict {
        self.networks.extend(networks(state).map(|(id, network)| (id, network.clone())));
        for (id, network) in networks(state) {
            let overlaps = |other: &NetworkContent| {
                network.subnets.iter().any(|own| other.subnets.iter().any(|subnet| overlap(own.cidr, subnet.cidr)))
            };
            for (other_id, other) in self.networks.iter().filter(|(other, _)| **other != id) {
                if other.vni == network.vni || (state.network(*other_id).is_some() && overlaps(other)) {
                    return violated("networks_share_no_identifier_or_subnet", format!("{network:?} and {other:?}"));
                }
            }
        }
        Ok(())
    }

    /// A network update must contain only networks that the node's tasks use, each with the correct
    /// VXLAN id. Each network must list only its own services, and only addresses from its subnet.
    /// The node relies on this when it configures its kernel and its DNS server.
    pub(crate) fn invariant_networks_never_reach_each_other(&self, node: NodeId, page: &pb::NetworkUpdate) -> Verdict {
        let is_right = |change: &Change| match change {
            Change::Network(object) => Object::try_from(object.clone()).is_ok_and(|object| {
                let vni = object.spec.content.network().map(|network| network.vni);
                self.nodes.contains(&(object.id, node)) && vni == self.networks.get(&object.id).map(|it| it.vni)
            }),
            Change::Endpoint(it) if !it.addresses.is_empty() => {
                self.may_reach(&it.network_id, &it.service_id, &it.addresses)
            }
            Change::Service(it) if !it.name.is_empty() => {
                self.may_reach(&it.network_id, &it.service_id, &it.virtual_addresses)
            }
            _ => true,
        };
        match page.changes.iter().filter_map(|change| change.change.as_ref()).find(|change| !is_right(change)) {
            Some(change) => violated("networks_never_reach_each_other", format!("node {node} gets {change:?}")),
            None => Ok(()),
        }
    }

    fn may_reach(&self, network: &[u8], service: &[u8], addresses: &[String]) -> bool {
        let (Ok(id), Ok(service)) = (ObjectId::from_bytes(network), ServiceId::from_bytes(service)) else {
            return false;
        };
        let subnets = self.networks.get(&id).map_or(&[][..], |network| &network.subnets);
        let is_inside = |text: &String| {
            text.parse::<IpAddr>().is_ok_and(|address| subnets.iter().any(|subnet| subnet.cidr.contains(&address)))
        };
        self.services.contains(&(id, service)) && addresses.iter().all(is_inside)
    }
}

/// After convergence, a node must know the networks that its tasks use, and no other networks. The
/// node must also have forgotten the addresses of all ended tasks. Otherwise, a new task that
/// reuses an address would get the old task's packets.
pub(super) fn invariant_node_keeps_only_its_own_networks(agent: &SimAgent, state: &State) -> Verdict {
    const NAME: &str = "node_keeps_only_its_own_networks";
    let Some(daemon) = &agent.daemon else { return Ok(()) };
    let mut known = BTreeSet::new();
    for change in daemon.networks.to_update().changes.into_iter().filter_map(|change| change.change) {
        match change {
            Change::Network(object) => known.extend(object.meta.iter().flat_map(|meta| ObjectId::from_bytes(&meta.id))),
            Change::Endpoint(endpoint) => {
                let task = TaskId::from_bytes(&endpoint.task_id).ok().and_then(|id| state.task(id));
                let task = task.filter(|task| task.holds_resources());
                let own = task.and_then(|task| address(task, ObjectId::from_bytes(&endpoint.network_id).ok()?));
                if own.is_none_or(|own| endpoint.addresses != [own.to_string()]) {
                    return violated(NAME, format!("node {} still has {endpoint:?}", agent.node));
                }
            }
            _ => {}
        }
    }
    let tasks = state.tasks_on(agent.node).filter(|task| task.holds_resources());
    let needed: BTreeSet<ObjectId> = tasks.flat_map(|task| task.addresses.iter().map(|it| it.network)).collect();
    if known == needed { Ok(()) } else { violated(NAME, format!("node {} has {known:?}, not {needed:?}", agent.node)) }
}

/// Returns the networks that tasks can use.
fn networks(state: &State) -> impl Iterator<Item = (ObjectId, &NetworkContent)> {
    let all = state.objects(ObjectKind::Network).filter_map(|object| Some((object.id, object.spec.content.network()?)));
    all.filter(|(_, network)| !network.is_ingress)
}

fn living(state: &State) -> impl Iterator<Item = &Task> {
    state.tasks().filter(|task| task.holds_resources())
}

/// Live tasks and allocated addresses must match one to one. Two tasks with one address would get
/// each other's packets. An address without a task would leak. A task without an address could not
/// start.
pub(super) fn invariant_address_belongs_to_one_living_task(state: &State) -> Verdict {
    const NAME: &str = "address_belongs_to_one_living_task";
    let mut owners = BTreeMap::new();
    let services = state.services().filter(|service| !service.removing);
    let of_services = services.flat_map(|it| it.virtual_addresses.iter().map(|address| (address, it.id.bits())));
    let of_tasks = living(state).flat_map(|task| task.addresses.iter().map(|address| (address, task.id.bits())));
    for (address, owner) in of_services.chain(of_tasks) {
        if owners.insert((address.network, address.address.addr()), owner).is_some() {
            return violated(NAME, format!("{} has two owners", address.address));
        }
    }
    for (network, _) in networks(state) {
        let taken = state.networks().taken(network, IpAddr::from([0, 0, 0, 0]));
        if !taken.iter().eq(owners.keys().filter(|(id, _)| *id == network).map(|(_, address)| address)) {
            return violated(NAME, format!("network {network} counts {taken:?} as taken, but has {owners:?}"));
        }
    }
    let wanted = |task: &Task| Some(state.service(task.service)?.revision_of(task)?.task.networks.len());
    match living(state).find(|task| wanted(task) != Some(task.addresses.len())) {
        Some(task) => violated(NAME, format!("task {} has the addresses {:?}", task.id, task.addresses)),
        None => Ok(()),
    }
}

/// After convergence, each node on a network must resolve `tasks.NAME` to exactly the ready tasks.
/// Nodes outside the network must not resolve the name. A service whose tasks keep exiting never
/// converges, so the check skips such services and the nodes that run them.
pub(super) fn invariant_names_answer_only_with_ready_tasks(agent: &SimAgent, state: &State) -> Verdict {
    let Some(daemon) = &agent.daemon else { return Ok(()) };
    for (network, service) in networks(state).flat_map(|(id, _)| state.services().map(move |service| (id, service))) {
        let is_here = |task: &Task| task.node == Some(agent.node) && address(task, network).is_some();
        let is_member =
            living(state).any(|task| is_here(task) && state.service(task.service).is_some_and(|it| is_steady(it)));
        if !is_steady(service) || !(is_member || state.services().all(|it| is_steady(it))) {
            continue;
        }
        let expected = if is_member { ready(state, service, network) } else { BTreeSet::new() };
        let name = format!("tasks.{}", service.spec.name);
        let records = daemon.networks.records(network, service.id).into_iter().filter(|record| record.name == name);
        let answer: BTreeSet<IpAddr> = records.flat_map(|record| record.addresses).collect();
        if answer != expected {
            let details = format!("{name} is {answer:?} instead of {expected:?} on node {}", agent.node);
            return violated("names_answer_only_with_ready_tasks", details);
        }
    }
    Ok(())
}

fn is_steady(service: &Service) -> bool {
    service.revisions.values().all(|revision| revision.task.container.image == STEADY)
}

fn ready(state: &State, service: &Service, network: ObjectId) -> BTreeSet<IpAddr> {
    let is_up =
        |task: &&Task| task.node.and_then(|id| state.node(id)).is_some_and(|it| it.status.state != NodeState::Down);
    let runs = |task: &&Task| (task.status.state, task.desired) == (TaskState::Running, DesiredState::Running);
    let tasks = state.tasks_of(service.id).filter(|_| !service.removing).filter(runs);
    let tasks: Vec<&Task> = tasks.filter(|task| address(task, network).is_some()).collect();
    let has_certain = tasks.iter().any(is_up);
    tasks.into_iter().filter(|task| !has_certain || is_up(task)).filter_map(|task| address(task, network)).collect()
}

fn address(task: &Task, network: ObjectId) -> Option<IpAddr> {
    task.addresses.iter().find(|it| it.network == network).map(|it| it.address.addr())
}

//! Indexes of the overlay networks and ingress ports. They show which addresses are taken, which
//! nodes take part in a network, and what has changed recently.
//!
//! An address is in use only while a live task, a service or an attached container has it. So
//! addresses cannot leak, and need not be released explicitly.
//!
//! All dispatcher sessions read the same journals (lists of recent changes). A session remembers
//! only its position in them, and needs no copy of the data that it has sent. The journals are not
//! part of the replicated state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use skep_proto::model::network::overlays;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{
    DesiredState, NetworkAddress, Node, NodeId, NodeState, ObjectId, PortConfig, Service, ServiceId, Task, TaskId,
    TaskState,
};
use skep_proto::pb;

use super::hosts::HostIndex;
use super::index::{count_down, set};
use super::journal::Journal;
use super::network_entry::NetworkEntry;

/// Up to this number of nodes, each node gets more peers than it needs. See `swarm/src/dispatcher/peers.rs`.
pub const SMALL_SWARM_MAX: usize = 64;

/// A service, task or container that uses an overlay network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NetworkMember {
    /// A service whose spec refers to the network.
    Service(ServiceId),
    /// A live task with an address on the network.
    Task(TaskId),
    /// A standalone container, identified by its node and its key.
    Container(NodeId, u128),
}

/// A piece of network configuration that does not belong to one overlay network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SharedSetting {
    /// The address and the state of a node. The value is the node's number.
    Peer(u16),
    /// The ingress ports of a service.
    Ports(ServiceId),
    /// How many ready tasks a service has on a node. The second value is the node's number.
    Target(ServiceId, u16),
}

/// The properties of a live task that affect the network indexes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TaskTraffic {
    task: TaskId,
    service: ServiceId,
    node: NodeId,
    addresses: Box<[NetworkAddress]>,
    is_ready: bool,
    is_stopping: bool,
}

impl TaskTraffic {
    /// Extracts a task's network properties. Returns `None` if it is unassigned or has ended.
    pub(super) fn of(task: &Task) -> Option<Self> {
        let node = task.node.filter(|_| task.holds_resources())?;
        let (addresses, is_stopping) = (task.addresses.clone(), task.desired > DesiredState::Running);
        Some(Self { task: task.id, service: task.service, node, addresses, is_ready: is_ready(task), is_stopping })
    }

    /// Returns the task's networks without duplicates. This relies on the addresses being grouped
    /// by network.
    fn networks(&self) -> impl Iterator<Item = ObjectId> {
        self.addresses.chunk_by(|a, b| a.network == b.network).map(|addresses| addresses[0].network)
    }
}

/// Returns whether a task may get new connections. The caller must also check that the task's node
/// is not down.
#[must_use]
pub fn is_ready(task: &Task) -> bool {
    task.status.state == TaskState::Running && task.desired == DesiredState::Running
}

/// The indexes of all networks.
#[derive(Clone, Debug, Default)]
pub struct NetworkIndex {
    networks: BTreeMap<ObjectId, NetworkEntry>,
    /// The networks on which each node has a live task or an attached container.
    on_nodes: BTreeMap<NodeId, BTreeSet<ObjectId>>,
    /// The node with each number. Its description is kept, because every other node may need it.
    peers: BTreeMap<u16, (NodeId, pb::NetworkPeer)>,
    numbers: BTreeMap<NodeId, u16>,
    /// The nodes whose data path has a public address.
    public: BTreeSet<NodeId>,
    /// The services that have ingress ports or routes. For each service, the map has the number of ready
    /// tasks on each node.
    ingress: BTreeMap<ServiceId, BTreeMap<NodeId, u32>>,
    /// The services of `ingress` that have ingress ports. The targets of routes are in the route table.
    with_ports: BTreeSet<ServiceId>,
    pub(super) hosts: HostIndex,
    shared: Journal<SharedSetting>,
    /// Total number of changes so far. It is the current position in the journals.
    position: u64,
    audience: NodesToNotify,
}

/// The nodes that must be told about the changes in the current log entry.
#[derive(Clone, Debug, Default)]
struct NodesToNotify {
    is_everybody: bool,
    has_hosts: bool,
    networks: BTreeSet<ObjectId>,
    /// The nodes that have left a network, or have changed themselves.
    nodes: BTreeSet<NodeId>,
}

impl NetworkIndex {
    /// Returns the total number of changes so far, which is the current position in the journals.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Returns a network's used addresses that have the same IP version as `like`.
    #[must_use]
    pub fn taken(&self, network: ObjectId, like: IpAddr) -> &BTreeSet<IpAddr> {
        static NONE: BTreeSet<IpAddr> = BTreeSet::new();
        self.networks.get(&network).map_or(&NONE, |entry| &entry.taken[usize::from(like.is_ipv6())])
    }

    /// Copies the used addresses of a network from another index.
    pub(super) fn copy_taken(&mut self, from: &Self, network: ObjectId) {
        if let Some(entry) = from.networks.get(&network) {
            self.networks.entry(network).or_default().taken.clone_from(&entry.taken);
        }
    }

    /// Returns the services of a network, then its live tasks, then its attached containers.
    pub fn members(&self, network: ObjectId) -> impl Iterator<Item = NetworkMember> {
        self.networks.get(&network).into_iter().flat_map(|entry| &entry.members).copied()
    }

    /// Returns the standalone containers on a network.
    pub fn containers(&self, network: ObjectId) -> impl Iterator<Item = NetworkMember> {
        let first = NetworkMember::Container(NodeId::new(0), 0);
        self.networks.get(&network).into_iter().flat_map(move |entry| entry.members.range(first..)).copied()
    }

    /// Returns whether a task or service is on a network.
    #[must_use]
    pub fn has_member(&self, network: ObjectId, member: NetworkMember) -> bool {
        self.networks.get(&network).is_some_and(|entry| entry.members.contains(&member))
    }

    /// Returns the members of a network that joined, changed or left after `position`. Returns
    /// `None` if the journal has already dropped some of these changes.
    #[must_use]
    pub fn members_since(&self, network: ObjectId, position: u64) -> Option<BTreeSet<NetworkMember>> {
        self.networks.get(&network)?.journal.since(position)
    }

    /// Returns the networks on which a node has a live task or an attached container.
    pub fn networks_on(&self, node: NodeId) -> impl Iterator<Item = ObjectId> {
        self.on_nodes.get(&node).into_iter().flatten().copied()
    }

    /// Returns the nodes that have a live task or an attached container on a network.
    pub fn nodes(&self, network: ObjectId) -> impl Iterator<Item = NodeId> {
        self.networks.get(&network).into_iter().flat_map(|entry| entry.nodes.keys()).copied()
    }

    /// Returns the nodes that joined or left a network after `position`. Returns `None` if the
    /// journal has already dropped some of these changes.
    #[must_use]
    pub fn nodes_since(&self, network: ObjectId, position: u64) -> Option<BTreeSet<NodeId>> {
        self.networks.get(&network)?.node_journal.since(position)
    }

    /// Returns whether any service has an ingress port.
    #[must_use]
    pub fn has_ingress(&self) -> bool {
        !self.ingress.is_empty()
    }

    /// Returns all [`SharedSetting`]s.
    pub fn facts(&self) -> impl Iterator<Item = SharedSetting> {
        self.peers.keys().copied().map(SharedSetting::Peer).chain(self.port_facts())
    }

    /// Returns all [`SharedSetting`]s except the peers.
    pub fn port_facts(&self) -> impl Iterator<Item = SharedSetting> {
        let ports = self.ingress.keys().copied().map(SharedSetting::Ports);
        ports.chain(self.with_ports.iter().flat_map(|service| self.targets(*service)))
    }

    fn targets(&self, service: ServiceId) -> impl Iterator<Item = SharedSetting> {
        let nodes = self.ingress.get(&service).filter(|_| self.with_ports.contains(&service));
        let numbers = nodes.into_iter().flat_map(BTreeMap::keys).filter_map(|node| self.number(*node));
        numbers.map(move |number| SharedSetting::Target(service, number))
    }

    /// Returns the number of nodes that have a node number.
    pub fn peer_count(&self) -> usize {
        self.peers.len()
    }

    /// Returns the nodes to which any other node may pass a client's traffic.
    pub fn hosts(&self) -> impl Iterator<Item = NodeId> {
        self.hosts.tasks.keys().copied()
    }

    /// Returns whether a node is one of [`Self::hosts`].
    pub fn is_host(&self, node: NodeId) -> bool {
        self.hosts.tasks.contains_key(&node)
    }

    /// Records that a node has begun or ceased to be a host.
    pub(super) fn record_host(&mut self, node: NodeId) {
        if let Some(number) = self.number(node) {
            self.record_fact(SharedSetting::Peer(number));
        }
    }

    /// Returns the [`SharedSetting`]s that changed after `position`, or `None` if the journal has
    /// already dropped some of these changes.
    #[must_use]
    pub fn settings_since(&self, position: u64) -> Option<BTreeSet<SharedSetting>> {
        self.shared.since(position)
    }

    /// Looks up a node by its node number.
    #[must_use]
    pub fn peer(&self, number: u16) -> Option<NodeId> {
        self.peers.get(&number).map(|(id, _)| *id)
    }

    /// Returns the facts about a node that other nodes need. An unused number has no address.
    pub fn described_peer(&self, number: u16) -> pb::NetworkPeer {
        let unused = || pb::NetworkPeer { number: number.into(), ..Default::default() };
        self.peers.get(&number).map_or_else(unused, |(_, peer)| peer.clone())
    }

    /// Returns whether the traffic between some nodes may cross the internet.
    pub fn has_public_node(&self) -> bool {
        !self.public.is_empty()
    }

    /// Returns the node number that is assigned to a node.
    #[must_use]
    pub fn number(&self, node: NodeId) -> Option<u16> {
        self.numbers.get(&node).copied()
    }

    /// Returns how many ready tasks a service has on a node. The service must have ingress ports.
    /// `number` is the node's number.
    #[must_use]
    pub fn ready_tasks(&self, service: ServiceId, number: u16) -> u32 {
        let count = || self.ingress.get(&service)?.get(&self.peer(number)?).copied();
        count().unwrap_or(0)
    }

    /// Returns the highest node number, or 0 if no node has a number.
    pub(super) fn last_number(&self) -> u16 {
        self.peers.last_key_value().map_or(0, |(last, _)| *last)
    }

    /// Returns an unused node number up to `max` for a new node, or 0 if all these numbers are
    /// taken.
    pub(super) fn free_number(&self, max: u16) -> u16 {
        let next = self.last_number().checked_add(1).filter(|next| *next <= max);
        next.or_else(|| (1..=max).find(|number| !self.peers.contains_key(number))).unwrap_or(0)
    }

    /// Returns one of the services that have ingress ports.
    pub(super) fn ingress_user(&self) -> Option<ServiceId> {
        self.ingress.keys().next().copied()
    }

    /// Records that the ingress network or the use of the tunnel has changed. All nodes must be notified.
    pub(super) fn record_data_path(&mut self) {
        self.position += 1;
        self.audience.is_everybody = true;
    }

    /// Returns the nodes that must be told about the changes since the last call.
    pub(super) fn take_nodes_to_notify(&mut self) -> BTreeSet<NodeId> {
        let NodesToNotify { is_everybody, has_hosts, networks, nodes } = std::mem::take(&mut self.audience);
        if is_everybody {
            return self.numbers.keys().copied().collect();
        }
        let hosts = self.hosts().take_while(|_| has_hosts);
        networks.into_iter().flat_map(|id| self.nodes(id)).chain(nodes).chain(hosts).collect()
    }

    /// Updates the indexes after a node was added, changed or removed.
    pub(super) fn update_node(&mut self, before: Option<&Node>, after: Option<&Node>) {
        self.update_containers(before, after);
        let [before, after] = [before, after].map(|node| node.filter(|node| node.status.number != 0));
        let [was_observed, is_observed] = [before, after].map(|node| node.and_then(Node::observed_address));
        if before.map(describe_peer) == after.map(describe_peer) && was_observed == is_observed {
            return;
        }
        // The private ports of all nodes depend on it.
        self.audience.is_everybody |= was_observed != is_observed;
        let had_public = self.has_public_node();
        if let Some(node) = before {
            self.public.remove(&node.id);
            self.peers.remove(&node.status.number);
            self.numbers.remove(&node.id);
        }
        if let Some(node) = after {
            self.peers.insert(node.status.number, (node.id, describe_peer(node)));
            self.numbers.insert(node.id, node.status.number);
            if node.data_path_address().is_some_and(skep_common::address::is_public) {
                self.public.insert(node.id);
            }
        }
        self.audience.is_everybody |= had_public != self.has_public_node();
        let Some(node) = after.or(before) else { return };
        self.add_to_journal(SharedSetting::Peer(node.status.number));
        // The swarm may have just ceased to be small.
        let is_known_to_all = self.is_host(node.id) || self.peers.len() <= SMALL_SWARM_MAX + 1;
        self.audience.is_everybody |= is_known_to_all && self.has_ingress();
        self.audience.has_hosts |= self.has_ingress();
        self.audience.nodes.extend(after.filter(|_| self.has_ingress()).map(|node| node.id));
        if before.is_none() || after.is_none() {
            let has_target = |id: &&ServiceId| self.ingress.get(*id).is_some_and(|nodes| nodes.contains_key(&node.id));
            let services = self.with_ports.iter().filter(has_target);
            let targets: Vec<_> = services.map(|id| SharedSetting::Target(*id, node.status.number)).collect();
            targets.into_iter().for_each(|target| self.record_fact(target));
        }
        self.audience.networks.extend(self.networks.keys());
    }

    /// Updates the indexes after a service was added, changed or removed. The function `tasks`
    /// returns the tasks of the service, and is called only if the service gets its first ingress
    /// port.
    pub(super) fn update_service(
        &mut self,
        id: ServiceId,
        services: [Option<&Service>; 2],
        tasks: impl FnOnce() -> Vec<TaskTraffic>,
    ) {
        let [before, after] = services.map(|service| service.filter(|service| !service.removing));
        if before.map(connections) != after.map(connections) {
            before.into_iter().for_each(|service| self.set_service(service, false));
            after.into_iter().for_each(|service| self.set_service(service, true));
            before.into_iter().flat_map(|service| overlays(&service.spec.task.networks)).for_each(|id| self.tidy(id));
        }
        let [had, has] = [before, after].map(|service| service.and_then(entrances));
        if had == has {
            return;
        }
        self.audience.is_everybody = true;
        self.record_fact(SharedSetting::Ports(id));
        let mut targets: BTreeSet<_> = self.targets(id).collect();
        if has.is_none() {
            self.ingress.remove(&id);
        } else if had.is_none() {
            self.ingress.insert(id, BTreeMap::new());
            tasks().iter().for_each(|task| self.set_target(task, true));
        }
        set(&mut self.with_ports, id, has.is_some_and(|(ports, _)| !ports.is_empty()));
        targets.extend(self.targets(id));
        targets.into_iter().for_each(|target| self.record_fact(target));
    }

    /// Updates the indexes after a task was added, changed or removed.
    pub(super) fn update_task(&mut self, before: Option<&TaskTraffic>, after: Option<&TaskTraffic>) {
        if before == after {
            return;
        }
        // If only the readiness of the task has changed, it keeps its index entries.
        let kept = before.zip(after).filter(|(old, new)| old.node == new.node && old.addresses == new.addresses);
        if let Some((_, new)) = kept {
            new.networks().for_each(|network| self.set_member(network, NetworkMember::Task(new.task), &[], true));
        }
        for (task, is_added) in [(before, false), (after, true)] {
            let Some(task) = task else { continue };
            if kept.is_none() {
                self.set_task(task, is_added);
            }
            self.set_target(task, is_added);
        }
        before.into_iter().flat_map(TaskTraffic::networks).for_each(|network| self.tidy(network));
    }

    fn set_service(&mut self, service: &Service, is_added: bool) {
        for network in overlays(&service.spec.task.networks) {
            self.set_member(network, NetworkMember::Service(service.id), &service.virtual_addresses, is_added);
        }
    }

    fn set_task(&mut self, task: &TaskTraffic, is_added: bool) {
        for network in task.networks() {
            self.set_member(network, NetworkMember::Task(task.task), &task.addresses, is_added);
            self.count_on_node(network, task.node, is_added);
        }
    }

    fn update_containers(&mut self, before: Option<&Node>, after: Option<&Node>) {
        let [old, new] = [before, after].map(|node| node.map_or(&[][..], |node| &node.status.containers[..]));
        let Some(node) = after.or(before).map(|node| node.id).filter(|_| old != new) else { return };
        for (containers, others, is_added) in [(old, new, false), (new, old, true)] {
            for container in containers.iter().filter(|container| !others.contains(container)) {
                let member = NetworkMember::Container(node, container.key(node));
                self.set_member(container.network, member, &container.addresses, is_added);
                self.count_on_node(container.network, node, is_added);
            }
        }
        old.iter().for_each(|container| self.tidy(container.network));
    }

    fn count_on_node(&mut self, network: ObjectId, node: NodeId, is_added: bool) {
        if self.networks.entry(network).or_default().count_on_node(self.position, node, is_added) {
            let networks = self.on_nodes.entry(node).or_default();
            set(networks, network, is_added);
            if networks.is_empty() {
                self.on_nodes.remove(&node);
            }
            self.audience.nodes.extend((!is_added).then_some(node));
        }
    }

    fn set_member(&mut self, network: ObjectId, member: NetworkMember, addresses: &[NetworkAddress], is_added: bool) {
        self.position += 1;
        self.audience.networks.insert(network);
        let entry = self.networks.entry(network).or_insert_with(|| NetworkEntry::begin(self.position));
        let own = addresses.iter().filter(|address| address.network == network).map(|it| it.address.addr());
        entry.set_member(self.position, member, own, is_added);
    }

    fn set_target(&mut self, task: &TaskTraffic, is_added: bool) {
        let Some(nodes) = self.ingress.get_mut(&task.service).filter(|_| task.is_ready) else { return };
        if is_added {
            *nodes.entry(task.node).or_default() += 1;
        } else {
            count_down(nodes, task.node);
        }
        if let Some(number) = self.number(task.node).filter(|_| self.with_ports.contains(&task.service)) {
            self.record_fact(SharedSetting::Target(task.service, number));
        }
    }

    /// Records a change that concerns all nodes, if there is an ingress port or a route.
    fn record_fact(&mut self, fact: SharedSetting) {
        self.audience.is_everybody |= self.has_ingress();
        self.add_to_journal(fact);
    }

    fn add_to_journal(&mut self, fact: SharedSetting) {
        self.position += 1;
        self.shared.add(self.position, fact, self.peers.len() + self.ingress.len());
    }

    /// Removes the entry of a network if the network has no members.
    fn tidy(&mut self, network: ObjectId) {
        if self.networks.get(&network).is_some_and(|entry| entry.members.is_empty()) {
            self.networks.remove(&network);
        }
    }
}

fn describe_peer(node: &Node) -> pb::NetworkPeer {
    pb::NetworkPeer {
        ipv6_addresses: node.description.ipv6_addresses.iter().map(ToString::to_string).collect(),
        number: node.status.number.into(),
        address: node.data_path_address().map(|it| it.to_string()).unwrap_or_default(),
        down: node.status.state == NodeState::Down,
        public_key: node.description.data_path_key.map(Vec::from).unwrap_or_default(),
        key_only: false,
    }
}

/// Returns the service's networks, virtual addresses and stack, which the nodes on those networks need.
fn connections(service: &Service) -> impl PartialEq + '_ {
    (&service.spec.task.networks, &service.virtual_addresses, stack_of(&service.spec.labels))
}

/// Returns the ingress ports of a service and the ports of its routes, or `None` if it has neither.
fn entrances(service: &Service) -> Option<(Vec<PortConfig>, Vec<u32>)> {
    Some((service.ingress_ports(), service.http_ports())).filter(|(ports, http)| !ports.is_empty() || !http.is_empty())
}

//! The rules of overlay networks. They cover subnets, the addresses of tasks and services, and node
//! numbers. `apply` chooses these values itself, so two proposals can never get the same value.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};
use skep_proto::model::network::{INGRESS_NAME, INGRESS_VNI, NODE_SUBNETS, overlays};
use skep_proto::model::subnet::{free_ipv6, overlap};
use skep_proto::model::{
    Cluster, EndpointMode, NetworkAddress, NetworkContent, Node, NodeId, Object, ObjectContent, ObjectId, ObjectKind,
    ObjectSpec, OverlaySettings, PublishMode, Service, Subnet, Task,
};

use super::super::apply::ApplyContext;
use super::super::error::{NetworkRefusal, Refusal};
use super::super::migrate::OldRule;
use super::super::network_index::NetworkMember;
use super::super::state::State;
use super::super::task_table::Handle;
use crate::limits::NETWORKS_MAX;

/// The pools that replace the default pool if the nodes use all of it, for example in a VPN.
const SPARE_POOLS: [Ipv4Net; 2] =
    [Ipv4Net::new_assert(Ipv4Addr::new(172, 16, 0, 0), 16), Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10)];
/// The subnet of an ingress network without one of its own, and the pool for a replacement.
const INGRESS_RANGES: [Ipv4Net; 2] =
    [Ipv4Net::new_assert(Ipv4Addr::new(247, 90, 0, 0), 15), Ipv4Net::new_assert(Ipv4Addr::new(248, 0, 0, 0), 6)];
/// Maximum number of services that are listed in an error message.
const NAMED_MAX: usize = 10;

impl State {
    /// Returns the name and the settings of an overlay network.
    #[must_use]
    pub fn network(&self, id: ObjectId) -> Option<(&str, &NetworkContent)> {
        let spec = &self.object(ObjectKind::Network, id)?.spec;
        Some((&spec.name, spec.content.network()?))
    }

    /// Returns the name and the settings of the ingress network.
    #[must_use]
    pub fn ingress_network(&self) -> Option<(&str, &NetworkContent)> {
        self.network(self.objects.ingress?)
    }

    /// Returns how many more tasks can get addresses on a network.
    ///
    /// # Errors
    /// If the network does not exist, or if it would be full after assigning addresses to `planned`
    /// more tasks.
    pub fn free_addresses(&self, id: ObjectId, planned: u128) -> Result<u128, NetworkRefusal> {
        let (name, network) = self.network(id).ok_or(NetworkRefusal::Missing(id))?;
        let free = |subnet: &Subnet| {
            let free = subnet.free(self.networks.taken(id, subnet.cidr.addr()));
            Some(free.saturating_sub(planned)).filter(|free| *free > 0).ok_or_else(|| full(name, subnet))
        };
        network.subnets.iter().try_fold(u128::MAX, |least, subnet| Ok(least.min(free(subnet)?)))
    }

    pub(super) fn all_networks(&self) -> impl Iterator<Item = (&str, &NetworkContent)> {
        let specs = self.objects(ObjectKind::Network).map(|object| &object.spec);
        specs.filter_map(|spec| Some((spec.name.as_str(), spec.content.network()?)))
    }

    /// Returns the next free address in each subnet of each network.
    fn next_addresses(&self, networks: impl Iterator<Item = ObjectId>) -> Result<Vec<NetworkAddress>, NetworkRefusal> {
        let mut addresses = Vec::new();
        for id in networks {
            let (name, network) = self.network(id).ok_or(NetworkRefusal::Missing(id))?;
            for subnet in &network.subnets {
                let free = subnet.next_free(self.networks.taken(id, subnet.cidr.addr()));
                let address = free.and_then(|address| IpNet::new(address, subnet.cidr.prefix_len()).ok());
                addresses.push(NetworkAddress { network: id, address: address.ok_or_else(|| full(name, subnet))? });
            }
        }
        Ok(addresses)
    }
}

pub(super) fn full(name: &str, subnet: &Subnet) -> NetworkRefusal {
    NetworkRefusal::Full { name: name.to_owned(), subnet: subnet.range.unwrap_or(subnet.cidr) }
}

impl ApplyContext<'_> {
    /// Adds the missing subnets and the VXLAN network identifier to the spec of a new network. Does
    /// nothing for other kinds of objects.
    pub(super) fn complete_network(&self, spec: &mut ObjectSpec) -> Result<(), Refusal> {
        let ObjectContent::Network(network) = &mut spec.content else { return Ok(()) };
        let cluster = self.state.cluster().ok_or(Refusal::Cluster("it does not exist yet"))?;
        if self.state.all_networks().count() >= NETWORKS_MAX {
            return Err(NetworkRefusal::TooMany { name: spec.name.clone(), max: NETWORKS_MAX }.into());
        }
        let taken = self.taken_ranges();
        for subnet in &mut network.subnets {
            subnet.last_given = None;
            if let Some((range, owner)) = taken.iter().find(|(range, _)| overlap(*range, subnet.cidr)) {
                let other = owner.map_or_else(
                    || format!("{}, the address of a node", range.addr()),
                    |owner| format!("{range} of network {owner}"),
                );
                return Err(NetworkRefusal::Overlap { name: spec.name.clone(), subnet: subnet.cidr, other }.into());
            }
        }
        if network.is_ingress {
            network.vni = self.ingress_vni();
            return Ok(self.check_new_ingress(network)?);
        }
        let taken: Vec<IpNet> = taken.into_iter().map(|(range, _)| range).chain(NODE_SUBNETS).collect();
        let used: BTreeSet<IpNet> =
            self.state.nodes().flat_map(|node| &node.description.used_ranges).copied().collect();
        add_subnets(network, cluster, &taken, &used)
            .ok_or_else(|| NetworkRefusal::NoSubnet { name: spec.name.clone() })?;
        network.vni = self.free_vni();
        Ok(())
    }

    fn check_new_ingress(&self, network: &NetworkContent) -> Result<(), NetworkRefusal> {
        if let Some((name, _)) = self.state.ingress_network() {
            return Err(NetworkRefusal::IngressExists(name.to_owned()));
        }
        let needed = self.state.networks.last_number();
        match network.subnets.first().filter(|_| needed > node_number_max(network)) {
            Some(subnet) => Err(NetworkRefusal::IngressTooSmall { subnet: subnet.cidr, needed }),
            None => self.check_ingress_is_unused(),
        }
    }

    /// Refuses to change the ingress network while it carries traffic. Such a change would break
    /// connections, because the nodes would switch to their new addresses at different times.
    fn check_ingress_is_unused(&self) -> Result<(), NetworkRefusal> {
        let user = self.state.networks.ingress_user().and_then(|id| self.state.service(id));
        user.map_or(Ok(()), |service| Err(NetworkRefusal::IngressInUse(service.spec.name.to_string())))
    }

    /// Refuses a new node if the ingress network has no address for it.
    pub(super) fn check_room_for_node(&self, id: NodeId) -> Result<(), NetworkRefusal> {
        let ingress = self.state.ingress_network().filter(|(_, network)| !network.subnets.is_empty());
        let full = ingress.filter(|_| self.node_number(id) == 0);
        full.map_or(Ok(()), |(name, _)| Err(NetworkRefusal::IngressFull(name.to_owned())))
    }

    /// Returns the address ranges that a new network must avoid: the subnets of all networks (each
    /// with the network's name), and the node addresses. If a network's subnet contained a node's
    /// address, the containers on that network could not reach the node.
    fn taken_ranges(&self) -> Vec<(IpNet, Option<&str>)> {
        let networks = self.state.all_networks();
        let subnets = networks.flat_map(|(name, it)| it.subnets.iter().map(move |subnet| (subnet.cidr, Some(name))));
        let nodes = self.state.nodes().flat_map(|node| [node.status.address.parse().ok(), node.data_path_address()]);
        subnets.chain(nodes.flatten().map(|address| (address.into(), None))).collect()
    }

    /// Refuses to remove a network that is still needed by a service or one of its tasks. Stopping
    /// tasks do not count, so a user can remove a network immediately after removing its services.
    pub(super) fn check_network_is_unused(&self, object: &Object) -> Result<(), Refusal> {
        let Some(network) = object.spec.content.network() else { return Ok(()) };
        if network.is_ingress {
            return Ok(self.check_ingress_is_unused()?);
        }
        for node in self.state.nodes().filter(|node| node.has_contact()) {
            if let Some(found) =
                node.status.containers.iter().find(|it| it.network == object.id && !self.is_one_off(it))
            {
                let (name, node) = (object.spec.name.clone(), node.description.hostname.clone());
                let container = found.names.first().unwrap_or(&found.id).clone();
                return Err(NetworkRefusal::HasContainer { name, container, node }.into());
            }
        }
        let user = |member| match member {
            NetworkMember::Container(..) => None,
            NetworkMember::Service(id) => self.state.service(id),
            NetworkMember::Task(id) => self.state.service(self.state.task(id).filter(|task| task.is_live())?.service),
        };
        let users = self.state.networks.members(object.id).filter_map(user).filter(|service| !service.removing);
        let names: BTreeSet<&str> = users.map(|service| service.spec.name.as_str()).collect();
        if names.is_empty() {
            return Ok(());
        }
        let mut users: Vec<&str> = names.iter().copied().take(NAMED_MAX).collect();
        users.extend((names.len() > NAMED_MAX).then_some("..."));
        let word = if names.len() == 1 { "service" } else { "services" };
        let (name, users) = (object.spec.name.clone(), format!("{word} {}", users.join(", ")));
        Err(NetworkRefusal::InUse { name, users }.into())
    }

    /// Checks that the networks of a service exist, and gives the service its virtual addresses.
    /// The service keeps the addresses that it already has. Call this function after all other
    /// checks, just before the service is written.
    pub(super) fn connect_service(&mut self, service: &mut Service) -> Result<(), Refusal> {
        let mut networks: Vec<ObjectId> = overlays(&service.spec.task.networks).collect();
        if let Some(missing) = networks.iter().find(|id| self.state.network(**id).is_none()) {
            return Err(NetworkRefusal::Missing(*missing).into());
        }
        // Check the ingress network here too, because a rollback can restore an ingress port after
        // that network was removed.
        let needs_ingress = service.ports.iter().any(|port| port.mode == PublishMode::Ingress);
        if needs_ingress && !self.state.follows(OldRule::NoNetworks) && self.state.ingress_network().is_none() {
            return Err(NetworkRefusal::NoIngress(service.spec.name.to_string()).into());
        }
        if service.spec.endpoint_mode == EndpointMode::Dnsrr {
            networks.clear();
        }
        let had = service.virtual_addresses.len();
        service.virtual_addresses.retain(|address| networks.contains(&address.network));
        self.freed |= service.virtual_addresses.len() < had;
        networks.retain(|id| service.virtual_addresses.iter().all(|address| address.network != *id));
        let new = self.state.next_addresses(networks.into_iter())?;
        self.record_given(&new);
        service.virtual_addresses.extend(new);
        Ok(())
    }

    /// Returns the addresses for a task that is being assigned, or `None` if one of the task's
    /// networks is full or was removed.
    pub(super) fn connect_task(&mut self, handle: Handle) -> Option<Box<[NetworkAddress]>> {
        if self.state.objects(ObjectKind::Network).next().is_none() {
            return Some(Box::default());
        }
        let task = self.state.tasks.get(handle);
        let revision = self.state.service(task.service)?.revision_of(task)?;
        let addresses = self.state.next_addresses(overlays(&revision.task.networks)).ok()?;
        let has_data = revision.task.data_mounts().any(|mount| mount.is_written);
        if has_data
            && !self.state.follows(OldRule::NewAddresses)
            && let Some(kept) = self.former_addresses(task, &addresses)
        {
            return Some(kept);
        }
        self.record_given(&addresses);
        Some(addresses.into())
    }

    /// Returns the addresses that the slot of a task has had last, if they are free and on the same networks as
    /// `new`. The members of a cluster may have stored each other's addresses.
    fn former_addresses(&self, task: &Task, new: &[NetworkAddress]) -> Option<Box<[NetworkAddress]>> {
        let former = &self.state.slot(task.service, task.slot).filter(|it| !it.addresses.is_empty()).last()?.addresses;
        let is_free = |it: &NetworkAddress| {
            !self.state.networks.taken(it.network, it.address.addr()).contains(&it.address.addr())
        };
        let has_same_networks = former.iter().map(|it| it.network).eq(new.iter().map(|it| it.network));
        (has_same_networks && former.iter().all(is_free)).then(|| former.clone())
    }

    /// Records each address as the most recently allocated one in its subnet.
    pub(super) fn record_given(&mut self, addresses: &[NetworkAddress]) {
        for given in addresses {
            self.edit_object_quietly((ObjectKind::Network, given.network), |object| {
                let ObjectContent::Network(network) = &mut object.spec.content else { return };
                let subnets = network.subnets.iter_mut().filter(|subnet| subnet.cidr.contains(&given.address));
                subnets.for_each(|subnet| subnet.last_given = Some(given.address.addr()));
            });
        }
    }

    /// Returns the node number for a node that is being written. An existing node keeps its number.
    pub(super) fn node_number(&self, id: NodeId) -> u16 {
        let is_numbered = !self.state.follows(OldRule::NoNetworks);
        let max = || self.state.ingress_network().map_or(u16::MAX, |(_, network)| node_number_max(network));
        let new = || if is_numbered { self.state.networks.free_number(max()) } else { 0 };
        self.state.networks.number(id).unwrap_or_else(new)
    }

    /// Creates the ingress network, and gives each node a number.
    pub(in super::super) fn begin_networks(&mut self) {
        let Some(cluster) = self.state.cluster() else { return };
        let id = ObjectId::new(!cluster.id.bits());
        if self.state.follows(OldRule::NoNetworks) || self.state.ingress_network().is_some() {
            return;
        }
        let network = NetworkContent { is_ingress: true, vni: INGRESS_VNI, ..NetworkContent::default() };
        let (name, content) = (INGRESS_NAME.to_owned(), ObjectContent::Network(network));
        let spec = ObjectSpec { name, labels: BTreeMap::new(), content };
        self.write_object(
            (ObjectKind::Network, id),
            Some(Object { id, meta: self.new_meta(None), spec, versions: Default::default() }),
        );
        let nodes: Vec<Arc<Node>> = self.state.nodes().cloned().collect();
        for node in nodes {
            let mut after = Node::clone(&node);
            after.status.number = self.node_number(node.id);
            self.write_node(node.id, Some(after));
        }
    }
}

/// Returns the highest node number that fits into the ingress subnet. Each node's ingress address
/// is computed from its node number.
fn node_number_max(ingress: &NetworkContent) -> u16 {
    ingress.subnets.first().and_then(|subnet| u16::try_from(subnet.capacity()).ok()).unwrap_or(u16::MAX)
}

/// Allocates the subnets that the user did not specify. Returns `None` if an address pool is
/// exhausted. A subnet overlaps the ranges that the nodes have `used` only if no other one is left.
fn add_subnets(network: &mut NetworkContent, cluster: &Cluster, taken: &[IpNet], used: &BTreeSet<IpNet>) -> Option<()> {
    if !network.subnets.iter().any(|subnet| subnet.cidr.addr().is_ipv4()) {
        let (settings, both) = (cluster.spec.overlay, Vec::from_iter(taken.iter().chain(used).copied()));
        // An empty list must not lead to a spare pool, because the releases know no such pools.
        let has_spares = settings.pools[0].is_none() && !used.is_empty();
        let spare = || {
            SPARE_POOLS.into_iter().filter(|_| has_spares).find_map(|pool| free_in(pool, settings.subnet_bits, &both))
        };
        network
            .subnets
            .push(Subnet::new(settings.free_ipv4(&both).or_else(spare).or_else(|| settings.free_ipv4(taken))?));
    }
    if network.has_ipv6 && !network.subnets.iter().any(|subnet| subnet.cidr.addr().is_ipv6()) {
        network.subnets.push(Subnet::new(free_ipv6(cluster.id, taken)?));
    }
    network.subnets.sort_by_key(|subnet| subnet.cidr);
    Some(())
}

/// Returns the subnets of a new swarm's ingress network. It needs none, unless the first node has
/// `used` the default range.
pub(super) fn ingress_subnets(used: &[IpNet]) -> Vec<Subnet> {
    let [default, pool] = INGRESS_RANGES;
    let is_used = used.iter().any(|range| overlap(*range, default.into()));
    free_in(pool, default.prefix_len(), used).filter(|_| is_used).map(Subnet::new).into_iter().collect()
}

fn free_in(pool: Ipv4Net, subnet_bits: u8, taken: &[IpNet]) -> Option<IpNet> {
    let mut settings = OverlaySettings { subnet_bits, ..OverlaySettings::default() };
    settings.pools[0] = Some(pool).filter(|pool| pool.prefix_len() <= subnet_bits);
    settings.free_ipv4(taken)
}

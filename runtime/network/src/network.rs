//! The public methods of this component, which manage networks, endpoints and published ports.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::BorrowedFd;

use ipnet::{IpNet, Ipv4Net};
use parking_lot::{Mutex, MutexGuard};
use skep_common::ContainerId;
use skep_common::reach::{Reach, ReachTarget};

use super::machine_links::MachineLinks;
use super::state::NetworkState;
use crate::ipv6::IPV6_MTU_MIN;
use crate::machine_network::{overlap_sentence, summarize};
use crate::mesh::MeshReport;
use crate::namespace::ContainerNetns;
use crate::ports::Publication;
use crate::tables::confined::ClosedNodes;
use crate::{
    DEFAULT_NETWORK, Endpoint, EndpointSpec, GATEWAY_NETWORK, Lease, MachineNetwork, NetworkError, NetworkSettings,
    NetworkSpec, Protocol, PublishedPort, Subnet, bridge, overlap,
};

/// Names and addresses of the default network on this machine.
#[derive(Clone, Debug)]
pub struct NetworkConfig {
    /// Name of the bridge, at most 15 bytes.
    pub bridge_name: String,
    /// Address of the bridge and prefix length of the default network.
    pub bridge_address: Ipv4Net,
    /// Name of the nftables tables. Other programs must not use this name.
    pub nft_table: String,
}

impl NetworkConfig {
    /// Returns the default network. A container is on this network if its spec lists no network.
    #[must_use]
    pub fn default_network(&self) -> NetworkSpec {
        built_in(DEFAULT_NETWORK, self.bridge_name.clone(), self.bridge_address)
    }

    /// Returns the gateway network, which gives a default route and published ports to containers
    /// on overlay networks. Its subnet has the same size as the default network's subnet, and ends
    /// where that subnet begins.
    #[must_use]
    pub fn gateway_network(&self) -> NetworkSpec {
        let default = self.bridge_address;
        let first = default.network().to_bits().wrapping_sub(default.hostmask().to_bits());
        let address = Ipv4Net::new(first.into(), default.prefix_len()).unwrap_or(default);
        let name: String = self.bridge_name.chars().take(12).chain("-gw".chars()).collect();
        NetworkSpec { isolates_containers: true, ..built_in(GATEWAY_NETWORK, name, address) }
    }
}

fn subnet_of(bridge: Ipv4Net) -> Subnet {
    Subnet { gateway: Some(bridge.addr().into()), ..Subnet::new(bridge.into()) }
}

fn built_in(id: &str, bridge_name: String, address: Ipv4Net) -> NetworkSpec {
    let ipv4 = subnet_of(address);
    NetworkSpec { id: id.into(), name: id.into(), ipv4, bridge_name: Some(bridge_name), ..NetworkSpec::default() }
}

/// Manages the networks, the endpoints and the published ports of one node. Every call can block
/// for a few milliseconds.
#[derive(Debug)]
pub struct Network {
    config: NetworkConfig,
    settings: NetworkSettings,
    pub(crate) state: Mutex<NetworkState>,
    /// The nodes that `state` has not taken over yet. Their caller must not wait for its lock.
    new_nodes: Mutex<Option<ClosedNodes>>,
}

/// Methods for networks.
impl Network {
    /// Creates the state of this component. The bridges and the tables are created later, when they
    /// are first needed.
    #[must_use]
    pub fn new(config: NetworkConfig) -> Self {
        Self::with_settings(config, NetworkSettings::default())
    }

    /// Like [`Self::new`], but with the settings of the operator.
    #[must_use]
    pub fn with_settings(config: NetworkConfig, settings: NetworkSettings) -> Self {
        let state = Mutex::new(NetworkState::new(&config, settings.mtu));
        Self { config, settings, state, new_nodes: Mutex::default() }
    }

    /// Returns the settings of the operator.
    #[must_use]
    pub const fn settings(&self) -> &NetworkSettings {
        &self.settings
    }

    pub(crate) const fn config(&self) -> &NetworkConfig {
        &self.config
    }

    /// Returns [`NetworkConfig::bridge_address`].
    #[must_use]
    pub const fn bridge_address(&self) -> Ipv4Net {
        self.config.bridge_address
    }

    /// Returns [`NetworkConfig::default_network`].
    #[must_use]
    pub fn default_network(&self) -> NetworkSpec {
        self.config.default_network()
    }

    /// Returns [`NetworkConfig::gateway_network`], with the address from the settings.
    #[must_use]
    pub fn gateway_network(&self) -> NetworkSpec {
        let usual = self.config.gateway_network();
        NetworkSpec { ipv4: self.settings.gateway_address.map_or_else(|| usual.ipv4.clone(), subnet_of), ..usual }
    }

    /// Creates a network now, and keeps the network even while it has no endpoints. Calling this
    /// function twice is harmless. After a restart of the daemon, the caller must call it again.
    ///
    /// # Errors
    /// If the spec is invalid, or if the kernel refuses a change. No part of the network is left
    /// behind.
    pub fn add_network(&self, spec: &NetworkSpec) -> Result<(), NetworkError> {
        let mut state = self.state.lock();
        state.add_network(spec)?;
        state.endpoints.keep_network(&spec.id, true);
        Ok(())
    }

    /// Removes a network. If the network still has endpoints, it stays until the last endpoint is
    /// removed.
    ///
    /// # Errors
    /// If the kernel refuses a change. The next reconcile tries again.
    pub fn remove_network(&self, id: &str) -> Result<(), NetworkError> {
        let mut state = self.state.lock();
        state.endpoints.keep_network(id, id == DEFAULT_NETWORK);
        state.remove_unused_networks()
    }

    /// Enables forwarding, and lets the packets of an interface pass the machine's firewall. The
    /// interface may be created later, but it must then be in Skep's interface group.
    ///
    /// # Errors
    /// If the kernel refuses a change.
    pub(crate) fn allow_forwarding(&self, interface: &str) -> Result<(), NetworkError> {
        self.state.lock().allow_forwarding(interface)
    }

    /// Returns the public addresses of the machine. The list is empty if the kernel does not answer.
    #[must_use]
    pub fn public_addresses(&self) -> Vec<IpAddr> {
        MachineLinks::default().public_addresses().unwrap_or_default()
    }

    /// Returns the routable IPv6 addresses of the machine. The list is empty if containers cannot
    /// use IPv6 on this machine.
    #[must_use]
    pub fn ipv6_addresses(&self) -> Vec<Ipv6Addr> {
        if self.state.lock().has_ipv6_failed || self.settings.mtu.is_some_and(|mtu| mtu < IPV6_MTU_MIN) {
            return Vec::new();
        }
        MachineLinks::default().ipv6_addresses().unwrap_or_default()
    }

    /// Enables IPv6 on the default network and IPv6 forwarding, if the machine has IPv6. Returns
    /// whether endpoints can use [`NetworkSpec::with_own_ipv6`].
    #[must_use]
    pub fn use_ipv6(&self) -> bool {
        if self.state.lock().has_ipv6() {
            return true;
        }
        if self.ipv6_addresses().is_empty() {
            return false;
        }
        let mut state = self.state.lock();
        if let Err(error) = state.add_network(&self.default_network().with_own_ipv6()) {
            tracing::warn!(?error, "tasks get no IPv6 addresses until the daemon restarts; IPv6 clients are relayed");
            state.has_ipv6_failed = true;
        }
        state.has_ipv6()
    }

    /// Returns the destinations of the machine's routes, except for default routes.
    ///
    /// # Errors
    /// If the kernel does not answer.
    pub fn machine_routes(&self) -> Result<Vec<IpNet>, NetworkError> {
        MachineLinks::default().list(&bridge::list_routes(), bridge::parse_destination)
    }

    /// Reads the addresses that the machine uses without Skep.
    ///
    /// # Errors
    /// If the kernel does not answer.
    pub fn machine(&self) -> Result<MachineNetwork, NetworkError> {
        MachineNetwork::read(&self.config.bridge_name, &self.settings.dns)
    }

    /// Returns at most `max` IPv4 ranges that overlay networks should avoid: those of the machine,
    /// of the built-in networks, and of the pools in the settings.
    #[must_use]
    pub fn used_ranges(&self, max: usize) -> Vec<IpNet> {
        let own = [self.default_network(), self.gateway_network()].map(|network| network.ipv4.net);
        let pools = self.settings.pools.iter().map(|pool| pool.base());
        let machine = self.machine().unwrap_or_default();
        summarize(machine.used_ranges().chain(machine.surroundings()).chain(own).chain(pools), max)
    }

    /// Returns a warning for each setting that is not in force, and for each network that overlaps
    /// a built-in network or a range that the machine uses.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let (machine, built_in) =
            (self.machine().unwrap_or_default(), [self.default_network(), self.gateway_network()]);
        // A macvlan or ipvlan network is meant to share a subnet with the machine.
        let has_bridge = |network: &&NetworkSpec| network.has_names() && bridge::Bridge::of(network).is_some();
        let others: Vec<NetworkSpec> = self.state.lock().endpoints.networks().filter(has_bridge).cloned().collect();
        let mut warnings = self.settings.postponed.clone();
        for network in built_in.iter().chain(&others) {
            warnings.extend(network.subnets().find_map(|subnet| machine.overlap_warning(&network.name, subnet.net)));
        }
        for NetworkSpec { name, ipv4, .. } in &built_in {
            let other = others.iter().find(|other| overlap(other.ipv4.net, ipv4.net));
            warnings.extend(other.map(|other| overlap_sentence(name, ipv4.net, &format!("network {}", other.name))));
        }
        warnings
    }

    /// Repairs the bridges, the tables and the forwarding settings if they have changed.
    ///
    /// # Errors
    /// If the kernel refuses a change.
    pub fn reconcile(&self) -> Result<(), NetworkError> {
        self.state_with_nodes().reconcile()
    }

    /// Locks the state, and takes over the nodes that the leader has named since the last call.
    fn state_with_nodes(&self) -> MutexGuard<'_, NetworkState> {
        let mut state = self.state.lock();
        if let Some(nodes) = self.new_nodes.lock().take() {
            state.table.set_closed_nodes(nodes);
        }
        state
    }

    /// Names the nodes that confined containers cannot reach. The next reconcile or confined container applies it.
    pub fn close_nodes(&self, nodes: ClosedNodes) {
        *self.new_nodes.lock() = Some(nodes);
    }

    /// Lets these ports of the ingress admit only the nodes and private networks. Call this before they open.
    ///
    /// # Errors
    /// If the kernel refuses a change.
    pub fn set_private_ingress(&self, ports: BTreeSet<(Protocol, u16)>) -> Result<(), NetworkError> {
        self.state_with_nodes().set_private_ingress(ports)
    }

    /// Returns the TCP connections that confined containers have tried in vain in the last minutes.
    #[must_use]
    pub fn refused_connections(&self) -> Vec<(ContainerId, SocketAddr)> {
        self.state.lock().refused_connections()
    }

    /// Returns whether the daemon may connect to a target for confined code with these exceptions. The ports of
    /// routes count as closed, because the connection has the address of this node.
    #[must_use]
    pub fn admits_confined(&self, reach: &[ReachTarget], target: SocketAddr) -> bool {
        let address = target.ip().to_canonical();
        let opens = |it: &ReachTarget| {
            IpNet::new(it.address, it.prefix).is_ok_and(|network| network.contains(&address))
                && it.port.is_none_or(|port| port == target.port())
        };
        let state = self.state_with_nodes();
        let is_own = std::net::UdpSocket::bind((address, 0)).is_ok();
        let is_container =
            state.endpoints.bridges().iter().flat_map(bridge::Bridge::addresses).any(|it| it.contains(&address));
        reach.iter().any(opens) || !(is_own || is_container || state.table.closes(address))
    }

    /// Confines a container on the gateway network, until its release. Call this before its interfaces are
    /// attached or restored.
    pub fn confine(&self, id: &ContainerId, reach: Reach) {
        self.state_with_nodes().confined.insert(id.clone(), reach);
    }

    /// Adds the bridges, the tables and their repairs to a report. The report shows the state after
    /// the last [`Self::reconcile`].
    pub fn add_to_report(&self, report: &mut MeshReport) {
        self.state.lock().add_to_report(report);
    }

    /// Removes the bridges, the tables and all veth pairs, including those left by an earlier
    /// daemon with the same configuration. Also removes all endpoints and ports.
    ///
    /// # Errors
    /// If the kernel refuses a change. The other objects are still removed.
    pub fn remove_all(&self) -> Result<(), NetworkError> {
        let mut state = self.state.lock();
        let removed = state.remove_all();
        *state = NetworkState::new(&self.config, self.settings.mtu);
        removed
    }
}

/// Methods for endpoints and ports.
impl Network {
    /// Adds endpoints to a container and chooses the addresses of the endpoints. Also creates the
    /// networks that do not exist on this node yet.
    ///
    /// # Errors
    /// If a spec is invalid, if a requested address is in use, if no address is free, or if the
    /// kernel refuses a change. After an error, no endpoint is added.
    pub fn lease_endpoints(&self, id: &ContainerId, specs: &[EndpointSpec]) -> Result<Vec<Endpoint>, NetworkError> {
        let mut state = self.state.lock();
        let mut leased = Vec::new();
        let result = specs.iter().try_for_each(|spec| {
            state.add_network(&spec.network)?;
            state.endpoints.lease(id, spec, specs).map(|endpoint| leased.push(endpoint))
        });
        if result.is_err() {
            leased.iter().for_each(|endpoint| drop(state.endpoints.free(id, &endpoint.network().id)));
        }
        result.map(|()| leased)
    }

    /// Registers the existing endpoints of a container that was started by an earlier daemon.
    pub fn restore_endpoints(&self, id: &ContainerId, endpoints: &[Endpoint]) {
        self.state.lock().restore(id, endpoints);
    }

    /// Creates the interfaces of leased endpoints in `netns`, and sets the default routes. Also
    /// enables the loopback interface in this namespace.
    ///
    /// # Errors
    /// Returns the error of the kernel. In this case, the new interfaces are removed.
    pub fn attach_endpoints(
        &self,
        id: &ContainerId,
        netns: BorrowedFd<'_>,
        new: &[Endpoint],
    ) -> Result<(), NetworkError> {
        let mut inside = ContainerNetns::enter(id, netns)?;
        inside.prepare()?;
        // Lock only once. Otherwise, the container would wait behind all other new containers for
        // each of its interfaces.
        let mut state = self.state.lock();
        let all = state.endpoints.of(id).to_vec();
        let mut made = Vec::new();
        let created =
            new.iter().try_for_each(|it| state.make_interface(id, netns, it).map(|name| made.push((it, name))));
        drop(state);
        let is_old = |endpoint: &&Endpoint| new.iter().all(|new| new.interface != endpoint.interface);
        let old: Vec<Endpoint> = all.iter().filter(is_old).cloned().collect();
        let attached = created.and_then(|()| made.iter().try_for_each(|(it, name)| inside.configure(it, name)));
        let result = attached.and_then(|()| inside.move_routes(&old, &all));
        if result.is_err() {
            // Return the original error, even if the cleanup fails, too.
            made.iter().flat_map(|(it, name)| [name, &it.interface]).for_each(|name| drop(inside.remove(name)));
            new.iter().for_each(|endpoint| drop(self.state.lock().release_interface(id, endpoint)));
            let _ = inside.move_routes(&all, &old);
        }
        result
    }

    /// Disconnects a container from one network, and moves its default routes to its remaining
    /// endpoints. Does nothing if the container is not on that network. The caller must first move
    /// the published ports to another endpoint.
    ///
    /// # Errors
    /// If the kernel refuses a change.
    pub fn detach(&self, id: &ContainerId, netns: BorrowedFd<'_>, network_id: &str) -> Result<(), NetworkError> {
        let before = self.state.lock().endpoints.of(id).to_vec();
        let (leaving, after): (Vec<_>, Vec<_>) = before.iter().cloned().partition(|e| e.network().id == network_id);
        let Some(endpoint) = leaving.first() else { return Ok(()) };
        let mut inside = ContainerNetns::enter(id, netns)?;
        inside.move_routes(&before, &after)?;
        inside.remove(&endpoint.interface)?;
        self.state.lock().release_endpoint(id, network_id)
    }

    /// Releases the addresses of an endpoint that has no interface.
    pub fn cancel_lease(&self, id: &ContainerId, network_id: &str) {
        self.state.lock().endpoints.free(id, network_id);
    }

    /// Publishes `ports` on this machine and forwards them to the container's `address`. This
    /// replaces the ports that container `id` published before. Returns the published ports, with
    /// port 0 replaced by a free port. If several containers publish the same port on the same
    /// address, new connections are distributed among them. A port without a host address uses the
    /// [`NetworkSpec::host_address`] of the network that contains `address`.
    ///
    /// # Errors
    /// If another process uses a port, if the machine does not have the requested address, or if
    /// the kernel refuses a change. After an error, the container keeps its earlier ports.
    /// Exception: ports that were being rebound from all addresses to `host_address` are lost.
    pub fn publish_at(
        &self,
        id: &ContainerId,
        address: Ipv4Addr,
        ports: &[PublishedPort],
    ) -> Result<Vec<PublishedPort>, NetworkError> {
        let mut state = self.state.lock();
        let own = state.ports.address(id).unwrap_or(address);
        let endpoint = state.endpoints.of(id).iter().find(|endpoint| endpoint.ipv4 == address);
        let host = endpoint.and_then(|endpoint| endpoint.network().host_address).map(IpAddr::V4);
        if host.is_some() && own != address && ports.iter().any(|port| port.address.is_none()) {
            // Unpublish first. While a port is bound on all addresses, it cannot also be bound on a
            // single address.
            state.publish(id, None)?;
        }
        let ports: Vec<_> =
            ports.iter().map(|port| PublishedPort { address: port.address.or(host), ..*port }).collect();
        if let Some(taken) = ports.iter().find(|port| state.ports.is_taken(port, own)) {
            let address = taken.address.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
            return Err(NetworkError::PortInUse { address, port: taken.published, protocol: taken.protocol });
        }
        let ports = state.reserved.reserve(&ports)?;
        state.publish(id, Some(Publication { address, ports: ports.clone() }))?;
        Ok(ports)
    }

    /// Removes all published ports of the container. Existing connections continue.
    ///
    /// # Errors
    /// If the kernel refuses a change.
    pub fn unpublish(&self, id: &ContainerId) -> Result<(), NetworkError> {
        self.state.lock().publish(id, None)
    }

    /// Releases the ports, the interface pairs and the addresses of container `id`. Does nothing if
    /// the container is unknown. The interface pairs are removed in the background.
    ///
    /// # Errors
    /// If the kernel refuses a change. The other resources of the container are still released.
    pub fn release(&self, id: &ContainerId) -> Result<(), NetworkError> {
        self.state.lock().release(id)
    }
}

/// Simpler methods for containers that have one endpoint on the default network.
impl Network {
    /// Leases a free address to container `id`.
    ///
    /// # Errors
    /// Returns the errors of [`Self::lease_endpoints`].
    pub fn lease(&self, id: &ContainerId) -> Result<Lease, NetworkError> {
        let spec = EndpointSpec { network: self.default_network(), ..EndpointSpec::default() };
        let bridge = self.config.bridge_address;
        let address = self.lease_endpoints(id, &[spec])?[0].ipv4;
        Ok(Lease { address, prefix: bridge.prefix_len(), gateway: bridge.addr() })
    }

    /// Registers the existing lease of a container that was started by an earlier daemon.
    pub fn restore(&self, id: &ContainerId, lease: Lease) {
        self.restore_endpoints(id, &[self.endpoint(lease)]);
    }

    /// Creates the interface `eth0` with the leased address in `netns`.
    ///
    /// # Errors
    /// Returns the errors of [`Self::attach_endpoints`].
    pub fn attach(&self, id: &ContainerId, netns: BorrowedFd<'_>, lease: Lease) -> Result<(), NetworkError> {
        self.attach_endpoints(id, netns, &[self.endpoint(lease)])
    }

    /// Publishes `ports` for the leased address.
    ///
    /// # Errors
    /// Returns the errors of [`Self::publish_at`].
    pub fn publish(
        &self,
        id: &ContainerId,
        lease: Lease,
        ports: &[PublishedPort],
    ) -> Result<Vec<PublishedPort>, NetworkError> {
        self.publish_at(id, lease.address, ports)
    }

    /// Converts a lease to an endpoint on the default network.
    pub fn endpoint(&self, lease: Lease) -> Endpoint {
        let spec = EndpointSpec { network: self.default_network(), ..EndpointSpec::default() };
        let mac = bridge::hardware_address(lease.address);
        Endpoint { spec, ipv4: lease.address, ipv6: None, mac, interface: "eth0".to_owned() }
    }
}

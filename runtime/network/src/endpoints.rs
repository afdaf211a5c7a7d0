//! Stores the networks of this node and the endpoints of its containers. The desired state of the
//! bridges and of the tables is computed from this data.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skep_common::ContainerId;

use super::address::AddressPool;
use super::bridge::{Bridge, hardware_address};
use super::{Endpoint, EndpointSpec, NetworkError, NetworkSpec};

/// A network that exists on this node.
#[derive(Debug)]
struct NodeNetworkEntry {
    spec: NetworkSpec,
    ipv4: AddressPool,
    ipv6: Option<AddressPool>,
    /// The hardware address of each endpoint.
    macs: BTreeSet<[u8; 6]>,
    /// Whether the network stays even if it has no endpoints.
    is_kept: bool,
}

/// All networks and endpoints of this node.
#[derive(Debug, Default)]
pub(crate) struct EndpointTable {
    networks: BTreeMap<String, NodeNetworkEntry>,
    containers: BTreeMap<ContainerId, Vec<Endpoint>>,
}

impl EndpointTable {
    /// Creates a table with one permanent network, which stays even if it has no endpoints.
    pub(crate) fn with_kept(spec: &NetworkSpec) -> Self {
        let mut table = Self::default();
        table.network(spec).is_kept = true;
        table
    }

    /// Adds a network. Returns `false` if the node already has a network with this id.
    pub(crate) fn add_network(&mut self, spec: &NetworkSpec) -> Result<bool, NetworkError> {
        if self.networks.contains_key(&spec.id) {
            return Ok(false);
        }
        spec.check()?;
        let name = Bridge::of(spec).map(|bridge| bridge.name);
        if let Some(other) = self.bridges().into_iter().find(|other| Some(&other.name) == name.as_ref()) {
            let reason = format!("another network has the bridge {}; use another name", other.name);
            return Err(NetworkError::Invalid { network: spec.name.clone(), reason });
        }
        self.network(spec);
        Ok(true)
    }

    /// Gives an existing built-in network the IPv6 subnet of `spec`. Returns whether the network has
    /// changed.
    pub(crate) fn add_ipv6(&mut self, spec: &NetworkSpec) -> bool {
        let network = self.networks.get_mut(&spec.id).filter(|network| !spec.has_names() && network.ipv6.is_none());
        let Some((network, subnet)) = network.zip(spec.ipv6.as_ref()) else { return false };
        (network.spec.ipv6, network.ipv6) = (Some(subnet.clone()), Some(AddressPool::new(subnet)));
        true
    }

    /// Reverts [`Self::add_ipv6`].
    pub(crate) fn remove_ipv6(&mut self, id: &str) {
        if let Some(network) = self.networks.get_mut(id) {
            (network.spec.ipv6, network.ipv6) = (None, None);
        }
    }

    /// Sets whether a network stays when it has no endpoints.
    pub(crate) fn keep_network(&mut self, id: &str, is_kept: bool) {
        self.networks.get_mut(id).into_iter().for_each(|network| network.is_kept = is_kept);
    }

    /// Removes the networks without endpoints, except those protected by [`Self::keep_network`].
    /// Returns whether any network was removed.
    pub(crate) fn remove_unused(&mut self) -> bool {
        let before = self.networks.len();
        self.networks.retain(|_, network| network.is_kept || !network.macs.is_empty());
        self.networks.len() < before
    }

    /// Returns the desired state of all bridges.
    pub(crate) fn bridges(&self) -> Vec<Bridge> {
        self.networks.values().filter_map(|network| Bridge::of(&network.spec)).collect()
    }

    /// Returns the specs of all networks.
    pub(crate) fn networks(&self) -> impl Iterator<Item = &NetworkSpec> {
        self.networks.values().map(|network| &network.spec)
    }

    /// Returns the endpoints of a container, oldest first.
    pub(crate) fn of(&self, id: &ContainerId) -> &[Endpoint] {
        self.containers.get(id).map_or(&[], Vec::as_slice)
    }

    /// Returns all endpoints, each with its container.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&ContainerId, &Endpoint)> {
        self.containers.iter().flat_map(|(id, endpoints)| endpoints.iter().map(move |endpoint| (id, endpoint)))
    }

    /// Adds an endpoint to a container, and chooses the endpoint's addresses and interface name.
    /// `later` lists the endpoints that will be added next. This call avoids the interface names
    /// that those endpoints request. If the call fails, no address stays leased.
    pub(crate) fn lease(
        &mut self,
        id: &ContainerId,
        spec: &EndpointSpec,
        later: &[EndpointSpec],
    ) -> Result<Endpoint, NetworkError> {
        spec.check()?;
        let conflict = |reason| NetworkError::Conflict { network: spec.network.name.clone(), reason };
        if self.of(id).iter().any(|endpoint| endpoint.network().id == spec.network.id) {
            return Err(conflict("the container is already connected to it".to_owned()));
        }
        if let Some(reason) = self.of(id).iter().find_map(|endpoint| overlap(&spec.network, endpoint.network())) {
            return Err(conflict(reason));
        }
        let interface = self.interface(id, spec, later).map_err(conflict)?;
        let network = self.network(&spec.network);
        let ipv4 = take::<4, Ipv4Addr>(&mut network.ipv4, spec.ipv4.map(IpAddr::V4), &spec.network)?;
        let mut endpoint = Endpoint {
            spec: spec.clone(),
            ipv4,
            ipv6: None,
            mac: spec.mac.unwrap_or(hardware_address(ipv4)),
            interface,
        };
        if let Err(error) = network.complete(&mut endpoint) {
            endpoint.addresses().for_each(|address| network.free(address));
            return Err(error);
        }
        self.containers.entry(id.clone()).or_default().push(endpoint.clone());
        Ok(endpoint)
    }

    /// Restores an endpoint from before a daemon restart. Returns whether the endpoint's network is
    /// new or has changed.
    pub(crate) fn restore(&mut self, id: &ContainerId, endpoint: Endpoint) -> bool {
        let is_new = !self.networks.contains_key(&endpoint.network().id) || self.add_ipv6(endpoint.network());
        self.free(id, &endpoint.network().id);
        let network = self.network(endpoint.network());
        network.ipv4.restore(endpoint.ipv4.into());
        if let (Some(pool), Some(address)) = (&mut network.ipv6, endpoint.ipv6) {
            pool.restore(address.into());
        }
        network.macs.insert(endpoint.mac);
        self.containers.entry(id.clone()).or_default().push(endpoint);
        is_new
    }

    /// Removes and returns the endpoint of a container on a network.
    pub(crate) fn free(&mut self, id: &ContainerId, network_id: &str) -> Option<Endpoint> {
        let endpoints = self.containers.get_mut(id)?;
        let endpoint = endpoints.remove(endpoints.iter().position(|endpoint| endpoint.network().id == network_id)?);
        if endpoints.is_empty() {
            self.containers.remove(id);
        }
        let network = self.networks.get_mut(network_id)?;
        endpoint.addresses().for_each(|address| network.free(address));
        network.macs.remove(&endpoint.mac);
        Some(endpoint)
    }

    /// Returns the network for `spec`. An unknown network is added to the table.
    fn network(&mut self, spec: &NetworkSpec) -> &mut NodeNetworkEntry {
        self.networks.entry(spec.id.clone()).or_insert_with(|| NodeNetworkEntry {
            spec: spec.clone(),
            ipv4: AddressPool::new(&spec.ipv4),
            ipv6: spec.ipv6.as_ref().map(AddressPool::new),
            macs: BTreeSet::new(),
            is_kept: false,
        })
    }

    fn interface(&self, id: &ContainerId, spec: &EndpointSpec, later: &[EndpointSpec]) -> Result<String, String> {
        let is_used = |name: &String| self.of(id).iter().any(|endpoint| endpoint.interface == *name);
        let is_wanted = |name: &String| later.iter().any(|spec| spec.interface.as_ref() == Some(name));
        match &spec.interface {
            Some(name) if is_used(name) => Err(format!("the container already has an interface {name}")),
            Some(name) => Ok(name.clone()),
            None => {
                let mut names = (0..u32::MAX).map(|number| format!("eth{number}"));
                names.find(|name| !is_used(name) && !is_wanted(name)).ok_or_else(|| "no interface name is free".into())
            }
        }
    }
}

impl NodeNetworkEntry {
    /// Leases the IPv6 address and the hardware address of an endpoint.
    fn complete(&mut self, endpoint: &mut Endpoint) -> Result<(), NetworkError> {
        if let Some(pool) = self.ipv6.as_mut().filter(|_| endpoint.network().ipv6.is_some()) {
            let wanted = endpoint.spec.ipv6.or(self.spec.own_ipv6(endpoint.ipv4));
            endpoint.ipv6 = Some(take::<16, Ipv6Addr>(pool, wanted.map(IpAddr::V6), &self.spec)?);
        }
        let is_of_bridge = Bridge::of(&self.spec).is_some_and(|bridge| bridge.mac() == endpoint.mac);
        if is_of_bridge || !self.macs.insert(endpoint.mac) {
            let reason = "another interface on it has the same MAC address; use another one".to_owned();
            return Err(NetworkError::Conflict { network: self.spec.name.clone(), reason });
        }
        Ok(())
    }

    fn free(&mut self, address: IpAddr) {
        match (address, &mut self.ipv6) {
            (IpAddr::V6(_), Some(pool)) => pool.free(address),
            _ => self.ipv4.free(address),
        }
    }
}

/// Leases the requested address, or any free address if none is requested. `N` is the address
/// length in bytes.
fn take<const N: usize, A: From<[u8; N]>>(
    pool: &mut AddressPool,
    wanted: Option<IpAddr>,
    network: &NetworkSpec,
) -> Result<A, NetworkError> {
    let network = || network.name.clone();
    let address = match wanted {
        Some(address) if pool.take(address) => Some(address),
        Some(address) => return Err(NetworkError::AddressInUse { network: network(), address }),
        None => pool.lease(),
    };
    let bytes = address.and_then(|address| super::bridge::octets(address).try_into().ok());
    bytes.map(A::from).ok_or_else(|| NetworkError::Exhausted { network: network() })
}

/// Returns an error message if the subnets of the two networks overlap. A container cannot join
/// both networks in that case. Overlaps can occur because the managers choose overlay subnets
/// without knowing a node's local networks.
fn overlap(new: &NetworkSpec, old: &NetworkSpec) -> Option<String> {
    let mut pairs = new.subnets().flat_map(|own| old.subnets().map(move |other| (own.net, other.net)));
    let (own, other) = pairs.find(|(own, other)| own.contains(other) || other.contains(own))?;
    let name = &old.name;
    Some(format!("its subnet {own} overlaps {other} of the container's network {name}; use another subnet"))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::super::spec::tests::network;
    use super::*;

    fn id(n: usize) -> ContainerId {
        ContainerId::new(format!("c{n}")).unwrap()
    }

    fn on(id: &str, gateway: &str) -> EndpointSpec {
        EndpointSpec { network: network(id, gateway), ..EndpointSpec::default() }
    }

    #[test]
    fn addresses_of_a_small_subnet_are_reused() {
        let (mut table, spec) = (EndpointTable::default(), on("a", "10.9.0.1/24"));
        for n in 0..10_000 {
            assert!(n < 253 || table.free(&id(n - 253), "a").is_some());
            table.lease(&id(n), &spec, &[]).unwrap();
        }
        assert_matches!(table.lease(&id(0), &spec, &[]), Err(NetworkError::Exhausted { .. }));
    }

    #[test]
    fn no_address_is_leased_for_a_refused_endpoint() {
        let (mut table, spec) = (EndpointTable::default(), on("a", "10.9.0.1/24"));
        let first = table.lease(&id(0), &spec, &[]).unwrap();
        let fixed = EndpointSpec { ipv4: Some([10, 9, 0, 7].into()), ..spec.clone() };
        for (bad, reason) in [
            (EndpointSpec { mac: Some(first.mac), ..fixed.clone() }, "same MAC address"),
            (EndpointSpec { ipv4: Some(first.ipv4), ..spec.clone() }, "already in use"),
            (EndpointSpec { ipv4: Some([10, 9, 0, 1].into()), ..spec.clone() }, "already in use"),
            (EndpointSpec { ipv4: Some([10, 8, 0, 2].into()), ..spec.clone() }, "none of its subnets"),
        ] {
            let error = table.lease(&id(1), &bad, &[]).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
        assert!(table.lease(&id(0), &fixed, &[]).unwrap_err().to_string().contains("already connected"));
        table.lease(&id(1), &fixed, &[]).unwrap();
    }

    #[test]
    fn generated_interface_names_do_not_conflict_with_requested_names() {
        let mut table = EndpointTable::default();
        let named = EndpointSpec { interface: Some("eth0".into()), ..on("b", "10.2.0.1/24") };
        let specs = [on("a", "10.1.0.1/24"), named, on("c", "10.3.0.1/24")];
        let names: Vec<_> = specs.iter().map(|spec| table.lease(&id(0), spec, &specs).unwrap().interface).collect();
        assert_eq!(names, ["eth1", "eth0", "eth2"]);
    }

    #[test]
    fn built_in_network_assigns_ipv6_only_on_request() {
        let plain = on("bridge", "10.9.0.1/24");
        let dual = EndpointSpec { network: plain.network.clone().with_own_ipv6(), ..plain.clone() };
        let [mut table, mut restarted] = [(); 2].map(|()| EndpointTable::with_kept(&plain.network));
        assert!(table.add_ipv6(&dual.network) && !table.add_ipv6(&dual.network));
        assert_eq!(table.lease(&id(0), &plain, &[]).unwrap().ipv6, None);
        let endpoint = table.lease(&id(1), &dual, &[]).unwrap();
        assert_eq!(endpoint.ipv6, "fd73:6b65:a09::a09:3".parse().ok());
        assert!(restarted.restore(&id(1), endpoint) && restarted.bridges()[0].routes_ipv6());
    }

    #[test]
    fn only_unneeded_networks_are_removed() {
        let (mut table, spec) = (EndpointTable::default(), on("a", "10.9.0.1/24"));
        table.lease(&id(0), &spec, &[]).unwrap();
        assert!(!table.remove_unused());
        table.keep_network("a", true);
        table.free(&id(0), "a");
        assert!(!table.remove_unused());
        table.keep_network("a", false);
        assert!(table.remove_unused() && table.bridges().is_empty());
    }

    #[test]
    fn container_cannot_be_on_overlapping_networks() {
        let mut table = EndpointTable::default();
        table.lease(&id(0), &on("a", "10.9.0.1/24"), &[]).unwrap();
        for spec in [on("b", "10.9.0.1/16"), on("c", "10.9.0.129/25")] {
            let error = table.lease(&id(0), &spec, &[]).unwrap_err().to_string();
            assert!(error.contains("overlaps 10.9.0.0/24 of the container's network a"), "{error}");
        }
        table.lease(&id(1), &on("b", "10.9.0.1/16"), &[]).unwrap();
    }
}

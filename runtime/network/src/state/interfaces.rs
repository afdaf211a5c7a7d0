//! The methods of [`NetworkState`] that create the interfaces of endpoints, and find damaged ones.

use std::io;
use std::os::fd::BorrowedFd;

use skep_common::ContainerId;

use super::super::bridges::FoundBridge;
use super::{NetworkState, confined_members, port_addresses};
use crate::conntrack::StaleConnections;
use crate::fast_path::FastPort;
use crate::nftables::IpVersion;
use crate::tables::anti_spoofing::PortAddress;
use crate::{Endpoint, GATEWAY_NETWORK, NetworkDriver, NetworkError};

impl NetworkState {
    /// Creates the interface of an endpoint in `netns`. Returns its current name, which can differ
    /// from the final name.
    pub(crate) fn make_interface(
        &mut self,
        id: &ContainerId,
        netns: BorrowedFd<'_>,
        endpoint: &Endpoint,
    ) -> Result<String, NetworkError> {
        match &endpoint.network().driver {
            NetworkDriver::Macvlan { parent, .. } | NetworkDriver::Ipvlan { parent } => {
                self.links.make_child(id, netns, endpoint, parent)
            }
            NetworkDriver::Bridge | NetworkDriver::Overlay => {
                self.make_pair(id, netns, endpoint)?;
                self.fast_port(id, endpoint).into_iter().for_each(|port| self.fast_path.add(port));
                Ok(endpoint.interface.clone())
            }
        }
    }

    /// Creates an endpoint's veth pair. Adds the endpoint's addresses to the anti-spoofing table
    /// before the pair is connected to the bridge, so that even the first frame is checked.
    fn make_pair(&mut self, id: &ContainerId, netns: BorrowedFd<'_>, endpoint: &Endpoint) -> Result<(), NetworkError> {
        let name = endpoint.network().bridge();
        let bridge = self.bridges.found(&name).map_or_else(|| self.find_again(&name), Ok)?;
        let port = self.links.make_pair(id, netns, endpoint, bridge.mtu)?;
        if !endpoint.network().isolates_containers {
            self.fast_path.prepare(port);
        }
        let all = || port_addresses(&self.links, &self.endpoints);
        self.table.add_port_addresses(&PortAddress::of(port, endpoint), all)?;
        if let Some(targets) = self.confined.get(id).filter(|_| endpoint.network().id == GATEWAY_NETWORK) {
            self.table.add_confined((endpoint.mac, targets), || confined_members(&self.confined, &self.endpoints))?;
        }
        if self.links.connect(id, port, (&name, bridge)).is_err() {
            // The bridge may have been deleted since the last check.
            let bridge = self.find_again(&name);
            self.links.remember(id, &name, port);
            self.links.connect(id, port, (&name, bridge?))?;
        }
        if endpoint.network().driver == NetworkDriver::Overlay {
            self.links.announce(port, endpoint);
        }
        Ok(())
    }

    /// Repairs all bridges, and returns the bridge called `name`.
    fn find_again(&mut self, name: &str) -> Result<FoundBridge, NetworkError> {
        self.read_links()?;
        self.bridges.take_failure(Some(name))?;
        let source = io::ErrorKind::NotFound.into();
        self.bridges.found(name).ok_or(NetworkError::Bridge { action: "find", bridge: name.to_owned(), source })
    }

    pub(crate) const fn keep_damaged(&mut self) {
        self.has_new_links = true;
    }

    pub(crate) fn take_damaged(&mut self) -> Vec<ContainerId> {
        if !std::mem::take(&mut self.has_new_links) {
            return Vec::new();
        }
        let all = self.endpoints.all();
        let found = all.filter(|(id, it)| self.is_lost(id, it) || self.links.missing_mtu(id, it).is_some());
        let mut damaged: Vec<ContainerId> = found.map(|(id, _)| id.clone()).collect();
        damaged.dedup();
        damaged
    }

    pub(crate) fn lost_endpoints(&self, id: &ContainerId) -> Vec<Endpoint> {
        self.endpoints.of(id).iter().filter(|endpoint| self.is_lost(id, endpoint)).cloned().collect()
    }

    fn is_lost(&self, id: &ContainerId, endpoint: &Endpoint) -> bool {
        self.links.port(id, endpoint).is_none() && self.bridges.found(&endpoint.network().bridge()).is_some()
    }

    /// Moves new bridge ports to the fast path, and deletes the conntrack entries for connections
    /// between containers. The fast path bypasses conntrack, so these entries would become stale.
    /// If the traffic later went through the bridge again, conntrack would treat it as invalid
    /// because of the stale entries.
    pub(super) fn advance_fast_path(&mut self) {
        let moved = self.fast_path.advance();
        if moved.is_empty() {
            return;
        }
        let is_moved = |name: &str| self.bridges.found(name).is_some_and(|bridge| moved.contains(&bridge.index));
        if self.endpoints.bridges().iter().any(|bridge| !bridge.is_overlay && is_moved(&bridge.name)) {
            let tracked = self.endpoints.all().filter(|(_, it)| it.network().driver == NetworkDriver::Bridge);
            let containers = tracked.map(|(_, endpoint)| endpoint.ipv4.into()).collect();
            if let Err(error) = self.table.delete_connections(&StaleConnections { containers, ..Default::default() }) {
                tracing::warn!(%error, "connections between containers cannot be deleted");
            }
        }
    }

    /// Returns the bridge port of an endpoint, if the port exists and may use the fast path.
    pub(super) fn fast_port(&self, id: &ContainerId, endpoint: &Endpoint) -> Option<FastPort> {
        let network = endpoint.network();
        let is_filtered = network.driver == NetworkDriver::Bridge && self.table.has_user_rules(IpVersion::V4);
        let index = self.links.port(id, endpoint).filter(|_| !network.isolates_containers && !is_filtered)?;
        let bridge = self.bridges.found(&endpoint.network().bridge())?.index;
        Some(FastPort { bridge, index, mac: endpoint.mac, ipv4: endpoint.ipv4 })
    }
}

//! Holds the lock-protected state of the network component, and applies changes to the kernel in
//! the right order.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use skep_common::ContainerId;
use skep_common::reach::Reach;

use super::bridges::Bridges;
use super::links::Links;
use super::network::NetworkConfig;
use super::repair_log::RepairLog;
use super::reserved_ports::ReservedPorts;
use crate::bridge::Bridge;
use crate::conntrack::StaleConnections;
use crate::endpoints::EndpointTable;
use crate::fast_path::filters::FastPath;
use crate::mesh::MeshReport;
use crate::nftables::IpVersion;
use crate::ports::{PortKey, Ports, Publication, port_keys};
use crate::tables::Table;
use crate::tables::anti_spoofing::PortAddress;
use crate::tables::confined::ConfinedMembers;
use crate::{Endpoint, GATEWAY_NETWORK, NetworkDriver, NetworkError, NetworkSpec, Protocol, kernel_settings};

mod interfaces;

#[derive(Debug)]
pub(crate) struct NetworkState {
    pub(crate) endpoints: EndpointTable,
    pub(crate) ports: Ports,
    /// The confined containers, each with the targets that it may reach.
    pub(crate) confined: BTreeMap<ContainerId, Reach>,
    pub(crate) reserved: ReservedPorts,
    pub(crate) repairs: RepairLog,
    /// Whether an attempt to turn on IPv6 for the default network has failed.
    pub(crate) has_ipv6_failed: bool,
    /// The bridge of the default network. This bridge exists whenever any other network exists.
    main: Bridge,
    /// The kernel settings of `main`.
    settings: kernel_settings::WatchedSettings,
    pub(crate) bridges: Bridges,
    pub(crate) links: Links,
    pub(crate) fast_path: FastPath,
    pub(crate) table: Table,
    /// The error of the last repair of the tables.
    table_problem: Option<String>,
    /// Whether the bridges and the tables should exist.
    is_active: bool,
    /// Whether the bridges and the tables were created or checked since the start of this daemon.
    is_prepared: bool,
    /// Whether the table and the forwarding settings match the current links.
    is_settled: bool,
    /// Whether the interface list was refreshed since the last search for missing veth pairs.
    has_new_links: bool,
    /// Containers that were started by an earlier daemon. The first reconcile clears this set.
    restored: BTreeSet<ContainerId>,
    /// The refused connections of the containers that have ended, by hardware address and target.
    late_refusals: BTreeMap<([u8; 6], SocketAddr), ContainerId>,
}

impl NetworkState {
    pub(crate) fn new(config: &NetworkConfig, mtu: Option<u32>) -> Self {
        let mut state = Self {
            endpoints: EndpointTable::with_kept(&config.default_network()),
            ports: Ports::default(),
            confined: BTreeMap::new(),
            reserved: ReservedPorts::default(),
            has_ipv6_failed: false,
            main: Bridge::with_gateway(config.bridge_name.clone(), config.bridge_address),
            settings: kernel_settings::WatchedSettings::default(),
            bridges: Bridges::new(config.bridge_name.clone(), mtu),
            links: Links::default(),
            fast_path: FastPath::default(),
            table: Table::new(config.nft_table.clone(), config.bridge_name.clone(), config.gateway_network().bridge()),
            table_problem: None,
            repairs: RepairLog::default(),
            is_active: false,
            is_prepared: false,
            is_settled: false,
            has_new_links: false,
            restored: BTreeSet::new(),
            late_refusals: BTreeMap::new(),
        };
        state.update_bridges();
        state
    }

    /// Computes the desired bridges after a change of the networks.
    fn update_bridges(&mut self) {
        let bridges = self.endpoints.bridges();
        if let Some(main) = bridges.iter().find(|bridge| bridge.name == self.main.name) {
            self.main = main.clone();
        }
        self.table.set_bridges(bridges.clone());
        self.bridges.want(bridges);
    }

    /// Creates a network and its rules. The call is cheap if the node already has the network.
    pub(crate) fn add_network(&mut self, spec: &NetworkSpec) -> Result<(), NetworkError> {
        if self.endpoints.add_ipv6(spec) {
            return self.start_ipv6(spec);
        }
        if !self.endpoints.add_network(spec)? {
            return self.prepare();
        }
        let created = match &spec.driver {
            NetworkDriver::Macvlan { parent, .. } | NetworkDriver::Ipvlan { parent } => {
                self.links.parent(&spec.name, parent).map(drop)
            }
            NetworkDriver::Bridge | NetworkDriver::Overlay => {
                self.update_bridges();
                self.repair().and_then(|()| self.bridges.take_failure(Some(&spec.bridge())))
            }
        };
        // Keep the bridge of the gateway network even without endpoints, because tasks start and
        // end often.
        self.endpoints.keep_network(&spec.id, created.is_ok() && spec.id == GATEWAY_NETWORK);
        if created.is_err() {
            // Return the original error, even if the cleanup fails, too.
            let _ = self.remove_unused_networks();
        }
        created
    }

    /// Creates the address and the rules for the new IPv6 subnet of a built-in network. After an
    /// error, the network continues with IPv4 only.
    fn start_ipv6(&mut self, spec: &NetworkSpec) -> Result<(), NetworkError> {
        self.update_bridges();
        let started = self.repair().and_then(|()| self.bridges.take_failure(Some(&spec.bridge())));
        if started.is_err() {
            self.endpoints.remove_ipv6(&spec.id);
            self.update_bridges();
            // Return the original error, even if the cleanup fails, too.
            let _ = self.repair();
        }
        started
    }

    /// Returns whether new endpoints on the default network can have IPv6.
    pub(crate) fn has_ipv6(&self) -> bool {
        self.main.routes_ipv6() && self.bridges.found(&self.main.name).is_some()
    }

    /// Removes the networks that have no endpoints, except those that are marked to be kept.
    pub(crate) fn remove_unused_networks(&mut self) -> Result<(), NetworkError> {
        if !self.endpoints.remove_unused() {
            return Ok(());
        }
        self.update_bridges();
        if self.is_active { self.repair() } else { Ok(()) }
    }

    pub(crate) fn allow_forwarding(&mut self, interface: &str) -> Result<(), NetworkError> {
        if self.table.allow(interface) || !self.is_prepared { self.repair() } else { Ok(()) }
    }

    pub(crate) fn restore(&mut self, id: &ContainerId, endpoints: &[Endpoint]) {
        for endpoint in endpoints {
            if self.endpoints.restore(id, endpoint.clone()) {
                self.endpoints.keep_network(GATEWAY_NETWORK, true);
                self.update_bridges();
            }
        }
        (self.is_active, self.fast_path.needs_repair) = (true, true);
        self.restored.insert(id.clone());
    }

    /// Creates the bridges and the firewall tables when the first address is leased. After a daemon
    /// restart, this function leaves the tables unchanged, and the first reconcile updates them. An
    /// earlier update would delete the rules of published ports that the daemon has not restored
    /// yet.
    fn prepare(&mut self) -> Result<(), NetworkError> {
        if self.is_prepared {
            return Ok(());
        }
        self.repair_links()?;
        if self.restored.is_empty() {
            self.repair_table()?;
        }
        (self.is_active, self.is_prepared) = (true, true);
        Ok(())
    }

    pub(crate) fn reconcile(&mut self) -> Result<(), NetworkError> {
        if self.endpoints.remove_unused() {
            self.update_bridges();
        }
        if !self.is_active {
            return Ok(());
        }
        self.links.ipv6_settings.advance();
        self.repair()?;
        self.advance_fast_path();
        self.bridges.take_failure(None)
    }

    /// Adds the bridges, the tables and their repairs to a report.
    pub(crate) fn add_to_report(&self, report: &mut MeshReport) {
        if self.table_problem.is_some() || (self.is_prepared && self.restored.is_empty()) {
            report.parts.extend(self.bridges.report().chain([self.table.report(self.table_problem.clone())]));
        }
        report.repairs.extend(self.repairs.iter().cloned());
        report.repairs.sort_by_key(|repair| repair.time);
    }

    fn repair(&mut self) -> Result<(), NetworkError> {
        self.is_active = true;
        self.repair_links()?;
        self.repair_table()?;
        if self.fast_path.needs_repair {
            self.repair_links()?;
        }
        self.restored.clear();
        self.is_prepared = true;
        Ok(())
    }

    /// Repairs the bridges and their ports. Reads the default bridge's settings on every call,
    /// because some settings can change without a kernel notification.
    fn repair_links(&mut self) -> Result<(), NetworkError> {
        let ports = self.bridges.take_changed_ports()?;
        let is_intact = |port: &u32| self.links.is_intact(*port, &self.bridges);
        let are_intact = ports.is_some_and(|ports| ports.iter().all(is_intact));
        if are_intact && !self.settings.have_changed() && !self.fast_path.needs_repair {
            return Ok(());
        }
        self.read_links()?;
        self.bridges.take_failure(Some(&self.main.name))?;
        self.settings = kernel_settings::WatchedSettings::apply(&self.main)?;
        Ok(())
    }

    fn read_links(&mut self) -> Result<(), NetworkError> {
        (self.is_settled, self.has_new_links) = (false, true);
        let links = self.bridges.repair(&mut self.repairs)?;
        self.table.set_refused(self.bridges.refused());
        self.table.forget(self.bridges.take_removed());
        let repaired = self.links.repair(&links, &self.bridges);
        let containers = self.endpoints.all().filter_map(|(id, endpoint)| self.fast_port(id, endpoint)).collect();
        self.fast_path.repair(containers, &self.bridges.ports(&links));
        repaired
    }

    /// Repairs the tables first and the forwarding settings second. Forwarding must stay off until
    /// the table blocks packets between non-Skep interfaces.
    fn repair_table(&mut self) -> Result<(), NetworkError> {
        if !self.is_settled {
            let allowed = self.bridges.foreign_traffic(|| self.table.exists())?;
            self.table.restrict_forwarding(allowed);
        }
        let has_lost_port = self.links.take_lost_port();
        let had_user_rules = self.table.has_user_rules(IpVersion::V4);
        let repaired = self.table.repair(
            &self.ports,
            has_lost_port,
            || port_addresses(&self.links, &self.endpoints),
            || confined_members(&self.confined, &self.endpoints),
        );
        self.fast_path.needs_repair |= had_user_rules != self.table.has_user_rules(IpVersion::V4);
        self.table_problem = repaired.as_ref().err().map(ToString::to_string);
        if repaired? {
            self.repairs.add(self.table.part_name(), "rules were missing or changed");
            self.delete_untranslated_connections();
        }
        if !self.is_settled {
            self.bridges.enable_forwarding()?;
            self.is_settled = true;
        }
        Ok(())
    }

    /// Deletes the connections that began while the NAT rules were missing.
    fn delete_untranslated_connections(&mut self) {
        let repaired_subnets = self.endpoints.bridges().iter().flat_map(Bridge::addresses).collect();
        let stale = StaleConnections { new_ports: self.ports.keys().collect(), repaired_subnets, ..Default::default() };
        if let Err(error) = self.table.delete_connections(&stale) {
            tracing::warn!(%error, "connections that began without NAT rules cannot be deleted");
        }
    }

    /// Releases the ports and all endpoints of a container.
    pub(crate) fn release(&mut self, id: &ContainerId) -> Result<(), NetworkError> {
        // Release the addresses last. Otherwise, another container could get one of them while a
        // published port still forwards to it.
        let unpublished = self.publish(id, None);
        self.restored.remove(id);
        if self.confined.contains_key(id) {
            let is_own = |(mac, _): &([u8; 6], _)| self.endpoints.of(id).iter().any(|it| it.mac == *mac);
            let own = self.table.refused_connections().into_iter().filter(is_own);
            self.late_refusals.extend(own.map(|refusal| (refusal, id.clone())));
        }
        let networks: Vec<String> = self.endpoints.of(id).iter().map(|e| e.network().id.clone()).collect();
        let released: Vec<_> = networks.iter().map(|network| self.release_endpoint(id, network)).collect();
        self.confined.remove(id);
        unpublished.and(released.into_iter().collect())
    }

    pub(crate) fn release_endpoint(&mut self, id: &ContainerId, network_id: &str) -> Result<(), NetworkError> {
        let Some(endpoint) = self.endpoints.free(id, network_id) else { return Ok(()) };
        self.release_interface(id, &endpoint)
    }

    pub(crate) fn release_interface(&mut self, id: &ContainerId, endpoint: &Endpoint) -> Result<(), NetworkError> {
        self.fast_port(id, endpoint).into_iter().for_each(|port| self.fast_path.remove(port));
        let port = self.links.release(id, endpoint);
        let deleted = port.map_or(Ok(()), |port| self.table.delete_port_addresses(&PortAddress::of(port, endpoint)));
        if endpoint.network().id == GATEWAY_NETWORK && self.confined.contains_key(id) {
            self.table.delete_confined(endpoint.mac)?;
        }
        deleted
    }

    pub(crate) fn set_private_ingress(&mut self, ports: BTreeSet<(Protocol, u16)>) -> Result<(), NetworkError> {
        self.table.set_private_ingress(ports, &self.ports)
    }

    pub(crate) fn refused_connections(&mut self) -> Vec<(ContainerId, SocketAddr)> {
        let owner = |mac| self.confined.keys().find(|id| self.endpoints.of(id).iter().any(|it| it.mac == mac));
        let refused = self.table.refused_connections();
        self.late_refusals.retain(|refusal, _| refused.contains(refusal));
        let named = |it: &([u8; 6], SocketAddr)| Some((self.late_refusals.get(it).or(owner(it.0))?.clone(), it.1));
        refused.iter().filter_map(named).collect()
    }

    pub(crate) fn remove_all(&mut self) -> Result<(), NetworkError> {
        self.links.finish();
        // First disable forwarding, and then remove the rules that separate the interfaces.
        // Otherwise, the machine would be a router for a short time.
        let links = self.bridges.remove_all();
        self.table.forget(self.bridges.take_removed());
        self.table.remove_all().and(links)
    }

    /// Replaces the published ports of container `id` in memory and in the kernel, and frees unused
    /// ports. The new ports must already be reserved. After an error, the container has its old
    /// ports.
    pub(crate) fn publish(&mut self, id: &ContainerId, publication: Option<Publication>) -> Result<(), NetworkError> {
        let wanted = publication.iter().flat_map(port_keys);
        let deferred = publication.is_some() && self.restored.contains(id);
        let before = self.ports.set(id, publication.clone());
        let touched: BTreeSet<PortKey> = before.iter().flat_map(port_keys).chain(wanted).collect();
        // A private port is closed before it has a backend.
        let has_private = publication.iter().chain(&before).flat_map(|it| &it.ports).any(|port| port.is_private);
        let closed = if has_private && !deferred { self.table.repair_private(&self.ports) } else { Ok(()) };
        let result = closed.and_then(|()| {
            if deferred || touched.is_empty() { Ok(()) } else { self.table.update(&self.ports, &touched) }
        });
        if result.is_err() {
            self.ports.set(id, before);
            self.reserved.settle(&touched, &self.ports);
            return result;
        }
        self.reserved.settle(&touched, &self.ports);
        let stale = self.stale(before.as_ref(), publication.as_ref());
        self.table.delete_connections(&stale)
    }

    /// Returns the connections that become stale when the published ports of a container change
    /// from `before` to `after`. Only UDP connections become stale.
    fn stale(&self, before: Option<&Publication>, after: Option<&Publication>) -> StaleConnections {
        let is_udp = |key: &PortKey| key.protocol == Protocol::Udp;
        let backends = before.into_iter().flat_map(Publication::backends).filter(|(key, _)| is_udp(key));
        let removed_backends = backends.filter(|(key, backend)| !self.ports.has_backend(*key, *backend)).collect();
        let is_new = |key: &PortKey| is_udp(key) && self.ports.backend_count(*key) == 1;
        let new_ports = after.into_iter().flat_map(port_keys).filter(is_new).collect();
        StaleConnections { removed_backends, new_ports, ..Default::default() }
    }
}

/// Returns the addresses of each bridge port. Ports of released containers are not included, because
/// they have no address any more.
fn port_addresses(links: &Links, endpoints: &EndpointTable) -> BTreeSet<PortAddress> {
    let ports = endpoints.all().filter_map(|(id, endpoint)| Some((links.port(id, endpoint)?, endpoint)));
    ports.flat_map(|(port, endpoint)| PortAddress::of(port, endpoint)).collect()
}

fn confined_members(confined: &BTreeMap<ContainerId, Reach>, endpoints: &EndpointTable) -> ConfinedMembers {
    let mac = |id| Some(endpoints.of(id).iter().find(|endpoint| endpoint.network().id == GATEWAY_NETWORK)?.mac);
    confined.iter().filter_map(|(id, targets)| Some((mac(id)?, targets.clone()))).collect()
}

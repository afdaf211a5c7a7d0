//! Manages the ingress device, its routes and its tables.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use super::answer_filter::AnswerFilter;
use super::device::{DeviceRole, DeviceSpec};
use super::entry::{EntryKey, Remote};
use super::ingress_ipv6::Ipv6Ingress;
use super::model::{ANSWER_HOP, INGRESS_VNI, IngressNetwork, MeshNames, Peer, PortId, ingress_hardware, ingress_ipv6};
use super::overlays::PeerRoute;
use super::pass::{Depth, PartStatus, Pass};
use super::ports::{IngressPeers, IngressPorts};
use super::routes::IngressRoutes;
use super::table::{KernelTable, TableSupport, WantedTable};
use super::tables::content::TableContent;
use super::tables::ingress;
use super::tables::layout::LayoutCache;
use super::underlay::Underlay;
use super::vxlan::{LinkAccess, VxlanDevice};
use super::{MeshError, MeshPart, routing};
use crate::Network;
use crate::bridge::{self, GROUP};
use crate::ipv6::IPV6_MTU_MIN;
use crate::netlink_socket::Socket;
use crate::nftables::{IpVersion, TableFamily};

/// The name under which IP forwarding for the ingress appears in logs and reports.
const FORWARDING: &str = "ingress forwarding";

/// The ingress state of this machine: the device, its routes, the nftables tables and the ports.
#[derive(Debug)]
pub(super) struct Ingress {
    pub(super) ports: IngressPorts,
    pub(super) device: VxlanDevice,
    /// The VXLAN network identifier of the device.
    pub(super) vni: u32,
    /// Whether any port was ever published. The tables stay after the last port is removed, because
    /// open connections to that port still need the tables.
    pub(super) is_used: bool,
    /// A TCP port of this machine that the peers may call at its ingress address.
    pub(super) peer_port: Option<u16>,
    /// The ingress network from which the peer addresses in the device and the tables were
    /// computed.
    addresses: IngressNetwork,
    main: (KernelTable, TableContent),
    /// The cached table layouts for IPv4 and IPv6, keyed by this machine's address, MTU and peer port.
    layouts: [LayoutCache<(IpAddr, u32, Option<u16>)>; 2],
    answers: (KernelTable, TableContent),
    answers_layout: LayoutCache<()>,
    answer_filter: AnswerFilter,
    routes: IngressRoutes,
    ipv6: Ipv6Ingress,
    pub(super) network: Arc<Network>,
    /// Whether the mesh has already asked the node's `Network` to enable forwarding for the ingress
    /// device.
    is_forwarding: bool,
    forwarding: PartStatus,
}

impl Ingress {
    pub(super) fn new(names: &MeshNames, network: Arc<Network>) -> Self {
        let mut device = VxlanDevice::new(names.ingress_device());
        let (hop, hardware) = ANSWER_HOP;
        device.entries.set("", [(EntryKey::Neighbour(hop.into()), Remote { hardware, peer: None })].into());
        let table = |family| (KernelTable::new(family, names.table("ingress")), TableContent::default());
        let (main, mut answers) = (table(TableFamily::Ip), table(TableFamily::Netdev));
        answers.0.support = TableSupport::Optional;
        let (ports, forwarding) = Default::default();
        Self {
            ports,
            device,
            vni: INGRESS_VNI,
            is_used: false,
            peer_port: None,
            addresses: IngressNetwork::RESERVED,
            main,
            layouts: [LayoutCache::new(), LayoutCache::new()],
            answers,
            answers_layout: LayoutCache::new(),
            answer_filter: AnswerFilter::default(),
            routes: IngressRoutes::new(IpVersion::V4, names.ingress_device()),
            ipv6: Ipv6Ingress::new(names),
            network,
            is_forwarding: false,
            forwarding,
        }
    }

    /// Forgets the ports and peers. Keeps the sockets that own the tables.
    pub(super) fn clear(&mut self, names: &MeshNames) {
        let new = Self::new(names, Arc::clone(&self.network));
        let old = std::mem::replace(self, new);
        (self.main.0, self.answers.0, self.ipv6.table.0) = (old.main.0, old.answers.0, old.ipv6.table.0);
    }

    /// Moves this machine and all peers to the addresses of another ingress network.
    pub(super) fn set_addresses(&mut self, addresses: IngressNetwork, peers: &BTreeMap<u16, Peer>) {
        if self.addresses == addresses {
            return;
        }
        peers.iter().for_each(|(number, peer)| self.set_peer(*number, peer.address, false));
        self.addresses = addresses;
        self.routes.forget();
        peers.iter().for_each(|(number, peer)| self.set_peer(*number, peer.address, true));
    }

    /// Adds or removes the device entries and the table elements for a peer.
    pub(super) fn set_peer(&mut self, number: u16, address: IpAddr, is_peer: bool) {
        let inner = self.addresses.address(number);
        ingress::set_peer([&mut self.main.1, &mut self.ipv6.table.1, &mut self.answers.1], number, is_peer);
        ingress::set_peer_address(&mut self.main.1, address, inner.into(), is_peer);
        let remote = Remote { hardware: ingress_hardware(number), peer: Some(number) };
        let keys = [EntryKey::Forward(remote.hardware), EntryKey::Neighbour(inner.into())];
        let entries: BTreeMap<_, _> = keys.into_iter().filter(|_| is_peer).map(|key| (key, remote)).collect();
        self.device.entries.set(&number.to_string(), entries);
    }

    /// Replaces the underlay IPv6 addresses of a peer.
    pub(super) fn set_peer_ipv6(&mut self, number: u16, addresses: Vec<Ipv6Addr>) {
        if self.ipv6.set_peer(number, addresses, &mut self.device.entries) {
            self.ports.touch_all();
        }
    }

    /// Returns whether all peers exchange packets over the ingress device.
    pub(super) fn has_ports(&self) -> bool {
        !self.ports.is_empty() || self.peer_port.is_some()
    }

    pub(super) fn is_suspect(&mut self) -> bool {
        self.main.0.is_suspect() || self.answers.0.is_suspect() || self.ipv6.table.0.is_suspect()
    }

    /// Returns the reason why a port does not work.
    pub(super) fn problem(&self, id: PortId) -> Option<&String> {
        let shared = [self.main.0.problem(), self.device.problem(), self.routes.problem(), self.answers.0.problem()];
        let others = [&self.answer_filter.status, &self.forwarding].map(|status| status.problem.as_ref());
        self.ports.problem(id).or_else(|| shared.into_iter().chain(others).flatten().next())
    }

    pub(super) fn report(&self) -> impl Iterator<Item = MeshPart> {
        let (routes, ipv6) = (self.routes.report(), [self.ipv6.routes.report(), self.ipv6.table.0.report()]);
        let forwarding = self.forwarding.report(FORWARDING.into(), None);
        let shared = [self.device.report(None), routes, forwarding, self.main.0.report(), self.answers.0.report()];
        shared.into_iter().chain([self.answer_filter.report()]).chain(ipv6).flatten().chain(self.ports.report())
    }

    /// Updates all parts of the ingress. The main table is created before the device, because the
    /// table filters the packets that arrive on the device.
    pub(super) fn update(
        &mut self,
        underlay: &Underlay,
        route: &PeerRoute<'_>,
        access: &mut LinkAccess<'_>,
        pass: &mut Pass<'_>,
    ) {
        let (name, local, mtu) = (self.device.name().to_owned(), underlay.local, underlay.ingress_mtu());
        if self.is_used || !self.ports.is_empty() || self.ports.has_host_ports() {
            self.ipv6.turn_on(&self.network, pass.depth >= Depth::Devices || access.notices.has_routing);
        }
        self.ipv6.update_entries(mtu >= IPV6_MTU_MIN, &mut self.device.entries);
        let mut udp = self.update_ports(underlay, route, pass);

        let transport = route.transport.and_then(|transport| match transport {
            Some(_) if !self.main.0.is_installed() => Err("the table for published ports"),
            transport => Ok(transport),
        });
        let role = DeviceRole::Routed { hardware: ingress_hardware(local.number), mtu, group: GROUP };
        let spec = transport.map(|found| found.map(|transport| DeviceSpec { name, vni: self.vni, transport, role }));
        let before = self.device.index();
        self.device.update(spec.map_err(|missing| MeshError::Dependency { missing }), route.locate, access, pass);
        self.update_answers(before, access.socket, pass);
        self.routes.update(self.device.index(), local, access, pass);
        let had_ipv6 = self.ipv6.routes.is_installed();
        let device = self.device.index().filter(|_| self.ipv6.wants_routes());
        self.ipv6.routes.update(device, local, access, pass);
        if had_ipv6 != self.ipv6.routes.is_installed() {
            self.ports.touch_all();
            udp.extend(self.update_ports(underlay, route, pass));
        }
        if self.is_used && !self.is_forwarding && self.device.index().is_some() {
            let allowed = self.network.allow_forwarding(self.device.name());
            self.is_forwarding = allowed.is_ok();
            pass.finish(FORWARDING, &mut self.forwarding, allowed.map_err(MeshError::from));
        }
        if let Err(error) = self.delete_stale_flows(&udp, access.socket) {
            tracing::warn!(%error, "UDP flows to removed backends cannot be deleted");
        }
    }

    /// Updates the ports, and the main IPv4 and IPv6 tables. Returns the UDP ports whose rules have
    /// changed.
    fn update_ports(
        &mut self,
        underlay: &Underlay,
        route: &PeerRoute<'_>,
        pass: &mut Pass<'_>,
    ) -> BTreeSet<(u16, IpVersion)> {
        let (name, local, mtu) = (self.device.name(), underlay.local, underlay.ingress_mtu());
        // Move the content out temporarily, because `locate` borrows the other IPv6 fields.
        let mut ipv6_content = std::mem::take(&mut self.ipv6.table.1);
        let locate = |version: IpVersion, peer: u16| {
            (route.locate)(peer)?;
            match version {
                IpVersion::V4 => Some(IpAddr::V4(local.ingress.address(peer))),
                IpVersion::V6 => self.ipv6.locate(peer).map(IpAddr::V6),
            }
        };
        let own_ipv6 = self.ipv6.routes.is_installed().then(|| ingress_ipv6(local.number));
        let peers = IngressPeers { locate: &locate, own_ipv6 };
        let udp = self.ports.update([&mut self.main.1, &mut ipv6_content], &peers, pass);
        self.ipv6.table.1 = ipv6_content;
        self.is_used |= !self.ports.is_empty();
        let (has_ipv4, has_ipv6) = (self.is_used || route.transport != Ok(None), self.ipv6.is_on());
        let tables = [(&mut self.main, IpVersion::V4, has_ipv4), (&mut self.ipv6.table, IpVersion::V6, has_ipv6)];
        for (((table, content), version, is_needed), cache) in tables.into_iter().zip(&mut self.layouts) {
            let changes = content.take_changes();
            let (contents, changes) = (&[&*content], &[&changes]);
            let own = routing::ingress_address(version, local).0;
            let peer_port = self.peer_port.filter(|_| own.is_ipv4());
            let build = || {
                let mut layout = ingress::layout(name, own, mtu);
                if let Some(port) = peer_port {
                    ingress::open_peer_port(&mut layout, name, own, port);
                }
                layout
            };
            let layout = is_needed.then(|| cache.get((own, mtu, peer_port), build));
            table.update(layout.map(|layout| WantedTable { layout, contents, changes }), pass);
        }
        udp
    }

    /// Updates the nftables table for reply packets. `before` is the previous index of the ingress
    /// device. If the device was recreated, the table is replaced too. This is needed because older
    /// kernels delete the table's chain together with the old device.
    fn update_answers(&mut self, before: Option<u32>, socket: &mut Socket, pass: &mut Pass<'_>) {
        let (table, content) = &mut self.answers;
        if before != self.device.index() {
            table.forget();
        }
        let changes = content.take_changes();
        let (contents, changes) = (&[&*content], &[&changes]);
        let is_needed = self.is_used && self.device.index().is_some();
        let layout = is_needed.then(|| self.answers_layout.get((), || ingress::answers_layout(self.device.name())));
        table.update(layout.map(|layout| WantedTable { layout, contents, changes }), pass);
        let device = self.device.index().filter(|_| is_needed && table.support == TableSupport::Missing);
        self.answer_filter.update(device, socket, pass);
    }

    /// Handles replies as on a kernel that refuses the table for them.
    pub(super) const fn use_answer_filter(&mut self) {
        self.answers.0.support = TableSupport::Missing;
    }

    /// Deletes the stale UDP flows to `ports` on this machine. A flow is stale if it does not lead
    /// to a current backend or peer. For example, a flow that began before the port was published
    /// leads to no backend.
    fn delete_stale_flows(&mut self, ports: &BTreeSet<(u16, IpVersion)>, socket: &mut Socket) -> io::Result<()> {
        if ports.is_empty() {
            return Ok(());
        }
        let own = socket.list(&bridge::list_all_addresses(), bridge::parse_any_address)?;
        self.main.0.delete_flows(|flow| {
            let called = flow.called;
            flow.is_udp
                && ports.contains(&(called.port(), IpVersion::of(called.ip())))
                && (called.ip().is_loopback() || own.iter().any(|(_, address)| *address == called.ip()))
                && !self.ports.is_current(flow)
        })
    }
}

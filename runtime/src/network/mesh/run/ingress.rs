//! Manages the ingress device, its routes and its two tables.
#![expect(clippy::disallowed_methods, reason = "driver: owns the settings files of the ingress device")]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use super::super::device::{DeviceRole, DeviceSpec};
use super::super::entry::{EntryKey, Remote};
use super::super::model::{
    ANSWER_HOP, INGRESS_VNI, IngressNetwork, LocalPeer, MeshNames, Peer, PortId, ingress_hardware,
};
use super::super::tables::content::TableContent;
use super::super::tables::ingress;
use super::super::tables::layout::TableFamily;
use super::super::tables::listing::Tally;
use super::super::{MeshError, MeshPart, routing};
use super::device::{LinkAccess, VxlanDevice};
use super::overlays::PeerRoute;
use super::pass::{Depth, PartStatus, Pass};
use super::ports::IngressPorts;
use super::table::{KernelTable, WantedTable};
use super::underlay::Underlay;
use crate::network::Network;
use crate::network::bridge::GROUP;
use crate::network::net::{Socket, is_missing};

/// Kernel settings of the device. The first setting lets programs on this machine reach other peers
/// through 127.0.0.1. The second setting makes the reverse path filter use the route for answers.
const SETTINGS: [&str; 2] = ["route_localnet", "src_valid_mark"];

/// Names for two parts of the ingress. These names appear in log messages and reports.
const ROUTES: &str = "ingress routes";
const FORWARDING: &str = "ingress forwarding";

/// The ingress of this machine.
#[derive(Debug)]
pub(super) struct Ingress {
    pub(super) ports: IngressPorts,
    pub(super) device: VxlanDevice,
    /// Whether any port was ever published. The tables stay after the last port is removed, because
    /// open connections to that port still need the tables.
    pub(super) is_used: bool,
    /// The network for which the entries and the table elements of the peers were computed.
    addresses: IngressNetwork,
    main: (KernelTable, TableContent),
    answers: (KernelTable, TableContent),
    /// The index of the device for which the routes were set up. The index 0 means that the routes
    /// were removed. `None` means that the state of the routes is unknown.
    routed: Option<u32>,
    routes: PartStatus,
    network: Arc<Network>,
    /// Whether `network` was asked to forward the packets of the device.
    is_forwarding: bool,
    forwarding: PartStatus,
}

impl Ingress {
    pub(super) fn new(names: &MeshNames, network: Arc<Network>) -> Self {
        let mut device = VxlanDevice::new(names.ingress_device());
        let (hop, hardware) = ANSWER_HOP;
        device.entries.set("", [(EntryKey::Neighbour(hop.into()), Remote { hardware, peer: None })].into());
        let table = |family| (KernelTable::new(family, names.table("ingress")), TableContent::default());
        let (main, answers) = (table(TableFamily::Ip), table(TableFamily::Netdev));
        let (ports, routes, forwarding) = Default::default();
        Self {
            ports,
            device,
            is_used: false,
            addresses: IngressNetwork::RESERVED,
            main,
            answers,
            routed: None,
            routes,
            network,
            is_forwarding: false,
            forwarding,
        }
    }

    /// Forgets the ports and peers. Keeps the sockets that own the tables.
    pub(super) fn clear(&mut self, names: &MeshNames) {
        let new = Self::new(names, Arc::clone(&self.network));
        let old = std::mem::replace(self, new);
        (self.main.0, self.answers.0) = (old.main.0, old.answers.0);
    }

    /// Moves this machine and all peers to the addresses of another ingress network.
    pub(super) fn set_addresses(&mut self, addresses: IngressNetwork, peers: &BTreeMap<u16, Peer>) {
        if self.addresses == addresses {
            return;
        }
        peers.iter().for_each(|(number, peer)| self.set_peer(*number, peer.address, false));
        (self.addresses, self.routed) = (addresses, None);
        peers.iter().for_each(|(number, peer)| self.set_peer(*number, peer.address, true));
    }

    /// Adds or removes the device entries and the table elements for a peer.
    pub(super) fn set_peer(&mut self, number: u16, address: IpAddr, is_peer: bool) {
        let inner = self.addresses.address(number);
        ingress::set_peer([&mut self.main.1, &mut self.answers.1], number, address, inner, is_peer);
        let remote = Remote { hardware: ingress_hardware(number), peer: Some(number) };
        let keys = [EntryKey::Forward(remote.hardware), EntryKey::Neighbour(inner.into())];
        let entries: BTreeMap<_, _> = keys.into_iter().filter(|_| is_peer).map(|key| (key, remote)).collect();
        self.device.entries.set(&number.to_string(), entries);
    }

    pub(super) fn is_suspect(&mut self) -> bool {
        self.main.0.is_suspect() || self.answers.0.is_suspect()
    }

    /// Returns the reason why a port does not work.
    pub(super) fn problem(&self, id: PortId) -> Option<&String> {
        let shared =
            [self.main.0.problem(), self.device.problem(), self.routes.problem.as_ref(), self.answers.0.problem()];
        self.ports.problem(id).or_else(|| shared.into_iter().flatten().next()).or(self.forwarding.problem.as_ref())
    }

    pub(super) fn report(&self) -> impl Iterator<Item = MeshPart> {
        let routes = self.routes.report(ROUTES.into(), None);
        let forwarding = self.forwarding.report(FORWARDING.into(), None);
        let shared = [self.device.report(None), routes, forwarding, self.main.0.report(), self.answers.0.report()];
        shared.into_iter().flatten().chain(self.ports.report())
    }

    /// Updates all parts. The main table is created before the device, because the table restricts
    /// the packets from the device.
    pub(super) fn update(
        &mut self,
        underlay: &Underlay,
        route: &PeerRoute<'_>,
        access: &mut LinkAccess<'_>,
        pass: &mut Pass<'_>,
    ) {
        let (name, local, mtu) = (self.device.name().to_owned(), underlay.local, underlay.ingress_mtu());
        let locate = |peer: u16| (route.locate)(peer).map(|_| local.ingress.address(peer));
        let udp = self.ports.update(&mut self.main.1, locate, pass);
        self.is_used |= !self.ports.is_empty();
        let is_needed = self.is_used || route.transport != Ok(None);
        let changes = self.main.1.take_changes();
        let (contents, changes) = (&[&self.main.1], &[&changes]);
        let layout = is_needed.then(|| ingress::layout(&name, local.ingress.address(local.number), mtu));
        self.main.0.update(layout.map(|layout| WantedTable { layout, contents, changes }), pass);

        let transport = route.transport.and_then(|transport| match transport {
            Some(_) if !self.main.0.is_installed() => Err("the table for published ports"),
            transport => Ok(transport),
        });
        let role = DeviceRole::Routed { hardware: ingress_hardware(local.number), mtu, group: GROUP };
        let spec = transport.map(|found| found.map(|transport| DeviceSpec { name, vni: INGRESS_VNI, transport, role }));
        let before = self.device.index();
        self.device.update(spec.map_err(|missing| MeshError::Dependency { missing }), route.locate, access, pass);
        self.update_answers(before, pass);
        self.update_routes(local, access, pass);
        if self.is_used && !self.is_forwarding && self.device.index().is_some() {
            let allowed = self.network.allow_forwarding(self.device.name());
            self.is_forwarding = allowed.is_ok();
            pass.finish(FORWARDING, &mut self.forwarding, allowed.map_err(MeshError::from));
        }
        if let Err(error) = self.delete_stale_flows(&udp, access.socket) {
            tracing::warn!(%error, "UDP flows to removed backends cannot be deleted");
        }
    }

    /// Updates the table for answers. `before` is the old index of the device. A new device needs a
    /// new table, because older kernels remove the table's chain together with the old device.
    fn update_answers(&mut self, before: Option<u32>, pass: &mut Pass<'_>) {
        let (table, content) = &mut self.answers;
        if before != self.device.index() {
            table.forget();
        }
        let changes = content.take_changes();
        let (contents, changes) = (&[&*content], &[&changes]);
        let layout =
            (self.is_used && self.device.index().is_some()).then(|| ingress::answers_layout(self.device.name()));
        table.update(layout.map(|layout| WantedTable { layout, contents, changes }), pass);
    }

    fn update_routes(&mut self, local: LocalPeer, access: &mut LinkAccess<'_>, pass: &mut Pass<'_>) {
        let (index, name) = (self.device.index().unwrap_or(0), self.device.name().to_owned());
        let is_known = self.routed == Some(index);
        let is_suspect = pass.depth >= Depth::Devices || access.notices.has_routing || access.notices.has_link(&name);
        if is_known && (index == 0 || !is_suspect) {
            return;
        }
        let added = if index == 0 {
            remove_rules(access.socket, &name)
        } else {
            add_routes(access.socket, index, &name, local)
        };
        self.routed = added.is_ok().then_some(index);
        let result = added.map(|(wanted, missing)| {
            self.routes.tally = Tally { wanted, found: wanted - missing.len(), foreign: 0 };
            if is_known && !missing.is_empty() {
                pass.repaired(ROUTES, format!("missing: {}", missing.join(", ")));
            }
        });
        pass.finish(ROUTES, &mut self.routes, result.map_err(|source| MeshError::Device { name, source }));
    }

    /// Deletes the stale UDP flows to `ports` on this machine. A flow is stale if it does not lead
    /// to a current target, for example because it began before the port was published.
    fn delete_stale_flows(&mut self, ports: &BTreeSet<u16>, socket: &mut Socket) -> io::Result<()> {
        if ports.is_empty() {
            return Ok(());
        }
        let own = socket.list(&routing::list_addresses(), routing::parse_address)?;
        self.main.0.delete_flows(|flow| {
            let (called, SocketAddr::V4(reached)) = (flow.called, flow.reached) else { return false };
            ports.contains(&called.port())
                && (called.ip().is_loopback() || own.iter().any(|(_, address)| *address == called.ip()))
                && !self.ports.udp_targets(called.port()).contains(&reached)
        })
    }
}

/// Adds the address, the routes, the routing rules and the settings of the device. Returns the
/// number of these objects, and a description of each object that was missing.
fn add_routes(socket: &mut Socket, index: u32, name: &str, local: LocalPeer) -> io::Result<(usize, Vec<&'static str>)> {
    remove_old_addresses(socket, index, local)?;
    let requests = routing::ingress_routes(index, name, local);
    let mut missing = Vec::new();
    for (description, request) in &requests {
        match socket.request(request) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            added => added.map(|()| missing.push(*description))?,
        }
    }
    for setting in SETTINGS {
        let path = Path::new("/proc/sys/net/ipv4/conf").join(name).join(setting);
        if std::fs::read(&path)?.trim_ascii() != b"1" {
            std::fs::write(&path, "1")?;
            missing.push(setting);
        }
    }
    Ok((requests.len() + SETTINGS.len(), missing))
}

/// Removes the addresses of an earlier ingress network from the device. Their routes disappear
/// with them.
fn remove_old_addresses(socket: &mut Socket, index: u32, local: LocalPeer) -> io::Result<()> {
    let own = (IpAddr::V4(local.ingress.address(local.number)), local.ingress.subnet.prefix_len());
    for (device, address, prefix_len) in socket.list(&routing::list_addresses(), routing::parse_address_with_prefix)? {
        if device == index && address.is_ipv4() && (address, prefix_len) != own {
            socket.request(&routing::delete_address(index, address, prefix_len))?;
        }
    }
    Ok(())
}

/// Removes the routing rules. The return value has the same meaning as in [`add_routes`].
fn remove_rules(socket: &mut Socket, name: &str) -> io::Result<(usize, Vec<&'static str>)> {
    for request in routing::delete_rules(name) {
        match socket.request(&request) {
            // `EOPNOTSUPP` means that the kernel does not support routing rules.
            Err(error) if is_missing(&error) || error.raw_os_error() == Some(libc::EOPNOTSUPP) => {}
            removed => removed?,
        }
    }
    Ok((0, Vec::new()))
}

//! Holds all parts of the mesh, and updates them in the right order.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::path::PathBuf;
use std::sync::Arc;

use super::device::Transport;
use super::ingress::Ingress;
use super::model::{DEFAULT_PORT, IngressNetwork, LocalPeer, MeshNames, Overlay, Peer, TunnelPeer, tunnel_address};
use super::notices::{NotificationQueue, Notifications};
use super::overlays::{Overlays, PeerRoute};
use super::pass::{Depth, Pass};
use super::table::{KernelTable, WantedTable};
use super::tables::content::TableContent;
use super::tables::guard;
use super::tables::layout::LayoutCache;
use super::tunnel::{Tunnel, TunnelSpec};
use super::underlay::Underlay;
use super::vxlan::LinkAccess;
use super::{MeshError, MeshReport, PeerPath};
use crate::Network;
use crate::netlink_socket::Socket;
use crate::nftables::TableFamily;
use crate::repair_log::RepairLog;
use crate::sys::Family;

/// Placeholder settings for this machine, used until the caller sets the real values. No peer is
/// reachable with these settings.
const ALONE: LocalPeer = LocalPeer {
    number: 0,
    address: IpAddr::V4(Ipv4Addr::LOCALHOST),
    port: DEFAULT_PORT,
    ingress: IngressNetwork::RESERVED,
    tests_tunnel: false,
};

/// Number of periodic checks after which a failed part is retried.
pub(super) const RETRY_CHECKS: u64 = 4;

/// Number of periodic checks between two full comparisons of all devices with the kernel. Full
/// comparisons are needed because some changes, such as a changed setting, cause no notification.
const DEVICE_CHECKS: u64 = 240;

/// The desired state, and the last known state of the kernel.
#[derive(Debug)]
pub(super) struct MeshState {
    pub(super) names: MeshNames,
    pub(super) overlays: Overlays,
    pub(super) ingress: Ingress,
    pub(super) tunnel: Tunnel,
    pub(super) guard: (KernelTable, TableContent),
    guard_layout: LayoutCache<(LocalPeer, bool)>,
    pub(super) is_complete: bool,
    /// Whether the desired state may have changed since the last pass.
    pub(super) is_changed: bool,
    local: LocalPeer,
    peers: BTreeMap<u16, Peer>,
    /// The peers that may send unencrypted packets, by address. A machine that has rejoined the
    /// cluster can have two numbers for a while.
    addresses: BTreeSet<(IpAddr, u16)>,
    changed_peers: BTreeSet<u16>,
    /// The cached underlay properties, or `None` if they must be read from the kernel again.
    underlay: Option<Underlay>,
    /// The MTUs that were last given to the bridges of the overlays, by bridge name.
    mtus: BTreeMap<String, u32>,
    /// The indexes of the overlays' devices that were last given to the network component.
    uplinks: BTreeSet<u32>,
    sockets: Option<(Socket, NotificationQueue)>,
    /// Names of changed links whose check was postponed until the next periodic check.
    postponed_links: BTreeSet<String>,
    repairs: RepairLog,
    needs_retry: bool,
    checks: u64,
}

impl MeshState {
    pub(super) fn new(network: Arc<Network>, key_file: PathBuf) -> Self {
        let names = MeshNames::new(network.config());
        Self {
            overlays: Overlays::default(),
            tunnel: Tunnel::new(names.tunnel_device(), key_file),
            ingress: Ingress::new(&names, network),
            guard: (KernelTable::new(TableFamily::Inet, names.table("vxlan")), TableContent::default()),
            guard_layout: LayoutCache::new(),
            names,
            is_complete: false,
            is_changed: false,
            local: ALONE,
            peers: BTreeMap::new(),
            addresses: BTreeSet::new(),
            changed_peers: BTreeSet::new(),
            underlay: None,
            mtus: BTreeMap::new(),
            uplinks: BTreeSet::new(),
            sockets: None,
            postponed_links: BTreeSet::new(),
            repairs: RepairLog::default(),
            needs_retry: false,
            checks: 0,
        }
    }

    pub(super) fn set_local(&mut self, local: LocalPeer) {
        if std::mem::replace(&mut self.local, local) != local {
            self.ingress.set_addresses(local.ingress, &self.peers);
            self.underlay = None;
            self.changed_peers.extend(self.peers.keys());
        }
    }

    pub(super) fn set_ingress_vni(&mut self, vni: u32) {
        let old = std::mem::replace(&mut self.ingress.vni, vni);
        for is_encrypted in [false, true].into_iter().filter(|_| old != vni) {
            guard::set_vni(&mut self.guard.1, old, is_encrypted, false);
        }
    }

    pub(super) fn set_peer(&mut self, number: u16, peer: Option<Peer>) {
        if self.peers.get(&number) == peer.as_ref() {
            return;
        }
        if let Some(Peer { address, .. }) = self.peers.remove(&number) {
            self.addresses.remove(&(address, number));
            let is_shared = self.addresses.range((address, 0)..=(address, u16::MAX)).next().is_some();
            guard::set_peer(&mut self.guard.1, address, is_shared);
            self.ingress.set_peer(number, address, false);
        }
        if let Some(peer) = peer {
            self.peers.insert(number, peer);
            self.ingress.set_peer(number, peer.address, true);
        }
        if let Some(Peer { address, is_key_only: false, .. }) = peer {
            self.addresses.insert((address, number));
            guard::set_peer(&mut self.guard.1, address, true);
        }
        self.changed_peers.insert(number);
    }

    /// Forgets the desired state, and removes all objects from the kernel.
    pub(super) fn remove_all(&mut self) -> Result<(), MeshError> {
        self.overlays = Overlays::default();
        self.ingress.clear(&self.names);
        self.changed_peers.extend(self.peers.keys());
        (self.peers, self.addresses, self.guard.1) = Default::default();
        self.set_local(ALONE);
        let removed = self.tunnel.key.remove();
        let result = self.update(Depth::Nothing).and(removed.map_err(MeshError::Key));
        (self.is_complete, self.sockets) = (false, None);
        self.repairs = RepairLog::default();
        result
    }

    /// Returns the properties of the underlay. Uses default values if the kernel does not answer.
    pub(super) fn underlay(&self) -> Underlay {
        let read = || Socket::open(Family::Route).and_then(|mut socket| Underlay::read(&mut socket, self.local)).ok();
        self.underlay.clone().or_else(read).unwrap_or(Underlay::assumed(self.local))
    }

    /// Runs the periodic check: undoes changes that other programs have made, and retries failed
    /// parts.
    pub(super) fn check(&mut self) {
        self.checks += 1;
        let mut notices = self.take_notices();
        notices.links.append(&mut self.postponed_links);
        let depth = if self.checks.is_multiple_of(DEVICE_CHECKS) { Depth::Devices } else { Depth::Nothing };
        let is_retry = self.needs_retry && self.checks.is_multiple_of(RETRY_CHECKS);
        if self.is_changed || depth > Depth::Nothing || is_retry || !notices.is_empty() || self.is_suspect() {
            // Ignore the error, because the failed part has already logged it.
            let _ = self.run_pass(&notices, depth);
        }
    }

    fn is_suspect(&mut self) -> bool {
        self.guard.0.is_suspect() || self.ingress.is_suspect()
    }

    /// Updates all parts, and returns the first error.
    pub(super) fn update(&mut self, depth: Depth) -> Result<(), MeshError> {
        let mut notices = self.take_notices();
        // Postpone notifications about overlay bridges until the periodic check. Every new
        // container triggers such a notification, and it would be wasteful to check the bridge's
        // VXLAN device each time.
        for bridge in self.overlays.connected_bridges() {
            self.postponed_links.extend(notices.links.take(bridge));
        }
        self.run_pass(&notices, depth)
    }

    fn take_notices(&self) -> Notifications {
        self.sockets.as_ref().map(|(_, queue)| queue.take()).unwrap_or_default()
    }

    fn run_pass(&mut self, notices: &Notifications, depth: Depth) -> Result<(), MeshError> {
        (self.is_changed, self.needs_retry) = (false, true);
        let open = || Ok((Socket::open(Family::Route)?, NotificationQueue::open()?));
        let (mut socket, queue) = self.sockets.take().map_or_else(open, Ok).map_err(MeshError::Netlink)?;
        let mut repairs = std::mem::take(&mut self.repairs);
        let mut pass = Pass { depth, needs_retry: false, first_error: None, repairs: &mut repairs };
        self.update_parts(&mut LinkAccess { socket: &mut socket, notices }, &mut pass);
        let Pass { needs_retry, first_error, .. } = pass;
        (self.sockets, self.repairs, self.needs_retry) = (Some((socket, queue)), repairs, needs_retry);
        first_error.map_or(Ok(()), Err)
    }

    /// Updates all parts in a safe order. The guard table is installed before devices are created,
    /// and is removed after the devices are deleted.
    fn update_parts(&mut self, access: &mut LinkAccess<'_>, pass: &mut Pass<'_>) {
        let underlay = self.update_underlay(access, pass);
        self.update_mtus(&underlay);
        self.touch_changed_peers();
        pass.fail_if(self.overlays.sweep(&self.names, access.socket));
        let has_users = self.ingress.is_used || self.ingress.has_ports() || self.overlays.specs().next().is_some();
        let is_connected = has_users && self.peers.keys().any(|peer| locate(&self.peers, self.local, *peer).is_some());
        if is_connected {
            self.update_guard(Some(&underlay), pass);
        }
        let transport = match (is_connected, self.guard.0.is_installed()) {
            (false, _) => Ok(None),
            (true, true) => Ok(Some(underlay.transport())),
            (true, false) => Err("the protection against forged VXLAN packets"),
        };
        let encrypted = self.update_tunnel(&underlay, transport, access, pass);
        let (peers, local, tunnel) = (&self.peers, self.local, &self.tunnel);
        let clear = PeerRoute { transport, locate: &|peer| locate(peers, local, peer) };
        let inside = |peer| tunnel.has_peer(peer).then(|| tunnel_address(peer).into());
        let encrypted = PeerRoute { transport: encrypted, locate: &inside };
        self.ingress.update(&underlay, if local.ingress.is_encrypted { &encrypted } else { &clear }, access, pass);
        self.overlays.update_devices(&[clear, encrypted], access, pass);
        self.update_uplinks();
        if !is_connected {
            self.update_guard(None, pass);
        }
    }

    /// Updates the tunnel, and returns the transport of encrypted overlays. `clear` is the
    /// transport of unencrypted overlays.
    fn update_tunnel(
        &mut self,
        underlay: &Underlay,
        clear: Result<Option<Transport>, &'static str>,
        access: &mut LinkAccess<'_>,
        pass: &mut Pass<'_>,
    ) -> Result<Option<Transport>, &'static str> {
        let is_needed = self.local.tests_tunnel
            || self.local.ingress.is_encrypted
            || self.overlays.specs().any(|overlay| overlay.is_encrypted);
        let spec = clear.ok().flatten().filter(|_| is_needed).map(|outer| TunnelSpec {
            number: self.local.number,
            listen: SocketAddr::new(outer.source, self.local.tunnel_port()),
            mtu: underlay.tunnel_mtu(),
        });
        self.tunnel.update(spec, access, pass);
        let inside = |outer| {
            let tunnel = Some(self.tunnel.index().ok_or("encryption")?);
            Ok(Transport { source: tunnel_address(self.local.number).into(), tunnel, ..outer })
        };
        clear?.map(inside).transpose()
    }

    fn update_underlay(&mut self, access: &mut LinkAccess<'_>, pass: &mut Pass<'_>) -> Underlay {
        let is_suspect = pass.depth >= Depth::Devices || access.notices.has_routing;
        if self.underlay.as_ref().is_none_or(|known| is_suspect || access.notices.has_link(&known.interface)) {
            let read = Underlay::read(access.socket, self.local);
            let read = read.map(|new| self.underlay = Some(new.or_mtu_of(self.underlay.as_ref())));
            pass.fail_if(read.map_err(MeshError::Netlink));
        }
        self.underlay.clone().unwrap_or(Underlay::assumed(self.local))
    }

    /// Adjusts the MTU of the overlay bridges to the underlay MTU. The veth pairs and the VXLAN
    /// device of each overlay then inherit the bridge's MTU.
    fn update_mtus(&mut self, underlay: &Underlay) {
        let entry = |spec: &Overlay| (spec.bridge.clone(), underlay.device_mtu(spec.is_encrypted, spec.mtu));
        let mtus: BTreeMap<String, u32> = self.overlays.specs().map(entry).collect();
        if mtus != self.mtus {
            self.ingress.network.set_overlay_mtus(mtus.clone());
            self.mtus = mtus;
        }
    }

    /// Schedules an update of the entries and ports that depend on a changed peer.
    fn touch_changed_peers(&mut self) {
        let changed = std::mem::take(&mut self.changed_peers);
        if changed.is_empty() {
            return;
        }
        for number in &changed {
            let key = self.peers.get(number).and_then(|peer| peer.public_key);
            let endpoint = locate(&self.peers, self.local, *number).map(|ip| (ip, self.local.tunnel_port()).into());
            self.tunnel.set_peer(*number, key.zip(endpoint).map(|(key, endpoint)| TunnelPeer { key, endpoint }));
        }
        let overlays = self.overlays.by_id.values_mut().map(|overlay| &mut overlay.device);
        for device in overlays.chain([&mut self.ingress.device]) {
            device.entries.touch(|remote| remote.peer.is_some_and(|peer| changed.contains(&peer)));
        }
        self.ingress.ports.touch_all();
    }

    /// Tells the fast path of the bridges about new and removed VXLAN devices.
    fn update_uplinks(&mut self) {
        let uplinks: BTreeSet<u32> = self.overlays.by_id.values().filter_map(|it| it.device.index()).collect();
        if uplinks != self.uplinks {
            self.ingress.network.set_uplinks(uplinks.clone());
            self.uplinks = uplinks;
        }
    }

    fn update_guard(&mut self, underlay: Option<&Underlay>, pass: &mut Pass<'_>) {
        let (table, content) = &mut self.guard;
        for is_encrypted in [false, true] {
            guard::set_vni(content, self.ingress.vni, is_encrypted, is_encrypted == self.local.ingress.is_encrypted);
        }
        let changes = content.take_changes();
        let (contents, changes) = (&[&*content], &[&changes]);
        let layout = underlay.map(|&Underlay { local, is_own_address, .. }| {
            let build = || guard::layout(local, is_own_address, &self.names.tunnel_device());
            self.guard_layout.get((local, is_own_address), build)
        });
        table.update(layout.map(|layout| WantedTable { layout, contents, changes }), pass);
    }

    /// Reports the state of all parts, as found by the last comparison with the kernel.
    pub(super) fn report(&self) -> MeshReport {
        let parts = self
            .guard
            .0
            .report()
            .into_iter()
            .chain(self.tunnel.report())
            .chain(self.ingress.report())
            .chain(self.overlays.report());
        let repairs = self.repairs.iter().cloned().collect();
        MeshReport { is_complete: self.is_complete, parts: parts.collect(), repairs, paths: Vec::new() }
    }

    /// Returns the network paths to test, each with the destination address for the test packets. A
    /// peer is tested only if it shares an overlay with this machine, or if ingress ports exist.
    /// Other peers might not answer. The list begins with the peer whose number follows this
    /// machine's number, so each machine tests a different peer first.
    pub(super) fn paths(&self) -> Vec<(PeerPath, SocketAddr)> {
        let sharing = |is_encrypted: bool| -> BTreeSet<u16> {
            let is_chosen = |spec: &Overlay| spec.is_encrypted || !is_encrypted;
            let overlays = self.overlays.by_id.values().filter(|overlay| overlay.spec.as_ref().is_some_and(is_chosen));
            overlays.flat_map(|overlay| overlay.device.entries.iter().filter_map(|(_, remote)| remote.peer)).collect()
        };
        let (any, encrypted, has_ports) = (sharing(false), sharing(true), self.ingress.has_ports());
        let (local, underlay, mut paths) = (self.local, self.underlay(), Vec::new());
        let peers = self.peers.range(local.number..).chain(self.peers.range(..local.number));
        for (&peer, &Peer { address, .. }) in peers.filter(|(_, peer)| peer.address != local.address) {
            let wanted_size = underlay.ingress_mtu();
            let path = PeerPath { peer, address, port: local.port, is_encrypted: false, wanted_size, passed_size: 0 };
            // The unencrypted path can be tested only if the ingress device is unencrypted.
            if !local.ingress.is_encrypted && (has_ports || any.contains(&peer)) {
                paths.push((path.clone(), SocketAddr::from((local.ingress.address(peer), 0))));
            }
            let is_tested = local.tests_tunnel && (has_ports || any.contains(&peer));
            let uses_tunnel = is_tested || encrypted.contains(&peer) || (local.ingress.is_encrypted && has_ports);
            if let Some(tunnel) = self.tunnel.index().filter(|_| uses_tunnel) {
                let (port, wanted_size) = (local.tunnel_port(), underlay.tunnel_mtu());
                let target = SocketAddrV6::new(tunnel_address(peer), 0, 0, tunnel);
                paths.push((PeerPath { port, is_encrypted: true, wanted_size, ..path }, target.into()));
            }
        }
        paths
    }
}

/// Returns the address of a peer, or `None` if this machine cannot send VXLAN packets to the peer.
fn locate(peers: &BTreeMap<u16, Peer>, local: LocalPeer, number: u16) -> Option<IpAddr> {
    let address = peers.get(&number)?.address;
    let is_other = number != local.number && address != local.address;
    (is_other && local != ALONE && address.is_ipv4() == local.address.is_ipv4()).then_some(address)
}

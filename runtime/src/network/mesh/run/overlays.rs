//! Manages the devices of the overlays, and the virtual addresses in the containers on these
//! overlays.
#![expect(clippy::disallowed_methods, reason = "driver: limits the time for the deletion of flows")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::super::claims::Claims;
use super::super::device::{DeviceRole, DeviceSpec, Transport, VXLAN};
use super::super::model::{MeshNames, Overlay};
use super::super::tables::content::{ContentChanges, TableContent};
use super::super::tables::layout::{LayoutCache, Set};
use super::super::tables::{balancer, guard};
use super::super::{MeshError, MeshPart};
use super::device::{self, LinkAccess, Locate, VxlanDevice};
use super::pass::{Depth, Pass};
use super::table::{KernelTable, WantedTable};
use crate::container::ContainerId;
use crate::network::link;
use crate::network::net::Socket;

/// Maximum time that one call spends on deleting stale flows. The next call handles the remaining
/// containers. Each container takes a few milliseconds, because the kernel scans the connections of
/// all namespaces.
const FLOWS_TIME_MAX: Duration = Duration::from_millis(50);

/// Maximum number of containers whose virtual addresses are updated at once. If more containers
/// need an update, they are updated in the background, so that a starting task does not wait.
const MEMBERS_AT_ONCE: usize = 16;

/// The state of one overlay network.
#[derive(Debug)]
pub(super) struct OverlayState {
    /// The overlay's spec, or `None` if the caller has set only endpoints or balancers.
    pub(super) spec: Option<Overlay>,
    pub(super) device: VxlanDevice,
    /// The backends of each virtual address.
    pub(super) balancers: Claims<IpAddr, Vec<IpAddr>>,
    content: TableContent,
}

/// A local container that is attached to at least one overlay.
#[derive(Debug)]
pub(super) struct OverlayMember {
    network_ids: BTreeSet<String>,
    table: KernelTable,
    /// The virtual addresses that can have stale flows in this container.
    stale: BTreeSet<IpAddr>,
    unsent: Option<UnsentChanges>,
}

/// Changes that are not yet applied to a container's nftables table.
#[derive(Debug, Default)]
struct UnsentChanges {
    changes: ContentChanges,
    /// The virtual addresses that can have stale flows after these changes.
    stale: BTreeSet<IpAddr>,
}

/// Describes how overlays reach the peers. Encrypted and unencrypted overlays have separate routes.
pub(super) struct PeerRoute<'a> {
    /// The transport to the peers. `Ok(None)` if there are no peers. The error describes the part
    /// that is missing.
    pub(super) transport: Result<Option<Transport>, &'static str>,
    pub(super) locate: Locate<'a>,
}

/// All overlays and their containers.
#[derive(Debug, Default)]
pub(super) struct Overlays {
    pub(super) by_id: BTreeMap<String, OverlayState>,
    clients: BTreeMap<ContainerId, OverlayMember>,
    /// The queue of containers with unsent changes.
    behind: VecDeque<ContainerId>,
    /// Whether the unsent changes can wait for the next periodic check. They can wait if they only
    /// add virtual addresses without backends. A new service usually gets its first backend before
    /// that check, so the address and the backend are sent in one batch instead of two.
    can_wait: bool,
    /// The queue of containers whose stale flows must still be deleted.
    waiting: VecDeque<ContainerId>,
    /// The last layout of a container's table. Most containers have the same layout.
    layout: LayoutCache<BTreeSet<Set>>,
    /// Whether the devices of removed overlays have been deleted from the kernel.
    is_swept: bool,
}

impl Overlays {
    pub(super) fn entry(&mut self, id: &str) -> &mut OverlayState {
        self.by_id.entry(id.to_owned()).or_insert_with(|| OverlayState {
            spec: None,
            device: VxlanDevice::new(String::new()),
            balancers: Claims::default(),
            content: TableContent::default(),
        })
    }

    pub(super) fn specs(&self) -> impl Iterator<Item = &Overlay> {
        self.by_id.values().filter_map(|overlay| overlay.spec.as_ref())
    }

    /// Returns the bridges to which a VXLAN device is attached.
    pub(super) fn connected_bridges(&self) -> impl Iterator<Item = &String> {
        let connected = self.by_id.values().filter(|overlay| overlay.device.index().is_some());
        connected.filter_map(|overlay| Some(&overlay.spec.as_ref()?.bridge))
    }

    /// Sets or removes an overlay, and updates its VXLAN network identifier in the guard table.
    pub(super) fn set(&mut self, id: &str, spec: Option<Overlay>, names: &MeshNames, guard: &mut TableContent) {
        let overlay = self.entry(id);
        let old = std::mem::replace(&mut overlay.spec, spec.clone());
        match &spec {
            Some(_) if spec == old => return,
            Some(spec) => {
                let entries = std::mem::take(&mut overlay.device.entries);
                overlay.device = VxlanDevice::new(names.overlay_device(spec.vni));
                overlay.device.entries = entries;
            }
            None => {
                self.by_id.remove(id);
                let clients = self.clients.values_mut().filter(|client| client.network_ids.contains(id));
                clients.for_each(|client| client.table.forget());
            }
        }
        self.is_swept &= old.is_none();
        for Overlay { vni, is_encrypted, .. } in old.into_iter().chain(spec) {
            let is_used = self.specs().any(|other| (other.vni, other.is_encrypted) == (vni, is_encrypted));
            guard::set_vni(guard, vni, is_encrypted, is_used);
        }
    }

    /// Forgets all overlays. The containers lose their virtual addresses in the next pass.
    pub(super) fn clear(&mut self) {
        (self.by_id, self.is_swept) = (BTreeMap::new(), false);
        self.clients.values_mut().for_each(|client| client.table.forget());
    }

    /// Sets the overlays of a container. The callback `table` is called only if the container is
    /// not attached yet.
    pub(super) fn attach(
        &mut self,
        id: &ContainerId,
        network_ids: BTreeSet<String>,
        table: impl FnOnce() -> io::Result<KernelTable>,
    ) -> io::Result<()> {
        let mut table = self.clients.remove(id).map_or_else(table, |client| Ok(client.table))?;
        table.forget();
        self.clients.insert(id.clone(), OverlayMember { network_ids, table, stale: BTreeSet::new(), unsent: None });
        Ok(())
    }

    pub(super) fn is_attached(&self, id: &ContainerId) -> bool {
        self.clients.contains_key(id)
    }

    pub(super) fn detach(&mut self, id: &ContainerId) -> Option<OverlayMember> {
        self.clients.remove(id)
    }

    pub(super) fn client_problem(&self, id: &ContainerId) -> Option<&String> {
        self.clients.get(id)?.table.problem()
    }

    /// Removes the devices of overlays that no longer exist, including devices that an earlier
    /// process has left behind.
    pub(super) fn sweep(&mut self, names: &MeshNames, socket: &mut Socket) -> Result<(), MeshError> {
        if self.is_swept {
            return Ok(());
        }
        let wanted: BTreeSet<&str> = self.by_id.values().map(|overlay| overlay.device.name()).collect();
        for link in socket.list(&link::list(), link::parse).map_err(|source| MeshError::Netlink { source })? {
            if link.kind == VXLAN && names.is_overlay_device(&link.name) && !wanted.contains(link.name.as_str()) {
                device::delete(socket, link.index).map_err(|source| MeshError::Device { name: link.name, source })?;
            }
        }
        self.is_swept = true;
        Ok(())
    }

    /// Updates the devices. `routes[0]` is for unencrypted overlays, and `routes[1]` for encrypted
    /// ones.
    pub(super) fn update_devices(
        &mut self,
        routes: &[PeerRoute<'_>; 2],
        access: &mut LinkAccess<'_>,
        pass: &mut Pass<'_>,
    ) {
        for OverlayState { spec, device, .. } in self.by_id.values_mut() {
            let Some(Overlay { vni, bridge, is_encrypted, .. }) = spec else { continue };
            let route = &routes[usize::from(*is_encrypted)];
            let (name, role) = (device.name().to_owned(), DeviceRole::Port { bridge: bridge.clone() });
            let spec =
                route.transport.map(|found| found.map(|transport| DeviceSpec { name, vni: *vni, transport, role }));
            device.update(spec.map_err(|missing| MeshError::Dependency { missing }), route.locate, access, pass);
        }
    }

    /// Returns whether another program may have changed the nftables table of any container.
    pub(super) fn is_suspect(&mut self) -> bool {
        self.clients.values_mut().any(|client| client.table.is_suspect())
    }

    /// Sends virtual address changes to the containers on each overlay. If more than
    /// [`MEMBERS_AT_ONCE`] containers need changes, [`Self::catch_up`] updates them later. New and
    /// damaged tables are always updated immediately.
    pub(super) fn update_clients(&mut self, pass: &mut Pass<'_>) {
        let changed = self.take_changes();
        let can_wait = changed.values().all(|(changes, _)| balancer::only_adds_unused_addresses(changes));
        self.can_wait = can_wait && !self.is_behind();
        let mut urgent = Vec::new();
        for (id, client) in &mut self.clients {
            for (changes, stale) in client.network_ids.iter().filter_map(|network| changed.get(network)) {
                if client.unsent.is_none() {
                    self.behind.push_back(id.clone());
                }
                let unsent = client.unsent.get_or_insert_default();
                unsent.changes.append(changes);
                unsent.stale.extend(stale);
            }
            if pass.depth == Depth::Everything || !client.table.is_installed() || client.table.is_suspect() {
                urgent.push(id.clone());
            }
        }
        urgent.iter().for_each(|id| self.update_client(id, pass));
        if self.behind.len() <= MEMBERS_AT_ONCE {
            self.catch_up(pass);
        }
    }

    /// Returns whether any container has unsent changes that are due now.
    pub(super) fn is_behind(&self) -> bool {
        !self.behind.is_empty() && !self.can_wait
    }

    /// Marks all unsent changes as due.
    pub(super) fn end_wait(&mut self) {
        self.can_wait = false;
    }

    /// Applies the unsent changes to the containers that have waited longest.
    pub(super) fn catch_up(&mut self, pass: &mut Pass<'_>) {
        for _ in 0..MEMBERS_AT_ONCE {
            let Some(id) = self.behind.pop_front() else { return };
            if self.clients.get(&id).is_some_and(|client| client.unsent.is_some()) {
                self.update_client(&id, pass);
            }
        }
    }

    /// Updates the table of one container, and then queues the deletion of its stale flows.
    fn update_client(&mut self, id: &ContainerId, pass: &mut Pass<'_>) {
        let Some(client) = self.clients.get_mut(id) else { return };
        let UnsentChanges { changes, stale } = client.unsent.take().unwrap_or_default();
        let overlays = client.network_ids.iter().filter_map(|network| self.by_id.get(network));
        let contents: Vec<&TableContent> = overlays.clone().map(|overlay| &overlay.content).collect();
        let was_waiting = !client.stale.is_empty();
        client.stale.extend(stale);
        if !client.table.is_installed() {
            client.stale.extend(overlays.flat_map(|overlay| overlay.balancers.iter().map(|(address, _)| address)));
        }
        if !was_waiting && !client.stale.is_empty() {
            self.waiting.push_back(id.clone());
        }
        let sets = balancer::sets(&contents);
        let layout = self.layout.get(sets.clone(), || balancer::layout(sets));
        client.table.update(Some(WantedTable { layout, contents: &contents, changes: &[&changes] }), pass);
    }

    /// Returns the changes to each overlay's nftables table, together with the virtual addresses
    /// that may have stale UDP flows. Unchanged overlays are left out.
    fn take_changes(&mut self) -> BTreeMap<String, (ContentChanges, Vec<IpAddr>)> {
        let mut changed = BTreeMap::new();
        for (id, OverlayState { balancers, content, .. }) in &mut self.by_id {
            let mut stale: Vec<IpAddr> = balancers.take_changed().into_iter().collect();
            stale.retain(|address| balancer::set(content, *address, balancers.get(address).map(Vec::as_slice)));
            let changes = content.take_changes();
            if !changes.is_empty() {
                changed.insert(id.clone(), (changes, stale));
            }
        }
        changed
    }

    /// Deletes the UDP flows to removed backends.
    pub(super) fn delete_stale_flows(&mut self) {
        let start = Instant::now();
        while start.elapsed() < FLOWS_TIME_MAX {
            let Some(id) = self.waiting.pop_front() else { return };
            let Some(OverlayMember { network_ids, table, stale, .. }) = self.clients.get_mut(&id) else { continue };
            let stale = std::mem::take(stale);
            let backends = |address| {
                network_ids.iter().find_map(|id| self.by_id.get(id)?.balancers.get(&address)).map(Vec::as_slice)
            };
            let deleted = table.delete_flows(|flow| {
                stale.contains(&flow.called.ip()) && balancer::is_stale(flow, backends(flow.called.ip()))
            });
            if let Err(error) = deleted {
                tracing::warn!(container = %id, %error, "UDP flows to removed backends cannot be deleted");
            }
        }
    }

    pub(super) fn report(&self) -> impl Iterator<Item = MeshPart> {
        let devices = self.by_id.iter().filter_map(|(id, overlay)| overlay.device.report(Some(id)));
        devices.chain(self.clients.values().filter_map(|client| client.table.report()))
    }
}

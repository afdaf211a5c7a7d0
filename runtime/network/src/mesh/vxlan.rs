//! Keeps one VXLAN device and its entries in their desired state.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use super::claims::Claims;
use super::device::{DeviceRole, DeviceSpec, VXLAN};
use super::entry::{EntryKey, EntryValue, Remote};
use super::model::vxlan_overhead;
use super::notices::Notifications;
use super::pass::{Depth, PartStatus, Pass};
use super::tables::listing::Tally;
use super::{MeshError, MeshPart, device, entry};
use crate::fast_path::requests::add_qdisc;
use crate::kernel_settings::enable_ipv6;
use crate::link;
use crate::link::Link;
use crate::netlink_socket::{Socket, is_missing};

/// Returns the address at which a device reaches a peer, or `None` if the device cannot reach the
/// peer.
pub(super) type Locate<'a> = &'a dyn Fn(u16) -> Option<IpAddr>;

/// Gives access to the kernel's network interfaces during one update pass.
#[derive(Debug)]
pub(super) struct LinkAccess<'a> {
    pub(super) socket: &'a mut Socket,
    pub(super) notices: &'a Notifications,
}

/// The state of a device after this process last set it up.
#[derive(Debug, PartialEq, Eq)]
struct Installed {
    spec: DeviceSpec,
    /// Index of the device, or `None` while its bridge is missing or down.
    index: Option<u32>,
}

/// A VXLAN device in the kernel.
#[derive(Debug)]
pub(super) struct VxlanDevice {
    name: String,
    pub(super) entries: Claims<EntryKey, Remote>,
    installed: Option<Installed>,
    /// True if this process knows that the kernel has no such device.
    is_absent: bool,
    status: PartStatus,
}

impl VxlanDevice {
    pub(super) fn new(name: String) -> Self {
        Self { name, entries: Claims::default(), installed: None, is_absent: false, status: PartStatus::default() }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the name of the device as it appears in logs and reports.
    pub(super) fn part(&self) -> String {
        format!("device {}", self.name)
    }

    pub(super) fn index(&self) -> Option<u32> {
        self.installed.as_ref()?.index
    }

    pub(super) fn problem(&self) -> Option<&String> {
        self.status.problem.as_ref()
    }

    pub(super) fn report(&self, network_id: Option<&str>) -> Option<MeshPart> {
        self.status.report(self.part(), network_id)
    }

    /// Updates the device, or removes it if `spec` is `None` or an error. An error means that the
    /// device would be unsafe, because a required protection such as the guard table is missing.
    pub(super) fn update(
        &mut self,
        spec: Result<Option<DeviceSpec>, MeshError>,
        locate: Locate<'_>,
        access: &mut LinkAccess<'_>,
        pass: &mut Pass<'_>,
    ) {
        let (spec, refusal) = match spec {
            Ok(spec) => (spec, Ok(())),
            Err(error) => (None, Err(error)),
        };
        let result = match spec {
            Some(spec) => self.install(spec, locate, access, pass),
            None => self.remove(access.socket),
        };
        let result = result.map_err(|source| MeshError::Device { name: self.name.clone(), source });
        pass.finish(&self.part(), &mut self.status, result.and(refusal));
    }

    fn remove(&mut self, socket: &mut Socket) -> io::Result<()> {
        self.entries.take_changed();
        (self.installed, self.status.tally) = (None, Tally::default());
        if !self.is_absent {
            let found = socket.get(&link::get(&self.name), link::parse)?;
            found.filter(|link| link.kind == VXLAN).map_or(Ok(()), |link| delete(socket, link.index))?;
            self.is_absent = true;
        }
        Ok(())
    }

    /// Sets up the device. After an error, `installed` is `None`, so that the next pass compares
    /// everything.
    fn install(
        &mut self,
        spec: DeviceSpec,
        locate: Locate<'_>,
        access: &mut LinkAccess<'_>,
        pass: &mut Pass<'_>,
    ) -> io::Result<()> {
        let before = self.installed.take().filter(|before| before.spec == spec).map(|before| before.index);
        let has_bridge_notice = matches!(&spec.role, DeviceRole::Port { bridge } if access.notices.has_link(bridge));
        let is_suspect = pass.depth >= Depth::Devices || has_bridge_notice || access.notices.has_link(&self.name);
        let (index, damage) = match before {
            Some(index) if !is_suspect => (index, None),
            _ => {
                let may_differ =
                    before.flatten().is_none() || pass.depth >= Depth::Devices || access.notices.has_link(&self.name);
                self.install_link(&spec, access.socket, may_differ)?
            }
        };
        let changed = self.entries.take_changed();
        if let Some(index) = index {
            let entries = DeviceEntries { claims: &self.entries, index, tunnel: spec.transport.tunnel, locate };
            let was_installed = before.flatten().is_some();
            if was_installed && damage.is_none() {
                entries.send(access.socket, changed)?;
            }
            if !was_installed || damage.is_some() || pass.depth >= Depth::Devices || entries.is_suspect(access.notices)
            {
                let tally = entries.repair(access.socket)?;
                let found = tally.found + usize::from(damage.is_none());
                self.status.tally = Tally { wanted: tally.wanted + 1, found, ..tally };
                if let Some(damage) = damage.map(str::to_owned).or(tally.damage("entries")).filter(|_| was_installed) {
                    pass.repaired(&self.part(), damage);
                }
            }
        }
        self.installed = Some(Installed { spec, index });
        Ok(())
    }

    /// Creates or repairs the link. Returns its index, and a description of what was repaired. The
    /// caller sets `may_differ` to false if only the bridge has changed. The function then skips
    /// the IPv6 settings of an intact link, which saves time on a machine with many containers.
    fn install_link(
        &mut self,
        spec: &DeviceSpec,
        socket: &mut Socket,
        may_differ: bool,
    ) -> io::Result<(Option<u32>, Option<&'static str>)> {
        let Some((mtu, bridge)) = placement(spec, socket)? else { return self.remove(socket).map(|()| (None, None)) };
        self.is_absent = false;
        let (link, mut damage) = match socket.get(&link::get(&self.name), device::parse)? {
            Some(found) if spec.is_met_by(&found) => (found.link, None),
            Some(found) if found.link.kind == VXLAN => {
                delete(socket, found.link.index)?;
                (create(spec, socket)?, Some("the device had other settings"))
            }
            _ => (create(spec, socket)?, Some("the device was missing")),
        };
        if (link.mtu, link.master) != (mtu, bridge) {
            socket.request(&device::place(link.index, mtu, bridge))?;
            damage = damage.or(Some("the device had another bridge or MTU"));
        }
        // Enable IPv6 on the device, because the kernel otherwise rejects IPv6 neighbour entries.
        // Some machines disable IPv6 on all interfaces. Ignore errors, because IPv4-only networks
        // work without this setting.
        if may_differ || damage.is_some() {
            let _ = enable_ipv6(&self.name);
        }
        if bridge != 0 && (damage.is_some() || !link.up) {
            socket.request(&device::without_learning(link.index))?;
        }
        if !link.up {
            socket.request(&link::set_link_up(link.index))?;
            damage = damage.or(Some("the device was switched off"));
        }
        Ok((Some(link.index), damage))
    }
}

/// Returns the MTU of a device and the index of its bridge. Returns `None` if the bridge is missing
/// or down, because a new bridge may not have its final MTU until it is up.
fn placement(spec: &DeviceSpec, socket: &mut Socket) -> io::Result<Option<(u32, u32)>> {
    let bridge = match &spec.role {
        DeviceRole::Routed { mtu, .. } => return Ok(Some((*mtu, 0))),
        DeviceRole::Port { bridge } => socket.get(&link::get(bridge), link::parse)?.filter(|link| link.up),
    };
    // The kernel refuses an MTU that is too large for the tunnel.
    let tunnel = spec.transport.tunnel.map(|index| socket.get(&link::get_index(index), link::parse)).transpose()?;
    let limit =
        tunnel.flatten().map_or(u32::MAX, |link| link.mtu.saturating_sub(vxlan_overhead(spec.transport.source)));
    Ok(bridge.map(|bridge| (bridge.mtu.min(limit), bridge.index)))
}

fn create(spec: &DeviceSpec, socket: &mut Socket) -> io::Result<Link> {
    socket.request(&spec.create()).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => io::Error::other(format!(
            "another program, such as a Docker swarm, uses its name or the VXLAN id {} on port {}; stop that program, \
             or use a swarm with another --data-path-port",
            spec.vni, spec.transport.port
        )),
        _ => error,
    })?;
    let link = socket.get(&link::get(&spec.name), link::parse)?.ok_or(io::ErrorKind::NotFound)?;
    // Ignore errors. On a kernel without IPv6, this request fails but is not needed.
    let _ = socket.request(&device::without_automatic_address(link.index));
    if matches!(spec.role, DeviceRole::Port { .. }) {
        // Ignore errors. Without this queueing discipline, the device has no fast path.
        let _ = socket.request(&add_qdisc(link.index));
    }
    Ok(link)
}

/// Removes a device, unless it has already disappeared.
pub(super) fn delete(socket: &mut Socket, index: u32) -> io::Result<()> {
    socket.request(&device::delete(index)).or_else(|error| if is_missing(&error) { Ok(()) } else { Err(error) })
}

/// The desired forwarding and neighbour entries of an existing device.
struct DeviceEntries<'a> {
    claims: &'a Claims<EntryKey, Remote>,
    index: u32,
    tunnel: Option<u32>,
    locate: Locate<'a>,
}

impl DeviceEntries<'_> {
    fn wanted(&self, key: EntryKey) -> Option<EntryValue> {
        self.claims.get(&key)?.value(key, self.locate)
    }

    /// Returns whether the kernel's notifications suggest that an entry of the device is wrong.
    /// Notifications about the mesh's own changes are ignored, because they contain the desired
    /// values.
    fn is_suspect(&self, notices: &Notifications) -> bool {
        let mut own = notices.entries.get(&self.index).into_iter().flatten();
        notices.is_incomplete || own.any(|entry| entry.value != self.wanted(entry.key))
    }

    /// Sets or deletes the entries with these keys. If the kernel refuses one entry, the other
    /// entries are still sent.
    fn send(&self, socket: &mut Socket, keys: impl IntoIterator<Item = EntryKey>) -> io::Result<()> {
        let mut result = Ok(());
        for key in keys {
            let value = self.wanted(key);
            match socket.request(&entry::change(self.index, key, value, self.tunnel)) {
                Err(error) if value.is_none() && is_missing(&error) => {}
                sent => result = result.and(sent),
            }
        }
        result
    }

    /// Compares all entries with the kernel, and repairs the differences.
    fn repair(&self, socket: &mut Socket) -> io::Result<Tally> {
        let mut kernel = BTreeMap::new();
        for request in entry::lists(self.index) {
            let entries = socket.list(&request, entry::parse)?.into_iter().filter(|entry| entry.device == self.index);
            kernel.extend(entries.filter_map(|entry| Some((entry.key, entry.value?))));
        }
        let (mut tally, mut wrong) = (Tally::default(), Vec::new());
        for (key, remote) in self.claims.iter() {
            let Some(value) = remote.value(key, self.locate) else { continue };
            tally.wanted += 1;
            if kernel.remove(&key) == Some(value) { tally.found += 1 } else { wrong.push(key) }
        }
        tally.foreign = kernel.len();
        self.send(socket, kernel.into_keys().chain(wrong))?;
        Ok(tally)
    }
}

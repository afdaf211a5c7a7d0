//! Keeps the map and the filters of the fast path in their desired state. The module
//! [`fast_path`](super::super::fast_path) explains the design.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use skep_common::bpf::sys::{Map, load};
use skep_common::kernel;

use super::super::fast_path::program::{self, Delivery, PROGRAM_TYPE};
use super::super::fast_path::{FastPort, MapKey, MapValue, requests};
use super::super::link::Link;
use super::super::netlink::Message;
use super::super::veth;
use crate::machine_links::MachineLinks;

/// Maximum number of entries in the map. Each port needs two. If the map is full, the fast path is
/// turned off.
const ENTRIES_MAX: u32 = 16_384;

/// Maximum number of ports that one reconcile works on. The other ports wait for a later reconcile.
const PORTS_AT_ONCE: usize = 128;

/// Identifies a port by the index of its bridge and the hardware address of its container.
type PortId = (u32, [u8; 6]);

/// The map and the programs in the kernel.
#[derive(Debug)]
struct Programs {
    map: Map<{ size_of::<MapKey>() }, { size_of::<MapValue>() }>,
    for_container: OwnedFd,
    for_uplink: OwnedFd,
}

/// The fast path of all bridges. An error turns it off until the daemon restarts, and all packets
/// then take their bridge.
#[derive(Debug, Default)]
pub(crate) struct FastPath {
    ports: BTreeMap<PortId, FastPort>,
    /// The ports that were added since the last reconcile.
    new: BTreeSet<PortId>,
    /// The ports that get their filter in the next reconcile.
    due: BTreeSet<PortId>,
    /// `None` until the first port is ready for its filter.
    programs: Option<Programs>,
    kernel: MachineLinks,
    /// The interface indexes of the overlays' VXLAN devices.
    uplinks: BTreeSet<u32>,
    has_removed_old_filters: bool,
    /// Whether [`Self::repair`] must be called, even if no interface has changed.
    pub(crate) needs_repair: bool,
    is_off: bool,
}

impl FastPath {
    /// Adds the queueing discipline that will hold the filter of an interface. The interface must
    /// not be in use yet, because it would lose packets for a moment.
    pub(crate) fn prepare(&mut self, index: u32) {
        if !self.is_off
            && let Err(error) = self.send(&requests::add_qdisc(index))
            && !matches!(error.raw_os_error(), Some(libc::EEXIST | libc::ENODEV))
        {
            self.fail(&error);
        }
    }

    /// Adds a port. Call this before the container can send or receive packets.
    pub(crate) fn add(&mut self, port: FastPort) {
        let id = (port.bridge, port.mac);
        if self.is_off || self.ports.get(&id) == Some(&port) {
            return;
        }
        if let Some(old) = self.ports.get(&id) {
            self.remove(*old);
        }
        self.ports.insert(id, port);
        self.new.insert(id);
        self.edit_map(|programs| programs.insert(port.receiver_entry(false)));
    }

    /// Removes a port. Its filter can stay, because the filter ignores ports that are not in the
    /// map.
    pub(crate) fn remove(&mut self, port: FastPort) {
        let id = (port.bridge, port.mac);
        if self.ports.get(&id) == Some(&port) {
            self.ports.remove(&id);
            self.new.remove(&id);
            self.due.remove(&id);
            let keys = [port.sender_entry().0, port.receiver_entry(false).0];
            self.edit_map(|programs| keys.iter().try_for_each(|key| programs.map.remove(key)));
        }
    }

    /// Sets the VXLAN devices of the overlays. Old devices are removed at once, because packets for
    /// a deleted device would be lost.
    pub(crate) fn set_uplinks(&mut self, uplinks: BTreeSet<u32>) {
        let old = self.ports.values().filter(|port| port.is_uplink() && !uplinks.contains(&port.index));
        old.copied().collect::<Vec<_>>().into_iter().for_each(|port| self.remove(port));
        (self.uplinks, self.needs_repair) = (uplinks, true);
    }

    /// Replaces all ports. `containers` are the ports of containers, and `links` are all interfaces
    /// on this node's bridges.
    pub(crate) fn repair(&mut self, containers: Vec<FastPort>, links: &[&Link]) {
        self.needs_repair = false;
        if !std::mem::replace(&mut self.has_removed_old_filters, true) {
            self.delete_filters(links.iter().map(|link| link.index).collect());
        }
        // A bridge with a port of another program gets no uplink. The filters do not know the
        // addresses behind that port, and would send their packets to the uplink.
        let others = links.iter().filter(|link| veth::owner(link).is_none());
        let (uplinks, foreign): (Vec<&Link>, _) = others.partition(|link| self.uplinks.contains(&link.index));
        let uplinks = uplinks.iter().filter(|link| foreign.iter().all(|other| other.master != link.master));
        let uplinks = uplinks.map(|link| FastPort::uplink(link.master, link.index));
        let all = containers.into_iter().chain(uplinks);
        let wanted: BTreeMap<PortId, FastPort> = all.map(|port| ((port.bridge, port.mac), port)).collect();
        let old = self.ports.iter().filter(|(id, _)| !wanted.contains_key(id)).map(|(_, port)| *port);
        old.collect::<Vec<_>>().into_iter().for_each(|port| self.remove(port));
        wanted.into_values().for_each(|port| self.add(port));
    }

    /// Moves the ports that are due to the fast path. Returns the indexes of their bridges.
    pub(crate) fn advance(&mut self) -> BTreeSet<u32> {
        if self.programs.is_none() && !self.due.is_empty() {
            match Programs::load(self.ports.values()) {
                Ok(programs) => self.programs = Some(programs),
                Err(error) => self.fail(&error),
            }
        }
        let mut moved = BTreeSet::new();
        for _ in 0..PORTS_AT_ONCE {
            let Some(&port) = self.due.pop_first().and_then(|id| self.ports.get(&id)) else { break };
            match self.add_filter(port) {
                Ok(()) => drop(moved.insert(port.bridge)),
                // The container has exited, or its interface has no queueing discipline.
                Err(error) if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::EINVAL)) => {}
                Err(error) => self.fail(&error),
            }
        }
        self.due.append(&mut self.new);
        moved
    }

    fn add_filter(&mut self, port: FastPort) -> io::Result<()> {
        let Some(programs) = &self.programs else { return Ok(()) };
        let program = if port.is_uplink() { &programs.for_uplink } else { &programs.for_container };
        self.kernel.socket()?.request(&requests::set_filter(port.index, program.as_raw_fd().cast_unsigned()))?;
        programs.insert(port.sender_entry())?;
        programs.insert(port.receiver_entry(true))
    }

    /// Removes all filters. From now on, all packets take their bridge.
    pub(crate) fn turn_off(&mut self) {
        let ports = std::mem::take(&mut self.ports);
        self.delete_filters(ports.values().map(|port| port.index).collect());
        (self.programs, self.new, self.due) = Default::default();
        self.is_off = true;
    }

    fn fail(&mut self, error: &io::Error) {
        tracing::warn!(
            %error,
            "failed to set up the fast path, so traffic between containers is slower; load the kernel modules \
             sch_ingress and cls_bpf and restart the daemon, or start it with --no-fast-path"
        );
        self.turn_off();
    }

    fn edit_map(&mut self, edit: impl FnOnce(&Programs) -> io::Result<()>) {
        if let Some(Err(error)) = self.programs.as_ref().map(edit) {
            self.fail(&error);
        }
    }

    /// Ignores errors, because an interface may have no filter.
    fn delete_filters(&mut self, interfaces: Vec<u32>) {
        interfaces.into_iter().for_each(|index| drop(self.send(&requests::delete_filter(index))));
    }

    fn send(&mut self, request: &Message) -> io::Result<()> {
        self.kernel.socket()?.request(request)
    }
}

impl Programs {
    /// Loads the programs. Their map sends the packets for all `ports` to the bridge.
    fn load<'a>(mut ports: impl Iterator<Item = &'a FastPort>) -> io::Result<Self> {
        let map = Map::new("skep_ports", ENTRIES_MAX)?;
        let delivery = Delivery::for_kernel(kernel::version(&kernel::release()));
        let for_container = load(PROGRAM_TYPE, "skep_container", &program::for_container(map.descriptor(), delivery))?;
        let for_uplink = load(PROGRAM_TYPE, "skep_uplink", &program::for_uplink(map.descriptor(), delivery))?;
        let programs = Self { map, for_container, for_uplink };
        ports.try_for_each(|port| programs.insert(port.receiver_entry(false)))?;
        Ok(programs)
    }

    fn insert(&self, (key, value): (MapKey, MapValue)) -> io::Result<()> {
        self.map.insert(&key, &value)
    }
}

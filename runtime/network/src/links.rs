//! Manages the host ends of the containers' veth pairs.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::BorrowedFd;

use skep_common::ContainerId;

use super::bridges::{Bridges, FoundBridge};
use super::link_remover::LinkRemover;
use super::machine_links::MachineLinks;
use crate::kernel_settings::Ipv6Settings;
use crate::link::Link;
use crate::netlink::Message;
use crate::tables::anti_spoofing;
use crate::{Endpoint, NetworkDriver, NetworkError, link, veth};

/// The host ends of all veth pairs.
#[derive(Debug, Default)]
pub(crate) struct Links {
    kernel: MachineLinks,
    /// The interface index of the host end of each veth pair, by container id and bridge name.
    attached: BTreeMap<(ContainerId, String), u32>,
    /// The desired MTU for each host end whose current MTU is wrong, keyed by interface index.
    missing_mtus: BTreeMap<u32, u32>,
    has_lost_port: bool,
    remover: LinkRemover,
    pub(crate) ipv6_settings: Ipv6Settings,
}

impl Links {
    /// Finds the host ends of the containers' veth pairs in `links`. Reconnects each host end that
    /// was disconnected from its bridge.
    pub(crate) fn repair(&mut self, links: &[Link], bridges: &Bridges) -> Result<(), NetworkError> {
        let before = std::mem::take(&mut self.attached);
        self.missing_mtus.clear();
        let mut result = Ok(());
        for link in links.iter().filter(|link| link.group != veth::REMOVAL_GROUP) {
            let Some((name, id)) = veth::owner(link) else { continue };
            let Some(bridge) = bridges.found(name) else { continue };
            // The interface pair from the container's previous run may still exist. The new pair
            // has a higher index.
            let index = self.attached.entry((id.clone(), name.to_owned())).or_default();
            *index = link.index.max(*index);
            if link.mtu != bridge.mtu {
                self.missing_mtus.insert(link.index, bridge.mtu);
            }
            if !is_connected(link, (name, bridge)) {
                match self.connect(&id, link.index, (name, bridge)) {
                    Err(NetworkError::Veth { source, .. }) if crate::netlink_socket::is_missing(&source) => {}
                    connected => result = result.and(connected),
                }
            }
        }
        // The ports of a bridge that could not be repaired are lost, and return with a later repair.
        self.has_lost_port |= before != self.attached;
        result
    }

    /// Returns whether an interface needs no repair. An interface that a container uses must be the
    /// host end of a veth pair, be connected to its bridge, and have the bridge's MTU. An unused
    /// interface needs no repair if it is the host end of a veth pair, or is already deleted.
    pub(crate) fn is_intact(&mut self, index: u32, bridges: &Bridges) -> bool {
        match self.kernel.socket().and_then(|socket| socket.get(&link::get_index(index), link::parse)) {
            Ok(Some(link)) => veth::owner(&link).is_some_and(|(name, id)| {
                let fits = |bridge: FoundBridge| link.mtu == bridge.mtu && is_connected(&link, (name, bridge));
                self.attached.get(&(id, name.to_owned())) != Some(&index) || bridges.found(name).is_some_and(fits)
            }),
            Ok(None) => self.attached.values().all(|used| *used != index),
            Err(_) => false,
        }
    }

    /// Returns whether a veth host end has disappeared or returned since the last call. Host ends
    /// removed by [`Self::release`] do not count. A host end can disappear because the kernel deletes
    /// the veth pair when its container exits.
    pub(crate) fn take_lost_port(&mut self) -> bool {
        std::mem::take(&mut self.has_lost_port)
    }

    /// Creates the interface pair of an endpoint and returns the index of the host end. The host
    /// end is still down and not connected to the bridge.
    pub(crate) fn make_pair(
        &mut self,
        id: &ContainerId,
        netns: BorrowedFd<'_>,
        endpoint: &Endpoint,
        mtu: u32,
    ) -> Result<u32, NetworkError> {
        let bridge = endpoint.network().bridge();
        let name = self.create(id.as_str(), &bridge, |name| veth::create(name, netns, endpoint, mtu));
        let name = name.map_err(failed("create the interfaces", id))?;
        let index = self.kernel.socket().and_then(|socket| socket.interface_index(&name));
        let index = index.map_err(failed("create the interfaces", id))?;
        self.ipv6_settings.add(name);
        self.remember(id, &bridge, index);
        Ok(index)
    }

    /// Stores the index of a host end. This is needed because [`Self::repair`] finds only host ends
    /// that were already connected to a bridge.
    pub(crate) fn remember(&mut self, id: &ContainerId, bridge: &str, index: u32) {
        self.attached.insert((id.clone(), bridge.to_owned()), index);
    }

    /// Creates the macvlan or ipvlan interface of an endpoint in the container's namespace, and
    /// returns its temporary name. The interface is renamed later, because creating it with its
    /// final name could conflict with a host interface.
    pub(crate) fn make_child(
        &mut self,
        id: &ContainerId,
        netns: BorrowedFd<'_>,
        endpoint: &Endpoint,
        parent: &str,
    ) -> Result<String, NetworkError> {
        let network = endpoint.network();
        let invalid = |reason| NetworkError::Invalid { network: network.name.clone(), reason };
        let index = self.parent(&network.name, parent)?;
        match self.create(id.as_str(), &network.id, |name| veth::create_child(name, netns, endpoint, index)) {
            Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
                let kind = if matches!(network.driver, NetworkDriver::Ipvlan { .. }) { "ipvlan" } else { "macvlan" };
                Err(invalid(format!("the kernel has no {kind} interfaces; load the module {kind}")))
            }
            created => created.map_err(failed("create the interface", id)),
        }
    }

    /// Returns the index of the parent interface of a macvlan or ipvlan network.
    pub(crate) fn parent(&mut self, network: &str, name: &str) -> Result<u32, NetworkError> {
        self.kernel.get(name)?.map(|link| link.index).ok_or_else(|| NetworkError::Invalid {
            network: network.to_owned(),
            reason: format!("this machine has no interface {name}; create it first, or use another parent"),
        })
    }

    /// Connects a host end to its bridge and brings the host end up. The host end is brought up
    /// last, because each change of an active interface notifies all parts of the kernel.
    pub(crate) fn connect(
        &mut self,
        id: &ContainerId,
        index: u32,
        (name, bridge): (&str, FoundBridge),
    ) -> Result<(), NetworkError> {
        let (place, alias) = ((bridge.index, anti_spoofing::group(name)), veth::alias(name, id));
        let joined = self.kernel.socket().and_then(|socket| {
            match socket.request(&veth::join_bridge(index, place, &alias, true)) {
                // IPv6 is unavailable if the interface's MTU is below 1280, or if the kernel lacks
                // IPv6.
                Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => {
                    socket.request(&veth::join_bridge(index, place, &alias, false))?;
                }
                other => other?,
            }
            socket.request(&veth::start_port(index))
        });
        joined.map_err(failed("connect the interface", id))
    }

    /// Tells the bridge which port leads to an endpoint. Otherwise, the bridge would copy the
    /// endpoint's first frames from other machines to all ports. Ignores errors, because the bridge
    /// also learns the port from the endpoint's answers.
    pub(crate) fn announce(&mut self, index: u32, endpoint: &Endpoint) {
        let _ =
            self.kernel.socket().and_then(|socket| socket.request(&veth::add_forwarding_entry(index, endpoint.mac)));
    }

    /// Returns the index of an endpoint's host end.
    pub(crate) fn port(&self, id: &ContainerId, endpoint: &Endpoint) -> Option<u32> {
        self.attached.get(&(id.clone(), endpoint.network().bridge())).copied()
    }

    /// Returns the desired MTU of an endpoint, if the last repair found a wrong MTU on its host
    /// end.
    pub(crate) fn missing_mtu(&self, id: &ContainerId, endpoint: &Endpoint) -> Option<u32> {
        self.missing_mtus.get(&self.port(id, endpoint)?).copied()
    }

    /// Sets the MTU of an endpoint's host end.
    pub(crate) fn set_mtu(&mut self, id: &ContainerId, endpoint: &Endpoint, mtu: u32) -> Result<(), NetworkError> {
        let Some(index) = self.port(id, endpoint) else { return Ok(()) };
        self.missing_mtus.remove(&index);
        let changed = self.kernel.socket().and_then(|socket| socket.request(&link::set_mtu(index, mtu)));
        changed.map_err(failed("set the MTU of the interface", id))
    }

    /// Starts to remove an endpoint's veth pair in the background. Returns the index of the host
    /// end.
    pub(crate) fn release(&mut self, id: &ContainerId, endpoint: &Endpoint) -> Option<u32> {
        let index = self.attached.remove(&(id.clone(), endpoint.network().bridge()))?;
        self.remover.remove(index);
        Some(index)
    }

    /// Waits until all released interface pairs are removed.
    pub(crate) fn finish(&self) {
        self.remover.finish();
    }

    /// Creates an interface. Tries several names until one is free, and returns this name.
    fn create(&mut self, id: &str, network: &str, request: impl Fn(&str) -> Message) -> io::Result<String> {
        let socket = self.kernel.socket()?;
        let mut refused = io::Error::from(io::ErrorKind::AlreadyExists);
        for name in (0..veth::NAME_ATTEMPTS).map(|attempt| veth::host_name(id, network, attempt)) {
            match socket.request(&request(&name)) {
                Ok(()) => return Ok(name),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => refused = error,
                Err(error) => return Err(error),
            }
        }
        Err(refused)
    }
}

fn is_connected(link: &Link, (name, bridge): (&str, FoundBridge)) -> bool {
    let is_filtered = link.group == anti_spoofing::group(name) && link.forward_mask == veth::FORWARD_MASK;
    link.master == bridge.index && link.up && is_filtered
}

/// Returns a function that converts a kernel error to a [`NetworkError`] about the interfaces of a
/// container.
pub(crate) fn failed<'a>(action: &'static str, id: &'a ContainerId) -> impl FnOnce(io::Error) -> NetworkError + 'a {
    move |source| NetworkError::Veth { action, id: id.clone(), source }
}

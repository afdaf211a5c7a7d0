//! Manages the routes and rules with which the kernel forwards IPv6 ingress traffic.
//!
//! A failure in this module is reported, but does not prevent a task from starting. IPv6 clients
//! can still connect, because the user-space relay serves every client that the kernel does not
//! forward.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use super::claims::Claims;
use super::entry::{EntryKey, Remote};
use super::model::{ANSWER_HOP, MeshNames, answer_hop_ipv6, ingress_hardware, ingress_ipv6};
use super::routes::IngressRoutes;
use super::table::KernelTable;
use super::tables::content::TableContent;
use super::tables::ingress;
use crate::Network;
use crate::nftables::{IpVersion, TableFamily};

/// The forwarding and neighbour entries of the ingress device.
type IngressEntries = Claims<EntryKey, Remote>;

/// The IPv6 parts of the ingress.
#[derive(Debug)]
pub(super) struct Ipv6Ingress {
    pub(super) table: (KernelTable, TableContent),
    pub(super) routes: IngressRoutes,
    /// Whether the machine forwards IPv6 packets, or `None` before the first check. Once true, it
    /// stays true even if the machine loses its addresses, because peers may still send
    /// connections.
    is_on: Option<bool>,
    /// Whether the ingress device carries IPv6.
    uses_device: bool,
    /// The underlay IPv6 addresses of each peer that has IPv6.
    peers: BTreeMap<u16, Vec<Ipv6Addr>>,
}

impl Ipv6Ingress {
    pub(super) fn new(names: &MeshNames) -> Self {
        Self {
            table: (KernelTable::new(TableFamily::Ip6, names.table("ingress")), TableContent::default()),
            routes: IngressRoutes::new(IpVersion::V6, names.ingress_device()),
            is_on: None,
            uses_device: false,
            peers: BTreeMap::new(),
        }
    }

    pub(super) fn is_on(&self) -> bool {
        self.is_on == Some(true)
    }

    /// Returns whether the device should have its address and its routes.
    pub(super) fn wants_routes(&self) -> bool {
        self.uses_device && self.table.0.is_installed()
    }

    /// Returns the ingress address of a peer, if this machine can send IPv6 packets to the peer.
    pub(super) fn locate(&self, peer: u16) -> Option<Ipv6Addr> {
        (self.routes.is_installed() && self.peers.contains_key(&peer)).then(|| ingress_ipv6(peer))
    }

    /// Enables IPv6 if the machine supports it. A failed attempt is retried only if `is_suspect` is
    /// true. The caller sets this flag if the machine may have new addresses.
    pub(super) fn turn_on(&mut self, network: &Network, is_suspect: bool) {
        if self.is_on.is_none_or(|is_on| !is_on && is_suspect) {
            self.is_on = Some(network.use_ipv6());
        }
    }

    /// Adds or removes the IPv6 entries of the device. The kernel refuses these entries if the MTU
    /// of the device is too small for IPv6.
    pub(super) fn update_entries(&mut self, is_mtu_enough: bool, entries: &mut IngressEntries) {
        let uses_device = self.is_on() && is_mtu_enough;
        if std::mem::replace(&mut self.uses_device, uses_device) == uses_device {
            return;
        }
        let hop = (EntryKey::Neighbour(answer_hop_ipv6().into()), Remote { hardware: ANSWER_HOP.1, peer: None });
        entries.set("IPv6", uses_device.then_some(hop).into_iter().collect());
        self.peers.keys().for_each(|number| self.set_entry(*number, entries));
    }

    /// Replaces a peer's underlay IPv6 addresses. Returns whether the peer has gained or lost IPv6.
    pub(super) fn set_peer(&mut self, number: u16, addresses: Vec<Ipv6Addr>, entries: &mut IngressEntries) -> bool {
        let (old, inner) = (self.peers.remove(&number).unwrap_or_default(), ingress_ipv6(number));
        for (list, is_peer) in [(&old, false), (&addresses, true)] {
            for address in list {
                ingress::set_peer_address(&mut self.table.1, (*address).into(), inner.into(), is_peer);
            }
        }
        let is_changed = old.is_empty() != addresses.is_empty();
        if !addresses.is_empty() {
            self.peers.insert(number, addresses);
        }
        self.set_entry(number, entries);
        is_changed
    }

    fn set_entry(&self, number: u16, entries: &mut IngressEntries) {
        let remote = Remote { hardware: ingress_hardware(number), peer: Some(number) };
        let entry = (EntryKey::Neighbour(ingress_ipv6(number).into()), remote);
        let is_wanted = self.uses_device && self.peers.contains_key(&number);
        entries.set(&format!("{number} IPv6"), is_wanted.then_some(entry).into_iter().collect());
    }
}

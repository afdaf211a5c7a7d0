//! Creates and parses the forwarding and neighbour entries of VXLAN devices. *Source:*
//! `linux/neighbour.h`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::model::{MacAddress, OverlayEndpoint};
use super::routing::{AF_UNSPEC, family};
use crate::bridge::{from_octets, octets};
use crate::link;
use crate::netlink::wire::{NLM_F_CREATE, NLM_F_REPLACE};
use crate::netlink::{Attributes, Message, attribute, number};

pub(super) const RTM_NEWNEIGH: u16 = 28;
pub(super) const RTM_DELNEIGH: u16 = 29;
const RTM_GETNEIGH: u16 = 30;
const AF_BRIDGE: u8 = 7;
const NDA_DST: u16 = 1;
const NDA_LLADDR: u16 = 2;
const NDA_VLAN: u16 = 5;
const NDA_IFINDEX: u16 = 8;
const NTF_SELF: u8 = 0x2;
const NTF_MASTER: u8 = 0x4;
const NUD_NOARP: u16 = 0x40;
const NUD_PERMANENT: u16 = 0x80;

/// Identifies a forwarding or neighbour entry of a VXLAN device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EntryKey {
    /// A forwarding entry that tells the device which peer gets the frames for this address.
    Forward(MacAddress),
    /// A forwarding entry that tells the bridge to send frames for this address to the device.
    Port(MacAddress),
    /// A neighbour entry that maps this IP address to a hardware address.
    Neighbour(IpAddr),
}

/// The value of a forwarding or neighbour entry. Each variant belongs to the [`EntryKey`] variant
/// at the same position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryValue {
    Peer(IpAddr),
    Present,
    Hardware(MacAddress),
}

/// The remote interface that a forwarding or neighbour entry points to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Remote {
    pub(super) hardware: MacAddress,
    /// Number of the peer that owns the interface, or `None` if no peer owns it.
    pub(super) peer: Option<u16>,
}

impl Remote {
    /// Returns the content of an entry, or `None` if the interface is on an unknown peer. The
    /// callback `locate` returns the address of a peer.
    pub(super) fn value(&self, key: EntryKey, locate: impl Fn(u16) -> Option<IpAddr>) -> Option<EntryValue> {
        let Some(peer) = self.peer else { return Some(EntryValue::Hardware(self.hardware)) };
        let address = locate(peer)?;
        Some(match key {
            EntryKey::Forward(_) => EntryValue::Peer(address),
            EntryKey::Port(_) => EntryValue::Present,
            EntryKey::Neighbour(_) => EntryValue::Hardware(self.hardware),
        })
    }
}

/// Returns the forwarding and neighbour entries for these containers.
pub(super) fn of_endpoints(endpoints: &[OverlayEndpoint]) -> BTreeMap<EntryKey, Remote> {
    let mut entries = BTreeMap::new();
    for OverlayEndpoint { addresses, hardware, peer } in endpoints {
        let keys = addresses.iter().copied().map(EntryKey::Neighbour);
        let keys = keys.chain([EntryKey::Forward(*hardware), EntryKey::Port(*hardware)]);
        entries.extend(keys.map(|key| (key, Remote { hardware: *hardware, peer: Some(*peer) })));
    }
    entries
}

/// An entry in the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct KernelEntry {
    /// Index of the device.
    pub(super) device: u32,
    pub(super) key: EntryKey,
    /// The content, or `None` for an entry that the kernel manages itself.
    pub(super) value: Option<EntryValue>,
}

/// Parses the body of a neighbour message.
pub(super) fn parse(body: &[u8]) -> Option<KernelEntry> {
    let (head, list) = body.split_at_checked(12)?;
    let state = u16::from_ne_bytes([head[8], head[9]]);
    let hardware = attribute(list, NDA_LLADDR).and_then(|bytes| MacAddress::try_from(bytes).ok());
    let address = attribute(list, NDA_DST).and_then(from_octets);
    let (key, value) = if head[0] != AF_BRIDGE {
        (EntryKey::Neighbour(address?), hardware.filter(|_| state & NUD_PERMANENT != 0).map(EntryValue::Hardware))
    } else if head[10] & NTF_SELF != 0 {
        (EntryKey::Forward(hardware?), address.map(EntryValue::Peer))
    } else if attribute(list, NDA_VLAN).is_none() {
        (EntryKey::Port(hardware?), (state == NUD_NOARP).then_some(EntryValue::Present))
    } else {
        return None;
    };
    Some(KernelEntry { device: number(&head[4..])?, key, value })
}

/// Returns the requests that list all entries of a device.
pub(super) fn lists(device: u32) -> [Message; 2] {
    let neighbours = Attributes::new().u32(NDA_IFINDEX, device);
    [
        Message::new(RTM_GETNEIGH, 0, &link::header(device, false), &Attributes::new()).with_family(AF_BRIDGE),
        Message::new(RTM_GETNEIGH, 0, &[0; 12], &neighbours).with_family(AF_UNSPEC),
    ]
}

/// Returns the request that sets an entry. If `value` is `None`, the request deletes the entry.
/// `tunnel` is the index of the tunnel through which the device reaches the peers, or `None` if the
/// device uses no tunnel.
pub(crate) fn change(device: u32, key: EntryKey, value: Option<EntryValue>, tunnel: Option<u32>) -> Message {
    let list = Attributes::new();
    let (family, state, flags, list) = match key {
        EntryKey::Forward(hardware) => (AF_BRIDGE, NUD_PERMANENT, NTF_SELF, list.bytes(NDA_LLADDR, &hardware)),
        EntryKey::Port(hardware) => (AF_BRIDGE, NUD_NOARP, NTF_MASTER, list.bytes(NDA_LLADDR, &hardware)),
        EntryKey::Neighbour(address) => (family(address), NUD_PERMANENT, 0, list.bytes(NDA_DST, &octets(address))),
    };
    let list = match (value, tunnel) {
        (Some(EntryValue::Peer(address)), None) => list.bytes(NDA_DST, &octets(address)),
        (Some(EntryValue::Peer(address)), Some(tunnel)) => {
            list.bytes(NDA_DST, &octets(address)).u32(NDA_IFINDEX, tunnel)
        }
        (Some(EntryValue::Hardware(hardware)), _) => list.bytes(NDA_LLADDR, &hardware),
        (Some(EntryValue::Present) | None, _) => list,
    };
    let head = [&[family, 0, 0, 0][..], &device.to_ne_bytes(), &state.to_ne_bytes(), &[flags, 0]].concat();
    match value {
        Some(_) => Message::new(RTM_NEWNEIGH, NLM_F_CREATE | NLM_F_REPLACE, &head, &list),
        None => Message::new(RTM_DELNEIGH, 0, &head, &list),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::replies;

    #[test]
    fn encoded_endpoint_entries_can_be_parsed() {
        let addresses = vec!["10.0.0.5".parse().unwrap(), "fd00::5".parse().unwrap()];
        let entries = of_endpoints(&[OverlayEndpoint { addresses, hardware: [2, 0, 0, 0, 0, 5], peer: 3 }]);
        assert_eq!(entries.len(), 4);
        for (key, remote) in entries {
            assert_eq!(remote.value(key, |_| None), None);
            let value = remote.value(key, |_| Some([192, 168, 0, 3].into()));
            let bytes = change(7, key, value, None).to_bytes(1, 0);
            assert_eq!(parse(replies(&bytes).next().unwrap().body), Some(KernelEntry { device: 7, key, value }));
        }
    }
}

//! Computes the nftables table that allows each bridge port to use only its own addresses.
//!
//! A container with `CAP_NET_RAW`, which is in Docker's default set, can write any address into a
//! frame. An attacker could use the address of another container to receive that container's
//! packets, or to send packets in that container's name. So each bridge port may use only the
//! addresses of its own endpoint. The table is in the `bridge` family, because this family also
//! filters frames between containers. The table has one set for each kind of address, with an
//! element for each port:
//! ```text
//! table bridge skep {
//!   set own { type iface_index . ipv4_addr; elements = { 7 . 10.9.0.2, 9 . 10.9.0.3 } }
//!   set own_ipv6 { … }
//!   set own_hardware { … }
//!   chain guard { hook prerouting: from one of our ports, with an address that is not its own: drop }
//! }
//! ```
//!
//! No port may send frames with nested VLAN tags. The tags hide the packet from the rules, but the
//! receiver removes all tags of VLAN 0 and accepts the packet. Link-local frames are dropped too.
//! They reach the chain because of [`super::super::veth::FORWARD_MASK`].
//!
//! The first rules accept normal traffic early. So the cost per packet does not grow with the
//! number of networks.
//!
//! On a network that isolates its containers, the chain also drops frames that are not addressed to
//! the machine. It would be simpler to set the kernel's `isolated` flag on the bridge ports. But
//! with `bridge-nf-call-iptables`, that flag would also stop a container from reaching the
//! published ports of other containers on the same bridge.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;

use super::super::Endpoint;
use super::super::bridge::{Bridge, octets};
use super::super::netlink::wire::NLM_F_CREATE;
use super::super::netlink::{Attributes, Message, attribute, attributes};
use super::rule::{
    DIFFERENT, EQUAL, Expressions, META_IIFGROUP, META_L4PROTO, REGISTER, Rule, SECOND_WORD, SOURCE, SOURCE_IPV6,
};
use super::ruleset::{Chain, NetfilterHook};
use super::wire::{
    NFT_MSG_DELSETELEM, NFT_MSG_GETSETELEM, NFT_MSG_NEWSET, NFT_MSG_NEWSETELEM, NFTA_DATA_VALUE, NFTA_LIST_ELEM,
    NFTA_SET_ELEM_KEY, NFTA_SET_ELEM_LIST_ELEMENTS, NFTA_SET_ELEM_LIST_SET, NFTA_SET_ELEM_LIST_TABLE, NFTA_SET_ID,
    NFTA_SET_KEY_LEN, NFTA_SET_KEY_TYPE, NFTA_SET_NAME, NFTA_SET_TABLE, TYPE_PORT_ADDRESS, TYPE_PORT_ADDRESS6,
    TYPE_PORT_HARDWARE, message, value,
};

/// The nftables family for frames on a bridge. *Source:* `linux/netfilter.h`.
pub(crate) const BRIDGE_FAMILY: u8 = 7;

/// Priority of the chain. With this value, the chain runs before all other chains of the bridge
/// family.
const FIRST: i32 = -300;

/// The first five bytes of the hardware addresses that bridges do not forward. *Source:* IEEE 802.1Q.
const LINK_LOCAL: [u8; 5] = [0x01, 0x80, 0xc2, 0, 0];

/// Maximum number of elements in one message. Each element has at most 32 bytes, so all elements
/// together are far below the limit of 64 KiB for an attribute.
const ELEMENTS_MAX: usize = 1000;

/// The mask and the value that identify a Skep bridge port. They cover the two highest bits of the
/// port's interface group number.
const GROUP_MASK: u32 = 0xc000_0000;
const GROUP_BITS: u32 = 0x4000_0000;

const META_PROTOCOL: u32 = 1;
const META_IIF: u32 = 4;
const META_PKTTYPE: u32 = 19;
/// Packet types. The first is for frames addressed to this machine, and the second for unicast
/// frames addressed to another interface.
const FOR_MACHINE: [u8; 1] = [0];
const FOR_OTHER: [u8; 1] = [3];
/// Protocol numbers in a frame.
const IPV4: [u8; 2] = [0x08, 0x00];
const ARP: [u8; 2] = [0x08, 0x06];
const IPV6: [u8; 2] = [0x86, 0xdd];
const VLAN_TAGS: [[u8; 2]; 2] = [[0x81, 0x00], [0x88, 0xa8]];
/// The protocol number of ICMP in IPv6, and its message type for neighbour advertisements.
const ICMPV6: [u8; 1] = [58];
const ADVERTISEMENT: [u8; 1] = [136];

/// An nftables set whose elements are pairs: a bridge port and an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OwnSet {
    Ipv4,
    Ipv6,
    Hardware,
}

impl OwnSet {
    /// All sets of the table.
    pub(crate) const ALL: [Self; 3] = [Self::Ipv4, Self::Ipv6, Self::Hardware];

    /// Returns the name of the set, the type of its keys, and the length of an address in bytes.
    const fn layout(self) -> (&'static str, u32, u32) {
        match self {
            Self::Ipv4 => ("own", TYPE_PORT_ADDRESS, 4),
            Self::Ipv6 => ("own_ipv6", TYPE_PORT_ADDRESS6, 16),
            Self::Hardware => ("own_hardware", TYPE_PORT_HARDWARE, 6),
        }
    }

    /// Matches if the packet contains an address that does not belong to the receiving bridge port.
    /// The address is read at `offset` in the header `base`.
    fn lacks(self, program: Expressions, base: u32, offset: u32) -> Expressions {
        const NOT_IN_SET: u32 = 1;
        self.look_up(program, (base, offset), NOT_IN_SET)
    }

    /// Matches if an address in the packet belongs to the bridge port.
    fn has(self, program: Expressions, base: u32, offset: u32) -> Expressions {
        self.look_up(program, (base, offset), 0)
    }

    fn look_up(self, program: Expressions, (base, offset): (u32, u32), flags: u32) -> Expressions {
        let (name, _, length) = self.layout();
        let lookup = Attributes::new().text(1, name).be32(2, REGISTER).be32(5, flags);
        program.meta(META_IIF).payload(SECOND_WORD, base, offset, length).then("lookup", &lookup)
    }
}

/// A set element that allows a bridge port to use an address. Contains the interface index of the
/// port, and the address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PortAddress(OwnSet, Vec<u8>);

impl PortAddress {
    /// Returns the set elements that allow the bridge port `index` to use the endpoint's addresses.
    pub(crate) fn of(index: u32, endpoint: &Endpoint) -> Vec<Self> {
        let element = |set, address: &[u8]| Self(set, [&index.to_ne_bytes(), address].concat());
        let addresses = [OwnSet::Ipv4, OwnSet::Ipv6].into_iter().zip(endpoint.addresses());
        // Each part of a key is padded to a multiple of four bytes.
        let hardware = element(OwnSet::Hardware, &[&endpoint.mac[..], &[0; 2]].concat());
        addresses.map(|(set, address)| element(set, &octets(address))).chain([hardware]).collect()
    }
}

/// A kind of frame that needs no further checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AllowedFrame {
    /// A frame from a bridge port that does not belong to a container, such as a VXLAN device.
    ForeignPort,
    /// An IPv4 packet whose source address and hardware address belong to the port.
    Own,
    /// Like `Own`, but only for frames that are addressed to the machine. Even isolated containers
    /// may send such frames.
    OwnForMachine,
}

impl AllowedFrame {
    /// Returns the expressions that match the frames.
    pub(super) fn condition(self) -> Expressions {
        let own = |program: Expressions| {
            let ipv4 = program.meta(META_PROTOCOL).compare(EQUAL, &IPV4);
            OwnSet::Hardware.has(OwnSet::Ipv4.has(ipv4, 1, SOURCE), 0, 6)
        };
        match self {
            Self::ForeignPort => {
                let fixed = Expressions::new().meta(META_IIFGROUP).mask(&GROUP_MASK.to_ne_bytes());
                fixed.compare(DIFFERENT, &GROUP_BITS.to_ne_bytes())
            }
            Self::Own => own(Expressions::new()),
            Self::OwnForMachine => own(Expressions::new().meta(META_PKTTYPE).compare(EQUAL, &FOR_MACHINE)),
        }
    }
}

/// Describes the frames that the ports in one interface group must not send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PortRule {
    /// `None` means all groups. An earlier rule must then accept [`AllowedFrame::ForeignPort`].
    group: Option<u32>,
    frame: ForbiddenFrame,
}

/// A kind of frame that a port must not send. Source addresses outside the subnet are not checked,
/// because a container may route packets from other networks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ForbiddenFrame {
    /// The sender's hardware address is not the hardware address of the port.
    Hardware,
    /// The source address is in the subnet, but does not belong to the port.
    Source(IpNet),
    /// An ARP message or a neighbour advertisement claims an address that is in the subnet, but
    /// does not belong to the port.
    Claim(IpNet),
    /// The frame is for another container.
    ForContainer,
    /// An IPv4 broadcast or multicast packet.
    Broadcast,
    /// An IPv6 multicast packet, except the packets that are needed to find the gateway.
    Multicast,
    /// The destination is a link-local hardware address.
    LinkLocal,
    /// The frame has a second VLAN tag of this protocol. The kernel has already removed the first tag.
    NestedTag([u8; 2]),
}

impl PortRule {
    /// Returns the expressions that match the forbidden frames.
    pub(super) fn condition(self) -> Expressions {
        let in_group = |group: u32| Expressions::new().meta(META_IIFGROUP).compare(EQUAL, &group.to_ne_bytes());
        let port = self.group.map_or_else(Expressions::new, in_group);
        let of = |port: Expressions, protocol: [u8; 2]| port.meta(META_PROTOCOL).compare(EQUAL, &protocol);
        let foreign = |program: Expressions, base, offset, subnet: IpNet| {
            let set = if subnet.addr().is_ipv4() { OwnSet::Ipv4 } else { OwnSet::Ipv6 };
            set.lacks(program.address_in(base, offset, subnet), base, offset)
        };
        match self.frame {
            ForbiddenFrame::Hardware => OwnSet::Hardware.lacks(port, 0, 6),
            ForbiddenFrame::Source(subnet @ IpNet::V4(_)) => foreign(of(port, IPV4), 1, SOURCE, subnet),
            ForbiddenFrame::Source(subnet) => foreign(of(port, IPV6), 1, SOURCE_IPV6, subnet),
            ForbiddenFrame::Claim(subnet @ IpNet::V4(_)) => foreign(of(port, ARP), 1, 14, subnet),
            ForbiddenFrame::Claim(subnet) => {
                let control = of(port, IPV6).meta(META_L4PROTO).compare(EQUAL, &ICMPV6);
                foreign(control.payload(REGISTER, 2, 0, 1).compare(EQUAL, &ADVERTISEMENT), 2, 8, subnet)
            }
            ForbiddenFrame::ForContainer => port.meta(META_PKTTYPE).compare(EQUAL, &FOR_OTHER),
            ForbiddenFrame::Broadcast => of(port, IPV4).meta(META_PKTTYPE).compare(DIFFERENT, &FOR_MACHINE),
            ForbiddenFrame::Multicast => {
                let several = of(port, IPV6).meta(META_PKTTYPE).compare(DIFFERENT, &FOR_MACHINE);
                several.meta(META_L4PROTO).compare(DIFFERENT, &ICMPV6)
            }
            ForbiddenFrame::LinkLocal => port.payload(REGISTER, 0, 0, 5).compare(EQUAL, &LINK_LOCAL),
            ForbiddenFrame::NestedTag(protocol) => of(port, protocol),
        }
    }
}

/// Returns the interface group number for the ports of a bridge. The number is a hash (FNV-1a) of
/// the bridge's name. The two highest bits are fixed to make the number large, so that it cannot
/// collide with the small group numbers that administrators choose.
pub(crate) fn group(bridge: &str) -> u32 {
    let hash = bridge.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    (hash & !GROUP_MASK) | GROUP_BITS
}

/// Returns the chains of the table.
pub(crate) fn chains(bridges: &[Bridge]) -> BTreeMap<String, Chain> {
    let rule = |bridge: &Bridge, frame| Rule::Port(PortRule { group: Some(group(&bridge.name)), frame });
    let for_all = |frame| Rule::Port(PortRule { group: None, frame });
    let mut rules = vec![Rule::AcceptFrame(AllowedFrame::ForeignPort), Rule::AcceptFrame(AllowedFrame::OwnForMachine)];
    for bridge in bridges.iter().filter(|bridge| bridge.isolates_containers) {
        let frames = [ForbiddenFrame::ForContainer, ForbiddenFrame::Broadcast, ForbiddenFrame::Multicast];
        rules.extend(frames.map(|frame| rule(bridge, frame)));
    }
    rules.extend([for_all(ForbiddenFrame::LinkLocal), Rule::AcceptFrame(AllowedFrame::Own)]);
    rules.extend(VLAN_TAGS.map(ForbiddenFrame::NestedTag).map(for_all));
    for bridge in bridges {
        rules.push(rule(bridge, ForbiddenFrame::Hardware));
        for subnet in bridge.subnets.iter().map(IpNet::trunc) {
            rules.extend([rule(bridge, ForbiddenFrame::Source(subnet)), rule(bridge, ForbiddenFrame::Claim(subnet))]);
        }
    }
    let hook = NetfilterHook { kind: "filter".to_owned(), number: 0, priority: FIRST, accepts: true };
    BTreeMap::from([("guard".to_owned(), Chain { hook: Some(hook), rules })])
}

/// Creates a request that lists the elements of a set.
pub(crate) fn list_port_addresses(table: &str, set: OwnSet) -> Message {
    let list = Attributes::new().text(NFTA_SET_ELEM_LIST_TABLE, table).text(NFTA_SET_ELEM_LIST_SET, set.layout().0);
    message(NFT_MSG_GETSETELEM, 0, &list).with_family(BRIDGE_FAMILY)
}

/// Parses the elements of `set` from the body of one message.
pub(crate) fn parse_port_addresses(set: OwnSet, body: &[u8]) -> Vec<PortAddress> {
    let elements = attribute(body.get(4..).unwrap_or_default(), NFTA_SET_ELEM_LIST_ELEMENTS).unwrap_or_default();
    let key = |element| attribute(attribute(element, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE);
    attributes(elements).filter_map(|(_, element)| Some(PortAddress(set, key(element)?.to_vec()))).collect()
}

/// Returns the messages that create the sets in an empty table, and fill the sets with
/// `port_addresses`.
pub(crate) fn new_sets(table: &str, port_addresses: &BTreeSet<PortAddress>) -> Vec<Message> {
    let sets = OwnSet::ALL.into_iter().zip(1..).map(|(set, number)| {
        let (name, kind, length) = set.layout();
        let attributes = Attributes::new()
            .text(NFTA_SET_TABLE, table)
            .text(NFTA_SET_NAME, name)
            .be32(NFTA_SET_KEY_TYPE, kind)
            .be32(NFTA_SET_KEY_LEN, 4 + length.next_multiple_of(4))
            .be32(NFTA_SET_ID, number);
        message(NFT_MSG_NEWSET, NLM_F_CREATE, &attributes).with_family(BRIDGE_FAMILY)
    });
    sets.chain(add(table, &port_addresses.iter().cloned().collect::<Vec<_>>())).collect()
}

/// Returns the messages that allow ports to use their addresses.
pub(crate) fn add(table: &str, port_addresses: &[PortAddress]) -> Vec<Message> {
    elements((NFT_MSG_NEWSETELEM, NLM_F_CREATE), table, port_addresses)
}

/// Returns the messages that remove ports and their addresses from the sets.
pub(crate) fn delete(table: &str, port_addresses: &[PortAddress]) -> Vec<Message> {
    elements((NFT_MSG_DELSETELEM, 0), table, port_addresses)
}

fn elements((kind, flags): (u16, u16), table: &str, port_addresses: &[PortAddress]) -> Vec<Message> {
    let chunks = port_addresses.chunk_by(|one, next| one.0 == next.0).flat_map(|same| same.chunks(ELEMENTS_MAX));
    let encode = |chunk: &[PortAddress]| {
        let list = chunk.iter().fold(Attributes::new(), |list, PortAddress(_, key)| {
            list.nest(NFTA_LIST_ELEM, &Attributes::new().nest(NFTA_SET_ELEM_KEY, &value(key)))
        });
        let attributes = Attributes::new()
            .text(NFTA_SET_ELEM_LIST_TABLE, table)
            .text(NFTA_SET_ELEM_LIST_SET, chunk[0].0.layout().0)
            .nest(NFTA_SET_ELEM_LIST_ELEMENTS, &list);
        message(kind, flags, &attributes).with_family(BRIDGE_FAMILY)
    };
    chunks.map(encode).collect()
}

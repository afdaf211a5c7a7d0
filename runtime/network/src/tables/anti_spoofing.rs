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

use ipnet::IpNet;

use super::rule::Rule;
use super::ruleset::Chains;
use crate::Endpoint;
use crate::bridge::{Bridge, octets};
use crate::nftables::IpVersion::{V4, V6};
use crate::nftables::{
    Bytes, Chain, Compare, DataType, Expressions, FRAME_PROTOCOL, ICMP_TYPE, ICMPV6, INPUT_GROUP, INPUT_INDEX,
    IPV4_FRAME, PACKET_TYPE, PREROUTING, PROTOCOL, PacketField, SOURCE_HARDWARE, SetSpec, rule, source,
};

/// Type and priority of the chain. With this priority, the chain runs before all other chains of
/// the bridge family.
const FIRST: (&str, i32) = ("filter", -300);

/// The first five bytes of the hardware addresses that bridges do not forward. *Source:* IEEE
/// 802.1Q.
const LINK_LOCAL: [u8; 5] = [0x01, 0x80, 0xc2, 0, 0];

/// The mask and the value that identify a Skep bridge port. They cover the two highest bits of the
/// port's interface group number.
const GROUP_MASK: u32 = 0xc000_0000;
const GROUP_BITS: u32 = 0x4000_0000;

/// Packet types. The first is for frames addressed to this machine, and the second for unicast
/// frames addressed to another interface.
const FOR_MACHINE: [u8; 1] = [0];
const FOR_OTHER: [u8; 1] = [3];
/// Protocol numbers in a frame.
const ARP: [u8; 2] = [0x08, 0x06];
const IPV6: [u8; 2] = [0x86, 0xdd];
const VLAN_TAGS: [[u8; 2]; 2] = [[0x81, 0x00], [0x88, 0xa8]];
/// The ICMP message type for neighbour advertisements.
const ADVERTISEMENT: [u8; 1] = [136];

/// The addresses that an ARP message and a neighbour advertisement claim.
const ARP_SENDER: PacketField = PacketField::Header(1, 14, 4);
const ADVERTISED: PacketField = PacketField::Header(2, 8, 16);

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
}

impl From<OwnSet> for SetSpec {
    fn from(set: OwnSet) -> Self {
        let (name, address) = match set {
            OwnSet::Ipv4 => ("own", DataType::address(V4)),
            OwnSet::Ipv6 => ("own_ipv6", DataType::address(V6)),
            OwnSet::Hardware => ("own_hardware", DataType::HARDWARE),
        };
        Self::new(name, DataType::INTERFACE_INDEX.and(address), None)
    }
}

/// A set element that allows a bridge port to use an address. Contains the interface index of the
/// port, and the address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PortAddress(pub(crate) OwnSet, pub(crate) Bytes);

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
        let own = |start: Expressions| {
            let ipv4 = start.equal(FRAME_PROTOCOL, &IPV4_FRAME).load(&[INPUT_INDEX, source(V4)]).within(OwnSet::Ipv4);
            ipv4.load(&[INPUT_INDEX, SOURCE_HARDWARE]).within(OwnSet::Hardware)
        };
        match self {
            Self::ForeignPort => {
                let fixed = rule().load(&[INPUT_GROUP]).mask(&GROUP_MASK.to_ne_bytes());
                fixed.compare(Compare::Different, &GROUP_BITS.to_ne_bytes())
            }
            Self::Own => own(rule()),
            Self::OwnForMachine => own(rule().equal(PACKET_TYPE, &FOR_MACHINE)),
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
    /// The frame has a second VLAN tag of this protocol. The kernel has already removed the first
    /// tag.
    NestedTag([u8; 2]),
}

impl PortRule {
    /// Returns the expressions that match the forbidden frames.
    pub(super) fn condition(self) -> Expressions {
        let port = || self.group.map_or_else(rule, |group| rule().equal(INPUT_GROUP, &group.to_ne_bytes()));
        let of = |protocol: [u8; 2]| port().equal(FRAME_PROTOCOL, &protocol);
        let foreign = |start: Expressions, field, subnet: IpNet| {
            let set = if subnet.addr().is_ipv4() { OwnSet::Ipv4 } else { OwnSet::Ipv6 };
            start.in_subnet(field, subnet).load(&[INPUT_INDEX, field]).outside(set)
        };
        match self.frame {
            ForbiddenFrame::Hardware => port().load(&[INPUT_INDEX, SOURCE_HARDWARE]).outside(OwnSet::Hardware),
            ForbiddenFrame::Source(subnet @ IpNet::V4(_)) => foreign(of(IPV4_FRAME), source(V4), subnet),
            ForbiddenFrame::Source(subnet) => foreign(of(IPV6), source(V6), subnet),
            ForbiddenFrame::Claim(subnet @ IpNet::V4(_)) => foreign(of(ARP), ARP_SENDER, subnet),
            ForbiddenFrame::Claim(subnet) => {
                foreign(of(IPV6).equal(PROTOCOL, &[ICMPV6]).equal(ICMP_TYPE, &ADVERTISEMENT), ADVERTISED, subnet)
            }
            ForbiddenFrame::ForContainer => port().equal(PACKET_TYPE, &FOR_OTHER),
            ForbiddenFrame::Broadcast => of(IPV4_FRAME).different(PACKET_TYPE, &FOR_MACHINE),
            ForbiddenFrame::Multicast => of(IPV6).different(PACKET_TYPE, &FOR_MACHINE).different(PROTOCOL, &[ICMPV6]),
            ForbiddenFrame::LinkLocal => port().equal(PacketField::Header(0, 0, 5), &LINK_LOCAL),
            ForbiddenFrame::NestedTag(protocol) => of(protocol),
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
pub(crate) fn chains(bridges: &[Bridge]) -> Chains {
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
    Chains::from([("guard".to_owned(), Chain::hooked(PREROUTING, FIRST, rules))])
}

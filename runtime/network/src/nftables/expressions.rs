//! Builds nftables rules. A rule is a list of expressions, which load values into registers,
//! compare them, and act on the packet. *Source:* `linux/netfilter/nf_tables.h`.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};

use super::SetSpec;
use super::wire::{
    NF_ACCEPT, NF_DROP, NFT_GOTO, NFT_JUMP, NFTA_EXPR_DATA, NFTA_EXPR_NAME, NFTA_LIST_ELEM, value, verdict,
};
use crate::Protocol;
use crate::bridge::octets;
use crate::netlink::Attributes;

/// Register numbers: the verdict register, and the first data register.
const VERDICT: u32 = 0;
const DATA: u32 = 1;

pub(crate) const ICMP: u8 = 1;
pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;
pub(crate) const ICMPV6: u8 = 58;

/// Returns the protocol number in the IP header.
pub(crate) const fn protocol_number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => TCP,
        Protocol::Udp => UDP,
        Protocol::Sctp => 132,
    }
}

/// The number of IPv4 in [`FRAME_PROTOCOL`].
pub(crate) const IPV4_FRAME: [u8; 2] = [0x08, 0x00];

/// The version of an IP address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IpVersion {
    V4 = 4,
    V6 = 6,
}

impl IpVersion {
    pub(crate) const fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }
}

/// A value that a rule can load.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PacketField {
    /// A property of the packet, identified by the kernel's number for this property.
    Meta(u32),
    /// Bytes of a packet header, given by layer, offset and length. The layer is 0 for the frame,
    /// 1 for the network header, and 2 for the transport header.
    Header(u32, u32, u32),
    /// A property of the connection, identified by the kernel's number for this property.
    Connection(u32),
    /// The conntrack zone of the connection's original direction.
    Zone,
    /// The type of the destination address in the routing table.
    DestinationType,
    /// The index of the input interface if the route to the source address uses it, or else 0.
    ReturnInterface,
    /// The mark of the local socket that receives the packet.
    SocketMark,
    /// A random number below the limit.
    Random(u32),
    /// A counter that wraps to 0 at the limit.
    Counter(u32),
}

pub(crate) const FRAME_PROTOCOL: PacketField = PacketField::Meta(1);
pub(crate) const MARK: PacketField = PacketField::Meta(3);
pub(crate) const INPUT_INDEX: PacketField = PacketField::Meta(4);
pub(crate) const INPUT_NAME: PacketField = PacketField::Meta(6);
pub(crate) const OUTPUT_NAME: PacketField = PacketField::Meta(7);
const FAMILY: PacketField = PacketField::Meta(15);
pub(crate) const PROTOCOL: PacketField = PacketField::Meta(16);
pub(crate) const PACKET_TYPE: PacketField = PacketField::Meta(19);
pub(crate) const INPUT_GROUP: PacketField = PacketField::Meta(21);
pub(crate) const OUTPUT_GROUP: PacketField = PacketField::Meta(22);
pub(crate) const DESTINATION_HARDWARE: PacketField = PacketField::Header(0, 0, 6);
pub(crate) const SOURCE_HARDWARE: PacketField = PacketField::Header(0, 6, 6);
pub(crate) const SOURCE_PORT: PacketField = PacketField::Header(2, 0, 2);
pub(crate) const DESTINATION_PORT: PacketField = PacketField::Header(2, 2, 2);
pub(crate) const ICMP_TYPE: PacketField = PacketField::Header(2, 0, 1);
const STATE: PacketField = PacketField::Connection(0);
pub(crate) const DIRECTION: PacketField = PacketField::Connection(1);
const STATUS: PacketField = PacketField::Connection(2);

pub(crate) const fn source(version: IpVersion) -> PacketField {
    match version {
        IpVersion::V4 => PacketField::Header(1, 12, 4),
        IpVersion::V6 => PacketField::Header(1, 8, 16),
    }
}

pub(crate) const fn destination(version: IpVersion) -> PacketField {
    match version {
        IpVersion::V4 => PacketField::Header(1, 16, 4),
        IpVersion::V6 => PacketField::Header(1, 24, 16),
    }
}

/// The kernel's comparison operators.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Compare {
    Equal = 0,
    Different = 1,
    AtLeast = 5,
}

/// The encoded expressions of a rule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Expressions(Attributes);

/// Returns an empty rule, which matches all packets.
pub(crate) fn rule() -> Expressions {
    Expressions::default()
}

/// Encodes an interface name in the format that the kernel loads into a register.
/// The name is padded with zeros, because the kernel would treat a shorter value as a prefix.
fn interface_bytes(name: &str) -> Vec<u8> {
    let mut bytes: Vec<u8> = name.bytes().take(15).collect();
    bytes.resize(16, 0);
    bytes
}

fn numbers<const N: usize>(list: [(u16, u32); N]) -> Attributes {
    list.into_iter().fold(Attributes::new(), |all, (kind, number)| all.be32(kind, number))
}

const fn family(version: IpVersion) -> u8 {
    match version {
        IpVersion::V4 => 2,
        IpVersion::V6 => 10,
    }
}

impl Expressions {
    pub(crate) const fn attributes(&self) -> &Attributes {
        &self.0
    }

    fn then(self, name: &str, data: &Attributes) -> Self {
        Self(self.0.nest(NFTA_LIST_ELEM, &Attributes::new().text(NFTA_EXPR_NAME, name).nest(NFTA_EXPR_DATA, data)))
    }

    /// Loads the concatenation of the fields. Each field starts at a multiple of four bytes.
    pub(crate) fn load(mut self, fields: &[PacketField]) -> Self {
        let mut word = 0;
        for field in fields {
            // The kernel numbers whole 16-byte registers from 1, and single 4-byte words from 8.
            self = self.load_into(if word % 4 == 0 { DATA + word / 4 } else { 8 + word }, *field);
            word += if let PacketField::Header(_, _, length) = field { length.div_ceil(4) } else { 1 };
        }
        self
    }

    fn load_into(self, register: u32, field: PacketField) -> Self {
        match field {
            PacketField::Meta(key) => self.then("meta", &numbers([(1, register), (2, key)])),
            PacketField::Header(layer, offset, length) => {
                self.then("payload", &numbers([(1, register), (2, layer), (3, offset), (4, length)]))
            }
            PacketField::Connection(key) => self.then("ct", &numbers([(1, register), (2, key)])),
            PacketField::Zone => self.then("ct", &numbers([(1, register), (2, 17)]).u8(3, 0)),
            PacketField::DestinationType => self.then("fib", &numbers([(1, register), (2, 3), (3, 2)])),
            PacketField::ReturnInterface => self.then("fib", &numbers([(1, register), (2, 1), (3, 1 | 8)])),
            PacketField::SocketMark => self.then("socket", &numbers([(1, 1), (2, register)])),
            PacketField::Random(limit) => self.then("numgen", &numbers([(1, register), (2, limit), (3, 1)])),
            PacketField::Counter(limit) => self.then("numgen", &numbers([(1, register), (2, limit), (3, 0)])),
        }
    }

    /// Loads a constant.
    pub(crate) fn constant(self, bytes: &[u8]) -> Self {
        self.then("immediate", &numbers([(1, DATA)]).nest(2, &value(bytes)))
    }

    /// Writes the loaded value to a field. Does nothing for a field that cannot be written.
    pub(crate) fn store(self, field: PacketField) -> Self {
        match field {
            PacketField::Meta(key) => self.then("meta", &numbers([(3, DATA), (2, key)])),
            PacketField::Header(layer, offset, length) => {
                self.then("payload", &numbers([(5, DATA), (2, layer), (3, offset), (4, length)]))
            }
            PacketField::Zone => self.then("ct", &numbers([(4, DATA), (2, 17)]).u8(3, 0)),
            PacketField::Connection(_)
            | PacketField::DestinationType
            | PacketField::ReturnInterface
            | PacketField::SocketMark
            | PacketField::Random(_)
            | PacketField::Counter(_) => self,
        }
    }

    /// Writes the loaded value to an ICMP message, and corrects the checksum of the message.
    pub(crate) fn store_in_icmp(self, offset: u32, length: u32) -> Self {
        self.then("payload", &numbers([(5, DATA), (2, 2), (3, offset), (4, length), (6, 1), (7, 2)]))
    }

    /// Compares the loaded value with `bytes`, using the operator `how`. The rule continues only if
    /// the result is true.
    pub(crate) fn compare(self, how: Compare, bytes: &[u8]) -> Self {
        self.then("cmp", &numbers([(1, DATA), (2, how as u32)]).nest(3, &value(bytes)))
    }

    /// Clears the bits of the loaded value that are not in the mask.
    pub(crate) fn mask(self, mask: &[u8]) -> Self {
        let sizes = numbers([(1, DATA), (2, DATA), (3, u32::try_from(mask.len()).unwrap_or(0))]);
        self.then("bitwise", &sizes.nest(4, &value(mask)).nest(5, &value(&vec![0; mask.len()])))
    }

    /// Matches if the field starts with these bytes.
    pub(crate) fn equal(self, field: PacketField, bytes: &[u8]) -> Self {
        self.load(&[field]).compare(Compare::Equal, bytes)
    }

    /// Matches if the field does not start with these bytes.
    pub(crate) fn different(self, field: PacketField, bytes: &[u8]) -> Self {
        self.load(&[field]).compare(Compare::Different, bytes)
    }

    /// Matches if at least one of these bits is set in the field.
    fn any_bit(self, field: PacketField, bits: &[u8]) -> Self {
        self.load(&[field]).mask(bits).compare(Compare::Different, &vec![0; bits.len()])
    }

    /// Matches if the field contains the name of this interface.
    pub(crate) fn interface(self, field: PacketField, name: &str) -> Self {
        self.equal(field, &interface_bytes(name))
    }

    /// Matches if the field contains the name of another interface.
    pub(crate) fn other_interface(self, field: PacketField, name: &str) -> Self {
        self.different(field, &interface_bytes(name))
    }

    /// Matches packets with this mark, in the form that all versions of `iptables` can list.
    /// *Source:* `struct xt_mark_mtinfo1`.
    pub(crate) fn iptables_mark(self, mark: u32) -> Self {
        let info = [mark, u32::MAX, 0, 0].map(u32::to_ne_bytes).concat();
        self.then("match", &Attributes::new().text(1, "mark").be32(2, 1).bytes(3, &info))
    }

    /// Matches packets of one IP version.
    pub(crate) fn version(self, version: IpVersion) -> Self {
        self.equal(FAMILY, &[family(version)])
    }

    /// Compares the destination address with `address`, using the operator `how`. The rule
    /// continues only if the result is true.
    pub(crate) fn sent_to(self, how: Compare, address: IpAddr) -> Self {
        self.load(&[destination(IpVersion::of(address))]).compare(how, &octets(address))
    }

    /// Matches if the field contains an address in `subnet`.
    pub(crate) fn in_subnet(self, field: PacketField, subnet: IpNet) -> Self {
        self.load(&[field]).mask(&octets(subnet.netmask())).compare(Compare::Equal, &octets(subnet.network()))
    }

    /// Matches if the field contains an address in 127.0.0.0/8.
    pub(crate) fn loopback(self, field: PacketField) -> Self {
        self.in_subnet(field, Ipv4Net::new_assert(Ipv4Addr::LOCALHOST, 8).into())
    }

    /// Matches packets to an address of this machine. The kernel looks the address up in the
    /// routing table, so the rule needs no update when the machine's addresses change.
    pub(crate) fn for_this_machine(self) -> Self {
        self.equal(PacketField::DestinationType, &2_u32.to_ne_bytes())
    }

    /// Matches connections whose destination was translated.
    pub(crate) fn translated(self) -> Self {
        self.any_bit(STATUS, &0x20_u32.to_ne_bytes())
    }

    /// Matches connections that are established, or related to an established connection.
    pub(crate) fn known(self) -> Self {
        self.any_bit(STATE, &0x6_u32.to_ne_bytes())
    }

    fn lookup(self, set: impl Into<SetSpec>, more: impl FnOnce(Attributes) -> Attributes) -> Self {
        let SetSpec { name, anonymous, .. } = set.into();
        let list = more(Attributes::new().text(1, &name).be32(2, DATA));
        self.then("lookup", &anonymous.into_iter().fold(list, |list, id| list.be32(4, id)))
    }

    /// Matches if the set contains the loaded value.
    pub(crate) fn within(self, set: impl Into<SetSpec>) -> Self {
        self.lookup(set, |list| list)
    }

    /// Matches if the set does not contain the loaded value.
    pub(crate) fn outside(self, set: impl Into<SetSpec>) -> Self {
        self.lookup(set, |list| list.be32(5, 1))
    }

    /// Uses the loaded value as a key in the map, and loads the mapped value. Does not match if the
    /// key is not in the map.
    pub(crate) fn map(self, set: impl Into<SetSpec>) -> Self {
        self.lookup(set, |list| list.be32(3, DATA))
    }

    /// Uses the loaded value as a key in the map, and continues in the mapped chain.
    pub(crate) fn dispatch(self, set: impl Into<SetSpec>) -> Self {
        self.lookup(set, |list| list.be32(3, VERDICT))
    }

    fn decide(self, code: i32, chain: Option<&str>) -> Self {
        self.then("immediate", &numbers([(1, VERDICT)]).nest(2, &verdict(code, chain)))
    }

    pub(crate) fn accept(self) -> Self {
        self.decide(NF_ACCEPT, None)
    }

    pub(crate) fn discard(self) -> Self {
        self.decide(NF_DROP, None)
    }

    pub(crate) fn goto(self, chain: &str) -> Self {
        self.decide(NFT_GOTO, Some(chain))
    }

    /// Runs `chain`. If that chain gives no verdict, the packet continues with the next rule.
    pub(crate) fn jump(self, chain: &str) -> Self {
        self.decide(NFT_JUMP, Some(chain))
    }

    /// Answers TCP packets with a reset.
    pub(crate) fn reset(self) -> Self {
        self.equal(PROTOCOL, &[TCP]).then("reject", &numbers([(1, 1)]))
    }

    /// Answers with the ICMP error "port unreachable".
    pub(crate) fn refuse(self, version: IpVersion) -> Self {
        self.then("reject", &numbers([(1, 0)]).u8(2, if version == IpVersion::V4 { 3 } else { 4 }))
    }

    /// Translates the destination to the loaded address.
    pub(crate) fn translate(self, version: IpVersion) -> Self {
        self.then("nat", &numbers([(1, 1), (2, family(version).into()), (3, DATA)]))
    }

    /// Translates the destination to the loaded address and port.
    pub(crate) fn translate_with_port(self, version: IpVersion) -> Self {
        // The port comes after the address: in the second word for IPv4, and in the second register
        // for IPv6.
        let port = if version == IpVersion::V4 { 9 } else { DATA + 1 };
        self.then("nat", &numbers([(1, 1), (2, family(version).into()), (3, DATA), (5, port)]))
    }

    /// Translates the destination to the address of the input interface.
    pub(crate) fn redirect(self) -> Self {
        self.then("redir", &Attributes::new())
    }

    pub(crate) fn translate_source(self, address: Ipv4Addr) -> Self {
        self.constant(&address.octets()).then("nat", &numbers([(1, 0), (2, family(IpVersion::V4).into()), (3, DATA)]))
    }

    /// Adds the loaded value to a set with a timeout, or restarts its time.
    pub(crate) fn remember(self, set: SetSpec) -> Self {
        self.then("dynset", &Attributes::new().text(1, &set.name).be32(3, 1).be32(4, DATA))
    }

    pub(crate) fn masquerade(self) -> Self {
        self.then("masq", &Attributes::new())
    }

    /// Keeps the packet out of connection tracking.
    pub(crate) fn untracked(self) -> Self {
        self.then("notrack", &Attributes::new())
    }

    /// Clamps the TCP maximum segment size (MSS) in the SYN packets of both directions.
    pub(crate) fn limit_segments(self, size: u16) -> Self {
        let opening = self.equal(PROTOCOL, &[TCP]).any_bit(PacketField::Header(2, 13, 1), &[0x02]);
        opening.constant(&size.to_be_bytes()).then("exthdr", &numbers([(7, DATA), (3, 2), (4, 2), (6, 1)]).u8(2, 2))
    }
}

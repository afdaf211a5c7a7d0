//! Builds nftables rules. A rule is a list of expressions, which load values into registers,
//! compare them, and act on the packet. *Source:* `linux/netfilter/nf_tables.h`.

use std::net::IpAddr;

use super::super::model::octets;
use super::layout::{IpVersion, Set};
use crate::fingerprint::fingerprint;
use crate::netlink::Attributes;
use crate::nftables::wire::{NF_ACCEPT, NF_DROP, NFT_GOTO, NFTA_LIST_ELEM, value, verdict};

/// Register numbers: the verdict register, and the first data register.
const VERDICT: u32 = 0;
const DATA: u32 = 1;

pub(super) const ICMP: u8 = 1;
pub(super) const TCP: u8 = 6;
pub(super) const UDP: u8 = 17;

/// A value that a rule can load.
#[derive(Clone, Copy, Debug)]
pub(super) enum PacketField {
    /// A property of the packet, identified by the kernel's number for this property.
    Meta(u32),
    /// Bytes of a packet header, given by layer, offset and length.
    Header(u32, u32, u32),
    /// A property of the connection, identified by the kernel's number for this property.
    Connection(u32),
    /// The conntrack zone of the connection's original direction.
    Zone,
    /// The type of the destination address in the routing table.
    DestinationType,
    /// A random number below the limit.
    Random(u32),
    /// A counter that wraps to 0 at the limit.
    Counter(u32),
}

pub(super) const MARK: PacketField = PacketField::Meta(3);
pub(super) const INPUT_NAME: PacketField = PacketField::Meta(6);
pub(super) const OUTPUT_NAME: PacketField = PacketField::Meta(7);
const FAMILY: PacketField = PacketField::Meta(15);
pub(super) const PROTOCOL: PacketField = PacketField::Meta(16);
pub(super) const INPUT_GROUP: PacketField = PacketField::Meta(21);
pub(super) const DESTINATION_HARDWARE: PacketField = PacketField::Header(0, 0, 6);
pub(super) const SOURCE_HARDWARE: PacketField = PacketField::Header(0, 6, 6);
pub(super) const SOURCE_PORT: PacketField = PacketField::Header(2, 0, 2);
pub(super) const DESTINATION_PORT: PacketField = PacketField::Header(2, 2, 2);
pub(super) const STATE: PacketField = PacketField::Connection(0);
pub(super) const DIRECTION: PacketField = PacketField::Connection(1);
const STATUS: PacketField = PacketField::Connection(2);

pub(super) const fn source(version: IpVersion) -> PacketField {
    match version {
        IpVersion::V4 => PacketField::Header(1, 12, 4),
        IpVersion::V6 => PacketField::Header(1, 8, 16),
    }
}

pub(super) const fn destination(version: IpVersion) -> PacketField {
    match version {
        IpVersion::V4 => PacketField::Header(1, 16, 4),
        IpVersion::V6 => PacketField::Header(1, 24, 16),
    }
}

/// The kernel's comparison operators.
#[derive(Clone, Copy, Debug)]
pub(super) enum Compare {
    Equal = 0,
    Different = 1,
    AtLeast = 5,
}

/// The encoded expressions of a rule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MeshRule(Attributes);

/// Returns an empty rule, which matches all packets.
pub(super) fn rule() -> MeshRule {
    MeshRule::default()
}

/// Encodes an interface name in the format that the kernel loads into a register.
pub(super) fn interface_bytes(name: &str) -> Vec<u8> {
    let mut bytes = name.as_bytes().to_vec();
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

impl MeshRule {
    pub(super) const fn expressions(&self) -> &Attributes {
        &self.0
    }

    /// Returns the comment that the rule has in the kernel. The comment is a digest of the
    /// expressions.
    pub(super) fn tag(&self) -> String {
        fingerprint(self.0.as_bytes(), 16)
    }

    fn then(self, name: &str, data: &Attributes) -> Self {
        Self(self.0.nest(NFTA_LIST_ELEM, &Attributes::new().text(1, name).nest(2, data)))
    }

    /// Loads the concatenation of the fields. Each field starts at a multiple of four bytes.
    pub(super) fn load(mut self, fields: &[PacketField]) -> Self {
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
            PacketField::Random(limit) => self.then("numgen", &numbers([(1, register), (2, limit), (3, 1)])),
            PacketField::Counter(limit) => self.then("numgen", &numbers([(1, register), (2, limit), (3, 0)])),
        }
    }

    /// Loads a constant.
    pub(super) fn constant(self, bytes: &[u8]) -> Self {
        self.then("immediate", &numbers([(1, DATA)]).nest(2, &value(bytes)))
    }

    /// Writes the loaded value to a field. Does nothing for a field that cannot be written.
    pub(super) fn store(self, field: PacketField) -> Self {
        match field {
            PacketField::Meta(key) => self.then("meta", &numbers([(3, DATA), (2, key)])),
            PacketField::Header(layer, offset, length) => {
                self.then("payload", &numbers([(5, DATA), (2, layer), (3, offset), (4, length)]))
            }
            PacketField::Zone => self.then("ct", &numbers([(4, DATA), (2, 17)]).u8(3, 0)),
            PacketField::Connection(_)
            | PacketField::DestinationType
            | PacketField::Random(_)
            | PacketField::Counter(_) => self,
        }
    }

    /// Compares the loaded value with `bytes`, using the operator `how`. The rule continues only if
    /// the result is true.
    pub(super) fn compare(self, how: Compare, bytes: &[u8]) -> Self {
        self.then("cmp", &numbers([(1, DATA), (2, how as u32)]).nest(3, &value(bytes)))
    }

    /// Clears the bits of the loaded value that are not in the mask.
    pub(super) fn mask(self, mask: &[u8]) -> Self {
        let sizes = numbers([(1, DATA), (2, DATA), (3, u32::try_from(mask.len()).unwrap_or(0))]);
        self.then("bitwise", &sizes.nest(4, &value(mask)).nest(5, &value(&vec![0; mask.len()])))
    }

    /// Matches if the field starts with these bytes.
    pub(super) fn equal(self, field: PacketField, bytes: &[u8]) -> Self {
        self.load(&[field]).compare(Compare::Equal, bytes)
    }

    /// Matches if at least one of these bits is set in the field.
    pub(super) fn any_bit(self, field: PacketField, bits: &[u8]) -> Self {
        self.load(&[field]).mask(bits).compare(Compare::Different, &vec![0; bits.len()])
    }

    /// Matches if the field contains the name of this interface.
    pub(super) fn interface(self, field: PacketField, name: &str) -> Self {
        self.equal(field, &interface_bytes(name))
    }

    /// Matches packets of one IP version.
    pub(super) fn version(self, version: IpVersion) -> Self {
        self.equal(FAMILY, &[family(version)])
    }

    /// Compares the destination address with `address`, using the operator `how`. The rule
    /// continues only if the result is true.
    pub(super) fn sent_to(self, how: Compare, address: IpAddr) -> Self {
        self.load(&[destination(IpVersion::of(address))]).compare(how, &octets(address))
    }

    /// Matches if the field contains an address in 127.0.0.0/8.
    pub(super) fn loopback(self, field: PacketField) -> Self {
        self.load(&[field]).mask(&[255, 0, 0, 0]).compare(Compare::Equal, &[127, 0, 0, 0])
    }

    /// Matches if the field contains an address in `fe80::/10`.
    pub(super) fn link_local(self, field: PacketField) -> Self {
        let bytes = |first: u16| (u128::from(first) << 112).to_be_bytes();
        self.load(&[field]).mask(&bytes(0xffc0)).compare(Compare::Equal, &bytes(0xfe80))
    }

    /// Matches packets to an address of this machine.
    pub(super) fn for_this_machine(self) -> Self {
        self.equal(PacketField::DestinationType, &2_u32.to_ne_bytes())
    }

    /// Matches connections whose destination was translated.
    pub(super) fn translated(self) -> Self {
        self.any_bit(STATUS, &0x20_u32.to_ne_bytes())
    }

    fn lookup(self, set: Set, more: impl FnOnce(Attributes) -> Attributes) -> Self {
        self.then("lookup", &more(Attributes::new().text(1, &set.name()).be32(2, DATA)))
    }

    /// Matches if the set contains the loaded value.
    pub(super) fn within(self, set: Set) -> Self {
        self.lookup(set, |list| list)
    }

    /// Matches if the set does not contain the loaded value.
    pub(super) fn outside(self, set: Set) -> Self {
        self.lookup(set, |list| list.be32(5, 1))
    }

    /// Uses the loaded value as a key in the map, and loads the mapped value. Does not match if the
    /// key is not in the map.
    pub(super) fn map(self, set: Set) -> Self {
        self.lookup(set, |list| list.be32(3, DATA))
    }

    /// Uses the loaded value as a key in the map, and continues in the mapped chain.
    pub(super) fn dispatch(self, set: Set) -> Self {
        self.lookup(set, |list| list.be32(3, VERDICT))
    }

    fn decide(self, code: i32, chain: Option<&str>) -> Self {
        self.then("immediate", &numbers([(1, VERDICT)]).nest(2, &verdict(code, chain)))
    }

    pub(super) fn accept(self) -> Self {
        self.decide(NF_ACCEPT, None)
    }

    pub(super) fn discard(self) -> Self {
        self.decide(NF_DROP, None)
    }

    pub(super) fn goto(self, chain: &str) -> Self {
        self.decide(NFT_GOTO, Some(chain))
    }

    /// Answers TCP packets with a reset.
    pub(super) fn reset(self) -> Self {
        self.equal(PROTOCOL, &[TCP]).then("reject", &numbers([(1, 1)]))
    }

    /// Answers with the ICMP error "port unreachable".
    pub(super) fn refuse(self, version: IpVersion) -> Self {
        self.then("reject", &numbers([(1, 0)]).u8(2, if version == IpVersion::V4 { 3 } else { 4 }))
    }

    /// Translates the destination to the loaded address.
    pub(super) fn translate(self, version: IpVersion) -> Self {
        self.then("nat", &numbers([(1, 1), (2, family(version).into()), (3, DATA)]))
    }

    /// Translates the destination to the loaded address and port.
    pub(super) fn translate_with_port(self, version: IpVersion) -> Self {
        // The port comes after the address: in the second word for IPv4, and in the second register
        // for IPv6.
        let port = if version == IpVersion::V4 { 9 } else { DATA + 1 };
        self.then("nat", &numbers([(1, 1), (2, family(version).into()), (3, DATA), (5, port)]))
    }

    pub(super) fn masquerade(self) -> Self {
        self.then("masq", &Attributes::new())
    }

    /// Keeps the packet out of connection tracking.
    pub(super) fn untracked(self) -> Self {
        self.then("notrack", &Attributes::new())
    }

    /// Clamps the TCP maximum segment size (MSS) in the SYN packets of both directions.
    pub(super) fn limit_segments(self, size: u16) -> Self {
        let opening = self.equal(PROTOCOL, &[TCP]).any_bit(PacketField::Header(2, 13, 1), &[0x02]);
        opening.constant(&size.to_be_bytes()).then("exthdr", &numbers([(7, DATA), (3, 2), (4, 2), (6, 1)]).u8(2, 2))
    }
}

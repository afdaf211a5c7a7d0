//! Defines the rules of the tables, and encodes them as expressions. The expressions of a rule are
//! a small program with 16-byte registers, which the kernel runs for each packet.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};

use super::super::bridge::{GROUP, octets};
use super::super::netlink::Attributes;
use super::super::ports::{ANY, PortBackend, PortKey};
use super::anti_spoofing::{AllowedFrame, PortRule};
use super::wire::{self, NFTA_LIST_ELEM, value, verdict};
use crate::Protocol;
use crate::fingerprint::fingerprint;

/// A map from ports to their balancing chains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PortMap {
    /// Ports that are published on all addresses. The key consists of protocol and port.
    AnyAddress,
    /// Ports that are published on one address. The key also contains this address.
    OneAddress,
}

impl PortMap {
    /// Both maps.
    pub(crate) const ALL: [Self; 2] = [Self::AnyAddress, Self::OneAddress];

    /// Returns the map that contains a port.
    pub(crate) fn of(key: PortKey) -> Self {
        if key.address == ANY { Self::AnyAddress } else { Self::OneAddress }
    }

    /// Returns the name of the map in the kernel.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::AnyAddress => "ports",
            Self::OneAddress => "address_ports",
        }
    }
}

/// Register numbers. `REGISTER` is the first 16-byte register. `SECOND_WORD` and `THIRD_WORD`
/// address single 4-byte words inside that register.
pub(super) const REGISTER: u32 = 1;
pub(super) const SECOND_WORD: u32 = 9;
const THIRD_WORD: u32 = 10;
/// Number of the register for verdicts.
const VERDICT: u32 = 0;
/// Numbers of the comparison operators.
pub(crate) const EQUAL: u32 = 0;
pub(crate) const DIFFERENT: u32 = 1;
/// Bits that describe a connection. `STATUS_DNAT` means that the destination was rewritten.
/// `STATE_KNOWN` means that the connection is established, or related to an established connection.
const STATUS_DNAT: u32 = 0x20;
const STATE_KNOWN: u32 = 0x6;

/// A rule. Rules refer to a bridge by its name and not by its index, so that they still work after
/// the bridge was deleted and created again.
///
/// In the kernel, each rule has a comment, which is a digest of the rule's `Debug` output. So if a
/// variant or field is renamed, all daemons replace their rules after the upgrade.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// Accepts packets that arrive on an interface that does not belong to Skep.
    AcceptForeign,
    /// Drops packets to 127.0.0.0/8. Otherwise, the `route_localnet` setting would let containers
    /// reach services that are meant only for programs on this machine.
    GuardLoopback,
    /// Drops a container's packet if its source address is spoofed, which means that the route to
    /// this address does not use the bridge. Examples are this machine's addresses, loopback
    /// addresses and addresses of other networks.
    GuardSource { bridge: String },
    /// Accepts an IPv4 packet whose source is a container address on this bridge. This lets most
    /// packets skip the route lookup in `GuardSource`. `address` is the machine's address on the
    /// bridge.
    AcceptSubnet { bridge: String, address: IpNet },
    /// Skips destination NAT for packets that other machines send to 127.0.0.0/8. So other machines
    /// cannot reach ports that are published on 127.0.0.1, even if another program has enabled
    /// `route_localnet` for all interfaces.
    IgnoreLoopback,
    /// Looks up the destination address and port of a packet, and continues in the matching chain.
    /// Applies only to packets for this machine.
    DispatchAddress,
    /// Looks up the destination port of a packet, and continues in the matching chain. Applies only
    /// to packets for this machine.
    Dispatch,
    /// Distributes new connections over the backends by round robin.
    Balance { key: PortKey, backends: Vec<PortBackend> },
    /// Replaces the source address with this machine's address in packets that leave the container
    /// network.
    MasqueradeOut { bridge: String, subnet: IpNet },
    /// Masquerades packets that go from one container to another through a published port. They get
    /// this machine's address as their source, so that the replies return through the machine.
    MasqueradeBack { bridge: String, subnet: IpNet },
    /// Replaces the source address 127.0.0.1 with the bridge's address in packets to a container,
    /// because a container cannot reply to 127.0.0.1.
    MasqueradeLoopback { bridge: String },
    /// Accepts all packets from containers.
    AcceptFrom { bridge: String },
    /// Accepts all packets to containers. This rule is used in chains of other programs. Accepting
    /// all packets is safe, because our own table already drops forbidden packets.
    AcceptTo { bridge: String },
    /// Accepts the packets of connections that were made to a published port. Such connections keep
    /// working after the port is unpublished.
    AcceptPublished { bridge: String },
    /// Accepts the later packets of a connection whose destination was rewritten. So the packets of
    /// published ports skip the rules of all bridges.
    AcceptTranslated,
    /// Accepts replies to containers.
    AcceptKnown { bridge: String },
    /// Drops packets to containers, unless an earlier rule has accepted them. As a result, another
    /// machine can reach only published ports, even if it has a route to this network.
    DropTo { bridge: String },
    /// Accepts packets that stay within a bridge. This rule is needed because, with
    /// `bridge-nf-call-iptables`, frames between two ports of a bridge also pass the `forward`
    /// chain.
    AcceptWithin { bridge: String },
    /// Drops packets between interfaces that are not Skep's bridges, because the machine must
    /// forward packets only for containers.
    DropForeign,
    /// Like [`Self::DropForeign`], but only for the packets from one interface.
    DropForeignFrom { interface: String },
    /// Jumps to `chain` if the packet comes from `bridge`. If that chain gives no verdict, the
    /// packet continues with the next rule.
    JumpFrom { bridge: String, chain: String },
    /// Jumps to `chain` if the packet goes to `bridge`.
    JumpTo { bridge: String, chain: String },
    /// Drops packets that go to any interface other than this bridge.
    DropLeaving { bridge: String },
    /// Drops all packets from a bridge.
    DropFrom { bridge: String },
    /// Excludes the packets on an overlay bridge from connection tracking, and so from NAT. An
    /// overlay can use the same addresses as one of the machine's networks, and connection tracking
    /// would confuse the connections of the two networks.
    AcceptUntracked { bridge: String },
    /// Drops forbidden frames from the ports of a bridge.
    Port(PortRule),
    /// Accepts frames early if they would pass all later `Port` rules anyway.
    AcceptFrame(AllowedFrame),
}

impl Rule {
    /// Returns the comment that the rule has in the kernel. The comment is a digest of the rule's
    /// content.
    pub(crate) fn tag(&self) -> String {
        fingerprint(format!("{self:?}"), 16)
    }

    /// Encodes the rule as a list of expressions. For a balancing rule, `map` is the name of its
    /// backend map, and `set` is the id of that map.
    pub(crate) fn expressions(&self, map: &str, set: u32) -> Attributes {
        let foreign = |program: Expressions, side| program.meta(side).compare(DIFFERENT, &GROUP.to_ne_bytes());
        let program = match self {
            Self::AcceptForeign => {
                accept(Expressions::new().meta(META_IIFGROUP).compare(DIFFERENT, &GROUP.to_ne_bytes()))
            }
            Self::GuardLoopback => drop_packet(Expressions::new().address(DESTINATION, LOOPBACK)),
            Self::GuardSource { bridge } => drop_packet(has_forged_source(bridge)),
            Self::AcceptSubnet { bridge, address } => {
                let inside = from(bridge).address(SOURCE, *address).payload(REGISTER, 1, SOURCE, 4);
                accept(inside.compare(DIFFERENT, &octets(address.addr())))
            }
            Self::IgnoreLoopback => accept(Expressions::new().address(DESTINATION, LOOPBACK)),
            Self::DispatchAddress => dispatch(PortMap::OneAddress),
            Self::Dispatch => dispatch(PortMap::AnyAddress),
            Self::Balance { key, backends } => balance(*key, backends.len(), (map, set)),
            Self::MasqueradeOut { bridge, subnet } => {
                masquerade(interface(source(*subnet), META_OIFNAME, DIFFERENT, bridge))
            }
            Self::MasqueradeBack { bridge, subnet } => {
                masquerade(connection(interface(source(*subnet), META_OIFNAME, EQUAL, bridge), CT_STATUS, STATUS_DNAT))
            }
            Self::MasqueradeLoopback { bridge } => masquerade(interface(source(LOOPBACK), META_OIFNAME, EQUAL, bridge)),
            Self::AcceptFrom { bridge } => accept(from(bridge)),
            Self::AcceptTo { bridge } => accept(to(bridge)),
            Self::AcceptPublished { bridge } => accept(connection(to(bridge), CT_STATUS, STATUS_DNAT)),
            Self::AcceptTranslated => {
                accept(connection(connection(Expressions::new(), CT_STATUS, STATUS_DNAT), CT_STATE, STATE_KNOWN))
            }
            Self::AcceptKnown { bridge } => accept(connection(to(bridge), CT_STATE, STATE_KNOWN)),
            Self::DropTo { bridge } => drop_packet(to(bridge)),
            Self::AcceptWithin { bridge } => accept(interface(to(bridge), META_IIFNAME, EQUAL, bridge)),
            Self::DropForeign => drop_packet(foreign(foreign(Expressions::new(), META_IIFGROUP), META_OIFGROUP)),
            Self::DropForeignFrom { interface } => drop_packet(foreign(from(interface), META_OIFGROUP)),
            Self::JumpFrom { bridge, chain } => jump(from(bridge), chain),
            Self::JumpTo { bridge, chain } => jump(to(bridge), chain),
            Self::DropLeaving { bridge } => drop_packet(interface(Expressions::new(), META_OIFNAME, DIFFERENT, bridge)),
            Self::DropFrom { bridge } => drop_packet(from(bridge)),
            Self::AcceptUntracked { bridge } => accept(from(bridge).then("notrack", &Attributes::new())),
            Self::Port(rule) => drop_packet(rule.condition()),
            Self::AcceptFrame(frame) => accept(frame.condition()),
        };
        program.0
    }
}

const META_IIFNAME: u32 = 6;
const META_OIFNAME: u32 = 7;
pub(super) const META_L4PROTO: u32 = 16;
pub(super) const META_IIFGROUP: u32 = 21;
const META_OIFGROUP: u32 = 22;
const CT_STATE: u32 = 0;
const CT_STATUS: u32 = 2;
/// Offsets of the source and destination addresses in the IPv4 header.
pub(super) const SOURCE: u32 = 12;
const DESTINATION: u32 = 16;
/// Offset of the source address in the IPv6 header.
pub(super) const SOURCE_IPV6: u32 = 8;
const LOOPBACK: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8));

/// A list of encoded expressions.
pub(super) struct Expressions(Attributes);

impl Expressions {
    pub(super) fn new() -> Self {
        Self(Attributes::new())
    }

    pub(super) fn then(self, name: &str, data: &Attributes) -> Self {
        let expression = Attributes::new().text(1, name).nest(2, data);
        Self(self.0.nest(NFTA_LIST_ELEM, &expression))
    }

    /// Loads a property of the packet into a register.
    pub(super) fn meta(self, key: u32) -> Self {
        self.then("meta", &Attributes::new().be32(1, REGISTER).be32(2, key))
    }

    /// Loads bytes of a header. `base` is 0 for the frame, 1 for the network header, and 2 for the
    /// transport header.
    pub(super) fn payload(self, register: u32, base: u32, offset: u32, length: u32) -> Self {
        self.then("payload", &Attributes::new().be32(1, register).be32(2, base).be32(3, offset).be32(4, length))
    }

    /// Compares the register with these bytes. `how` is [`EQUAL`] or [`DIFFERENT`]. If the
    /// comparison fails, the rule does not apply to the packet.
    pub(super) fn compare(self, how: u32, bytes: &[u8]) -> Self {
        self.then("cmp", &Attributes::new().be32(1, REGISTER).be32(2, how).nest(3, &value(bytes)))
    }

    /// Clears all bits of the register that are not set in `mask`. The mask has the same byte order
    /// as the register's value.
    pub(super) fn mask(self, mask: &[u8]) -> Self {
        let attributes = Attributes::new().be32(1, REGISTER).be32(2, REGISTER).be32(3, length(mask));
        self.then("bitwise", &attributes.nest(4, &value(mask)).nest(5, &value(&vec![0; mask.len()])))
    }

    /// Matches if the address at this offset of the network header is in `subnet`.
    fn address(self, offset: u32, subnet: IpNet) -> Self {
        self.address_in(1, offset, subnet)
    }

    /// Matches if the address at this offset of the header `base` is in `subnet`.
    pub(super) fn address_in(self, base: u32, offset: u32, subnet: IpNet) -> Self {
        let mask = octets(subnet.netmask());
        self.payload(REGISTER, base, offset, length(&mask)).mask(&mask).compare(EQUAL, &octets(subnet.network()))
    }
}

fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX)
}

/// Compares the name of an interface. The name is padded with zeros to the size of the register,
/// because the kernel would treat a shorter value as a prefix.
fn interface(program: Expressions, key: u32, how: u32, name: &str) -> Expressions {
    let mut bytes = [0; 16];
    let length = name.len().min(15);
    bytes[..length].copy_from_slice(&name.as_bytes()[..length]);
    program.meta(key).compare(how, &bytes)
}

fn to(bridge: &str) -> Expressions {
    interface(Expressions::new(), META_OIFNAME, EQUAL, bridge)
}

fn from(bridge: &str) -> Expressions {
    interface(Expressions::new(), META_IIFNAME, EQUAL, bridge)
}

fn source(subnet: IpNet) -> Expressions {
    Expressions::new().address(if subnet.addr().is_ipv4() { SOURCE } else { SOURCE_IPV6 }, subnet)
}

/// Matches if any of these bits is set in the connection's state or status.
fn connection(program: Expressions, key: u32, bits: u32) -> Expressions {
    let loaded = program.then("ct", &Attributes::new().be32(1, REGISTER).be32(2, key));
    loaded.mask(&bits.to_ne_bytes()).compare(DIFFERENT, &[0; 4])
}

fn masquerade(program: Expressions) -> Expressions {
    program.then("masq", &Attributes::new())
}

fn accept(program: Expressions) -> Expressions {
    program.then("immediate", &Attributes::new().be32(1, VERDICT).nest(2, &verdict(wire::NF_ACCEPT, None)))
}

fn drop_packet(program: Expressions) -> Expressions {
    program.then("immediate", &Attributes::new().be32(1, VERDICT).nest(2, &verdict(wire::NF_DROP, None)))
}

fn jump(program: Expressions, chain: &str) -> Expressions {
    const JUMP: i32 = -3;
    program.then("immediate", &Attributes::new().be32(1, VERDICT).nest(2, &verdict(JUMP, Some(chain))))
}

/// Matches a packet that comes from the bridge with a forged source address. An address counts as
/// forged if the routing table (`fib`) does not route it to the bridge.
fn has_forged_source(bridge: &str) -> Expressions {
    const INTERFACE: u32 = 1;
    const OF_SOURCE_AND_ARRIVAL: u32 = 1 | 8;
    let fib = Attributes::new().be32(1, REGISTER).be32(2, INTERFACE).be32(3, OF_SOURCE_AND_ARRIVAL);
    from(bridge).then("fib", &fib).compare(EQUAL, &[0; 4])
}

/// Matches packets that are addressed to this machine, and jumps to the chain for their destination
/// port. The rule looks up the machine's addresses in the routing table (`fib`), so it needs no
/// update when these addresses change.
fn dispatch(map: PortMap) -> Expressions {
    const ADDRESS_TYPE: u32 = 3;
    const OF_DESTINATION: u32 = 2;
    const LOCAL: u32 = 2;
    let fib = Attributes::new().be32(1, REGISTER).be32(2, ADDRESS_TYPE).be32(3, OF_DESTINATION);
    let lookup = Attributes::new().text(1, map.name()).be32(2, REGISTER).be32(3, VERDICT);
    let local = Expressions::new().then("fib", &fib).compare(EQUAL, &LOCAL.to_ne_bytes());
    let key = match map {
        PortMap::AnyAddress => local.meta(META_L4PROTO).payload(SECOND_WORD, 2, 2, 2),
        PortMap::OneAddress => {
            let protocol = Attributes::new().be32(1, SECOND_WORD).be32(2, META_L4PROTO);
            local.payload(REGISTER, 1, DESTINATION, 4).then("meta", &protocol).payload(THIRD_WORD, 2, 2, 2)
        }
    };
    key.then("lookup", &lookup)
}

/// Sends a connection to the next backend. Uses a counter (`numgen inc`) instead of a client hash,
/// so that even a single client's connections are spread evenly. The counter is shared by the
/// `prerouting` and `output` hooks, because both use the same chain.
fn balance(key: PortKey, backends: usize, (map, set): (&str, u32)) -> Expressions {
    let modulus = u32::try_from(backends).unwrap_or(u32::MAX);
    let number = Attributes::new().be32(1, REGISTER).be32(2, modulus).be32(3, 0).be32(4, 0);
    let lookup = Attributes::new().text(1, map).be32(2, REGISTER).be32(3, REGISTER).be32(4, set);
    // Type 1 rewrites the destination, and family 2 is IPv4. The first word of the register
    // contains the address, and the second word contains the port.
    let nat = Attributes::new().be32(1, 1).be32(2, 2).be32(3, REGISTER).be32(5, SECOND_WORD);
    Expressions::new()
        .meta(META_L4PROTO)
        .compare(EQUAL, &[protocol_number(key.protocol)])
        .then("numgen", &number)
        .then("lookup", &lookup)
        .then("nat", &nat)
}

/// Encodes a backend as a value of the balancing map: address and port, each in one word, in
/// network byte order.
pub(crate) fn backend_bytes(backend: PortBackend) -> [u8; 8] {
    let ([a, b, c, d], [high, low]) = (backend.address.octets(), backend.port.to_be_bytes());
    [a, b, c, d, high, low, 0, 0]
}

/// Encodes a published port as a key for its nftables map. Each part of the key takes one 4-byte
/// word. If the port is published on a single address, the key begins with that address.
pub(crate) fn key_bytes(key: PortKey) -> Vec<u8> {
    let [high, low] = key.port.to_be_bytes();
    let port = [protocol_number(key.protocol), 0, 0, 0, high, low, 0, 0];
    match (PortMap::of(key), key.address) {
        (PortMap::OneAddress, IpAddr::V4(address)) => [&address.octets()[..], &port].concat(),
        _ => port.to_vec(),
    }
}

/// Decodes a key of a map. Returns `None` if the key is not a port with a known protocol.
pub(crate) fn key_from_bytes(map: PortMap, bytes: &[u8]) -> Option<PortKey> {
    let (address, port) = match map {
        PortMap::AnyAddress => (ANY, bytes),
        PortMap::OneAddress => bytes.split_first_chunk::<4>().map(|(address, port)| (IpAddr::from(*address), port))?,
    };
    let port: &[u8; 8] = port.first_chunk()?;
    let protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
    let protocol = protocols.into_iter().find(|p| protocol_number(*p) == port[0])?;
    Some(PortKey { protocol, port: u16::from_be_bytes([port[4], port[5]]), address })
}

/// Returns the protocol number in the IP header.
pub(crate) const fn protocol_number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => 6,
        Protocol::Udp => 17,
        Protocol::Sctp => 132,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_port_key_can_be_decoded() {
        for protocol in [Protocol::Tcp, Protocol::Udp, Protocol::Sctp] {
            for address in [ANY, [10, 1, 2, 3].into()] {
                let key = PortKey { protocol, port: 8080, address };
                assert_eq!(key_from_bytes(PortMap::of(key), &key_bytes(key)), Some(key));
            }
        }
    }

    #[test]
    fn different_firewall_rules_have_different_comments() {
        let key = PortKey { protocol: Protocol::Tcp, port: 80, address: ANY };
        let backend = PortBackend { address: Ipv4Addr::new(10, 0, 0, 2), port: 80 };
        let one = Rule::Balance { key, backends: vec![backend] };
        let two = Rule::Balance { key, backends: vec![backend, PortBackend { port: 81, ..backend }] };
        assert_ne!(one.tag(), two.tag());
        assert_eq!(one.tag(), one.clone().tag());
    }
}

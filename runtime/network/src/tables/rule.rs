//! Defines the rules of the tables for bridges and published ports.

use std::net::IpAddr;

use ipnet::IpNet;

use super::anti_spoofing::{AllowedFrame, PortRule};
use super::confined::ConfinedRule;
use super::private_ports::PrivateRule;
use crate::Protocol;
use crate::bridge::{GROUP, octets};
use crate::fingerprint::fingerprint;
use crate::firewall::RELAY_MARK;
use crate::nftables::IpVersion::V4;
use crate::nftables::{
    Bytes, DESTINATION_PORT, DataType, Expressions, INPUT_GROUP, INPUT_NAME, IpVersion, MARK, OUTPUT_GROUP,
    OUTPUT_NAME, PROTOCOL, PacketField, SetSpec, destination, port_bytes, protocol_number, rule, source,
};
use crate::ports::{ANY, PortBackend, PortKey};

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

impl From<PortMap> for SetSpec {
    fn from(map: PortMap) -> Self {
        let start = match map {
            PortMap::AnyAddress => DataType::PROTOCOL,
            PortMap::OneAddress => DataType::address(V4).and(DataType::PROTOCOL),
        };
        Self::new(map.name(), start.and(DataType::PORT), Some(DataType::CHAIN))
    }
}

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
    /// Marks the packets that other interfaces deliver to the relay, so that iptables can recognise
    /// them.
    MarkRelayed,
    /// Drops forbidden frames from the ports of a bridge.
    Port(PortRule),
    /// Accepts frames early if they would pass all later `Port` rules anyway.
    AcceptFrame(AllowedFrame),
    /// A rule for confined containers.
    Confined(ConfinedRule),
    /// A rule of the table for private ports.
    Private(PrivateRule),
}

impl Rule {
    /// Returns the comment that the rule has in the kernel. The comment is a digest of the rule's
    /// content.
    pub(crate) fn tag(&self) -> String {
        fingerprint(format!("{self:?}"), 16)
    }

    /// Returns the expressions of the rule. For a balancing rule, `map_id` is the id of its
    /// [`backend_map`].
    pub(crate) fn expressions(&self, map_id: u32) -> Expressions {
        let from = |name: &str| rule().interface(INPUT_NAME, name);
        let to = |name: &str| rule().interface(OUTPUT_NAME, name);
        let sent_by = |subnet: &IpNet| rule().in_subnet(source(IpVersion::of(subnet.addr())), *subnet);
        let ours = GROUP.to_ne_bytes();
        match self {
            Self::AcceptForeign => rule().different(INPUT_GROUP, &ours).accept(),
            Self::GuardLoopback => rule().loopback(destination(V4)).discard(),
            Self::GuardSource { bridge } => from(bridge).equal(PacketField::ReturnInterface, &[0; 4]).discard(),
            Self::AcceptSubnet { bridge, address } => {
                from(bridge).in_subnet(source(V4), *address).different(source(V4), &octets(address.addr())).accept()
            }
            Self::IgnoreLoopback => rule().loopback(destination(V4)).accept(),
            Self::DispatchAddress => {
                let key = [destination(V4), PROTOCOL, DESTINATION_PORT];
                rule().for_this_machine().load(&key).dispatch(PortMap::OneAddress)
            }
            Self::Dispatch => {
                rule().for_this_machine().load(&[PROTOCOL, DESTINATION_PORT]).dispatch(PortMap::AnyAddress)
            }
            Self::Balance { key, backends } => {
                // A counter spreads even a single client's connections evenly, unlike a client
                // hash. The `prerouting` and `output` hooks share the counter, because both use
                // this rule.
                let next = PacketField::Counter(u32::try_from(backends.len()).unwrap_or(u32::MAX));
                let chosen = rule().equal(PROTOCOL, &[protocol_number(key.protocol)]).load(&[next]);
                chosen.map(backend_map(map_id)).translate_with_port(V4)
            }
            Self::MasqueradeOut { bridge, subnet } => sent_by(subnet).other_interface(OUTPUT_NAME, bridge).masquerade(),
            Self::MasqueradeBack { bridge, subnet } => {
                sent_by(subnet).interface(OUTPUT_NAME, bridge).translated().masquerade()
            }
            Self::MasqueradeLoopback { bridge } => {
                rule().loopback(source(V4)).interface(OUTPUT_NAME, bridge).masquerade()
            }
            Self::AcceptFrom { bridge } => from(bridge).accept(),
            Self::AcceptPublished { bridge } => to(bridge).translated().accept(),
            Self::AcceptTranslated => rule().translated().known().accept(),
            Self::AcceptKnown { bridge } => to(bridge).known().accept(),
            Self::DropTo { bridge } => to(bridge).discard(),
            Self::AcceptWithin { bridge } => to(bridge).interface(INPUT_NAME, bridge).accept(),
            Self::DropForeign => rule().different(INPUT_GROUP, &ours).different(OUTPUT_GROUP, &ours).discard(),
            Self::DropForeignFrom { interface } => from(interface).different(OUTPUT_GROUP, &ours).discard(),
            Self::JumpFrom { bridge, chain } => from(bridge).jump(chain),
            Self::JumpTo { bridge, chain } => to(bridge).jump(chain),
            Self::DropLeaving { bridge } => rule().other_interface(OUTPUT_NAME, bridge).discard(),
            Self::DropFrom { bridge } => from(bridge).discard(),
            Self::AcceptUntracked { bridge } => from(bridge).untracked().accept(),
            Self::MarkRelayed => {
                let outside = rule().other_interface(INPUT_NAME, "lo");
                outside.equal(PacketField::SocketMark, &RELAY_MARK.to_ne_bytes()).store(MARK)
            }
            Self::Port(port) => port.condition().discard(),
            Self::AcceptFrame(frame) => frame.condition().accept(),
            Self::Confined(confined) => confined.expressions(),
            Self::Private(private) => private.expressions(),
        }
    }
}

/// Describes the map from which a balancing rule takes the address and the port of a backend.
pub(crate) fn backend_map(id: u32) -> SetSpec {
    SetSpec::anonymous_list(id, DataType::address(V4).and(DataType::PORT))
}

/// Encodes a published port as a key for its nftables map. Each part of the key takes one 4-byte
/// word. If the port is published on a single address, the key begins with that address.
pub(crate) fn key_bytes(key: PortKey) -> Bytes {
    let port = port_bytes(key.protocol, key.port);
    match (PortMap::of(key), key.address) {
        (PortMap::OneAddress, IpAddr::V4(address)) => [&address.octets()[..], &port].concat(),
        _ => port,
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
        let backend = PortBackend { address: [10, 0, 0, 2].into(), port: 80 };
        let one = Rule::Balance { key, backends: vec![backend] };
        let two = Rule::Balance { key, backends: vec![backend, PortBackend { port: 81, ..backend }] };
        assert_ne!(one.tag(), two.tag());
        assert_eq!(one.tag(), one.clone().tag());
    }

    /// The values are the comments that the release d8809833 writes.
    #[test]
    fn firewall_rules_keep_the_comments_of_released_versions() {
        let key = PortKey { protocol: Protocol::Tcp, port: 8080, address: ANY };
        let backends = vec![PortBackend { address: [172, 30, 0, 2].into(), port: 80 }];
        assert_eq!(Rule::Balance { key, backends }.tag(), "1405a6fcfcf8e97a");
        assert_eq!(Rule::DropTo { bridge: "skep0".into() }.tag(), "bdba8b7b1cd37f4e");
        assert_eq!(Rule::AcceptFrame(AllowedFrame::Own).tag(), "b7b4d7607555a7df");
    }
}

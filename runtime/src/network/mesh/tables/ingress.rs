//! Defines the tables for ports that answer on every peer.
//!
//! Example: a client connects to peer 3, and the backend is on peer 1.
//! 1. Peer 3 translates the destination to the ingress address of peer 1, and keeps the port.
//! 2. Peer 1 maps the hardware address of the sender to conntrack zone 3. The zone keeps two
//!    connections apart if a client uses the same source port at two peers.
//! 3. Peer 1 translates the destination to one of its backends.
//! 4. The answers get a mark that is derived from the zone. A routing rule sends marked packets to
//!    the ingress device.
//! 5. The table of this device gives the answers the hardware address of peer 3 as their
//!    destination. So one routing rule serves all peers. A rule for each peer would slow down every
//!    packet of the machine, because the kernel checks routing rules one after the other.
//!
//! Each port has a chain with one rule, which distributes connections over the port's backends by
//! round robin.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

use super::super::model::{ANSWER_MARK, IngressPort, PortId, ingress_hardware};
use super::content::{Bytes, TableContent};
use super::layout::{
    ChainHook, DSTNAT, FILTER, FORWARD, INPUT, IpVersion, MANGLE, MeshChain, OUTPUT, POSTROUTING, PREROUTING, RAW,
    REROUTE, SRCNAT, Set, TableLayout,
};
use super::rule::{
    Compare, DESTINATION_HARDWARE, DESTINATION_PORT, DIRECTION, ICMP, INPUT_NAME, MARK, MeshRule, OUTPUT_NAME,
    PROTOCOL, PacketField, SOURCE_HARDWARE, STATE, TCP, UDP, destination, rule, source,
};
use crate::container::Protocol;
use crate::network::error::protocol_name;

const SOURCE: PacketField = source(IpVersion::V4);
const DESTINATION: PacketField = destination(IpVersion::V4);
const PORT: [PacketField; 2] = [PROTOCOL, DESTINATION_PORT];
const ICMP_TYPE: PacketField = PacketField::Header(2, 0, 1);
const ECHO_REQUEST: u8 = 8;

/// The states of connections that are established, or related to an established one.
const KNOWN: u32 = 0x6;

/// Size of the headers of IPv4 and TCP in bytes.
const HEADERS: u32 = 40;

/// Maximum number of entries for one peer in the target list of a port. A peer normally has one
/// entry for each of its backends. If a peer has more backends than this maximum, the shares of all
/// peers are scaled down.
const SHARES_MAX: u32 = 8;

/// Returns the layout of the main table. `own` is the ingress address of this machine.
pub(crate) fn layout(device: &str, own: Ipv4Addr, mtu: u32) -> TableLayout {
    let from_peer = || rule().interface(INPUT_NAME, device);
    let to_peer = || rule().interface(OUTPUT_NAME, device);
    let mark = |rule: MeshRule| rule.load(&[PacketField::Zone]).map(Set::Marks).store(MARK);
    let zone = vec![
        from_peer().loopback(SOURCE).discard(),
        from_peer().loopback(DESTINATION).discard(),
        // Test packets (ICMP echo) come from the peer itself, and not from a client. So they get no
        // conntrack zone, and their answers take the normal route.
        from_peer().equal(PROTOCOL, &[ICMP]).equal(ICMP_TYPE, &[ECHO_REQUEST]).accept(),
        from_peer().load(&[SOURCE_HARDWARE]).map(Set::Zones).store(PacketField::Zone),
    ];
    let dispatch = [
        rule().for_this_machine().load(&[DESTINATION, PROTOCOL, DESTINATION_PORT]).dispatch(Set::OneAddress),
        rule().for_this_machine().load(&PORT).dispatch(Set::AnyAddress),
    ];
    let mut arriving = vec![
        from_peer().sent_to(Compare::Equal, own.into()).load(&PORT).dispatch(Set::Served),
        from_peer().accept(),
        // Other machines must not reach a port that is published on 127.0.0.1.
        rule().loopback(DESTINATION).accept(),
    ];
    arriving.extend(dispatch.clone());
    let input = vec![
        from_peer().any_bit(STATE, &KNOWN.to_ne_bytes()).accept(),
        from_peer().equal(PROTOCOL, &[ICMP]).accept(),
        from_peer().reset(),
        from_peer().discard(),
    ];
    let forward = vec![
        // Limit the TCP segment size, because many networks drop the ICMP errors that report a
        // smaller MTU.
        to_peer().limit_segments(u16::try_from(mtu.saturating_sub(HEADERS)).unwrap_or(u16::MAX)),
        rule().translated().accept(),
        to_peer().discard(),
        from_peer().discard(),
    ];
    let masquerade = vec![
        // Masquerade packets that go back to the sending peer, because a peer drops packets that
        // have its own address as the source.
        to_peer().load(&[SOURCE, DESTINATION]).within(Set::Returning).masquerade(),
        to_peer().loopback(SOURCE).masquerade(),
    ];
    let sets = [Set::Zones, Set::Marks, Set::Returning, Set::AnyAddress, Set::OneAddress, Set::Served];
    TableLayout {
        sets: sets.into_iter().chain([Set::PortBackends]).collect(),
        chains: [
            ("set_zone", MeshChain::hooked(PREROUTING, RAW, zone)),
            ("set_mark", MeshChain::hooked(PREROUTING, MANGLE, vec![mark(rule())])),
            // Mark only the reply direction. ICMP errors for a backend belong to the original
            // direction, and must stay on this machine.
            ("mark_own_answers", MeshChain::hooked(OUTPUT, REROUTE, vec![mark(rule().equal(DIRECTION, &[1]))])),
            ("prerouting", MeshChain::hooked(PREROUTING, DSTNAT, arriving)),
            ("output", MeshChain::hooked(OUTPUT, DSTNAT, dispatch.into())),
            ("input", MeshChain::hooked(INPUT, FILTER, input)),
            ("forward", MeshChain::hooked(FORWARD, FILTER, forward)),
            ("postrouting", MeshChain::hooked(POSTROUTING, SRCNAT, masquerade)),
        ]
        .into(),
    }
}

/// Returns the layout of the table that sends each answer back to the peer that forwarded the
/// connection. The table also clears the mark, because VXLAN would otherwise route the outer packet
/// by this mark.
pub(crate) fn answers_layout(device: &str) -> TableLayout {
    const EGRESS: u32 = 1;
    let addressed = rule().load(&[MARK]).map(Set::Hardware).store(DESTINATION_HARDWARE);
    let hook = ChainHook { kind: "filter", number: EGRESS, priority: 0, device: Some(device.to_owned()) };
    let chain = MeshChain { hook: Some(hook), rules: vec![addressed.constant(&[0; 4]).store(MARK)] };
    TableLayout { sets: [Set::Hardware].into(), chains: [("answers", chain)].into() }
}

/// Adds or removes the set elements for a peer in both tables. `inner` is the peer's ingress
/// address.
pub(crate) fn set_peer(
    [main, answers]: [&mut TableContent; 2],
    number: u16,
    address: IpAddr,
    inner: Ipv4Addr,
    is_peer: bool,
) {
    let hardware = ingress_hardware(number).to_vec();
    let (zone, mark) = (number.to_ne_bytes().to_vec(), (ANSWER_MARK.0 | u32::from(number)).to_ne_bytes().to_vec());
    main.put(Set::Zones, hardware.clone(), is_peer.then(|| zone.clone()));
    main.put(Set::Marks, zone, is_peer.then(|| mark.clone()));
    answers.put(Set::Hardware, mark, is_peer.then_some(hardware));
    if let IpAddr::V4(address) = address {
        main.include(Set::Returning, [address.octets(), inner.octets()].concat(), is_peer);
    }
}

/// Returns the destinations for new connections to a port. A destination appears several times if
/// it should get a larger share. `locate` returns the ingress address of a peer. Peers without an
/// address get no connections.
pub(crate) fn targets(
    published: u16,
    port: &IngressPort,
    locate: impl Fn(u16) -> Option<Ipv4Addr>,
) -> Vec<SocketAddrV4> {
    if port.is_local_only || !port.backends.is_empty() {
        return port.backends.clone();
    }
    let usable = port.peers.iter().filter(|(_, count)| *count > 0);
    let counts: BTreeMap<Ipv4Addr, u32> = usable.filter_map(|(peer, count)| Some((locate(*peer)?, *count))).collect();
    let unit = counts.values().max().map_or(1, |most| most.div_ceil(SHARES_MAX));
    let rounds = (0..SHARES_MAX).flat_map(|round| counts.iter().filter(move |(_, count)| count.div_ceil(unit) > round));
    rounds.map(|(address, _)| SocketAddrV4::new(*address, published)).collect()
}

/// Describes the rules that are needed for one port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PortRules {
    /// The address on which the port answers. 0.0.0.0 means all addresses. `None` means no address.
    pub(crate) address: Option<Ipv4Addr>,
    /// Whether other peers may send connections to this port.
    pub(crate) is_served: bool,
    pub(crate) targets: Vec<SocketAddrV4>,
}

/// Replaces the rules of a port. `None` means that the port has no rules.
pub(crate) fn set_port(content: &mut TableContent, id: PortId, old: Option<&PortRules>, new: Option<&PortRules>) {
    let (key, chain) = (port_key(id), format!("{}-{}", protocol_name(id.0), id.1));
    for (rules, value) in [(old, None), (new, Some(chain.clone().into_bytes()))] {
        let Some(rules) = rules else { continue };
        match rules.address {
            Some(Ipv4Addr::UNSPECIFIED) => content.put(Set::AnyAddress, key.clone(), value.clone()),
            Some(address) => content.put(Set::OneAddress, [&address.octets()[..], &key].concat(), value.clone()),
            None => {}
        }
        content.put(Set::Served, key.clone(), value.filter(|_| rules.is_served));
    }
    let encode = |target: &SocketAddrV4| [&target.ip().octets()[..], &target.port().to_be_bytes(), &[0, 0]].concat();
    content.put_list(Set::PortBackends, &key, new.iter().flat_map(|rules| &rules.targets).map(encode).collect());
    content.put_chain(chain, new.map(|rules| choose(id.0, rules.targets.len())));
}

fn choose(protocol: Protocol, targets: usize) -> MeshRule {
    match (u32::try_from(targets).unwrap_or(u32::MAX), protocol) {
        (0, Protocol::Tcp) => rule().reset(),
        (0, _) => rule().refuse(IpVersion::V4),
        (count, _) => {
            let key = [PROTOCOL, DESTINATION_PORT, PacketField::Counter(count)];
            rule().equal(PROTOCOL, &[protocol_number(protocol)]).load(&key).map(Set::PortBackends).translate_with_port()
        }
    }
}

fn port_key((protocol, port): PortId) -> Bytes {
    let [high, low] = port.to_be_bytes();
    vec![protocol_number(protocol), 0, 0, 0, high, low, 0, 0]
}

const fn protocol_number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => TCP,
        Protocol::Udp => UDP,
        Protocol::Sctp => 132,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(port: &IngressPort) -> Vec<u8> {
        let locate = |peer: u16| (peer != 9).then(|| Ipv4Addr::from_bits(peer.into()));
        targets(80, port, locate).iter().map(|target| target.ip().octets()[3]).collect()
    }

    #[test]
    fn local_backends_are_preferred_over_peers() {
        let remote = IngressPort { peers: vec![(1, 2), (2, 1), (3, 0), (9, 5)], ..IngressPort::default() };
        assert_eq!(shares(&remote), [1, 2, 1]);
        assert_eq!(shares(&IngressPort { backends: vec!["172.29.0.7:80".parse().unwrap()], ..remote.clone() }), [7]);
        assert!(shares(&IngressPort { is_local_only: true, ..remote }).is_empty());
    }

    #[test]
    fn peer_with_many_backends_gets_a_limited_number_of_entries() {
        let port = IngressPort { peers: vec![(1, 800), (2, 200), (3, 1)], ..IngressPort::default() };
        assert_eq!(shares(&port), [1, 2, 3, 1, 2, 1, 1, 1, 1, 1, 1]);
    }

    #[test]
    fn old_entries_are_removed_when_a_port_moves_to_another_address() {
        let (id, mut content) = ((Protocol::Udp, 53), TableContent::default());
        let old = PortRules {
            address: Some(Ipv4Addr::UNSPECIFIED),
            is_served: true,
            targets: vec!["172.29.0.7:53".parse().unwrap()],
        };
        let new = PortRules { address: Some([127, 0, 0, 1].into()), is_served: false, targets: vec![] };
        set_port(&mut content, id, None, Some(&old));
        set_port(&mut content, id, Some(&old), Some(&new));
        assert_eq!(content.elements.keys().collect::<Vec<_>>(), [&Set::OneAddress]);
        set_port(&mut content, id, Some(&new), None);
        assert!(content.elements.is_empty() && content.chains.is_empty());
    }
}

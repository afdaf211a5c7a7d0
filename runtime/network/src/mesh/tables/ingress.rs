//! Defines the nftables tables for ingress ports, which accept connections on every peer.
//!
//! Example: a client connects to peer 3, and the backend is on peer 1.
//! 1. Peer 3 translates the destination to the ingress address of peer 1, and keeps the port.
//! 2. Peer 1 recognises peer 3 by its hardware address, and puts the connection in conntrack zone
//!    3. If a client connects to two peers from the same source port, the zones keep the two
//!    connections apart.
//! 3. Peer 1 translates the destination to one of its backends.
//! 4. Reply packets get a mark that is derived from the zone. A routing rule sends marked packets
//!    to the ingress device.
//! 5. The table for replies sets their destination to peer 3's hardware address. This way, one
//!    routing rule serves all peers. A rule for each peer would slow down every packet on the
//!    machine, because the kernel checks routing rules one after the other.
//!
//! Each port has a chain with one rule, which distributes connections over the port's backends by
//! round robin.
//!
//! Each IP version has its own main table. If a port has no IPv6 targets, the IPv6 table has no
//! chain for that port. IPv6 connections to the port then reach the daemon's relay, which forwards
//! them over IPv4.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use ipnet::Ipv6Net;

use super::super::model::{ANSWER_MARK, IngressPort, PortId, ingress_hardware};
use super::content::TableContent;
use super::layout::{Set, TableLayout};
use crate::Protocol;
use crate::bridge::octets;
use crate::error::protocol_name;
use crate::nftables::{
    Chain, ChainHook, Compare, DESTINATION_HARDWARE, DESTINATION_PORT, DIRECTION, DSTNAT, EGRESS, Expressions, FILTER,
    FORWARD, ICMP, ICMP_TYPE, INPUT, INPUT_NAME, IpVersion, MANGLE, MARK, OUTPUT, OUTPUT_NAME, POSTROUTING, PREROUTING,
    PROTOCOL, PacketField, RAW, REROUTE, SOURCE_HARDWARE, SRCNAT, destination, port_bytes, protocol_number, rule,
    socket_bytes, source,
};

const PORT: [PacketField; 2] = [PROTOCOL, DESTINATION_PORT];
const ECHO_REQUEST: u8 = 8;

const LINK_LOCAL: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10);

/// Maximum weight of a peer. The weight is how often the peer appears in a port's target list, and
/// normally equals its backend count. If any peer exceeds this maximum, all weights are scaled
/// down.
const SHARES_MAX: u32 = 8;

/// The rules of the main table that are specific to one IP version. In each chain, they come before
/// the rules that IPv4 and IPv6 share.
struct VersionRules {
    zone: Vec<Expressions>,
    arriving: Vec<Expressions>,
    leaving: Vec<Expressions>,
    input: Vec<Expressions>,
    masquerade: Vec<Expressions>,
    /// Combined size of the IP and TCP headers in bytes.
    headers: u32,
}

fn ipv4_rules(device: &str) -> VersionRules {
    let (source, destination) = (source(IpVersion::V4), destination(IpVersion::V4));
    let from_peer = || rule().interface(INPUT_NAME, device);
    VersionRules {
        zone: vec![
            from_peer().loopback(source).discard(),
            from_peer().loopback(destination).discard(),
            // Test packets (ICMP echo) come from the peer itself, and not from a client. So they get
            // no conntrack zone, and their answers take the normal route.
            from_peer().equal(PROTOCOL, &[ICMP]).equal(ICMP_TYPE, &[ECHO_REQUEST]).accept(),
        ],
        // Other machines must not reach a port that is published on 127.0.0.1.
        arriving: vec![rule().loopback(destination).accept()],
        leaving: Vec::new(),
        input: vec![from_peer().equal(PROTOCOL, &[ICMP]).accept()],
        masquerade: vec![rule().interface(OUTPUT_NAME, device).loopback(source).masquerade()],
        headers: 40,
    }
}

fn ipv6_rules(device: &str, own: IpAddr) -> VersionRules {
    // The kernel does not forward packets from loopback or link-local addresses, so let the relay
    // serve these clients.
    let is_local =
        |field| [rule().equal(field, &Ipv6Addr::LOCALHOST.octets()), rule().in_subnet(field, LINK_LOCAL.into())];
    let sides = [source(IpVersion::V6), destination(IpVersion::V6)];
    let relayed: Vec<Expressions> = sides.into_iter().flat_map(is_local).map(Expressions::accept).collect();
    let to_own = || rule().sent_to(Compare::Equal, own);
    VersionRules {
        zone: Vec::new(),
        arriving: relayed.clone(),
        leaving: relayed,
        input: vec![
            to_own().interface(INPUT_NAME, device).load(&PORT).within(Set::Relayed).accept(),
            // The relay also listens on this machine's ingress address. Only peers may connect
            // there.
            to_own().other_interface(INPUT_NAME, device).discard(),
        ],
        masquerade: Vec::new(),
        headers: 60,
    }
}

/// Returns the layout of the main table for the IP version of `own`. `own` is the ingress address of
/// this machine.
pub(crate) fn layout(device: &str, own: IpAddr, mtu: u32) -> TableLayout {
    let version = IpVersion::of(own);
    let VersionRules { mut zone, mut arriving, mut leaving, mut input, mut masquerade, headers } =
        if own.is_ipv4() { ipv4_rules(device) } else { ipv6_rules(device, own) };
    let from_peer = || rule().interface(INPUT_NAME, device);
    let to_peer = || rule().interface(OUTPUT_NAME, device);
    // Most packets are not from a peer, so they skip the other rules and the map lookup.
    zone.insert(0, rule().other_interface(INPUT_NAME, device).accept());
    let mark = |rule: Expressions| rule.different(PacketField::Zone, &[0; 2]).map(Set::Marks).store(MARK);
    zone.push(from_peer().load(&[SOURCE_HARDWARE]).map(Set::Zones).store(PacketField::Zone));
    let address_and_port = [destination(version), PROTOCOL, DESTINATION_PORT];
    let dispatch = [
        rule().for_this_machine().load(&address_and_port).dispatch(Set::OneAddress(version)),
        rule().for_this_machine().load(&PORT).dispatch(Set::AnyAddress),
    ];
    arriving.extend([from_peer().sent_to(Compare::Equal, own).load(&PORT).dispatch(Set::Served), from_peer().accept()]);
    arriving.extend(dispatch.clone());
    leaving.extend(dispatch);
    input.extend([from_peer().known().accept(), from_peer().reset(), from_peer().discard()]);
    let forward = vec![
        // Limit the TCP segment size, because many networks drop the ICMP errors that report a
        // smaller MTU.
        to_peer().limit_segments(u16::try_from(mtu.saturating_sub(headers)).unwrap_or(u16::MAX)),
        rule().translated().accept(),
        to_peer().discard(),
        from_peer().discard(),
    ];
    // Masquerade a packet that is forwarded back to the peer that sent it. Otherwise, that peer
    // would see its own address as the source, and could not answer.
    let returning = to_peer().load(&[source(version), destination(version)]).within(Set::Returning(version));
    masquerade.push(returning.masquerade());
    let sets = [Set::Zones, Set::Marks, Set::AnyAddress, Set::Served];
    let with_addresses = [Set::Returning(version), Set::OneAddress(version), Set::PortBackends(version)];
    TableLayout {
        sets: sets.into_iter().chain(with_addresses).chain(own.is_ipv6().then_some(Set::Relayed)).collect(),
        chains: [
            ("set_zone", Chain::hooked(PREROUTING, RAW, zone)),
            ("set_mark", Chain::hooked(PREROUTING, MANGLE, vec![mark(rule())])),
            // Mark only packets in the reply direction. ICMP errors that are addressed to a backend
            // count as the original direction, and must stay on this machine.
            ("mark_own_answers", Chain::hooked(OUTPUT, REROUTE, vec![mark(rule().equal(DIRECTION, &[1]))])),
            ("prerouting", Chain::hooked(PREROUTING, DSTNAT, arriving)),
            ("output", Chain::hooked(OUTPUT, DSTNAT, leaving)),
            ("input", Chain::hooked(INPUT, FILTER, input)),
            ("forward", Chain::hooked(FORWARD, FILTER, forward)),
            ("postrouting", Chain::hooked(POSTROUTING, SRCNAT, masquerade)),
        ]
        .into(),
    }
}

/// Lets the peers connect to a TCP port of this machine itself. Like test packets, these connections
/// get no conntrack zone.
pub(crate) fn open_peer_port(layout: &mut TableLayout, device: &str, own: IpAddr, port: u16) {
    let to_port = || {
        let to_own = rule().interface(INPUT_NAME, device).sent_to(Compare::Equal, own);
        to_own.equal(PROTOCOL, &[protocol_number(Protocol::Tcp)]).equal(DESTINATION_PORT, &port.to_be_bytes())
    };
    for (name, chain) in &mut layout.chains {
        if ["set_zone", "input"].contains(name) {
            chain.rules.insert(1, to_port().accept());
        }
    }
}

/// Returns the layout of the table that sends each reply back to the peer that forwarded the
/// connection. The table also clears the packet mark. Otherwise, the mark would affect the routing
/// of the outer VXLAN packet.
pub(crate) fn answers_layout(device: &str) -> TableLayout {
    let addressed = rule().load(&[MARK]).map(Set::Hardware).store(DESTINATION_HARDWARE);
    let hook = ChainHook::new(EGRESS, FILTER).on_device(device);
    let chain = Chain { hook: Some(hook), rules: vec![addressed.constant(&[0; 4]).store(MARK)] };
    TableLayout { sets: [Set::Hardware].into(), chains: [("answers", chain)].into() }
}

/// Adds or removes a peer's set elements in both main tables and in the table for reply packets.
pub(crate) fn set_peer([ipv4, ipv6, answers]: [&mut TableContent; 3], number: u16, is_peer: bool) {
    let hardware = ingress_hardware(number).to_vec();
    let (zone, mark) = (number.to_ne_bytes().to_vec(), (ANSWER_MARK.0 | u32::from(number)).to_ne_bytes().to_vec());
    for main in [ipv4, ipv6] {
        main.put(Set::Zones, hardware.clone(), is_peer.then(|| zone.clone()));
        main.put(Set::Marks, zone.clone(), is_peer.then(|| mark.clone()));
    }
    answers.put(Set::Hardware, mark, is_peer.then_some(hardware));
}

/// Adds or removes a peer's underlay address. `inner` is the peer's ingress address. Does nothing
/// if the two addresses have different IP versions.
pub(crate) fn set_peer_address(main: &mut TableContent, address: IpAddr, inner: IpAddr, is_peer: bool) {
    if address.is_ipv4() == inner.is_ipv4() {
        main.include(Set::Returning(IpVersion::of(inner)), [octets(address), octets(inner)].concat(), is_peer);
    }
}

/// Returns the destinations for new connections to a port. A destination appears several times if
/// it should get a larger share. `locate` returns the ingress address of a peer. Peers without an
/// address get no connections.
pub(crate) fn targets(
    version: IpVersion,
    published: u16,
    port: &IngressPort,
    locate: impl Fn(u16) -> Option<IpAddr>,
) -> Vec<SocketAddr> {
    if port.is_local_only || !port.backends.is_empty() {
        return match version {
            IpVersion::V4 => port.backends.iter().copied().map(SocketAddr::V4).collect(),
            IpVersion::V6 => port.ipv6_backends.iter().copied().map(SocketAddr::V6).collect(),
        };
    }
    let usable = port.peers.iter().filter(|(_, count)| *count > 0);
    let counts: BTreeMap<IpAddr, u32> = usable.filter_map(|(peer, count)| Some((locate(*peer)?, *count))).collect();
    let unit = counts.values().max().map_or(1, |most| most.div_ceil(SHARES_MAX));
    let rounds = (0..SHARES_MAX).flat_map(|round| counts.iter().filter(move |(_, count)| count.div_ceil(unit) > round));
    rounds.map(|(address, _)| SocketAddr::new(*address, published)).collect()
}

/// Describes the rules that are needed for one port and one IP version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PortRules {
    /// The addresses on which the port is published. `0.0.0.0` or `::` means all addresses.
    pub(crate) addresses: Vec<IpAddr>,
    /// Whether other peers may send connections to this port.
    pub(crate) is_served: bool,
    /// Whether the relay accepts the connections from other peers.
    pub(crate) is_relayed: bool,
    pub(crate) targets: Vec<SocketAddr>,
}

/// Replaces the rules of a port. `None` means that the port has no rules.
pub(crate) fn set_port(
    content: &mut TableContent,
    version: IpVersion,
    id: PortId,
    old: Option<&PortRules>,
    new: Option<&PortRules>,
) {
    let (key, chain) = (port_bytes(id.0, id.1), format!("{}-{}", protocol_name(id.0), id.1));
    content.include(Set::Relayed, key.clone(), new.is_some_and(|rules| rules.is_relayed));
    let new = new.filter(|rules| version == IpVersion::V4 || !rules.targets.is_empty());
    for (rules, value) in [(old, None), (new, Some(chain.clone().into_bytes()))] {
        let Some(rules) = rules else { continue };
        for address in &rules.addresses {
            if address.is_unspecified() {
                content.put(Set::AnyAddress, key.clone(), value.clone());
            } else {
                content.put(Set::OneAddress(version), [octets(*address), key.clone()].concat(), value.clone());
            }
        }
        content.put(Set::Served, key.clone(), value.filter(|_| rules.is_served));
    }
    let values = new.iter().flat_map(|rules| &rules.targets).copied().map(socket_bytes).collect();
    content.put_list(Set::PortBackends(version), &key, values);
    content.put_chain(chain, new.map(|rules| choose(version, id.0, rules.targets.len())));
}

fn choose(version: IpVersion, protocol: Protocol, targets: usize) -> Expressions {
    match (u32::try_from(targets).unwrap_or(u32::MAX), protocol) {
        (0, Protocol::Tcp) => rule().reset(),
        (0, _) => rule().refuse(version),
        (count, _) => {
            let key = [PROTOCOL, DESTINATION_PORT, PacketField::Counter(count)];
            let chosen = rule().equal(PROTOCOL, &[protocol_number(protocol)]).load(&key);
            chosen.map(Set::PortBackends(version)).translate_with_port(version)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(port: &IngressPort) -> Vec<u8> {
        let locate = |peer: u16| (peer != 9).then(|| IpAddr::from(u32::from(peer).to_be_bytes()));
        targets(IpVersion::V4, 80, port, locate).iter().map(|target| octets(target.ip())[3]).collect()
    }

    #[test]
    fn local_backends_are_preferred_over_peers() {
        let remote = IngressPort { peers: vec![(1, 2), (2, 1), (3, 0), (9, 5)], ..IngressPort::default() };
        assert_eq!(shares(&remote), [1, 2, 1]);
        assert_eq!(shares(&IngressPort { backends: vec!["172.29.0.7:80".parse().unwrap()], ..remote.clone() }), [7]);
        assert!(shares(&IngressPort { is_local_only: true, ..remote }).is_empty());
    }

    #[test]
    fn load_balancer_limits_the_entries_per_peer() {
        let port = IngressPort { peers: vec![(1, 800), (2, 200), (3, 1)], ..IngressPort::default() };
        assert_eq!(shares(&port), [1, 2, 3, 1, 2, 1, 1, 1, 1, 1, 1]);
    }

    #[test]
    fn ipv6_port_without_targets_is_handled_by_the_relay() {
        let (id, mut content) = ((Protocol::Tcp, 80), TableContent::default());
        let (addresses, targets) = (vec![Ipv6Addr::UNSPECIFIED.into()], vec!["[fd00::7]:80".parse().unwrap()]);
        let old = PortRules { addresses, is_served: true, is_relayed: true, targets };
        set_port(&mut content, IpVersion::V6, id, None, Some(&old));
        assert_eq!(content.chains.len(), 1);
        set_port(&mut content, IpVersion::V6, id, Some(&old), Some(&PortRules { targets: vec![], ..old.clone() }));
        assert_eq!((content.elements.keys().collect::<Vec<_>>(), content.chains.len()), (vec![&Set::Relayed], 0));
    }

    #[test]
    fn changing_the_address_of_a_port_removes_the_old_entries() {
        let (id, mut content) = ((Protocol::Udp, 53), TableContent::default());
        let old = PortRules {
            addresses: vec![[0, 0, 0, 0].into()],
            is_served: true,
            is_relayed: false,
            targets: vec!["172.29.0.7:53".parse().unwrap()],
        };
        let new =
            PortRules { addresses: vec![[127, 0, 0, 1].into()], is_served: false, is_relayed: false, targets: vec![] };
        set_port(&mut content, IpVersion::V4, id, None, Some(&old));
        set_port(&mut content, IpVersion::V4, id, Some(&old), Some(&new));
        assert_eq!(content.elements.keys().collect::<Vec<_>>(), [&Set::OneAddress(IpVersion::V4)]);
        set_port(&mut content, IpVersion::V4, id, Some(&new), None);
        assert!(content.elements.is_empty() && content.chains.is_empty());
    }
}

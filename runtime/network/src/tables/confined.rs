//! Manages the table that keeps confined containers from the nodes and from link-local services.
//!
//! A confined container leaves its overlays only through the gateway bridge. There, its hardware
//! address identifies it: the anti-spoofing table checks this address in each frame, but lets a
//! container choose a link-local IPv6 address. The rules are on the node, because raw sockets would
//! bypass rules in the container. They run before destination NAT, so they also cover published ports.
//! ```text
//! table inet skep-confined {
//!   map members { 02:42:ac:1d:00:02 : goto reach-… }
//!   chain arriving (hook prerouting, priority mangle) { for new packets from the gateway bridge, look up @members }
//!   chain reach-… { accept the allowed targets; goto closed, or for a sealed container: accept DNS; refuse }
//!   chain detour, chain disguise { requests for routes reach the edge of this node, from a reserved address }
//!   chain refuse { remember the target in @refused; reject }
//!   chain closed { accept ICMP and DNS; refuse link-local services; accept routes; refuse the nodes }
//! }
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use skep_common::reach::{Reach, ReachTarget};

use super::Table;
use super::rule::Rule;
use super::ruleset::Chains;
use crate::NetworkError;
use crate::bridge::{from_octets, octets};
use crate::fingerprint::fingerprint;
use crate::netlink_socket::is_missing;
use crate::nftables::IpVersion::{self, V4, V6};
use crate::nftables::{
    Bytes, Chain, DESTINATION_PORT, DSTNAT, DataType, Expressions, ICMP, ICMPV6, INPUT, INPUT_NAME, MANGLE, PREROUTING,
    PROTOCOL, PacketField, SOURCE_HARDWARE, SRCNAT, SetSpec, TCP, TableFamily, TableId, UDP, destination, rule,
};

/// The link-local ranges, and the services of Amazon, Alibaba, Azure and Google outside of them.
const CLOUD_SERVICES: [&str; 6] =
    ["169.254.0.0/16", "fe80::/10", "fd00:ec2::/32", "100.100.100.200/32", "168.63.129.16/32", "fd20:ce::254/128"];

const DNS_PORT: u16 = 53;

/// The table remembers a refused connection for this time, and at most so many. Further ones are only refused.
const REFUSED_TIME: Duration = Duration::from_secs(600);
const REFUSED_MAX: u32 = 1_024;

/// The edge of this node sees confined containers at this reserved address, so that they pass no `allow` of a route.
const STRANGER: Ipv4Addr = Ipv4Addr::new(247, 91, 0, 2);

/// The type of an address of another machine. *Source:* `RTN_UNICAST`.
const ELSEWHERE: u32 = 1;

const CLOSED: &str = "closed";
const REFUSE: &str = "refuse";

pub(super) type Elements = BTreeSet<(Bytes, Bytes)>;

/// The targets of each confined container, by its hardware address on the gateway bridge.
pub(crate) type ConfinedMembers = BTreeMap<[u8; 6], Reach>;

/// The nodes of a swarm, as far as confined containers are concerned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClosedNodes {
    /// Their addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// Those of the addresses that belong to routers. Private ports refuse them, because other machines share them.
    pub observed: BTreeSet<IpAddr>,
    /// The TCP ports that stay open.
    pub route_ports: Vec<u16>,
    /// Whether the edge of this node listens on these ports.
    pub serves_routes: bool,
}

/// The desired state of the table, apart from its members.
#[derive(Debug, Default)]
pub(super) struct ConfinedTable {
    pub(super) bridge: String,
    /// `None` until the leader has named the nodes. The addresses in the kernel stay until then.
    nodes: Option<ClosedNodes>,
    /// The lists of targets that have a chain. A chain outlives its last member until another one is added.
    lists: BTreeSet<Reach>,
}

/// A rule of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConfinedRule {
    AcceptOtherInterface(String),
    AcceptKnown,
    Dispatch,
    /// The number is the protocol of the target's port.
    AcceptTarget(ReachTarget, Option<u8>),
    AcceptProtocol(u8),
    AcceptPort(u8, u16),
    CloseNetwork(IpNet),
    /// Closes the addresses of this machine, broadcasts and multicasts.
    CloseMachine,
    CloseNodes(IpVersion),
    /// Leads a request for a route on another node to the edge of this one. The other would see the address of this node.
    ToOwnEdge(IpVersion, u16),
    /// Gives a request for the edge the source [`STRANGER`].
    Disguise(u16),
    AcceptUnconfined,
    Remember(IpVersion),
    Goto(&'static str),
    Reset,
    Refuse(IpVersion),
    Discard,
}

fn members() -> SetSpec {
    SetSpec::new("members", DataType::HARDWARE, Some(DataType::CHAIN))
}

fn cloud_services() -> impl Iterator<Item = IpNet> {
    CLOUD_SERVICES.into_iter().map(|text| text.parse().expect("the constant has networks"))
}

fn refused(version: IpVersion) -> SetSpec {
    let key = DataType::HARDWARE.and(DataType::PORT).and(DataType::address(version));
    SetSpec { timeout: Some(REFUSED_TIME), ..SetSpec::new(format!("refused{}", version as u8), key, None) }
}

/// Reads a key of [`refused`]. Each part is padded to four bytes.
fn refusal(key: &[u8]) -> Option<([u8; 6], SocketAddr)> {
    let (port, address) = (u16::from_be_bytes(*key.get(8..)?.first_chunk()?), key.get(12..)?);
    Some((*key.first_chunk()?, (from_octets(address)?, port).into()))
}

pub(super) fn nodes(version: IpVersion) -> SetSpec {
    SetSpec::new(format!("nodes{}", version as u8), DataType::address(version), None)
}

impl ConfinedRule {
    pub(super) fn expressions(&self) -> Expressions {
        let to = |network: IpNet| {
            let version = IpVersion::of(network.addr());
            rule().version(version).in_subnet(destination(version), network)
        };
        let port = |start: Expressions, protocol: u8, port: u16| {
            start.equal(PROTOCOL, &[protocol]).equal(DESTINATION_PORT, &port.to_be_bytes())
        };
        match self {
            Self::AcceptOtherInterface(bridge) => rule().other_interface(INPUT_NAME, bridge).accept(),
            Self::AcceptKnown => rule().known().accept(),
            Self::Dispatch => rule().load(&[SOURCE_HARDWARE]).dispatch(members()),
            Self::AcceptTarget(target, protocol) => {
                let start = to(IpNet::new(target.address, target.prefix).unwrap_or_else(|_| target.address.into()));
                match protocol.zip(target.port) {
                    Some((protocol, number)) => port(start, protocol, number).accept(),
                    None => start.accept(),
                }
            }
            Self::AcceptProtocol(protocol) => rule().equal(PROTOCOL, &[*protocol]).accept(),
            Self::AcceptPort(protocol, number) => port(rule(), *protocol, *number).accept(),
            Self::CloseNetwork(network) => to(*network).goto(REFUSE),
            Self::CloseMachine => rule().different(PacketField::DestinationType, &ELSEWHERE.to_ne_bytes()).goto(REFUSE),
            Self::CloseNodes(version) => {
                rule().version(*version).load(&[destination(*version)]).within(nodes(*version)).goto(REFUSE)
            }
            Self::ToOwnEdge(version, number) => {
                let to_node = port(rule().version(*version), TCP, *number).load(&[destination(*version)]);
                to_node.within(nodes(*version)).redirect()
            }
            Self::Disguise(number) => port(rule().version(V4), TCP, *number).translate_source(STRANGER),
            Self::AcceptUnconfined => rule().load(&[SOURCE_HARDWARE]).outside(members()).accept(),
            Self::Remember(version) => {
                let key = [SOURCE_HARDWARE, DESTINATION_PORT, destination(*version)];
                rule().version(*version).equal(PROTOCOL, &[TCP]).load(&key).remember(refused(*version))
            }
            Self::Goto(chain) => rule().goto(chain),
            Self::Reset => rule().reset(),
            Self::Refuse(version) => rule().version(*version).refuse(*version),
            Self::Discard => rule().discard(),
        }
    }
}

fn chain_name(targets: &Reach) -> String {
    format!("reach-{}", fingerprint(format!("{targets:?}"), 16))
}

impl ConfinedTable {
    /// Returns the chains, or none if no container was confined.
    fn chains(&self) -> Chains {
        use ConfinedRule::*;
        if self.lists.is_empty() {
            return Chains::new();
        }
        let all = |rules: Vec<ConfinedRule>| Vec::from_iter(rules.into_iter().map(Rule::Confined));
        let route_ports = self.nodes.as_ref().map_or(&[80, 443][..], |nodes| &nodes.route_ports);
        let mut closed =
            vec![AcceptProtocol(ICMP), AcceptProtocol(ICMPV6), AcceptPort(UDP, DNS_PORT), AcceptPort(TCP, DNS_PORT)];
        closed.extend(cloud_services().map(CloseNetwork));
        closed.extend(route_ports.iter().map(|port| AcceptPort(TCP, *port)));
        closed.extend([CloseMachine, CloseNodes(V4), CloseNodes(V6)]);
        let arriving = vec![AcceptOtherInterface(self.bridge.clone()), AcceptKnown, Dispatch];
        let mut chains = Chains::from([
            ("arriving".to_owned(), Chain::hooked(PREROUTING, MANGLE, all(arriving))),
            (CLOSED.to_owned(), Chain::plain(all(closed))),
            (
                REFUSE.to_owned(),
                Chain::plain(all(vec![Remember(V4), Remember(V6), Reset, Refuse(V4), Refuse(V6), Discard])),
            ),
        ]);
        if self.nodes.as_ref().is_some_and(|nodes| nodes.serves_routes) {
            let mut detour = vec![AcceptOtherInterface(self.bridge.clone()), AcceptUnconfined];
            let mut disguise = detour.clone();
            detour.extend(route_ports.iter().flat_map(|port| [ToOwnEdge(V4, *port), ToOwnEdge(V6, *port)]));
            disguise.extend(route_ports.iter().copied().map(Disguise));
            chains.insert("detour".to_owned(), Chain::hooked(PREROUTING, DSTNAT, all(detour)));
            chains.insert("disguise".to_owned(), Chain::hooked(INPUT, SRCNAT, all(disguise)));
        }
        for reach in &self.lists {
            let accept = |target: &ReachTarget| match target.port {
                Some(_) => vec![AcceptTarget(*target, Some(TCP)), AcceptTarget(*target, Some(UDP))],
                None => vec![AcceptTarget(*target, None)],
            };
            let mut rules: Vec<_> = reach.targets.iter().flat_map(accept).collect();
            if reach.is_sealed {
                rules.extend([AcceptPort(UDP, DNS_PORT), AcceptPort(TCP, DNS_PORT), Goto(REFUSE)]);
            } else {
                rules.push(Goto(CLOSED));
            }
            chains.insert(chain_name(reach), Chain::plain(all(rules)));
        }
        chains
    }
}

impl Table {
    pub(super) fn confined_id(&self) -> TableId {
        TableId::new(TableFamily::Inet, format!("{}-confined", self.name))
    }

    /// Replaces the nodes. The change takes effect at the next repair.
    pub(crate) fn set_closed_nodes(&mut self, nodes: ClosedNodes) {
        if self.confined.nodes.as_ref() != Some(&nodes) {
            self.confined.nodes = Some(nodes);
            self.is_repaired = false;
        }
    }

    pub(super) fn read_set(&mut self, table: &TableId, set: SetSpec) -> Elements {
        self.socket().and_then(|socket| table.read_elements(socket, set)).into_iter().flatten().flatten().collect()
    }

    /// Returns the sets with those addresses of the nodes that `is_wanted` accepts.
    pub(super) fn node_sets(&self, is_wanted: fn(&ClosedNodes, &IpAddr) -> bool) -> [(SetSpec, Option<Elements>); 2] {
        [V4, V6].map(|version| {
            let elements = |known: &ClosedNodes| {
                let addresses =
                    known.addresses.iter().filter(|it| IpVersion::of(**it) == version && is_wanted(known, it));
                addresses.map(|address| (octets(*address), Bytes::new())).collect()
            };
            (nodes(version), self.confined.nodes.as_ref().map(elements))
        })
    }

    /// Replaces a table if it differs, or removes it if there are no chains. A set without elements keeps those in the kernel.
    pub(super) fn repair_with_sets(
        &mut self,
        table: &TableId,
        chains: &Chains,
        sets: Vec<(SetSpec, Option<Elements>)>,
    ) -> io::Result<()> {
        let mut is_right = self.has_rules(table, chains);
        let mut messages = table.remove();
        if !chains.is_empty() {
            messages.push(table.add());
            messages.extend(chains.iter().map(|(name, chain)| table.add_chain(name, chain.hook.as_ref())));
            for (set, elements) in sets {
                let found = self.read_set(table, set.clone());
                is_right &= elements.as_ref().is_none_or(|elements| *elements == found);
                messages.push(table.add_set(set.clone(), set.timeout.and(Some(REFUSED_MAX))));
                messages.extend(table.add_elements(set, elements.unwrap_or(found)));
            }
            for (name, chain) in chains {
                messages.extend(chain.rules.iter().map(|it| table.add_rule(name, &it.expressions(0), Some(&it.tag()))));
            }
        }
        if is_right { Ok(()) } else { self.send(&messages).map_err(|(_, source)| source) }
    }

    /// Replaces the table if it differs from the desired state.
    pub(super) fn repair_confined(&mut self, wanted: &ConfinedMembers) -> Result<(), NetworkError> {
        if wanted.values().any(|targets| !self.confined.lists.contains(targets)) {
            self.confined.lists = wanted.values().cloned().collect();
        }
        let member = |(mac, targets): (&[u8; 6], &Reach)| (mac.to_vec(), chain_name(targets).into_bytes());
        let mut sets = vec![(members(), Some(wanted.iter().map(member).collect()))];
        sets.extend(self.node_sets(|_, _| true));
        sets.extend([V4, V6].map(|version| (refused(version), None)));
        let repaired = self.repair_with_sets(&self.confined_id(), &self.confined.chains(), sets);
        repaired.map_err(|source| self.change_error("set the rules for confined containers", source))
    }

    /// Returns the recently refused connections, each with the hardware address of its container.
    pub(crate) fn refused_connections(&mut self) -> Vec<([u8; 6], SocketAddr)> {
        let mut found = Vec::new();
        if !self.confined.lists.is_empty() {
            for set in [V4, V6].map(refused) {
                found.extend(self.read_set(&self.confined_id(), set).iter().filter_map(|(key, _)| refusal(key)));
            }
        }
        found
    }

    /// Returns whether the rules keep a confined container from this address of another machine.
    pub(crate) fn closes(&self, address: IpAddr) -> bool {
        cloud_services().any(|network| network.contains(&address))
            || self.confined.nodes.as_ref().is_some_and(|nodes| nodes.addresses.contains(&address))
    }

    /// Adds a container. `all` returns all members, for the case that the table must be replaced.
    pub(in super::super) fn add_confined(
        &mut self,
        (mac, targets): ([u8; 6], &Reach),
        all: impl FnOnce() -> ConfinedMembers,
    ) -> Result<(), NetworkError> {
        if self.lacks_bridge_filter {
            let source =
                io::Error::other("the kernel lacks the module nft_meta_bridge; install it, and restart the daemon");
            return Err(self.change_error("confine a container", source));
        }
        let messages = self.confined_id().add_elements(members(), [(mac, chain_name(targets))]);
        let is_current = self.is_repaired && self.confined.lists.contains(targets);
        if is_current && self.send(&messages).is_ok() { Ok(()) } else { self.repair_confined(&all()) }
    }

    /// Removes a container, if the table has it.
    pub(in super::super) fn delete_confined(&mut self, mac: [u8; 6]) -> Result<(), NetworkError> {
        match self.send(&self.confined_id().delete_elements(members(), [mac])) {
            Err((_, error)) if !is_missing(&error) => Err(self.change_error("remove a confined container", error)),
            _ => Ok(()),
        }
    }
}

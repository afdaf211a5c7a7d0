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
//!   chain closed { accept ICMP and DNS; refuse link-local services; accept routes; refuse the nodes }
//! }
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use skep_common::reach::{Reach, ReachTarget};

use super::Table;
use super::rule::Rule;
use super::ruleset::Chains;
use crate::NetworkError;
use crate::bridge::octets;
use crate::fingerprint::fingerprint;
use crate::netlink_socket::is_missing;
use crate::nftables::IpVersion::{self, V4, V6};
use crate::nftables::{
    Bytes, Chain, DESTINATION_PORT, DataType, Expressions, ICMP, ICMPV6, INPUT_NAME, MANGLE, PREROUTING, PROTOCOL,
    PacketField, SOURCE_HARDWARE, SetSpec, TCP, TableFamily, TableId, UDP, destination, rule,
};

/// The link-local ranges, and the services of Amazon, Alibaba, Azure and Google outside of them.
const CLOUD_SERVICES: [&str; 6] =
    ["169.254.0.0/16", "fe80::/10", "fd00:ec2::/32", "100.100.100.200/32", "168.63.129.16/32", "fd20:ce::254/128"];

const DNS_PORT: u16 = 53;

/// The type of an address of another machine. *Source:* `RTN_UNICAST`.
const ELSEWHERE: u32 = 1;

const CLOSED: &str = "closed";
const REFUSE: &str = "refuse";

/// The targets of each confined container, by its hardware address on the gateway bridge.
pub(crate) type ConfinedMembers = BTreeMap<[u8; 6], Reach>;

/// The nodes of a swarm, as far as confined containers are concerned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClosedNodes {
    /// Their addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// The TCP ports that stay open.
    pub route_ports: Vec<u16>,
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
    Goto(&'static str),
    Reset,
    Refuse(IpVersion),
    Discard,
}

fn members() -> SetSpec {
    SetSpec::new("members", DataType::HARDWARE, Some(DataType::CHAIN))
}

fn nodes(version: IpVersion) -> SetSpec {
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
        closed.extend(CLOUD_SERVICES.map(|text| CloseNetwork(text.parse().expect("the constant has networks"))));
        closed.extend(route_ports.iter().map(|port| AcceptPort(TCP, *port)));
        closed.extend([CloseMachine, CloseNodes(V4), CloseNodes(V6)]);
        let arriving = vec![AcceptOtherInterface(self.bridge.clone()), AcceptKnown, Dispatch];
        let mut chains = Chains::from([
            ("arriving".to_owned(), Chain::hooked(PREROUTING, MANGLE, all(arriving))),
            (CLOSED.to_owned(), Chain::plain(all(closed))),
            (REFUSE.to_owned(), Chain::plain(all(vec![Reset, Refuse(V4), Refuse(V6), Discard]))),
        ]);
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
            self.is_repaired &= self.confined.lists.is_empty();
        }
    }

    fn read_confined(&mut self, set: SetSpec) -> BTreeSet<(Bytes, Bytes)> {
        let table = self.confined_id();
        self.socket().and_then(|socket| table.read_elements(socket, set)).into_iter().flatten().flatten().collect()
    }

    /// Replaces the table if it differs from the desired state.
    pub(super) fn repair_confined(&mut self, wanted: &ConfinedMembers) -> Result<(), NetworkError> {
        if wanted.values().any(|targets| !self.confined.lists.contains(targets)) {
            self.confined.lists = wanted.values().cloned().collect();
        }
        let (table, chains) = (self.confined_id(), self.confined.chains());
        let mut is_right = self.has_rules(&table, &chains);
        let mut messages = table.remove();
        if !chains.is_empty() {
            let member = |(mac, targets): (&[u8; 6], &Reach)| (mac.to_vec(), chain_name(targets).into_bytes());
            let mut sets = vec![(members(), Some(wanted.iter().map(member).collect::<BTreeSet<_>>()))];
            for version in [V4, V6] {
                let elements = |known: &ClosedNodes| {
                    let addresses = known.addresses.iter().filter(|it| IpVersion::of(**it) == version);
                    addresses.map(|address| (octets(*address), Bytes::new())).collect()
                };
                sets.push((nodes(version), self.confined.nodes.as_ref().map(elements)));
            }
            messages.push(table.add());
            messages.extend(chains.iter().map(|(name, chain)| table.add_chain(name, chain.hook.as_ref())));
            for (set, elements) in sets {
                let found = self.read_confined(set.clone());
                is_right &= elements.as_ref().is_none_or(|elements| *elements == found);
                messages.push(table.add_set(set.clone(), None));
                messages.extend(table.add_elements(set, elements.unwrap_or(found)));
            }
            for (name, chain) in &chains {
                messages.extend(chain.rules.iter().map(|it| table.add_rule(name, &it.expressions(0), Some(&it.tag()))));
            }
        }
        if is_right {
            return Ok(());
        }
        self.send(&messages).map_err(|(_, source)| self.change_error("set the rules for confined containers", source))
    }

    /// Adds a container. `all` returns all members, for the case that the table must be replaced.
    pub(in super::super) fn add_confined(
        &mut self,
        (mac, targets): ([u8; 6], &Reach),
        all: impl FnOnce() -> ConfinedMembers,
    ) -> Result<(), NetworkError> {
        if self.lacks_bridge_filter {
            let source = std::io::Error::other(
                "the kernel lacks the module nft_meta_bridge; install it, and restart the daemon",
            );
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

//! Manages the table that keeps the internet from private ports.
//!
//! The rules run before destination NAT, so they cover the ingress, host mode and the relay for IPv6.
//! ```text
//! table inet skep-private {
//!   chain arriving (hook prerouting, priority mangle) { for requests to this machine, if @ports has the port: goto private }
//!   chain private { accept the machine itself, its containers, forwarding nodes, @nodes and its own inner networks; drop }
//! }
//! ```
//! A new daemon keeps the elements in the kernel until it knows the ports of the ingress and the nodes.

use std::collections::BTreeSet;

use ipnet::IpNet;
use skep_common::address::INNER_NETWORKS;

use super::Table;
use super::confined::nodes;
use super::rule::Rule;
use super::ruleset::Chains;
use crate::bridge::GROUP;
use crate::nftables::IpVersion::{self, V4, V6};
use crate::nftables::{
    Bytes, Chain, DESTINATION_PORT, DIRECTION, DataType, Expressions, INPUT_GROUP, INPUT_NAME, MANGLE, PREROUTING,
    PROTOCOL, SetSpec, TableFamily, TableId, port_bytes, rule, source,
};
use crate::ports::Ports;
use crate::{MachineNetwork, NetworkError, Protocol};

const PRIVATE: &str = "private";

/// A rule of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PrivateRule {
    Dispatch,
    AcceptLoopback,
    /// Accepts containers, and the clients that another node has admitted.
    AcceptOwnInterfaces,
    AcceptNetwork(IpNet),
    AcceptNodes(IpVersion),
    DiscardNetwork(IpNet),
    Discard,
}

fn ports() -> SetSpec {
    SetSpec::new("ports", DataType::PROTOCOL.and(DataType::PORT), None)
}

impl PrivateRule {
    pub(super) fn expressions(&self) -> Expressions {
        match self {
            Self::Dispatch => {
                let listed = rule().load(&[PROTOCOL, DESTINATION_PORT]).within(ports());
                listed.equal(DIRECTION, &[0]).for_this_machine().goto(PRIVATE)
            }
            Self::AcceptLoopback => rule().interface(INPUT_NAME, "lo").accept(),
            Self::AcceptOwnInterfaces => rule().equal(INPUT_GROUP, &GROUP.to_ne_bytes()).accept(),
            Self::AcceptNetwork(network) => {
                let version = IpVersion::of(network.addr());
                rule().version(version).in_subnet(source(version), *network).accept()
            }
            Self::AcceptNodes(version) => {
                rule().version(*version).load(&[source(*version)]).within(nodes(*version)).accept()
            }
            Self::DiscardNetwork(network) => rule().version(V4).in_subnet(source(V4), *network).discard(),
            Self::Discard => rule().discard(),
        }
    }
}

fn chains(machine: &MachineNetwork) -> Chains {
    use PrivateRule::*;
    let mut private = vec![AcceptLoopback, AcceptOwnInterfaces, AcceptNodes(V4), AcceptNodes(V6)];
    private.extend(machine.foreign_networks().into_iter().map(DiscardNetwork));
    private.extend(INNER_NETWORKS.map(AcceptNetwork));
    private.push(Discard);
    Chains::from([
        ("arriving".to_owned(), Chain::hooked(PREROUTING, MANGLE, vec![Rule::Private(Dispatch)])),
        (PRIVATE.to_owned(), Chain::plain(private.into_iter().map(Rule::Private).collect())),
    ])
}

impl Table {
    pub(super) fn private_id(&self) -> TableId {
        TableId::new(TableFamily::Inet, format!("{}-private", self.name))
    }

    /// Replaces the private ports of the ingress.
    pub(crate) fn set_private_ingress(
        &mut self,
        wanted: BTreeSet<(Protocol, u16)>,
        published: &Ports,
    ) -> Result<(), NetworkError> {
        self.private_ingress = Some(wanted);
        self.repair_private(published)
    }

    /// Replaces the table if it differs from the desired state.
    pub(crate) fn repair_private(&mut self, published: &Ports) -> Result<(), NetworkError> {
        let table = self.private_id();
        let all = published.private().chain(self.private_ingress.iter().flatten().copied());
        let mut wanted: BTreeSet<_> = all.map(|(protocol, port)| (port_bytes(protocol, port), Bytes::new())).collect();
        if self.private_ingress.is_none() {
            wanted.extend(self.read_set(&table, ports()));
        }
        let chains = if wanted.is_empty() { Chains::new() } else { chains(&MachineNetwork::read("", &[])?) };
        let mut sets = vec![(ports(), Some(wanted))];
        sets.extend(self.node_sets(|nodes, address| !nodes.observed.contains(address)));
        self.repair_with_sets(&table, &chains, sets)
            .map_err(|source| self.change_error("close the private ports", source))
    }
}

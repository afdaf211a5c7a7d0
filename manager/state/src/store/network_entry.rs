//! The part of the [`NetworkIndex`](super::NetworkIndex) that describes one overlay network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use skep_proto::model::NodeId;

use super::index::{count_down, set};
use super::journal::Journal;
use super::network_index::NetworkMember;

/// The services, tasks, containers and nodes that use one overlay network.
#[derive(Clone, Debug, Default)]
pub(super) struct NetworkEntry {
    /// The taken IPv4 addresses, and the taken IPv6 addresses.
    pub(super) taken: [BTreeSet<IpAddr>; 2],
    pub(super) members: BTreeSet<NetworkMember>,
    /// Number of live tasks and attached containers on each node.
    pub(super) nodes: BTreeMap<NodeId, u32>,
    /// The members that have joined, changed or left.
    pub(super) journal: Journal<NetworkMember>,
    /// The nodes that have got their first member, or have lost their last one.
    pub(super) node_journal: Journal<NodeId>,
}

impl NetworkEntry {
    /// Creates an entry without members. Its journals start after `position`.
    pub(super) fn begin(position: u64) -> Self {
        Self { journal: Journal::begin(position), node_journal: Journal::begin(position), ..Self::default() }
    }

    /// Adds or removes a member and its addresses. `position` is the journal position of the change.
    pub(super) fn set_member(
        &mut self,
        position: u64,
        member: NetworkMember,
        addresses: impl Iterator<Item = IpAddr>,
        is_added: bool,
    ) {
        set(&mut self.members, member, is_added);
        for address in addresses {
            set(&mut self.taken[usize::from(address.is_ipv6())], address, is_added);
        }
        self.journal.add(position, member, self.members.len());
    }

    /// Increments or decrements the member count of a node. Returns whether the node has joined or
    /// left the network.
    pub(super) fn count_on_node(&mut self, position: u64, node: NodeId, is_added: bool) -> bool {
        let nodes_before = self.nodes.len();
        if is_added {
            *self.nodes.entry(node).or_default() += 1;
        } else {
            count_down(&mut self.nodes, node);
        }
        let has_changed = self.nodes.len() != nodes_before;
        if has_changed {
            self.node_journal.add(position, node, self.nodes.len());
        }
        has_changed
    }
}

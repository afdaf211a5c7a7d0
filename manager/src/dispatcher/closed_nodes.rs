//! Tells a node the addresses that its confined containers must not reach, and that its private ports admit.
//!
//! Its peers are not enough, because a node knows only those with which it exchanges traffic.

use std::collections::BTreeSet;
use std::net::IpAddr;

use skep_proto::model::NodeId;
use skep_proto::pb;

use crate::store::{SharedSetting, State};

/// The addresses that one session has sent to its node.
#[derive(Clone, Debug, Default)]
pub(super) struct SentAddresses {
    /// The position in the journal of the networks, and the last message. `None` while the node needs none.
    sent: Option<(u64, pb::NodeAddresses)>,
}

impl SentAddresses {
    /// Returns the addresses if they have changed, and records them as sent. The first confined task of a node
    /// comes with `has_new_tasks`.
    pub(super) fn update(&mut self, state: &State, node: NodeId, has_new_tasks: bool) -> Option<pb::NodeAddresses> {
        if self.sent.is_none() && !state.gets_closed_nodes(node, has_new_tasks) {
            return None;
        }
        let cluster = state.cluster()?;
        let (index, route_ports) = (state.networks(), Vec::from(cluster.edge.ports().map(u32::from)));
        let serves_routes = state.routed_services().next().is_some()
            && state.node(node).is_some_and(|node| cluster.edge.is_public(node));
        if let Some((seen, sent)) = &mut self.sent {
            let keys = index.settings_since(std::mem::replace(seen, index.position()));
            let has_same_nodes = keys.is_some_and(|keys| !keys.iter().any(|key| matches!(key, SharedSetting::Peer(_))));
            if has_same_nodes && sent.route_ports == route_ports && sent.serves_routes == serves_routes {
                return None;
            }
        }
        let message = pb::NodeAddresses { addresses: addresses(state), route_ports, serves_routes };
        let old = self.sent.replace((index.position(), message.clone()));
        old.is_none_or(|(_, old)| old != message).then_some(message)
    }
}

fn addresses(state: &State) -> Vec<String> {
    let mut all = BTreeSet::<IpAddr>::new();
    for node in state.nodes() {
        all.extend(node.status.address.parse::<IpAddr>().ok().into_iter().chain(node.data_path_address()));
        all.extend(node.description.ipv6_addresses.iter().copied().map(IpAddr::V6));
    }
    all.iter().map(|address| address.to_canonical().to_string()).collect()
}

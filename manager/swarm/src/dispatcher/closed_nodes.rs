//! Tells a node the addresses that its confined containers must not reach, and that its private ports admit.
//!
//! Its peers are not enough, because a node knows only those with which it exchanges traffic. An address at which the
//! managers only see a node is closed, but not admitted, because other machines behind the same router share it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::fit::NodeFit;
use skep_proto::model::NodeId;
use skep_proto::pb;

use skep_manager_state::store::{SharedSetting, State};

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
        let message = pb::NodeAddresses { route_ports, serves_routes, ..addresses(state) };
        let old = self.sent.replace((index.position(), message.clone()));
        old.is_none_or(|(_, old)| old != message).then_some(message)
    }
}

fn addresses(state: &State) -> pb::NodeAddresses {
    let (mut all, mut owned) = (BTreeSet::<IpAddr>::new(), BTreeSet::new());
    for node in state.nodes() {
        let observed = node.observed_address();
        let main = node.status.address.parse::<IpAddr>().ok().into_iter().chain(node.data_path_address());
        let ipv6 = node.description.ipv6_addresses.iter().copied().map(IpAddr::V6);
        for address in main.chain(ipv6).map(|address| address.to_canonical()) {
            all.insert(address);
            if Some(address) != observed {
                owned.insert(address);
            }
        }
    }
    pb::NodeAddresses {
        addresses: all.iter().map(ToString::to_string).collect(),
        observed: all.difference(&owned).map(ToString::to_string).collect(),
        ..pb::NodeAddresses::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{World, node_id};

    const ROUTER: &str = "203.0.113.9";

    fn describe(world: &mut World, number: u32, seen: &str, own: Option<&[&str]>) {
        let own = own.map(|all| Vec::from_iter(all.iter().map(|text| text.parse::<IpAddr>().unwrap())));
        world.edit_node(number, |node| {
            node.status.address = seen.to_owned();
            node.description.public_addresses.clone_from(&own);
        });
    }

    #[test]
    fn private_ports_admit_only_addresses_that_a_node_has_or_advertises() {
        let cases: [(&str, Option<&[&str]>, bool); 8] = [
            (ROUTER, Some(&[]), false),
            (ROUTER, Some(&["203.0.113.10"]), false),
            ("::ffff:203.0.113.9", Some(&[]), false),
            ("2001:db8::9", Some(&["2001:db8::10"]), false),
            (ROUTER, Some(&[ROUTER]), true),
            ("::ffff:203.0.113.9", Some(&[ROUTER]), true),
            ("10.0.0.9", Some(&[]), true),
            // An upgrade cuts no connection of a node that cannot tell yet.
            (ROUTER, None, true),
        ];
        for (seen, own, is_admitted) in cases {
            let mut world = World::with_networks(2);
            describe(&mut world, 2, seen, own);
            let (sent, address) = (addresses(&world.state), seen.trim_start_matches("::ffff:").to_owned());
            assert!(sent.addresses.contains(&address), "confined containers must not reach {seen}");
            assert_eq!(sent.observed, if is_admitted { Vec::new() } else { vec![address] }, "{seen} {own:?}");
        }
    }

    #[test]
    fn nodes_learn_when_an_address_gains_or_loses_its_owner() {
        let (mut world, mut sent) = (World::with_networks(3), SentAddresses::default());
        let mut observed_after = |number, own| {
            describe(&mut world, number, ROUTER, own);
            sent.update(&world.state, node_id(1), false).unwrap().observed
        };
        assert!(observed_after(2, None).is_empty());
        assert_eq!(observed_after(2, Some(&[][..])), [ROUTER]);
        assert!(observed_after(3, Some(&[ROUTER][..])).is_empty(), "the router is a node itself");
    }
}

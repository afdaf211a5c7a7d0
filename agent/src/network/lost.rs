//! Decides when the connections to a task on a lost node must end.
//!
//! A dead machine sends no reset, so a pool would wait on such a connection for minutes. But the task may
//! still run, so its connections stay until its service has a ready task on a node that is up.

use std::collections::BTreeMap;
use std::net::IpAddr;

use skep_proto::model::{ObjectId, ServiceId};

use super::view::{NetworkView, addresses};

/// The addresses of the tasks on nodes that are down.
#[derive(Debug, Default)]
pub(super) struct LostTasks(BTreeMap<(ObjectId, ServiceId), BTreeMap<IpAddr, Connections>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Connections {
    /// They lead to the task on the peer with this number.
    Open(u32),
    Ended,
}

impl LostTasks {
    /// Follows the changes of a view that are not applied yet. Returns the addresses whose connections must end.
    pub(super) fn follow(&mut self, view: &NetworkView) -> Vec<IpAddr> {
        self.0.retain(|(network, _), _| view.networks.contains_key(network));
        let is_down = |peer: u32| view.peers.get(&peer).is_some_and(|it| it.down);
        let has_changed_peers = !view.changed.peers.is_empty();
        let all = view.networks.iter().filter(|_| has_changed_peers);
        let all = all.flat_map(|(id, network)| network.endpoints.keys().map(|service| (*id, *service)));
        let mut due = Vec::new();
        for (network, service) in all.chain(view.changed.services.iter().copied()) {
            let tasks = || view.tasks(network, service);
            let mut lost = self.0.remove(&(network, service)).unwrap_or_default();
            // The removal of a node takes its tasks out of the view, often before they have a replacement.
            lost.retain(|address, state| {
                match tasks().find(|it| addresses(&it.addresses).any(|own| own == *address)) {
                    Some(task) if view.is_up(task.peer) => {
                        // A task that has stopped itself frees its address, which its replacement may get.
                        due.extend(matches!(state, Connections::Open(peer) if *peer != task.peer).then_some(*address));
                        false
                    }
                    Some(_) => true,
                    None => *state != Connections::Ended && view.service(network, service).is_some(),
                }
            });
            for task in tasks().filter(|task| is_down(task.peer)) {
                for address in addresses(&task.addresses) {
                    lost.entry(address).or_insert(Connections::Open(task.peer));
                }
            }
            let is_replaced = !lost.is_empty() && tasks().any(|task| task.ready && view.is_up(task.peer));
            for (address, state) in lost.iter_mut().filter(|(_, state)| is_replaced && **state != Connections::Ended) {
                *state = Connections::Ended;
                // Another task may have got the address of a task that has left the view.
                if !view.is_address_up(network, *address) {
                    due.push(*address);
                }
            }
            if !lost.is_empty() {
                self.0.insert((network, service), lost);
            }
        }
        due
    }
}

impl NetworkView {
    /// Returns whether an address belongs to a task on a node that is up.
    fn is_address_up(&self, network: ObjectId, address: IpAddr) -> bool {
        let services = self.networks.get(&network).into_iter().flat_map(|it| it.endpoints.values());
        let mut tasks = services.flat_map(BTreeMap::values);
        tasks.any(|task| self.is_up(task.peer) && addresses(&task.addresses).any(|own| own == address))
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::model::TaskId;
    use skep_proto::pb::network_change::Change;
    use skep_proto::pb::{self, object_spec::Content};

    use super::*;

    const NETWORK: ObjectId = ObjectId::new(1);
    const SERVICE: ServiceId = ServiceId::new(2);

    fn peer(number: u32, down: bool) -> Change {
        Change::Peer(pb::NetworkPeer { number, address: format!("192.0.2.{number}"), down, ..Default::default() })
    }

    /// Returns the task of the peer with this number.
    fn task(peer: u32, ready: bool, exists: bool) -> Change {
        Change::Endpoint(pb::NetworkEndpoint {
            network_id: NETWORK.to_bytes(),
            service_id: SERVICE.to_bytes(),
            task_id: TaskId::new(peer.into()).to_bytes(),
            addresses: Vec::from_iter(exists.then(|| format!("10.0.0.{peer}"))),
            peer,
            ready,
            ..Default::default()
        })
    }

    /// Begins with a ready task on peer 1. Returns the letters of the story after which its connections end.
    fn ends(story: &str) -> String {
        let subnets = vec![pb::Subnet { cidr: "10.0.0.0/24".into(), ..Default::default() }];
        let content = Some(Content::Network(pb::NetworkContent { subnets, ..Default::default() }));
        let network = Change::Network(pb::Object {
            meta: Some(pb::Meta { id: NETWORK.to_bytes(), ..Default::default() }),
            spec: Some(pb::ObjectSpec { name: "back".into(), content, ..Default::default() }),
            ..Default::default()
        });
        let service = Change::Service(pb::NetworkService {
            network_id: NETWORK.to_bytes(),
            service_id: SERVICE.to_bytes(),
            name: "db".into(),
            ..Default::default()
        });
        let mut view = NetworkView::default();
        let mut lost = LostTasks::default();
        let mut step = |changes: Vec<Change>| {
            let changes = changes.into_iter().map(|it| pb::NetworkChange { change: Some(it) }).collect();
            view.receive(pb::NetworkUpdate { changes, ..Default::default() });
            let due = lost.follow(&view);
            view.take_changed();
            due == [IpAddr::from([10, 0, 0, 1])]
        };
        step(vec![peer(1, false), peer(2, false), network, service, task(1, true, true)]);
        let change = |letter| match letter {
            'd' => peer(1, true),
            'u' => peer(1, false),
            'g' => task(1, false, false),
            's' => task(2, false, true),
            'a' => match task(2, false, true) {
                Change::Endpoint(it) => {
                    Change::Endpoint(pb::NetworkEndpoint { addresses: vec!["10.0.0.1".into()], ..it })
                }
                other => other,
            },
            _ => task(2, true, true),
        };
        story.chars().filter(|letter| step(vec![change(*letter)])).collect()
    }

    #[test]
    fn connections_to_a_lost_task_end_once_when_another_task_is_ready() {
        // The node goes down or comes up, its task is gone, and another task starts or is ready.
        assert_eq!(ends("dgaa"), "a", "the replacement has the same address");
        for (story, expected) in [("dsrrd", "r"), ("rd", "d"), ("dsur", ""), ("dgsr", "r"), ("rg", ""), ("rdud", "dd")]
        {
            assert_eq!(ends(story), expected, "{story}");
        }
    }
}

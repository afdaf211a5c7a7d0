//! Converts changes in the network view into settings for the runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use skep_network::NetworkSpec;
use skep_network::dns::NameRecord;
use skep_network::mesh::{Balancer, HostPort, IngressNetwork, IngressPort, LocalPeer, Overlay, OverlayEndpoint, Peer};
use skep_proto::model::route::PEER_PORT;
use skep_proto::model::{ObjectId, Protocol, ServiceId, TaskId};
use skep_proto::pb;

use super::routes::{LocalTask, host_ports};
use super::view::NetworkView;

/// The running tasks of this node, by service.
pub(super) type LocalTasks = BTreeMap<ServiceId, BTreeMap<TaskId, LocalTask>>;

/// One setting of the runtime. A setting replaces an earlier setting with the same key.
#[derive(Debug)]
pub(super) enum TrafficSetting {
    Local(LocalPeer),
    IngressVni(u32),
    /// The port on which the edges of other nodes call this node.
    PeerPort(Option<u16>),
    /// A peer with its IPv6 addresses.
    Peer(u16, Option<Peer>, Vec<Ipv6Addr>),
    Network(Box<NetworkSpec>, Overlay),
    NetworkLeft(String),
    Service {
        network: String,
        owner: String,
        endpoints: Vec<OverlayEndpoint>,
        balancers: Vec<Balancer>,
        starting: Vec<Balancer>,
    },
    /// The records of one owner on a network, or in a scope of a network.
    Names {
        zone: String,
        owner: String,
        records: Vec<NameRecord>,
    },
    /// The ports of the ingress that admit only the nodes and private networks.
    PrivatePorts(BTreeSet<(Protocol, u16)>),
    Port((Protocol, u16), Option<IngressPort>),
    HostPort((Protocol, u16), Option<HostPort>),
}

/// Records which settings were given to the runtime, so that they can be removed later.
#[derive(Debug, Default)]
pub(super) struct GivenSettings {
    data_path: Option<pb::DataPath>,
    peer_port: Option<u16>,
    /// The networks, each with whether it is encrypted.
    networks: BTreeMap<ObjectId, bool>,
    private_ports: Option<BTreeSet<(Protocol, u16)>>,
    /// The networks that the runtime failed to create and that must be retried.
    pub(super) failed: BTreeSet<ObjectId>,
    /// The zones in which each service has records.
    zones: BTreeMap<(ObjectId, ServiceId), Vec<String>>,
    ports: BTreeMap<ServiceId, Vec<(Protocol, u16)>>,
    host_ports: BTreeMap<(Protocol, u16), HostPort>,
}

impl GivenSettings {
    /// Converts all pending view changes into runtime settings. Also records these settings, so
    /// that they can be removed later.
    pub(super) fn catch_up(&mut self, view: &mut NetworkView, local: &LocalTasks) -> Vec<TrafficSetting> {
        let (mut changed, view) = (view.take_changed(), &*view);
        let mut settings = Vec::new();
        if view.data_path != self.data_path {
            settings.extend(view.data_path.as_ref().and_then(local_peer).map(TrafficSetting::Local));
            let vni = view.data_path.as_ref().map(|own| own.ingress_vni).filter(|vni| *vni != 0);
            settings.extend(vni.map(TrafficSetting::IngressVni));
            self.data_path.clone_from(&view.data_path);
            changed.networks.extend(self.networks.keys());
        }
        let peer_port = (!view.http_ports.is_empty()).then_some(PEER_PORT);
        if std::mem::replace(&mut self.peer_port, peer_port) != peer_port {
            settings.push(TrafficSetting::PeerPort(peer_port));
        }
        let peers =
            changed.peers.iter().filter_map(|number| Some((u16::try_from(*number).ok()?, view.peers.get(number))));
        settings.extend(
            peers.map(|(number, known)| TrafficSetting::Peer(number, known.and_then(peer), ipv6_addresses(known))),
        );
        let networks = &changed.networks | &self.failed;
        settings.extend(networks.into_iter().filter_map(|id| self.network(view, id)));
        let services = changed.services.iter().copied().filter(|(network, _)| view.networks.contains_key(network));
        settings.extend(services.map(|(network, service)| TrafficSetting::Service {
            network: network.to_string(),
            owner: service.to_string(),
            endpoints: view.endpoints(network, service),
            balancers: view.balancers(network, service),
            starting: view.starting_backends(network, service),
        }));
        for &(network, service) in &changed.services {
            settings.extend(self.names((network, service), view.zones(network, service)));
        }
        if self.private_ports.is_none() || !changed.ports.is_empty() {
            let private = view.ports.values().flatten().filter(|port| port.is_private);
            let private: BTreeSet<_> = private.map(|port| (port.protocol, port.published)).collect();
            if self.private_ports.replace(private.clone()).as_ref() != Some(&private) {
                settings.push(TrafficSetting::PrivatePorts(private));
            }
        }
        settings.extend(self.ports(view, local, &changed.ports));
        if changed.has_host_ports {
            settings.extend(self.changed_host_ports(local));
        }
        settings
    }

    /// Returns the settings that replace the records of a service with `zones`.
    fn names(&mut self, key: (ObjectId, ServiceId), mut zones: Vec<(String, Vec<NameRecord>)>) -> Vec<TrafficSetting> {
        zones.retain(|(_, records)| !records.is_empty());
        let new: Vec<String> = zones.iter().map(|(zone, _)| zone.clone()).collect();
        let old = self.zones.remove(&key).unwrap_or_default();
        zones.extend(old.into_iter().filter(|zone| !new.contains(zone)).map(|zone| (zone, Vec::new())));
        if !new.is_empty() {
            self.zones.insert(key, new);
        }
        let setting = |(zone, records)| TrafficSetting::Names { zone, owner: key.1.to_string(), records };
        zones.into_iter().map(setting).collect()
    }

    /// Returns the settings that remove all names and networks.
    pub(super) fn into_removals(mut self) -> Vec<TrafficSetting> {
        let keys: Vec<_> = self.zones.keys().copied().collect();
        let mut settings: Vec<_> = keys.into_iter().flat_map(|key| self.names(key, Vec::new())).collect();
        settings.extend(self.networks.keys().map(|id| TrafficSetting::NetworkLeft(id.to_string())));
        settings.push(TrafficSetting::PrivatePorts(BTreeSet::new()));
        settings
    }

    /// Returns a setting for each `mode=host` port whose IPv6 backends have changed.
    fn changed_host_ports(&mut self, local: &LocalTasks) -> Vec<TrafficSetting> {
        let old = std::mem::replace(&mut self.host_ports, host_ports(local.values().flat_map(BTreeMap::values)));
        let new = &self.host_ports;
        let keys: BTreeSet<(Protocol, u16)> = old.keys().chain(new.keys()).copied().collect();
        let changed = keys.into_iter().filter(|key| old.get(key) != new.get(key));
        changed.map(|key| TrafficSetting::HostPort(key, new.get(&key).cloned())).collect()
    }

    /// Returns the runtime setting that adds or removes a network, or retries a failed creation.
    /// Returns `None` if there is nothing to do. Only the encryption of an existing network can change.
    fn network(&mut self, view: &NetworkView, id: ObjectId) -> Option<TrafficSetting> {
        let has_failed = self.failed.remove(&id);
        let Some((content, spec)) = view.content(id).zip(view.network_spec(id)) else {
            return self.networks.remove(&id).map(|_| TrafficSetting::NetworkLeft(id.to_string()));
        };
        let is_encrypted = view.is_encrypted(id);
        let overlay = Overlay { vni: content.vni, bridge: spec.bridge(), is_encrypted, mtu: spec.mtu };
        let is_new = self.networks.insert(id, is_encrypted) != Some(is_encrypted);
        (is_new || has_failed).then(|| TrafficSetting::Network(Box::new(spec), overlay))
    }

    /// Returns a setting for each current or former published port of `services`. The services are
    /// handled together, because a port may have moved from one service to another.
    fn ports(&mut self, view: &NetworkView, local: &LocalTasks, services: &BTreeSet<ServiceId>) -> Vec<TrafficSetting> {
        let old = services.iter().filter_map(|id| self.ports.remove(id)).flatten();
        let mut ports: BTreeMap<_, _> = old.map(|key| (key, None)).collect();
        for (&id, own) in services.iter().filter_map(|id| view.ports.get_key_value(id)) {
            let tasks: Vec<&LocalTask> = local.get(&id).into_iter().flat_map(BTreeMap::values).collect();
            for port in own {
                ports.insert((port.protocol, port.published), Some(view.ingress_port(id, port, &tasks)));
                self.ports.entry(id).or_default().push((port.protocol, port.published));
            }
        }
        ports.into_iter().map(|(key, port)| TrafficSetting::Port(key, port)).collect()
    }
}

pub(super) fn local_peer(own: &pb::DataPath) -> Option<LocalPeer> {
    let (number, port) = (own.number.try_into().ok()?, own.port.try_into().ok()?);
    let mut ingress = IngressNetwork { mtu: Some(own.ingress_mtu).filter(|mtu| *mtu != 0), ..IngressNetwork::RESERVED };
    ingress.is_encrypted = own.ingress_encrypted || own.tunnel_use() == pb::TunnelUse::All;
    if !own.ingress_subnet.is_empty() {
        (ingress.subnet, ingress.gateway) = (own.ingress_subnet.parse().ok()?, own.ingress_gateway.parse().ok()?);
    }
    Some(LocalPeer {
        number,
        address: own.address.parse().ok()?,
        port,
        ingress,
        tests_tunnel: own.tunnel_use() == pb::TunnelUse::Tested,
    })
}

fn peer(peer: &pb::NetworkPeer) -> Option<Peer> {
    Some(Peer {
        address: peer.address.parse().ok()?,
        public_key: peer.public_key.as_slice().try_into().ok(),
        is_key_only: peer.key_only,
    })
}

fn ipv6_addresses(peer: Option<&pb::NetworkPeer>) -> Vec<Ipv6Addr> {
    peer.iter().flat_map(|peer| &peer.ipv6_addresses).filter_map(|text| text.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use skep_proto::pb::network_change::Change;
    use skep_proto::pb::object_spec::Content;

    use super::*;

    const NETWORK: ObjectId = ObjectId::new(1);

    fn receive(view: &mut NetworkView, change: Change) {
        let changes = vec![pb::NetworkChange { change: Some(change) }];
        view.receive(pb::NetworkUpdate { changes, ..Default::default() });
    }

    #[test]
    fn records_of_all_scopes_are_removed_with_their_network() {
        let (mut view, mut given) = (crate::network::routes::tests::view(), GivenSettings::default());
        let mut zones = |view: &mut NetworkView| -> Vec<(String, bool)> {
            let names = |setting| match setting {
                TrafficSetting::Names { zone, records, .. } => Some((zone, records.is_empty())),
                _ => None,
            };
            given.catch_up(view, &LocalTasks::new()).into_iter().filter_map(names).collect()
        };
        let Ok([(full, false), (network, false), (own, false)]) = <[_; 3]>::try_from(zones(&mut view)) else {
            panic!("three zones")
        };
        receive(&mut view, Change::NetworkLeft(NETWORK.to_bytes()));
        assert_eq!(zones(&mut view), [(full, true), (network, true), (own, true)]);
    }

    #[test]
    fn network_is_created_again_after_a_failed_attempt() {
        let subnets = vec![pb::Subnet { cidr: "10.0.0.0/24".into(), ..Default::default() }];
        let content = Some(Content::Network(pb::NetworkContent { subnets, ..Default::default() }));
        let network = pb::Object {
            meta: Some(pb::Meta { id: NETWORK.to_bytes(), ..Default::default() }),
            spec: Some(pb::ObjectSpec { name: "back".into(), content, ..Default::default() }),
            ..Default::default()
        };
        let (mut view, mut given, local) = (NetworkView::default(), GivenSettings::default(), LocalTasks::new());
        given.catch_up(&mut view, &local);
        receive(&mut view, Change::Network(network));
        assert_matches!(given.catch_up(&mut view, &local)[..], [TrafficSetting::Network(..)]);
        given.failed.insert(NETWORK);
        assert_matches!(given.catch_up(&mut view, &local)[..], [TrafficSetting::Network(..)]);
        assert!(given.catch_up(&mut view, &local).is_empty());
        given.failed.insert(NETWORK);
        receive(&mut view, Change::NetworkLeft(NETWORK.to_bytes()));
        assert_matches!(given.catch_up(&mut view, &local)[..], [TrafficSetting::NetworkLeft(_)]);
        assert!(given.failed.is_empty());
    }
}

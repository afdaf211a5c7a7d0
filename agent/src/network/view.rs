//! This node's view of the networks and ingress ports of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::OnceLock;

use skep_proto::model::digest::{PartDigests, part_digests, part_of};
use skep_proto::model::{Object, ObjectId, PortConfig, ServiceId, TaskId};
use skep_proto::pb;
use skep_proto::pb::network_change::Change;

/// The part of a view that concerns no single node. All other parts build on it.
const COMMON_PART: u32 = 0;

/// The networks and ingress ports, as the managers have described them.
#[derive(Debug, Default)]
pub struct NetworkView {
    pub(super) data_path: Option<pb::DataPath>,
    pub(super) peers: BTreeMap<u32, pb::NetworkPeer>,
    pub(super) networks: BTreeMap<ObjectId, KnownNetwork>,
    pub(super) ports: BTreeMap<ServiceId, Vec<PortConfig>>,
    /// The services that have routes, each with the ports to which they lead.
    pub(super) http_ports: BTreeMap<ServiceId, Vec<u32>>,
    /// The number of ready tasks by service and peer.
    pub(super) targets: BTreeMap<ServiceId, BTreeMap<u32, u32>>,
    /// The buffered pages of an update whose last page has not arrived yet.
    pub(super) unfinished: pb::NetworkUpdate,
    pub(super) changed: ChangedParts,
    /// Each attempt to reach a new leader needs these.
    digests: OnceLock<PartDigests>,
}

/// An overlay network on which this node has a task.
#[derive(Debug)]
pub(super) struct KnownNetwork {
    pub(super) object: Object,
    pub(super) services: BTreeMap<ServiceId, pb::NetworkService>,
    /// For each service, the tasks that have not ended.
    pub(super) endpoints: BTreeMap<ServiceId, BTreeMap<TaskId, pb::NetworkEndpoint>>,
    owners: BTreeMap<TaskId, ServiceId>,
}

/// The parts of a view that have not been applied to the runtime yet.
#[derive(Debug, Default)]
pub(super) struct ChangedParts {
    pub(super) peers: BTreeSet<u32>,
    pub(super) networks: BTreeSet<ObjectId>,
    pub(super) services: BTreeSet<(ObjectId, ServiceId)>,
    pub(super) ports: BTreeSet<ServiceId>,
    /// Whether a local task with `mode=host` ports has changed.
    pub(super) has_host_ports: bool,
}

/// Parses IP addresses, and skips strings that are not addresses.
pub(super) fn addresses(texts: &[String]) -> impl Iterator<Item = IpAddr> {
    texts.iter().filter_map(|text| text.parse().ok())
}

impl NetworkView {
    /// Accepts one page of an update. The view changes only with the last page, and the function
    /// then returns `true`. Skips changes that this version of Skep cannot read.
    pub fn receive(&mut self, page: pb::NetworkUpdate) -> bool {
        if page.complete {
            self.unfinished = pb::NetworkUpdate { complete: true, kept_parts: page.kept_parts, ..Default::default() };
        }
        self.unfinished.changes.extend(page.changes);
        if page.more {
            return false;
        }
        let mut update = std::mem::take(&mut self.unfinished);
        let kept = BTreeSet::from_iter(update.kept_parts);
        self.digests.take();
        if kept.contains(&COMMON_PART) {
            self.forget_nodes_outside(&kept);
        } else if update.complete {
            update.changes.extend(self.to_update().changes.into_iter().filter(|it| kept.contains(&part_of(it))));
            if !kept.is_empty() {
                update.changes.sort_by_cached_key(part_of);
            }
            self.forget_peers();
            self.networks.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.forget_network(id));
        }
        for change in update.changes.into_iter().filter_map(|change| change.change) {
            self.apply(change);
        }
        true
    }

    /// Serializes this view as an update. [`NetworkView::receive`] can restore the view from it.
    #[must_use]
    pub fn to_update(&self) -> pb::NetworkUpdate {
        let mut changes: Vec<Change> = self.data_path.iter().cloned().map(Change::DataPath).collect();
        changes.extend(self.peers.values().cloned().map(Change::Peer));
        for id in self.ports.keys().chain(self.http_ports.keys()).collect::<BTreeSet<_>>() {
            let ports = self.ports.get(id).into_iter().flatten().map(Into::into).collect();
            let http_ports = self.http_ports.get(id).cloned().unwrap_or_default();
            changes.push(Change::Ingress(pb::IngressService { service_id: id.to_bytes(), ports, http_ports }));
            let target = |(&peer, &tasks)| Change::Target(pb::IngressTarget { service_id: id.to_bytes(), peer, tasks });
            changes.extend(self.targets.get(id).into_iter().flatten().map(target));
        }
        for network in self.networks.values() {
            changes.push(Change::Network((&network.object).into()));
            changes.extend(network.services.values().cloned().map(Change::Service));
            changes.extend(network.endpoints.values().flat_map(BTreeMap::values).cloned().map(Change::Endpoint));
        }
        let changes = changes.into_iter().map(|change| pb::NetworkChange { change: Some(change) }).collect();
        pb::NetworkUpdate { complete: true, changes, ..Default::default() }
    }

    /// Returns the digests by which the next leader recognizes the parts that it need not send.
    #[must_use]
    pub fn digests(&self) -> PartDigests {
        self.digests.get_or_init(|| part_digests(&self.to_update().changes)).clone()
    }

    /// Returns whether this node knows a DNS name or an ingress port of a service.
    #[must_use]
    pub(crate) fn leads_to(&self, service: ServiceId) -> bool {
        self.ports.contains_key(&service) || self.networks.values().any(|it| it.services.contains_key(&service))
    }

    /// Returns this node's standalone containers that are known to the managers, as pairs of
    /// container id and network.
    pub(super) fn own_containers(&self) -> Vec<(String, ObjectId)> {
        let own = self.data_path.as_ref().map(|own| own.number);
        let endpoints = self.networks.iter().flat_map(|(&id, network)| {
            // A standalone container is stored like a service with only one task.
            network.endpoints.values().filter_map(|tasks| tasks.values().next()).map(move |endpoint| (endpoint, id))
        });
        let containers = endpoints.filter(|(it, _)| Some(it.peer) == own && !it.container_id.is_empty());
        containers.map(|(endpoint, id)| (endpoint.container_id.clone(), id)).collect()
    }

    /// Returns the key of the endpoint that has the same task id and addresses as `like`.
    pub(super) fn find_endpoint(&self, network: ObjectId, like: &pb::NetworkEndpoint) -> Option<(ServiceId, TaskId)> {
        let (network, task) = (self.networks.get(&network)?, TaskId::from_bytes(&like.task_id).ok()?);
        let service = *network.owners.get(&task)?;
        (network.endpoints.get(&service)?.get(&task)?.addresses == like.addresses).then_some((service, task))
    }

    /// Returns whether the tasks of a peer may get new connections.
    pub(super) fn is_up(&self, peer: u32) -> bool {
        self.peers.get(&peer).is_some_and(|peer| !peer.down)
    }

    fn apply(&mut self, change: Change) -> Option<()> {
        match change {
            Change::DataPath(data_path) => self.data_path = Some(data_path),
            Change::AllPeers(_) => self.forget_peers(),
            Change::Peer(peer) => self.set_peer(peer),
            Change::Network(object) => self.begin_network(object.try_into().ok()?),
            Change::NetworkLeft(id) => self.forget_network(ObjectId::from_bytes(&id).ok()?),
            Change::Endpoint(endpoint) => self.set_endpoint(endpoint)?,
            Change::Service(service) => self.set_service(service)?,
            Change::Ingress(service) => self.set_ports(service)?,
            Change::Target(target) => self.set_target(&target)?,
        }
        Some(())
    }

    /// Forgets the peers in all other parts, with their tasks. The kept parts need no work in the kernel.
    fn forget_nodes_outside(&mut self, kept: &BTreeSet<u32>) {
        let removal = |number| Change::Peer(pb::NetworkPeer { number, ..Default::default() });
        let is_stale = |number: &u32| !kept.contains(&part_of(&pb::NetworkChange { change: Some(removal(*number)) }));
        let mut removals: Vec<Change> = self.peers.keys().copied().filter(is_stale).map(removal).collect();
        for (id, peers) in &self.targets {
            let target = |peer| Change::Target(pb::IngressTarget { service_id: id.to_bytes(), peer, tasks: 0 });
            removals.extend(peers.keys().copied().filter(is_stale).map(target));
        }
        let services = self.networks.values().flat_map(|network| network.endpoints.values());
        for endpoint in services.flat_map(BTreeMap::values).filter(|endpoint| is_stale(&endpoint.peer)) {
            removals.push(Change::Endpoint(pb::NetworkEndpoint { addresses: Vec::new(), ..endpoint.clone() }));
        }
        for change in removals {
            self.apply(change);
        }
    }

    fn forget_peers(&mut self) {
        self.changed.peers.extend(std::mem::take(&mut self.peers).into_keys());
        self.changed.ports.extend(std::mem::take(&mut self.ports).into_keys());
        self.targets.clear();
        self.http_ports.clear();
    }

    fn set_peer(&mut self, peer: pb::NetworkPeer) {
        let number = peer.number;
        if peer.address.is_empty() {
            self.peers.remove(&number);
        } else {
            self.peers.insert(number, peer);
        }
        self.changed.peers.insert(number);
    }

    /// Returns the parts of the view that have changed since the last call. If a peer has changed,
    /// all services with a task on that peer also count as changed.
    pub(super) fn take_changed(&mut self) -> ChangedParts {
        let mut changed = std::mem::take(&mut self.changed);
        if changed.peers.is_empty() {
            return changed;
        }
        for (&id, network) in &self.networks {
            let affected =
                network.endpoints.iter().filter(|(_, tasks)| tasks.values().any(|it| changed.peers.contains(&it.peer)));
            changed.services.extend(affected.map(|(&service, _)| (id, service)));
        }
        let affected = self.targets.iter().filter(|(_, peers)| peers.keys().any(|it| changed.peers.contains(it)));
        changed.ports.extend(affected.map(|(service, _)| service));
        changed
    }

    fn begin_network(&mut self, object: Object) {
        let id = object.id;
        self.forget_network(id);
        let (services, endpoints, owners) = Default::default();
        self.networks.insert(id, KnownNetwork { object, services, endpoints, owners });
    }

    fn forget_network(&mut self, id: ObjectId) {
        self.changed.networks.insert(id);
        if let Some(network) = self.networks.remove(&id) {
            let services = network.services.keys().chain(network.endpoints.keys());
            self.changed.services.extend(services.map(|&service| (id, service)));
        }
    }

    fn set_endpoint(&mut self, endpoint: pb::NetworkEndpoint) -> Option<()> {
        let (id, task) =
            (ObjectId::from_bytes(&endpoint.network_id).ok()?, TaskId::from_bytes(&endpoint.task_id).ok()?);
        let network = self.networks.get_mut(&id)?;
        let service = if endpoint.addresses.is_empty() {
            let service = network.owners.remove(&task)?;
            let tasks = network.endpoints.get_mut(&service)?;
            tasks.remove(&task);
            if tasks.is_empty() {
                network.endpoints.remove(&service);
            }
            service
        } else {
            let service = ServiceId::from_bytes(&endpoint.service_id).ok()?;
            network.owners.insert(task, service);
            network.endpoints.entry(service).or_default().insert(task, endpoint);
            service
        };
        self.changed.services.insert((id, service));
        Some(())
    }

    fn set_service(&mut self, service: pb::NetworkService) -> Option<()> {
        let key = (ObjectId::from_bytes(&service.network_id).ok()?, ServiceId::from_bytes(&service.service_id).ok()?);
        let services = &mut self.networks.get_mut(&key.0)?.services;
        if service.name.is_empty() {
            services.remove(&key.1);
        } else {
            services.insert(key.1, service);
        }
        self.changed.services.insert(key);
        Some(())
    }

    fn set_ports(&mut self, service: pb::IngressService) -> Option<()> {
        let id = ServiceId::from_bytes(&service.service_id).ok()?;
        if service.http_ports.is_empty() {
            self.http_ports.remove(&id);
        } else {
            self.http_ports.insert(id, service.http_ports);
        }
        let ports: Vec<PortConfig> = service.ports.into_iter().filter_map(|port| port.try_into().ok()).collect();
        if ports.is_empty() {
            self.ports.remove(&id);
            self.targets.remove(&id);
        } else {
            self.ports.insert(id, ports);
        }
        self.changed.ports.insert(id);
        Some(())
    }

    fn set_target(&mut self, target: &pb::IngressTarget) -> Option<()> {
        let id = ServiceId::from_bytes(&target.service_id).ok().filter(|id| self.ports.contains_key(id))?;
        let peers = self.targets.entry(id).or_default();
        if target.tasks == 0 {
            peers.remove(&target.peer);
        } else {
            peers.insert(target.peer, target.tasks);
        }
        self.changed.ports.insert(id);
        Some(())
    }
}

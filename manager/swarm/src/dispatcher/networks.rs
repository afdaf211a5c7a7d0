//! Sends the network configuration to the nodes. Each node gets the part that it needs to forward
//! traffic.
//!
//! A node gets the configuration of an overlay network only if the node has a live task or an
//! attached container on that network. The node also gets the addresses of the other nodes (peers)
//! that it needs, see `peers.rs`.
//!
//! The store's change journals record which keys have changed, but not their values. The session
//! looks up the current values and sends them.

use std::collections::BTreeSet;

use crate::data::KeptHostnames;
use prost::Message;
use skep_proto::model::digest::{PartDigests, part_digests, part_of};
use skep_proto::model::stack::stack_of;
use skep_proto::model::template::{Piece, Placeholder, pieces};
use skep_proto::model::{
    DesiredState, NetworkAddress, NetworkContent, NodeId, ObjectId, ObjectKind, Service, ServiceId, Slot, Task, TaskId,
};
use skep_proto::pb;
use skep_proto::pb::network_change::Change;

use super::closed_nodes::SentAddresses;
use super::peers::{NodeOverlays, SentPeers};
use skep_manager_state::store::{NetworkMember, State, is_ready};

/// Maximum size of one update message (a page), in bytes. Once a page reaches this size, further
/// changes go into the next page.
const PAGE_BYTES: usize = 256 << 10;

/// The network information that one session has sent to its node.
#[derive(Clone, Debug, Default)]
pub struct SentNetworks {
    /// The journal position up to which the changes were sent to the node. `None` before the first
    /// update.
    position: Option<u64>,
    networks: BTreeSet<ObjectId>,
    pub(super) peers: SentPeers,
    addresses: SentAddresses,
    data_path: Option<pb::DataPath>,
    /// The view that the node has from an earlier session. Only the first update uses it.
    pub(super) earlier: PartDigests,
}

impl SentNetworks {
    /// Adds the node's network changes to the assignment messages (`pages`), and records the
    /// changes as sent. Network changes come before task changes, because the agent needs a task's
    /// networks to prepare the task. Network changes are a field of the assignment message, not a
    /// separate message type. The reason is compatibility: older agents ignore unknown fields, but
    /// not unknown message types.
    pub fn add_to(&mut self, mut pages: Vec<pb::Assignments>, node: NodeId, state: &State) -> Vec<pb::Assignments> {
        let mut updates = self.update(node, state);
        if let Some(nodes) = self.addresses.update(state, node, !pages.is_empty()) {
            let last = updates.pop().unwrap_or_default();
            updates.push(pb::NetworkUpdate { nodes: Some(Box::new(nodes)), ..last });
        }
        let Some(last) = updates.pop() else { return pages };
        if pages.is_empty() {
            pages.push(pb::Assignments::default());
        }
        pages[0].networks = Some(last);
        let complete = pages[0].complete;
        let page = |update| pb::Assignments { complete, networks: Some(update), ..pb::Assignments::default() };
        updates.into_iter().map(page).chain(pages).collect()
    }

    /// Returns the pages of the next update. The first update of a session has at least one page.
    fn update(&mut self, node: NodeId, state: &State) -> Vec<pb::NetworkUpdate> {
        let index = state.networks();
        let seen = self.position.replace(index.position());
        if seen == self.position {
            return Vec::new();
        }
        let networks: BTreeSet<ObjectId> = index.networks_on(node).collect();
        let peers = self.peers.update(state, node, NodeOverlays { before: &self.networks, now: &networks }, seen);
        let mut changes = Vec::new();
        let data_path = data_path(state, node).filter(|_| self.peers.is_connected());
        if data_path.is_some() && data_path != self.data_path {
            changes.extend(data_path.clone().map(Change::DataPath));
            self.data_path = data_path;
        }
        changes.extend(peers);
        changes.extend(self.networks.difference(&networks).map(|id| Change::NetworkLeft(id.to_bytes())));
        for &id in &networks {
            add_network(state, id, seen.filter(|_| self.networks.contains(&id)), &mut changes);
        }
        self.networks = networks;
        let mut changes = changes.into_iter().map(|change| pb::NetworkChange { change: Some(change) }).collect();
        let kept_parts = omit_parts(&mut changes, &std::mem::take(&mut self.earlier));
        let mut pages = paged(changes, seen.is_none());
        if let Some(first) = pages.first_mut() {
            first.kept_parts = kept_parts;
        }
        pages
    }
}

/// Removes from a whole view the parts that the node has. Returns these parts.
fn omit_parts(view: &mut Vec<pb::NetworkChange>, known: &PartDigests) -> Vec<u32> {
    if known.is_empty() {
        return Vec::new();
    }
    let mut kept = part_digests(view);
    kept.retain(|part, digest| known.get(part) == Some(digest));
    view.retain(|change| !kept.contains_key(&part_of(change)));
    view.shrink_to_fit();
    kept.into_keys().collect()
}

/// Adds the changes to one network since the journal position `seen`. If the journal cannot provide
/// these changes, adds the whole network.
fn add_network(state: &State, id: ObjectId, seen: Option<u64>, changes: &mut Vec<Change>) {
    let describe = |member| match member {
        NetworkMember::Service(service) => Change::Service(network_service(state, id, service)),
        NetworkMember::Task(task) => Change::Endpoint(endpoint(state, id, task)),
        NetworkMember::Container(node, key) => Change::Endpoint(container_endpoint(state, id, node, key)),
    };
    match (seen.and_then(|seen| state.networks().members_since(id, seen)), state.object(ObjectKind::Network, id)) {
        (Some(changed), _) => changes.extend(changed.into_iter().map(describe)),
        (None, Some(object)) => {
            changes.push(Change::Network(pb::Object::from(&**object)));
            changes.extend(state.networks().members(id).map(describe));
        }
        // Nothing to send: the network was removed, and its last tasks are stopping.
        (None, None) => {}
    }
}

fn data_path(state: &State, node: NodeId) -> Option<pb::DataPath> {
    let ingress = state.ingress_network().map(|(_, network)| network);
    let subnet = ingress.and_then(|network| network.subnets.first());
    Some(pb::DataPath {
        ingress_subnet: subnet.map(|subnet| subnet.cidr.to_string()).unwrap_or_default(),
        ingress_gateway: subnet.map(|subnet| subnet.gateway.to_string()).unwrap_or_default(),
        ingress_mtu: ingress.and_then(NetworkContent::mtu).unwrap_or(0),
        ingress_vni: ingress.map_or(0, |network| network.vni),
        ingress_encrypted: ingress.is_some_and(NetworkContent::is_encrypted),
        tunnel_use: super::tunnel::tunnel_use(state).into(),
        number: state.networks().number(node)?.into(),
        address: state.node(node)?.data_path_address()?.to_string(),
        port: state.cluster()?.spec.overlay.data_path_port.into(),
    })
}

fn endpoint(state: &State, network: ObjectId, id: TaskId) -> pb::NetworkEndpoint {
    let ended = pb::NetworkEndpoint { network_id: network.to_bytes(), task_id: id.to_bytes(), ..Default::default() };
    let task = state.task(id).filter(|task| task.holds_resources());
    let Some((task, service)) = task.and_then(|task| Some((task, state.service(task.service)?))) else { return ended };
    let slot = match task.slot {
        Slot::Replica(number) => number.to_string(),
        Slot::Node(node) => node.to_string(),
    };
    let hostname = hostname(state, service, task, &slot).unwrap_or_default();
    // In DNS, the name of the service must not resolve to a single task.
    let hostname_is_service_name = hostname.eq_ignore_ascii_case(service.spec.name.as_str());
    pb::NetworkEndpoint {
        addresses: texts(&task.addresses, network),
        service_id: service.id.to_bytes(),
        name: format!("{}.{slot}.{id}", service.spec.name),
        peer: task.node.and_then(|node| state.networks().number(node)).unwrap_or(0).into(),
        ready: is_ready(task),
        stopping: task.desired > DesiredState::Running,
        hostname: if hostname_is_service_name { String::new() } else { hostname },
        hostname_is_service_name,
        named_after: state.task_named_after(task).map(|first| first.to_bytes()).unwrap_or_default(),
        ..ended
    }
}

fn container_endpoint(state: &State, network: ObjectId, node: NodeId, key: u128) -> pb::NetworkEndpoint {
    let id = key.to_be_bytes().to_vec();
    let gone = pb::NetworkEndpoint { network_id: network.to_bytes(), task_id: id.clone(), ..Default::default() };
    let mut containers = state.node(node).into_iter().flat_map(|node| &node.status.containers);
    let Some(container) = containers.find(|it| it.network == network && it.key(node) == key) else { return gone };
    pb::NetworkEndpoint {
        addresses: texts(&container.addresses, network),
        service_id: id,
        name: container.names.first().cloned().unwrap_or_default(),
        aliases: container.names.iter().skip(1).cloned().collect(),
        peer: state.networks().number(node).unwrap_or(0).into(),
        ready: true,
        container_id: container.id.clone(),
        mac: container.mac.map(Vec::from).unwrap_or_default(),
        ..gone
    }
}

/// Returns the hostname from the spec of a task, with the placeholders expanded.
fn hostname(state: &State, service: &Service, task: &Task, slot: &str) -> Option<String> {
    let node = state.node(task.node?)?;
    let value = |piece| match piece {
        Piece::Text(text) => text,
        Piece::Value(Placeholder::ServiceId) => service.id.to_string(),
        Piece::Value(Placeholder::ServiceName) => service.spec.name.to_string(),
        Piece::Value(Placeholder::ServiceLabel(key)) => service.spec.labels.get(&key).cloned().unwrap_or_default(),
        Piece::Value(Placeholder::NodeId) => node.id.to_string(),
        Piece::Value(Placeholder::NodeHostname) => node.description.hostname.clone(),
        Piece::Value(Placeholder::NodeOs) => node.description.platform.os.clone(),
        Piece::Value(Placeholder::NodeArchitecture) => node.description.platform.architecture.clone(),
        Piece::Value(Placeholder::TaskId) => task.id.to_string(),
        Piece::Value(Placeholder::TaskName) => format!("{}.{slot}.{}", service.spec.name, task.id),
        Piece::Value(Placeholder::TaskSlot) => slot.to_owned(),
        Piece::Value(Placeholder::TaskIndex) => {
            slot.parse::<u32>().map_or(0, |slot| slot.saturating_sub(1)).to_string()
        }
    };
    Some(pieces(&service.revision_of(task)?.task.container.hostname).ok()?.into_iter().map(value).collect())
}

fn network_service(state: &State, network: ObjectId, id: ServiceId) -> pb::NetworkService {
    let left = pb::NetworkService { network_id: network.to_bytes(), service_id: id.to_bytes(), ..Default::default() };
    let is_member = state.networks().has_member(network, NetworkMember::Service(id));
    let Some(service) = state.service(id).filter(|_| is_member) else { return left };
    let attachments = service.spec.task.networks.iter().filter(|attachment| attachment.overlay() == Some(network));
    pb::NetworkService {
        name: service.spec.name.to_string(),
        aliases: attachments.flat_map(|attachment| attachment.aliases.clone()).collect(),
        virtual_addresses: texts(&service.virtual_addresses, network),
        stack: stack_of(&service.spec.labels).unwrap_or_default().to_owned(),
        ..left
    }
}

fn texts(addresses: &[NetworkAddress], network: ObjectId) -> Vec<String> {
    addresses.iter().filter(|it| it.network == network).map(|it| it.address.addr().to_string()).collect()
}

/// Splits the changes from the end, so that the first page needs no copy. Usually it is the only one.
fn paged(mut changes: Vec<pb::NetworkChange>, complete: bool) -> Vec<pb::NetworkUpdate> {
    let mut pages = Vec::new();
    let mut bytes = 0;
    for start in (1..changes.len()).rev() {
        bytes += changes[start].encoded_len();
        if bytes >= PAGE_BYTES {
            pages.push(pb::NetworkUpdate {
                more: !pages.is_empty(),
                changes: changes.split_off(start),
                ..Default::default()
            });
            bytes = 0;
        }
    }
    if complete || !changes.is_empty() {
        pages.push(pb::NetworkUpdate { complete, more: !pages.is_empty(), changes, ..Default::default() });
    }
    pages.reverse();
    pages
}

#[cfg(test)]
mod tests;

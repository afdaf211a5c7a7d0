//! Decides which other nodes (peers) and ingress ports a node gets.
//!
//! Two nodes exchange traffic if they share an overlay network, or if one of them is a host
//! (`state/src/store/hosts.rs`): any node may pass it the clients of an ingress port or a route. Only such nodes
//! know each other, so a node that joins is no news for most others. The relation must be symmetric,
//! because a node blocks the forged packets of its containers only towards known peers.
//!
//! In a small swarm, further peers cost little and bring two gains. An edge without a leader finds a
//! task that has moved, because it can ask every node. And a node on an encrypted network has each key
//! before the first handshake, which WireGuard repeats only after five seconds.

use std::collections::BTreeSet;

use skep_proto::model::{NetworkContent, NodeId, ObjectId, ObjectKind, ServiceId};
use skep_proto::pb;
use skep_proto::pb::network_change::Change;

use skep_manager_state::store::{SMALL_SWARM_MAX, SharedSetting, State};

/// Which peers a node gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum PeerScope {
    /// No peers, because the node uses no overlay network and no service has an ingress port or a route.
    #[default]
    None,
    /// The nodes that share an overlay network with the node.
    Shared,
    /// Like `Shared`, and the keys of all other nodes.
    SharedAndKeys,
    /// Like `Shared`, and the hosts and the ingress ports.
    SharedAndHosts,
    /// All nodes, and the ingress ports.
    All,
}

/// The peers and ingress ports that one session has sent to its node.
#[derive(Clone, Debug)]
pub(super) struct SentPeers {
    pub(super) small_swarm_max: usize,
    scope: PeerScope,
    /// The numbers of the peers that the node has.
    known: BTreeSet<u16>,
}

/// The overlay networks of a node at two times.
#[derive(Clone, Copy)]
pub(super) struct NodeOverlays<'a> {
    pub(super) before: &'a BTreeSet<ObjectId>,
    pub(super) now: &'a BTreeSet<ObjectId>,
}

impl Default for SentPeers {
    fn default() -> Self {
        Self { small_swarm_max: SMALL_SWARM_MAX, scope: PeerScope::None, known: BTreeSet::new() }
    }
}

impl SentPeers {
    /// Returns the changes since the journal position `seen`, and records them as sent.
    pub(super) fn update(
        &mut self,
        state: &State,
        node: NodeId,
        overlays: NodeOverlays<'_>,
        seen: Option<u64>,
    ) -> Vec<Change> {
        let scope = self.scope_of(state, node, overlays.now);
        let old_scope = std::mem::replace(&mut self.scope, scope);
        let mut changes = Vec::new();
        let changed = seen.filter(|_| old_scope == scope).and_then(|seen| self.changed_keys(state, overlays, seen));
        let keys = changed.unwrap_or_else(|| {
            self.known.clear();
            changes.extend((old_scope != PeerScope::None).then_some(Change::AllPeers(pb::AllPeers {})));
            self.all_keys(state, overlays.now)
        });
        changes.reserve(keys.len());
        for key in keys {
            changes.extend(match key {
                SharedSetting::Peer(number) => self.peer(state, overlays.now, number).map(Change::Peer),
                _ if !self.has_ports() => None,
                SharedSetting::Ports(service) => Some(Change::Ingress(ingress_service(state, service))),
                SharedSetting::Target(service, number) => Some(Change::Target(pb::IngressTarget {
                    service_id: service.to_bytes(),
                    peer: number.into(),
                    tasks: state.networks().ready_tasks(service, number),
                })),
            });
        }
        changes
    }

    /// Returns whether the node needs its own network settings.
    pub(super) fn is_connected(&self) -> bool {
        self.scope != PeerScope::None
    }

    fn has_ports(&self) -> bool {
        matches!(self.scope, PeerScope::SharedAndHosts | PeerScope::All)
    }

    fn scope_of(&self, state: &State, node: NodeId, networks: &BTreeSet<ObjectId>) -> PeerScope {
        let index = state.networks();
        let is_small = index.peer_count() <= self.small_swarm_max;
        let content = |id: &ObjectId| state.object(ObjectKind::Network, *id)?.spec.content.network();
        if index.has_ingress() {
            if is_small || index.is_host(node) { PeerScope::All } else { PeerScope::SharedAndHosts }
        } else if networks.is_empty() {
            PeerScope::None
        } else if is_small
            && (super::tunnel::tunnel_use(state) != pb::TunnelUse::Chosen
                || networks.iter().filter_map(content).any(NetworkContent::is_encrypted))
        {
            PeerScope::SharedAndKeys
        } else {
            PeerScope::Shared
        }
    }

    fn all_keys(&self, state: &State, networks: &BTreeSet<ObjectId>) -> BTreeSet<SharedSetting> {
        let index = state.networks();
        let shared = networks.iter().flat_map(|id| index.nodes(*id));
        match self.scope {
            PeerScope::All | PeerScope::SharedAndKeys => index.facts().collect(),
            PeerScope::SharedAndHosts => {
                peer_keys(state, shared.chain(index.hosts())).chain(index.port_facts()).collect()
            }
            PeerScope::Shared | PeerScope::None => peer_keys(state, shared).collect(),
        }
    }

    /// Returns the keys that may have changed since the journal position `seen`. Returns `None` if the
    /// journals cannot provide them.
    fn changed_keys(&self, state: &State, overlays: NodeOverlays<'_>, seen: u64) -> Option<BTreeSet<SharedSetting>> {
        let index = state.networks();
        let mut keys = if self.is_connected() { index.settings_since(seen)? } else { BTreeSet::new() };
        if self.scope != PeerScope::All {
            for &id in overlays.before {
                keys.extend(peer_keys(state, index.nodes_since(id, seen)?));
            }
            let joined_or_left = overlays.before.symmetric_difference(overlays.now);
            keys.extend(peer_keys(state, joined_or_left.flat_map(|id| index.nodes(*id))));
        }
        Some(keys)
    }

    /// Returns what a node on `networks` must learn about a peer, and records it as sent.
    fn peer(&mut self, state: &State, networks: &BTreeSet<ObjectId>, number: u16) -> Option<pb::NetworkPeer> {
        let index = state.networks();
        let is_needed = |peer: NodeId| {
            self.scope == PeerScope::All
                || (self.scope == PeerScope::SharedAndHosts && index.is_host(peer))
                || index.networks_on(peer).any(|id| networks.contains(&id))
        };
        match index.peer(number).map(is_needed) {
            Some(is_needed) if is_needed || self.scope == PeerScope::SharedAndKeys => {
                self.known.insert(number);
                Some(pb::NetworkPeer { key_only: !is_needed, ..index.described_peer(number) })
            }
            // A peer without an address tells the agent to forget this peer.
            _ => self.known.remove(&number).then(|| pb::NetworkPeer { number: number.into(), ..Default::default() }),
        }
    }
}

fn peer_keys(state: &State, nodes: impl IntoIterator<Item = NodeId>) -> impl Iterator<Item = SharedSetting> {
    nodes.into_iter().filter_map(|node| state.networks().number(node)).map(SharedSetting::Peer)
}

fn ingress_service(state: &State, id: ServiceId) -> pb::IngressService {
    let ports = state.service(id).map(|service| service.ingress_ports()).unwrap_or_default();
    let ports = ports.iter().map(Into::into).collect();
    let http_ports = state.service(id).map(|service| service.http_ports()).unwrap_or_default();
    pb::IngressService { service_id: id.to_bytes(), ports, http_ports }
}

//! Checks which nodes know each other.

use std::collections::BTreeSet;

use skep_agent::network::NetworkView;
use skep_manager::store::State;
use skep_proto::model::{NodeId, ObjectId, Task};
use skep_proto::pb::network_change::Change;

use super::super::agent::SimAgent;
use super::{Verdict, violated};

/// Returns the numbers of the nodes with which a node may exchange traffic. Any node may forward a
/// client to a task with an ingress port or a route.
pub(crate) fn needed_peers(state: &State, node: NodeId) -> BTreeSet<u32> {
    let is_public = |task: &Task| {
        state.service(task.service).is_some_and(|it| !it.ingress_ports().is_empty() || !it.http_ports().is_empty())
    };
    let own = || state.tasks_on(node).filter(|task| task.holds_resources());
    let networks: BTreeSet<ObjectId> = own().flat_map(|task| &task.addresses).map(|it| it.network).collect();
    let is_called = |task: &Task| is_public(task) || task.addresses.iter().any(|it| networks.contains(&it.network));
    let is_called_by_all = own().any(is_public);
    let peers = state.nodes().filter(|peer| {
        is_called_by_all || state.tasks_on(peer.id).any(|task| task.holds_resources() && is_called(task))
    });
    let reachable = peers.filter(|peer| peer.status.number != 0 && peer.data_path_address().is_some());
    reachable.map(|peer| peer.status.number.into()).collect()
}

/// Returns the numbers of the peers whose packets a node accepts.
fn known_peers(view: &NetworkView) -> BTreeSet<u32> {
    let number = |change| match change {
        Change::Peer(peer) if !peer.key_only => Some(peer.number),
        _ => None,
    };
    view.to_update().changes.into_iter().filter_map(|change| number(change.change?)).collect()
}

/// After each update, a node must have all peers that it needed when the leader computed the update.
/// Otherwise it drops their packets, or cannot send to them.
pub(crate) fn invariant_node_has_the_peers_that_it_needs(view: &NetworkView, needed: &BTreeSet<u32>) -> Verdict {
    let known = known_peers(view);
    if known.is_superset(needed) {
        return Ok(());
    }
    violated("node_has_the_peers_that_it_needs", format!("a node has the peers {known:?}, but needs {needed:?}"))
}

/// After convergence, two nodes know each other, or neither knows the other. A node stops the forged
/// packets of its containers only towards the peers that it knows.
pub(super) fn invariant_nodes_know_each_other_or_neither(
    agent: &SimAgent,
    agents: &[SimAgent],
    state: &State,
) -> Verdict {
    let knows = |agent: &SimAgent, other: &SimAgent| {
        let number = state.networks().number(other.node).filter(|_| !other.has_left)?;
        Some(known_peers(&agent.daemon.as_ref()?.networks).contains(&number.into()))
    };
    match agents.iter().find(|other| knows(agent, other) == Some(true) && knows(other, agent) == Some(false)) {
        Some(other) => {
            violated("nodes_know_each_other_or_neither", format!("only {} knows {}", agent.node, other.node))
        }
        None => Ok(()),
    }
}

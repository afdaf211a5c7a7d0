//! Decides whether all overlays and the ingress use the encrypted tunnel.
//!
//! The whole swarm uses it while one node has a public address, because a VXLAN device has one transport. A swarm
//! from before this rule may have firewalls without the tunnel's port, so its nodes test the tunnel first.

use skep_proto::model::{Cluster, Node, NodeState};
use skep_proto::pb::{DataPathEncryption, TunnelUse};

use skep_manager_state::store::{Change, ClusterLoad, State};

pub(super) fn tunnel_use(state: &State) -> TunnelUse {
    match state.cluster().map(|cluster| cluster.spec.encryption) {
        _ if !state.networks().has_public_node() => TunnelUse::Chosen,
        Some(DataPathEncryption::On) => TunnelUse::All,
        Some(DataPathEncryption::Unspecified) => TunnelUse::Tested,
        Some(DataPathEncryption::Off) | None => TunnelUse::Chosen,
    }
}

/// Returns the change that turns the encryption on, once this cuts no connection.
pub(crate) fn plan(state: &State, load: &ClusterLoad) -> Option<Change> {
    let cluster = state.cluster()?;
    if cluster.spec.encryption != DataPathEncryption::Unspecified {
        return None;
    }
    let index = state.networks();
    let has_traffic = |node: &Node| index.has_ingress() || index.networks_on(node.id).next().is_some();
    let mut connected = state.nodes().filter(|node| node.status.state != NodeState::Down && has_traffic(node));
    if !index.has_public_node() || !connected.all(|node| load.has_working_tunnel(node.id)) {
        return None;
    }
    let mut cluster = Cluster::clone(cluster);
    cluster.spec.encryption = DataPathEncryption::On;
    Some(Change::PutCluster(Box::new(cluster)))
}

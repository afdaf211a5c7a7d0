//! Chooses the node that keeps the snapshots of a volume in the target `nodes`.

use skep_proto::model::NodeId;

use crate::store::State;

/// Returns another node than that of the data. The current holder stays while it can.
pub(crate) fn choose(state: &State, data_node: NodeId, current: Option<NodeId>) -> Result<NodeId, String> {
    let candidates = current.and_then(|id| state.node(id)).into_iter().chain(state.nodes());
    let mut usable = candidates.filter(|node| node.id != data_node && node.has_contact());
    usable.next().map(|node| node.id).ok_or_else(|| "no other node is ready; add one, or another target".to_owned())
}

//! Passes network changes to the driver.

use skep_proto::pb;
use skep_proto::pb::agent_message::Message as ToManager;
use skep_proto::pb::network_change::Change;

use super::{NodeEffect, NodeMachine};

impl NodeMachine {
    /// Handles a page of network changes. If the data path arrives during a session, the node sends
    /// its description again. The session may have begun when the feature level was lower than 3.
    /// In that case, the managers have dropped the node's key and address from the first
    /// description.
    pub(super) fn receive_networks(&self, page: pb::NetworkUpdate) -> Vec<NodeEffect> {
        let is_data_path = |change: &pb::NetworkChange| matches!(change.change, Some(Change::DataPath(_)));
        let is_late = !page.complete && page.changes.iter().any(is_data_path);
        let description = is_late.then(|| NodeEffect::Send(ToManager::Description((&self.description).into())));
        [NodeEffect::UpdateNetworks(page)].into_iter().chain(description).collect()
    }
}

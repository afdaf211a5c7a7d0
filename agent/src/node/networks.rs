//! Passes network changes to the driver.

use skep_proto::pb;
use skep_proto::pb::agent_message::Message as ToManager;
use skep_proto::pb::network_change::Change;

use super::{NodeEffect, NodeMachine};

impl NodeMachine {
    /// Handles a page of network changes. If the data path settings arrive in the middle of a
    /// session, the managers have just reached feature level 3. The node then sends its description
    /// again, because managers below that level may have dropped the node's key and address.
    pub(super) fn receive_networks(&self, page: pb::NetworkUpdate) -> Vec<NodeEffect> {
        let is_data_path = |change: &pb::NetworkChange| matches!(change.change, Some(Change::DataPath(_)));
        let is_late = !page.complete && page.changes.iter().any(is_data_path);
        let description =
            is_late.then(|| NodeEffect::Send(ToManager::Description(Box::new((&self.description).into()))));
        [NodeEffect::UpdateNetworks(page)].into_iter().chain(description).collect()
    }
}

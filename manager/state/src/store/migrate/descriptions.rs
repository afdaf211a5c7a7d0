//! The descriptions of nodes at earlier levels.

use skep_proto::model::data_mark::DataMarks;
use skep_proto::model::{Node, NodeData, NodeDescription, NodeId};
use skep_proto::pb;

use super::OldRule;
use crate::store::Refusal;
use crate::store::apply::ApplyContext;

impl ApplyContext<'_> {
    /// Returns a description without the fields that the managers of this level do not know.
    pub(in crate::store) fn known_at_level(&self, mut description: NodeDescription) -> NodeDescription {
        let marks = &mut description.data.marks;
        // Only tests have nodes without a cluster.
        if self.state.cluster().is_some() && self.state.follows(OldRule::NodeRecords) {
            description.reported_protocol.0 = 0;
        }
        if self.state.follows(OldRule::ApplyMakesClaims) {
            (marks.hands_over, marks.first_writes, marks.owners) = Default::default();
        }
        if self.state.follows(OldRule::NoDataIdentity) {
            *marks = DataMarks::default();
        }
        if self.state.follows(OldRule::NoLocalData) {
            (description.data, description.used_ranges) = (NodeData::default(), Vec::new());
        }
        if self.state.follows(OldRule::NoNetworks) {
            (description.data_path_address, description.data_path_key) = (None, None);
            (description.ipv6_addresses, description.generic_resources) = Default::default();
        }
        description
    }

    /// Carries the result of [`Self::set_inspected_volumes`] over into the next description of a node.
    pub(in crate::store) fn keep_inspected_volumes(&self, before: &Node, description: &mut NodeDescription) {
        let is_silent =
            description.data.marks.first_writes.is_none() && !before.description.data.reports_first_writes();
        if is_silent && self.state.follows(OldRule::NodeRecords) {
            description.data.marks.first_writes.clone_from(&before.description.data.marks.first_writes);
        }
    }

    /// Stores what a leader of version 0.3 has found on an older node, unless the node was upgraded meanwhile.
    pub(in crate::store) fn set_inspected_volumes(
        &mut self,
        id: NodeId,
        unwritten: Vec<String>,
    ) -> Result<(), Refusal> {
        let mut node = Node::clone(&*self.node(id)?);
        if !node.description.data.reports_first_writes() {
            let found = pb::FirstWrites { unwritten, is_inspected: true, ..Default::default() };
            node.description.data.marks.first_writes = Some(Box::new(found));
            self.write_node(id, Some(node));
            self.mark_services_changed(id);
        }
        Ok(())
    }
}

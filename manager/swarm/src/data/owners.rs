//! Passes the owner and the mode of an empty volume from a lost node to the next node of its slot.
//!
//! A volume that never had files has no snapshot, so the last report of its node is the only record.

use std::collections::BTreeMap;

use easy_ext::ext;
use skep_proto::model::NodeId;
use skep_proto::pb;

use skep_manager_state::store::State;

/// The rules for the owners of data.
#[ext(DataOwners)]
pub(crate) impl State {
    /// Returns the owners for the volumes that the starting tasks of a node may have to create.
    fn lost_owners(&self, node: NodeId) -> BTreeMap<String, pb::DirectoryOwner> {
        let mut owners = BTreeMap::new();
        for task in self.starting_on(node) {
            let Some(service) = self.service(task.service) else { continue };
            if service.spec.task.container.mounts.is_empty() {
                continue;
            }
            for claim in self.claims().of_service(&service.spec.name.folded()).filter(|it| !it.is_filled()) {
                if let Some(owner) = self.owner_on_lost_node(&claim.source) {
                    owners.insert(claim.source.clone(), owner);
                }
            }
        }
        owners
    }
}

#[ext(PrivateDataOwners)]
impl State {
    /// Returns the owner of a volume on the node that was lost last, among those that have the volume.
    fn owner_on_lost_node(&self, source: &str) -> Option<pb::DirectoryOwner> {
        let holders = self.data_holders(source).filter_map(|(id, _)| self.node(id));
        let last = holders.filter(|node| !node.has_contact()).max_by_key(|node| node.status.since)?;
        last.description.data.marks.owners.get(source).copied()
    }
}

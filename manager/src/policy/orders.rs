//! The moves and backup jobs of a node, as they travel with its assignments.

use std::net::IpAddr;

use skep_proto::model::data_mark::DataContent;
use skep_proto::model::{NodeId, NodeState, VolumeMove};
use skep_proto::pb::{self, BackupJobKind};

use crate::data::mark_on;
use crate::store::State;

/// Returns the address at which a node takes data from other nodes.
pub(crate) fn transfer_address(state: &State, node: NodeId) -> Option<IpAddr> {
    let node = state.node(node)?;
    node.status.address.parse().ok().or_else(|| node.data_path_address()).map(|address| address.to_canonical())
}

/// Returns what a node must do. The orders do not change with the progress of a copy.
#[must_use]
pub fn volume_orders(state: &State, node: NodeId) -> pb::VolumeOrders {
    let order = |it: &VolumeMove| {
        let target = state.node(it.target);
        let plain = VolumeMove::new(it.id, it.source, it.target, it.volumes.clone());
        pb::VolumeOrder {
            state: Some((&VolumeMove { phase: it.phase, port: it.port, ..plain }).into()),
            target_name: target.map(|target| target.description.hostname.clone()).unwrap_or_default(),
            target_address: transfer_address(state, it.target).map(|address| address.to_string()).unwrap_or_default(),
        }
    };
    let moved = state.node(node).into_iter().flat_map(|node| &node.status.moved_volumes);
    pb::VolumeOrders {
        orders: state.volume_moves().filter(|it| it.occupies(node)).map(order).collect(),
        old_volumes: moved.filter(|(_, is_here)| !**is_here).map(|(name, _)| name.clone()).collect(),
    }
}

/// Returns a job as its node gets it. No job stores the known damage, so a node always gets the newest.
pub(crate) fn job_for_node(state: &State, job: &pb::BackupJob) -> pb::BackupJob {
    let mut sent = job.clone();
    for volume in &mut sent.volumes {
        volume.accepts_loss = job.kind() == BackupJobKind::Restore
            && job.attempt().is_none()
            && !replaces_files(state, job.node_id(), volume);
        let record = state.volume_backup(&volume.backup);
        for place in &mut volume.repositories {
            place.status = record.and_then(|it| it.status(place.target_name())).cloned();
        }
    }
    sent
}

/// Returns whether a restore replaces files that a node still has. An incomplete copy must not do that.
fn replaces_files(state: &State, own: NodeId, volume: &pb::BackupJobVolume) -> bool {
    state.nodes().filter(|node| node.status.state != NodeState::Down).any(|node| {
        let mark = mark_on(node, &volume.source).filter(|it| it.content != DataContent::Empty);
        mark.and_then(|it| it.id).is_some_and(|id| node.id == own || volume.replaced_ids.contains(&id.get()))
    })
}

//! Tells the nodes about their standbys, and says which node may write to one.

use std::collections::BTreeMap;

use skep_manager_state::store::{DataClaim, State};
use skep_manager_swarm::data::DataIdentities;
use skep_proto::model::moment::millis;
use skep_proto::model::{NodeId, Service};
use skep_proto::pb;

use crate::backups::coverage::{anonymous_labels, policy_at};
use crate::backups::host_paths;
use crate::backups::rebind::data_id;

pub(super) fn node_of(id: &[u8]) -> Option<NodeId> {
    NodeId::from_bytes(id).ok()
}

/// Returns whether a recovery is taking the files of a standby.
pub(super) fn is_taken(state: &State, id: &str) -> bool {
    state.backup_jobs().filter(|job| !job.has_ended()).flat_map(|job| &job.volumes).any(|volume| volume.standby == id)
}

/// Returns the claims of the services that write the data of a record, each with its service.
fn writers<'a>(state: &'a State, record: &'a pb::VolumeBackup) -> impl Iterator<Item = (&'a DataClaim, &'a Service)> {
    let claims = state.claims().on_source(&record.source).filter(|claim| data_id(claim) == record.data_id);
    claims.filter_map(|claim| Some((claim, state.claimant(claim)?)))
}

/// Returns the standbys of which a node is one end.
#[must_use]
pub fn standby_orders(state: &State, node: NodeId) -> Vec<pb::StandbyOrder> {
    let mut orders = BTreeMap::new();
    for (record, standby) in state.standbys_of(node) {
        let order = orders.entry(&standby.id).or_insert_with(|| pb::StandbyOrder {
            id: standby.id.clone(),
            primary: record.node.clone(),
            node: standby.node.clone(),
            ..Default::default()
        });
        if record.node == node.to_bytes() && record.node != standby.node && standby.data_id == record.data_id {
            order.volumes.push(volume_order(state, record, node));
        }
    }
    orders.into_values().collect()
}

fn volume_order(state: &State, record: &pb::VolumeBackup, node: NodeId) -> pb::StandbyVolume {
    let pauses = writers(state, record).map(|(claim, service)| policy_at(&service.spec, &claim.target).max_pause);
    pb::StandbyVolume {
        backup: record.name.clone(),
        volume: record.volume.clone(),
        source: record.source.clone(),
        data_id: record.data_id,
        labels: writers(state, record).next().map(|(claim, _)| anonymous_labels(claim)).unwrap_or_default(),
        inner_paths: host_paths::inner_paths(state, &record.source, Some(node)),
        max_pause_ms: millis(pauses.min().unwrap_or(std::time::Duration::MAX)),
    }
}

/// Returns whether `client` may send changes to the standby with this id on `holder`.
#[must_use]
pub fn may_feed(state: &State, client: NodeId, holder: NodeId, id: &str) -> bool {
    let is_meant = |(record, standby): (&pb::VolumeBackup, &pb::Standby)| {
        standby.id == id && record.node == client.to_bytes() && standby.node == holder.to_bytes()
    };
    state.standbys_of(client).any(is_meant) && !is_taken(state, id)
}

//! Lets a request for snapshots wait until the state has the files that are on the nodes now.
//!
//! A node notices the first file of a volume only after a moment, and a volume without files gets no snapshot.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use skep_manager_swarm::data::DataIdentities;
use skep_proto::model::data_mark::DataContent;
use skep_proto::model::{Node, NodeId};
use skep_proto::pb;
use tokio::time::{Instant, sleep};

use super::BackupService;
use crate::backups::choice;
use skep_manager_state::net::NodeLinks;
use skep_manager_state::store::State;
use skep_manager_swarm::data::mark_on;

/// After this time, the request goes on with the last report of a node.
const REPORT_TIME_MAX: Duration = Duration::from_secs(10);

/// Interval at which the wait reads the state.
const POLL_EVERY: Duration = Duration::from_millis(20);

/// Returns the connected nodes that can have the selected volumes.
fn concerned_nodes(state: &State, selector: &pb::SnapshotSelector, stacks: &[String]) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::new();
    if selector.volume.is_empty() {
        nodes.extend(state.claims().iter().map(|claim| claim.node));
    }
    let records = choice::records(state, selector, stacks).unwrap_or_default();
    nodes.extend(records.iter().filter_map(|record| NodeId::from_bytes(&record.node).ok()));
    nodes.retain(|id| state.node(*id).is_some_and(|node| node.has_contact()));
    nodes
}

/// Returns whether the state has the report that a source has files, and the claims that follow from it.
fn is_known_as_filled(state: &State, node: &Node, source: &str) -> bool {
    let Some(mark) = mark_on(node, source).filter(|mark| mark.content != DataContent::Empty) else { return false };
    let claims = state.claims().on_source(source).filter(|claim| claim.node == node.id && claim.mark.id == mark.id);
    claims.filter(|claim| state.claimant(claim).is_some()).all(|claim| claim.is_filled())
}

impl BackupService {
    /// Waits until the state has a new report of each node with the selected volumes.
    pub(super) async fn until_reported(&self, selector: &pb::SnapshotSelector, stacks: &[String]) {
        let Some(links) = &self.links else { return };
        let nodes = concerned_nodes(&self.store.read(), selector, stacks);
        join_all(nodes.into_iter().map(|node| self.until_reported_by(links, node))).await;
    }

    async fn until_reported_by(&self, links: &NodeLinks, node: NodeId) {
        let deadline = Instant::now() + REPORT_TIME_MAX;
        let asking = links.ask(node, REPORT_TIME_MAX, |mut it| async move { it.report_data(pb::Empty {}).await });
        // The job of a node that does not answer fails with its own reason.
        let Ok(pb::FilledSources { sources }) = asking.await else { return };
        let has_arrived = |state: &State| {
            let Some(node) = state.node(node) else { return true };
            sources.iter().all(|source| is_known_as_filled(state, node, source))
        };
        while !has_arrived(&self.store.read()) && Instant::now() < deadline {
            sleep(POLL_EVERY).await;
        }
    }
}

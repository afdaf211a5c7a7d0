//! Decides when one of several replicas waits for its files in a volume of the image.
//!
//! It leaves them only if their node fails, or if a user permits it. A drain is planned, so it is no failure, and
//! neither is the reboot of a drained node.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::data::{image_volume_path, image_volume_source, source_text};
use skep_proto::model::{Availability, Node, NodeId, NodeState, Service, Slot, Task};

use super::replica_files::ReplicaFiles;
use super::{DataClaim, DataView};
use crate::store::State;

fn is_away(node: &Node) -> bool {
    node.must_evict_tasks() || !node.description.trouble.is_empty()
}

/// Returns whether replicas leave a node, and with it their files.
pub(super) fn causes_failover(node: &Node) -> bool {
    is_away(node) && node.spec.availability != Availability::Drain
}

/// Returns whether a claim lets a replica start once without its files.
fn is_permit(claim: &DataClaim) -> bool {
    claim.node == DataClaim::ANY_NODE && image_volume_path(&claim.source).is_some()
}

impl State {
    /// Returns whether a task waits until the node with the last files of its slot can take it.
    pub(crate) fn waits_for_replica_files(&self, task: &Task, home: &Node) -> bool {
        let Some(service) = self.service(task.service) else { return false };
        let view = DataView::of(self, service, service.current());
        let others = || self.slot(task.service, task.slot).filter(|it| it.id != task.id);
        let last_run = others().filter(|it| it.status.running_since.is_some()).last();
        let has_left = last_run.is_some_and(|it| it.node != Some(home.id)) && is_away(home);
        let has_permit = self.claims().of_slot(&service.spec.name.folded(), task.slot).any(is_permit);
        // A user may end a drain before the node has booted.
        let is_expected = home.status.state == NodeState::Down
            && home.meta.updated_at > home.status.since
            && home.meta.version > task.meta.version;
        let stays =
            !has_left && !has_permit && (!causes_failover(home) || is_expected || view.is_only_replica_of(home));
        // Only a new spec may exclude the node, because no review sees a change of its labels.
        let mut former = others().filter(|it| it.node == Some(home.id)).filter_map(|it| service.revision_of(it));
        let is_meant = view.task.placement.allows(home)
            || home.meta.version > task.meta.version
            || former.any(|it| view.has_node_rules_of(&it.task));
        // A predecessor that goes on has no such volume, and may hold the room.
        stays && is_meant && !others().any(Task::is_live)
    }

    /// Returns the files for which the replicas of a service wait.
    fn awaited_files<'a>(&'a self, service: &'a Service) -> Vec<ReplicaFiles<'a>> {
        let view = DataView::of(self, service, service.current());
        let mounted = view.replica_files().into_iter().filter(|it| view.mount_over(it.path).is_none());
        let last: BTreeMap<u32, ReplicaFiles<'_>> = mounted.map(|it| (it.slot, it)).collect();
        let is_awaited = |files: &ReplicaFiles<'_>| {
            let head = self.slot(service.id, Slot::Replica(files.slot)).last();
            let unplaced = head.filter(|it| it.is_live() && it.node.is_none());
            unplaced.is_some_and(|task| self.waits_for_replica_files(task, files.node))
        };
        last.into_values().filter(is_awaited).collect()
    }

    /// Returns the number of replicas that wait for their files on a drained or lost node.
    pub(crate) fn stranded_replicas(&self, service: &Service) -> usize {
        self.awaited_files(service).iter().filter(|files| files.node.must_evict_tasks()).count()
    }

    /// Returns a message for such a replica. The scheduler explains the other obstacles of a node.
    pub(super) fn wait_of_replica(&self, service: &Service, task: &Task) -> Option<String> {
        let holders = self.reported_sources(":").flat_map(|source| self.data_holders(source));
        holders.filter_map(|(node, _)| self.node(node)).find(|node| node.must_evict_tasks())?;
        let is_own = |it: &ReplicaFiles<'_>| Slot::Replica(it.slot) == task.slot && it.node.must_evict_tasks();
        let files = self.awaited_files(service).into_iter().find(is_own)?;
        let is_drained = files.node.spec.availability == Availability::Drain;
        Some(format!(
            "waits for node {}, which has {} and {}, or mount a tmpfs there if it is a cache, or start without this \
             data with `skep service start-empty {}`",
            files.node.description.hostname,
            source_text(files.source),
            if is_drained { "is drained; make the node active" } else { "is down; start the node" },
            service.spec.name
        ))
    }

    /// Returns the claims that let the waiting replicas of a service start on other nodes.
    pub(super) fn permits_of_replicas(&self, service: &Service) -> Vec<DataClaim> {
        let view = DataView::of(self, service, service.current());
        let permit = |files: &ReplicaFiles<'_>| {
            let source = image_volume_source(service.id, files.path);
            view.new_claim(&source, files.path, Slot::Replica(files.slot), DataClaim::ANY_NODE)
        };
        self.awaited_files(service).iter().map(permit).collect()
    }

    /// Returns whether the slot of a permit has started or ended, so that its next files count again.
    pub(super) fn is_spent_permit(&self, claim: &DataClaim) -> bool {
        let head = || self.slot(self.claimant(claim)?.id, claim.slot).last();
        is_permit(claim) && head().is_none_or(|task| task.status.running_since.is_some())
    }

    /// Describes the files on a node that replicas use or wait for, without a claim.
    pub(crate) fn loose_copies_on(&self, node: NodeId) -> Vec<DataClaim> {
        let waiting = self.unassigned().map(|((service, _), _)| service);
        let ids: BTreeSet<_> = self.tasks_on(node).map(|task| task.service).chain(waiting).collect();
        let mut all = Vec::new();
        for service in ids.into_iter().filter_map(|id| self.service(id)).filter(|it| !it.spec.mode.is_global()) {
            let view = DataView::of(self, service, service.current());
            if self.node(node).is_some_and(|it| !causes_failover(it)) {
                all.extend(self.loose_copies(service));
            }
            all.extend(self.awaited_files(service).iter().map(|files| view.as_claim(files)));
        }
        all.retain(|copy| copy.node == node);
        all
    }
}

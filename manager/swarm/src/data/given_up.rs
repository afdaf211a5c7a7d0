//! Keeps restored managers from returning a slot to a copy that a user has given up since their backup.
//!
//! The nodes with a copy of the source remember the choice, and report it. A report can only make a slot
//! wait, because the managers do not let a node decide where tasks run.

use std::collections::BTreeSet;

use crate::data::DataIdentities;
use easy_ext::ext;
use skep_proto::model::data_mark::CopyEvents;
use skep_proto::model::{DesiredState, NodeId, ServiceId, Slot, Task};
use skep_proto::pb::BackupTargetMode;

use super::DataClaim;
use super::binding::is_placed;
use skep_manager_state::store::{Change, State};

/// Returns the change that stops a task.
pub fn stop_task(task: &Task) -> Change {
    Change::SetDesired { task: task.id, if_version: task.meta.version, desired: DesiredState::Shutdown }
}

/// The rules for copies that a service has given up.
#[ext(GivenUpCopies)]
pub impl State {
    /// Returns the epoch that a new claim gets.
    fn epoch_of_claims(&self) -> u64 {
        self.cluster().map_or(0, |cluster| cluster.epoch.0)
    }

    /// Returns whether a claim is from an earlier epoch, in which a user has later given up its copy.
    fn is_given_up(&self, claim: &DataClaim) -> bool {
        let is_restored = claim.epoch < self.epoch_of_claims();
        if !is_restored {
            return false;
        }
        let Some(id) = claim.mark.id else { return false };
        let holders = self.data_holders(&claim.source).filter_map(|(node, _)| self.node(node));
        let mut choices = holders.filter_map(|node| node.description.data.marks.given_up.get(&id));
        choices.any(|chosen| *chosen > (claim.epoch, claim.since))
    }

    /// Returns the copies of a node's sources that users have given up, and that no slot uses.
    fn given_up_copies(&self, node: NodeId) -> CopyEvents {
        // The machine of a trial may join the original later, whose slots still use these copies.
        if self.backup_targets().any(|target| target.mode() == BackupTargetMode::Trial) {
            return CopyEvents::new();
        }
        let sources = self.node(node).into_iter().flat_map(|node| node.description.data.marks.sources.keys());
        let others = sources.flat_map(|source| self.claims().of_replicas(source));
        let mut given_up = CopyEvents::new();
        for claim in others.chain(self.claims().on_node(node)) {
            let Some(id) = claim.replaces else { continue };
            let is_used = self.claims().on_source(&claim.source).any(|other| other.mark.id == Some(id));
            if !is_used {
                given_up.insert(id, (claim.epoch, claim.since));
            }
        }
        given_up
    }

    /// Stops the tasks that restored managers have placed before they heard of a user's choice.
    fn stops_for_given_up_data(&self) -> Vec<Change> {
        let claims = self.claims().iter().filter(|claim| self.is_given_up(claim));
        self.stop_tasks_of(claims.filter_map(|claim| Some((self.claimant(claim)?.id, claim.slot))))
    }

    /// Returns the changes that stop the placed tasks of these slots.
    fn stop_tasks_of(&self, slots: impl Iterator<Item = (ServiceId, Slot)>) -> Vec<Change> {
        let tasks = BTreeSet::from_iter(slots).into_iter().flat_map(|(service, slot)| self.slot(service, slot));
        tasks.filter(|task| is_placed(task)).map(stop_task).collect()
    }

    /// Returns the copies whose newest claim is from an earlier epoch.
    fn restored_copies(&self, claims: &[&DataClaim]) -> CopyEvents {
        let mut all = CopyEvents::new();
        for claim in claims {
            let Some(id) = claim.mark.id else { continue };
            let newest = all.entry(id).or_default();
            *newest = (claim.epoch, claim.since).max(*newest);
        }
        all.retain(|_, (epoch, _)| *epoch < self.epoch_of_claims());
        all
    }
}

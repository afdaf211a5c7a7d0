//! Keeps restored managers from returning a slot to a copy that a user has given up since their backup.
//!
//! That includes a source in whose place the slot has got another one. The nodes with a copy of the source remember the choice, and report it. A report can only make a slot
//! wait, because the managers do not let a node decide where tasks run.

use skep_proto::model::NodeId;
use skep_proto::model::data_mark::CopyEvents;
use skep_proto::pb::BackupTargetMode;

use super::DataClaim;
use crate::store::State;

impl State {
    pub(super) fn epoch_of_claims(&self) -> u64 {
        self.cluster().map_or(0, |cluster| cluster.epoch.0)
    }

    /// Returns whether a claim is from an earlier epoch, in which a user has later given up its copy.
    pub(crate) fn is_given_up(&self, claim: &DataClaim) -> bool {
        let Some(id) = claim.mark.id.filter(|_| claim.epoch < self.epoch_of_claims()) else { return false };
        let holders = self.data_holders(&claim.source).filter_map(|(node, _)| self.node(node));
        let mut choices = holders.filter_map(|node| node.description.data.marks.given_up.get(&id));
        choices.any(|chosen| *chosen > (claim.epoch, claim.since))
    }

    /// Returns the copies of a node's sources that users have given up, and that no slot uses.
    pub(super) fn given_up_copies(&self, node: NodeId) -> CopyEvents {
        // The machine of a trial may join the original later, whose slots still use these copies.
        if self.backup_targets().any(|target| target.mode() == BackupTargetMode::Trial) {
            return CopyEvents::new();
        }
        let sources = self.node(node).into_iter().flat_map(|node| node.description.data.marks.sources.keys());
        let others = sources.flat_map(|source| self.claims().of_replicas(source));
        let given_up = |claim: &DataClaim| {
            let id = claim.replaces?;
            let is_used = self.claims().on_source(&claim.source).any(|other| other.mark.id == Some(id));
            (!is_used).then_some((id, (claim.epoch, claim.since)))
        };
        let abandoned = self.claims_concerning(node).into_iter().filter(|claim| self.has_moved_on_from(claim));
        let abandoned = abandoned.filter_map(|claim| Some((claim.mark.id?, (claim.epoch, claim.since + 1))));
        others.chain(self.claims().on_node(node)).filter_map(given_up).chain(abandoned).collect()
    }

    /// Returns whether a slot has later files at the path of a claim, and nobody else uses its copy.
    fn has_moved_on_from(&self, claim: &DataClaim) -> bool {
        let is_later = |other: &DataClaim| other.is_filled() && other.last_use() > claim.last_use();
        let is_used = |it: &DataClaim| it.mark.id == claim.mark.id && (!it.is_abandoned() || self.is_in_use(it));
        // A node of version 0.2 would not forget this when the slot returns.
        claim.is_abandoned()
            && self.node_hands_over(claim)
            && self.claims_in_place_of(claim).any(is_later)
            && !self.claims().on_source(&claim.source).any(is_used)
    }

    /// Returns the copies whose newest claim is from an earlier epoch.
    pub(super) fn restored_copies(&self, claims: &[&DataClaim]) -> CopyEvents {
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

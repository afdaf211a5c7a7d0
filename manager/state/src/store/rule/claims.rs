//! Stores the claims that the leader or a user has decided on. The claims also follow the removal of their service or
//! node and the commit of a move, in the same transaction.

use skep_proto::model::data::image_volume_path;
use skep_proto::model::data_mark::DataMark;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Node, NodeState, Service, Slot, VolumeMove};

use super::super::apply::ApplyContext;
use super::super::migrate::OldRule;
use super::super::task_table::Handle;
use super::super::{ClaimUpdate, DataClaim};

/// Maximum number of claims of removed services. The oldest ones are forgotten first.
const LEFT_CLAIMS_MAX: usize = 16_384;

impl ApplyContext<'_> {
    pub(in super::super) fn set_data_claims(&mut self, claims: Vec<DataClaim>) {
        self.effects.changed.scheduling = true;
        claims.into_iter().for_each(|claim| self.write_claim(claim.key(), Some(claim)));
    }

    /// Applies all updates, or none if one of their claims has changed. The leader then decides again.
    pub(in super::super) fn update_claims(&mut self, updates: Vec<ClaimUpdate>) {
        self.effects.changed.scheduling = true;
        let key = |update: &ClaimUpdate| update.before.as_ref().or(update.after.as_ref()).map(DataClaim::key);
        let is_current = |update: &ClaimUpdate| {
            key(update).is_some_and(|(source, slot, service)| {
                self.state.claims.get(&source, slot, &service) == update.before.as_ref()
            })
        };
        if updates.iter().all(is_current) {
            for (key, after) in updates.into_iter().filter_map(|update| Some((key(&update)?, update.after))) {
                self.write_claim(key, after);
            }
        }
    }

    /// Tells the nodes that a service has begun or ceased to use its claims. Wakes its rivals.
    pub(in super::super) fn announce_claims(&mut self, service: &Service) {
        for claim in self.state.claims.of_service(&service.spec.name.folded()) {
            self.effects.changed.assignments.insert(claim.node);
            self.freed = true;
        }
        // A successor may have waited for this service.
        self.freed |= stack_of(&service.spec.labels).is_some_and(|it| self.state.former_services(it).next().is_some());
        self.ask_for_claims();
    }

    /// Wakes the scheduler, which records the claims, after a change of a service.
    pub(super) fn ask_for_claims(&mut self) {
        self.effects.changed.scheduling |= self.state.claims.iter().len() > 0;
    }

    /// Wakes the scheduler after a change of a task that may have data.
    pub(super) fn ask_for_claims_of(&mut self, handle: Handle) {
        let (state, task) = (&*self.state, self.state.tasks.get(handle));
        let revision = state.service(task.service).and_then(|service| service.revision_of(task));
        let node = task.node.and_then(|node| state.node(node));
        self.effects.changed.scheduling |= revision.is_some_and(|it| !it.task.container.mounts.is_empty())
            || node.is_some_and(|it| it.description.data.marks.kept_for.contains(&task.service));
    }

    /// Keeps the claims of a removed service on its files, so that a later service finds them.
    pub(super) fn leave_claims(&mut self, removed: &Service) {
        self.end_waits_for(removed);
        let claims: Vec<DataClaim> = self.state.claims.of_service(&removed.spec.name.folded()).cloned().collect();
        for claim in claims {
            // A service that has waited for a rival has never used the rival's data. If the rival has
            // none, the data is from an earlier service with this name.
            let is_rivals =
                self.state.claims.of_service(&claim.rival).any(|it| it.source == claim.source && it.mark.id.is_some());
            let is_kept = !is_rivals && self.is_left_behind(removed, &claim);
            let left = DataClaim { left: self.state.index, rival: String::new(), ..claim };
            self.write_claim(left.key(), is_kept.then_some(left));
        }
        if self.state.claims.iter().len() > LEFT_CLAIMS_MAX {
            let left = self.state.claims.iter().filter(|claim| self.state.service_by_name(&claim.service).is_none());
            let mut left: Vec<_> = left.map(|claim| (claim.left, claim.key())).collect();
            left.sort_unstable();
            left.truncate(left.len().saturating_sub(LEFT_CLAIMS_MAX));
            left.into_iter().for_each(|(_, key)| self.write_claim(key, None));
        }
    }

    /// Returns whether a claim outlives its service.
    fn is_left_behind(&self, removed: &Service, claim: &DataClaim) -> bool {
        if self.state.follows(OldRule::NodeRecords) {
            return self.state.earlier_is_left_behind(removed, claim);
        }
        if image_volume_path(&claim.source).is_none() {
            return claim.mark.id.is_some() || claim.is_assumed();
        }
        // No other service can mount an anonymous volume, but the next deploy of its stack must know of it.
        let node = self.state.node(claim.node);
        let exists = node.is_some_and(|it| it.description.data.marks.sources.contains_key(&claim.source));
        exists && claim.mark.id.is_some() && !claim.stack.is_empty() && (claim.is_left() || !claim.is_abandoned())
    }

    /// Ends the waits for a removed service, so that a later one with its name counts as a new writer. If
    /// the service has waited itself, the others wait for its rival.
    fn end_waits_for(&mut self, removed: &Service) {
        let name = removed.spec.name.folded();
        let mut claims: Vec<_> = self.state.claims.iter().filter(|claim| claim.rival == name).cloned().collect();
        if self.state.follows(OldRule::NodeRecords) {
            claims.retain(|claim| self.state.earlier_ends_wait(removed, claim));
        }
        for claim in claims {
            let own = self.state.claims.get(&claim.source, claim.slot, &name);
            let rival = own.map(|own| own.rival.clone()).filter(|rival| *rival != claim.service).unwrap_or_default();
            let is_kept = !rival.is_empty() || claim.place().is_some();
            self.write_claim(claim.key(), is_kept.then(|| DataClaim { rival, ..DataClaim::clone(&claim) }));
        }
    }

    /// Records in the claims of a removed node since when it is gone. The slots of global services end
    /// with their node.
    pub(super) fn orphan_claims(&mut self, removed: &Node) {
        let lost_at = if removed.status.state == NodeState::Down { removed.status.since } else { self.at };
        for claim in self.state.claims.on_node(removed.id).cloned().collect::<Vec<_>>() {
            let is_kept = matches!(claim.slot, Slot::Replica(_));
            self.write_claim(claim.key(), is_kept.then_some(DataClaim { lost_at, ..claim }));
        }
    }

    /// Lets the claims and the marks follow the volumes of a committed move.
    pub(super) fn move_claims(&mut self, it: &VolumeMove) {
        let hostname = self.state.node(it.target).map(|node| node.description.hostname.clone()).unwrap_or_default();
        for name in &it.volumes {
            let marks = self.state.node(it.source).map(|node| &node.description.data.marks.sources);
            let old = marks.and_then(|marks| marks.get(name)).copied().unwrap_or_default();
            let generation = old.generation.saturating_add(1);
            let is_moved = |claim: &&DataClaim| match self.state.follows(OldRule::NodeRecords) {
                true => self.state.earlier_is_moved(claim, it),
                false => claim.node == it.source && old.satisfies(claim.mark),
            };
            for claim in self.state.claims.of_replicas(name).filter(is_moved).cloned().collect::<Vec<_>>() {
                let mark = DataMark { generation, ..claim.mark };
                let moved = DataClaim { node: it.target, hostname: hostname.clone(), mark, ..claim };
                self.write_claim(moved.key(), Some(moved));
            }
            if old.id.is_some() {
                self.edit_node_quietly(it.target, |target| {
                    target.description.data.marks.sources.insert(name.clone(), DataMark { generation, ..old });
                });
            }
        }
    }
}

//! Finds what a restored swarm lacks, because its nodes are lost.

use std::collections::{BTreeMap, BTreeSet};

use skep_manager_swarm::data::DataIdentities;
use skep_manager_swarm::fit::NodeFit;
use skep_proto::model::data::{image_volume_path, is_path, source_text};
use skep_proto::model::data_mark::{DataContent, DataMark, DataMarks};
use skep_proto::model::{Moment, Node, NodeId, NodeState, Service, Slot, Task};
use skep_proto::pb;

use super::coverage::{covered, update_records};
use super::rebind::{data_id, is_absent_from, is_dispensable};
use skep_manager_state::store::{Change, DataClaim, State};
use skep_manager_swarm::data::stop_task;
use skep_manager_swarm::requests::check_slots;

/// The sentences about all that a restore has not brought back.
#[derive(Debug, Default)]
pub struct Losses {
    /// The services can do without these things.
    pub notices: BTreeSet<String>,
    /// These things need a decision of the user.
    pub gaps: BTreeSet<String>,
    /// Whether a service would not wait for data that it lacks.
    pub would_start_empty: bool,
}

/// A restored state, in which the nodes without contact count as lost.
#[derive(Clone, Copy, Debug)]
pub struct RestoredSwarm<'a>(pub &'a State);

impl<'a> RestoredSwarm<'a> {
    /// Returns whether each node has connected or is down, and each volume has its record.
    #[must_use]
    pub fn is_settled(self, now: Moment) -> bool {
        self.0.nodes().all(|node| node.status.state != NodeState::Unknown)
            && update_records(self.0, &covered(self.0), now).is_empty()
    }

    /// Returns the volumes with snapshots that services lack. The original among namesakes is the first.
    #[must_use]
    pub fn lost_volumes(self) -> Vec<pb::VolumeBackup> {
        let mut claims: Vec<&DataClaim> = self.lost_claims().map(|(claim, _)| claim).collect();
        claims.sort_by_key(|claim| claim.since);
        let mut seen = BTreeSet::new();
        let records = claims.into_iter().filter_map(|claim| self.record(claim));
        let read = covered(self.0).into_values().filter(|copy| copy.claims.is_empty());
        let read = read.filter_map(|copy| self.0.backup_of_data(copy.id)).filter(|it| !self.is_back(it));
        records.chain(read).filter(|it| it.is_protected() && seen.insert(it.data_id)).cloned().collect()
    }

    /// Returns the volumes of a machine that a service would take for new, empty ones, such as the
    /// caches of an earlier trial.
    #[must_use]
    pub fn leftovers(self, machine: &DataMarks) -> Vec<String> {
        let is_leftover = |source: &str, mark: &DataMark| {
            let claims = || self.0.claims().on_source(source).filter(|it| self.0.claimant(it).is_some());
            mark.content != DataContent::Empty
                && !is_path(source)
                && claims().next().is_some()
                && claims().all(|it| it.mark.id != mark.id && is_dispensable(self.0, it))
        };
        machine.sources.iter().filter(|(source, mark)| is_leftover(source, mark)).map(|it| it.0.clone()).collect()
    }

    /// Returns a ready node without another copy of this name, and with room for the users. Their constraints come first.
    #[must_use]
    pub fn place_for(self, volume: &pb::VolumeBackup, own: NodeId) -> Option<NodeId> {
        let state = self.0;
        let is_taken = |node: NodeId| {
            state.volume_backups().any(|it| it.source == volume.source && it.node == node.to_bytes() && !it.is_replaced)
        };
        let users = || state.claims().on_source(&volume.source).filter_map(|claim| state.claimant(claim));
        let free = state.nodes().filter(|node| node.status.state == NodeState::Ready && !is_taken(node.id));
        let free = free.filter(|node| !self.is_crowded(node, volume));
        free.max_by_key(|node| (users().all(|it| it.spec.task.placement.allows(node)), node.id == own)).map(|it| it.id)
    }

    /// Returns whether the users of a volume cannot run on a node beside the slots whose data is already there.
    fn is_crowded(self, node: &Node, volume: &pb::VolumeBackup) -> bool {
        let state = self.0;
        let slot_of = |claim: &DataClaim| Some((state.claimant(claim)?.id, claim.slot));
        let own = state.claims().on_source(&volume.source).filter(|it| data_id(it) == volume.data_id);
        let own: BTreeSet<_> = own.filter_map(slot_of).collect();
        let others: BTreeSet<_> =
            state.claims().on_node(node.id).filter_map(slot_of).filter(|it| !own.contains(it)).collect();
        let absent = own.union(&others).copied().filter(|slot| is_absent_from(state, node.id, *slot)).collect();
        let avoids_others = |service: &Service| {
            let rules = state.neighbors(service, &service.spec.task.placement);
            rules.iter().any(|rule| rule.is_anti && !rule.is_soft && others.iter().any(|it| Some(it.0) == rule.service))
        };
        // The node is paused, so the affinities cannot rely on placed tasks.
        let companions = state.services().map(|service| service.id).collect();
        !others.is_empty()
            && (check_slots(state, node, &absent, &companions).is_err()
                || own.iter().filter_map(|it| state.service(it.0)).any(|it| avoids_others(it)))
    }

    /// Returns the changes that give new directories to the slots whose lost ones had no files.
    #[must_use]
    pub fn release_empty_copies(self, own: NodeId, surviving: &[String]) -> Vec<Change> {
        let mut claims = Vec::new();
        let mut tasks = BTreeMap::new();
        for (claim, service) in self.lost_claims().filter(|(claim, _)| !surviving.contains(&claim.hostname)) {
            let fitting = self.0.nodes().filter(|node| node.has_contact() && service.spec.task.placement.allows(node));
            if is_empty(claim)
                && matches!(claim.slot, Slot::Replica(_))
                && let Some(node) = fitting.max_by_key(|node| node.id == own)
            {
                let hostname = node.description.hostname.clone();
                claims.push(DataClaim { node: node.id, hostname, mark: DataMark::default(), ..claim.clone() });
                let is_left = |task: &&Task| task.is_live() && task.node == Some(claim.node);
                tasks.extend(self.0.slot(service.id, claim.slot).filter(is_left).map(|it| (it.id, it)));
            }
        }
        tasks.into_values().map(stop_task).chain([Change::SetDataClaims(claims)]).collect()
    }

    /// Returns what is not back. `failures` has the reason for each record whose restore has failed.
    #[must_use]
    pub fn losses(self, failures: &BTreeMap<String, String>) -> Losses {
        let state = self.0;
        let mut losses = Losses::default();
        let mut untold = failures.clone();
        for (claim, service) in self.lost_claims().filter(|(claim, _)| !is_empty(claim)) {
            let name = self.record(claim).map_or("", |record| &record.name);
            untold.remove(name);
            self.add_lost_data(&mut losses, claim, service, failures.get(name));
        }
        // A restore can fail after it has installed the intact files.
        for (name, failure) in untold {
            let volume = state.volume_backup(&name).map_or(&name, |record| &record.volume);
            losses.gaps.insert(format!("all of volume {volume}: {failure}"));
        }
        for record in
            state.volume_backups().filter(|it| !it.restore_loss.is_empty() && !failures.contains_key(&it.name))
        {
            losses.gaps.insert(format!("all of volume {}: {}", record.volume, record.restore_loss));
        }
        for service in state.services().filter(|service| !service.removing) {
            losses.gaps.extend(self.unmet_constraints(service));
            let is_back = |source: &str| state.volume_backups().any(|it| it.source == source && self.is_back(it));
            let read = service.spec.task.data_mounts().filter(|mount| !mount.is_written && !is_back(&mount.source));
            for mount in read.filter(|mount| state.claims().on_source(&mount.source).next().is_none()) {
                let source = source_text(&mount.source);
                losses.notices.insert(format!("Service {} reads {source}, which is in no backup.", service.spec.name));
            }
        }
        let unused = state.volume_backups().filter(|it| !it.is_protected() && !it.is_replaced);
        for record in unused.filter(|it| it.has_snapshot() && !self.is_back(it)) {
            // A restore in place would replace the data that a service has under this name.
            let is_free = !is_path(&record.source) && state.data_users(&record.source).next().is_none();
            let name = if image_volume_path(&record.source).is_some() || !is_free { " --as NAME" } else { "" };
            losses.notices.insert(format!(
                "Volume {0} was no longer backed up, but has older snapshots: `skep volume snapshot restore {0}{name}`.",
                record.volume
            ));
        }
        losses
    }

    fn add_lost_data(self, losses: &mut Losses, claim: &DataClaim, service: &Service, failure: Option<&String>) {
        let name = &service.spec.name;
        let is_excluded = claim.is_filled() && is_dispensable(self.0, claim);
        let reason = match failure {
            Some(failure) => failure.as_str(),
            None if is_excluded => "its backup is turned off",
            None if is_path(&claim.source) && self.record(claim).is_none() => "this host path is in no backup",
            None => "it has no snapshot",
        };
        let lacks = format!("{name} lacks {} of node {}: {reason}", source_text(&claim.source), claim.hostname);
        let may_leave = service.spec.task.placement.volume_move_after.is_some();
        let is_global = service.spec.mode.is_global();
        if failure.is_none() && (may_leave || (is_global && is_excluded)) {
            losses.notices.insert(format!("Service {lacks}. It starts without these files."));
        } else if may_leave || is_global {
            losses.would_start_empty |=
                !self.0.volume_backups().any(|it| it.source == claim.source && self.is_back(it));
            losses.gaps.insert(format!("service {lacks}"));
        } else if failure.is_some() {
            losses.gaps.insert(format!("service {lacks}"));
        } else {
            losses.gaps.insert(format!(
                "service {lacks}; bring the files and run `skep service use-copy {name}`, or run `skep service start-empty {name}`"
            ));
        }
    }

    fn unmet_constraints(self, service: &Service) -> Option<String> {
        let placement = &service.spec.task.placement;
        let fitting = || self.0.nodes().filter(|node| placement.allows(node));
        if fitting().any(|node| node.has_contact()) {
            return None;
        }
        let former = fitting().next()?;
        let rules: Vec<String> = placement.constraints.iter().map(ToString::to_string).collect();
        let rules = if rules.is_empty() { "its platform".to_owned() } else { rules.join(", ") };
        Some(format!(
            "service {} needs a node like {} ({rules}); use `skep node update --label-add`, `skep service update \
             --constraint-rm`, or join such a node",
            service.spec.name, former.description.hostname
        ))
    }

    /// Returns the claims of existing services whose data is on no node with contact.
    fn lost_claims(self) -> impl Iterator<Item = (&'a DataClaim, &'a Service)> {
        let state = self.0;
        let is_lost = move |claim: &&DataClaim| {
            state.is_binding(claim)
                && !claim.is_shared
                && !self.has_contact(claim.node)
                && !state.nodes_with_data(claim).into_iter().any(|node| self.has_contact(node))
        };
        state.claims().iter().map(|it| &**it).filter(is_lost).filter_map(move |it| Some((it, state.claimant(it)?)))
    }

    fn record(self, claim: &DataClaim) -> Option<&'a pb::VolumeBackup> {
        self.0.backup_of_data(claim.mark.id?)
    }

    fn is_back(self, volume: &pb::VolumeBackup) -> bool {
        NodeId::from_bytes(&volume.node).is_ok_and(|node| self.has_contact(node))
    }

    fn has_contact(self, node: NodeId) -> bool {
        self.0.node(node).is_some_and(|node| node.has_contact())
    }
}

/// Returns whether a copy is known to have no files.
pub(super) fn is_empty(claim: &DataClaim) -> bool {
    claim.mark.id.is_some() && !claim.is_filled()
}

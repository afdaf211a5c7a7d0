//! Plans the recovery of a lost node: one restore for the volumes that belong together, and a sentence for all
//! that cannot return.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::model::data::source_text;
use skep_proto::model::{Moment, Node, NodeId, NodeState, Seed, ServiceId, Slot, Task, TaskState, TaskStatus};
use skep_proto::pb;

use super::SnapshotError;
use super::coverage::covered;
use super::losses::is_empty;
use super::rebind::{data_id, is_dispensable, left_behind, rebound};
use super::restore::RestoreDraft;
use crate::data::rebind::rebind;
use crate::requests::{FreeDisks, lookup};
use crate::store::{Change, DataClaim, ObservedStatus, State};

/// A machine that is down or was removed. It may have been a member under several ids.
#[derive(Debug)]
pub(super) struct LostNode {
    name: String,
    ids: BTreeSet<NodeId>,
    /// The only stack that counts, if the leader recovers it by itself.
    stack: Option<String>,
}

/// A slot that had no files on the lost node.
#[derive(Debug)]
pub(super) struct EmptySlot {
    service: ServiceId,
    number: u32,
    /// The node of a restored service with which it shares a volume.
    partner: Option<NodeId>,
}

/// Returns the time without contact after which those of these tasks that stop themselves have all done so.
pub(super) fn longest_fence<'a>(state: &State, tasks: impl Iterator<Item = &'a Task>) -> Option<Duration> {
    let running = tasks.filter(|task| task.holds_resources());
    running.filter_map(|task| state.service(task.service)?.revision_of(task)?.task.fence()).max()
}

impl LostNode {
    /// Finds a lost node by its name or id. A machine with the same name may have taken its place.
    pub(super) fn find(state: &State, word: &str) -> Result<Self, SnapshotError> {
        let is_lost = |id: &NodeId| state.node(*id).is_none_or(|node| node.status.state == NodeState::Down);
        let ids: BTreeSet<NodeId> = state.claims().nodes_named(word).filter(is_lost).collect();
        let is_replaced = lookup::node(state, word).is_ok_and(|node| !is_lost(&node.id));
        if ids.iter().any(|id| !is_replaced || !state.claims_needed_on(*id).is_empty()) {
            return Ok(Self { name: word.to_owned(), ids, stack: None });
        }
        let node = lookup::node(state, word).map_err(|error| SnapshotError::Missing(error.to_string()))?;
        let name = node.description.hostname.clone();
        if !is_lost(&node.id) {
            return Err(SnapshotError::Refused(format!(
                "recover node {name}: it is not down; `skep node update --availability drain --move-volumes {name}` moves \
                 its data without a loss"
            )));
        }
        Ok(Self { name, ids: [node.id].into(), stack: None })
    }

    pub(super) fn of_stack(node: &Node, stack: &str) -> Self {
        Self { name: node.description.hostname.clone(), ids: [node.id].into(), stack: Some(stack.to_owned()) }
    }

    /// Returns the claims of the slots that wait for this node. A stack runs without its global tasks there, and
    /// without one member of a cluster.
    pub(super) fn claims<'a>(&self, state: &'a State) -> Vec<&'a DataClaim> {
        let is_needed = |it: &DataClaim| matches!(it.slot, Slot::Replica(_)) && !state.is_member(it);
        let all = self.ids.iter().flat_map(|id| state.claims_needed_on(*id));
        all.filter(|it| self.stack.as_ref().is_none_or(|stack| it.stack == *stack && is_needed(it))).collect()
    }

    /// Returns the mark for the restores that recover this node.
    fn cause(&self, state: &State, seed: &mut Seed) -> pb::RecoveryCause {
        let node = self.ids.iter().find_map(|id| state.node(*id));
        pb::RecoveryCause {
            node_id: node.map(|it| it.id.to_string()).unwrap_or_default(),
            node_name: self.name.clone(),
            lost_at: node
                .map(|it| it.status.since)
                .or(self.claims(state).first().map(|it| it.lost_at))
                .map_or(0, |it| it.0),
            attempt: self.stack.as_ref().map(|_| format!("{:016x}", seed.draw() >> 64)).unwrap_or_default(),
        }
    }

    /// Says how long the replacements of single writers still wait.
    fn fence_notice(&self, state: &State, now: Moment) -> Option<String> {
        let nodes = self.ids.iter().filter_map(|id| state.node(*id));
        let end =
            nodes.filter_map(|node| Some(node.status.since + longest_fence(state, state.tasks_on(node.id))?)).max()?;
        Some(format!(
            "a task with `on_disconnect` may still run on node {}, so its replacement waits for about {}s more",
            self.name,
            end.since(now).as_secs().max(1)
        ))
    }

    /// Returns the tasks that may still write a database on shared storage.
    fn shared_databases<'a>(&'a self, state: &'a State) -> impl Iterator<Item = &'a Task> {
        let tasks = self.ids.iter().filter(|_| self.stack.is_none()).flat_map(|id| state.tasks_on(*id));
        tasks.filter(|task| task.holds_resources() && state.writes_shared_database(task))
    }

    /// Returns the change that lets the databases on shared storage start elsewhere.
    pub(super) fn release_databases(&self, state: &State, now: Moment) -> Option<Change> {
        let status = TaskStatus::new(TaskState::Orphaned, now, "node recovered");
        let ended = |task: &Task| ObservedStatus { task: task.id, node: None, status: status.clone() };
        let all = Vec::from_iter(self.shared_databases(state).map(ended));
        (!all.is_empty()).then_some(Change::Report(all))
    }

    /// Returns the names of the records whose data services need. Some of them only read it.
    pub(super) fn records(&self, state: &State) -> Vec<String> {
        // An old snapshot of a volume whose backup is now off must not hold up its stack.
        let is_wanted = |claim: &&DataClaim| self.stack.is_none() || !is_dispensable(state, claim);
        let written = self.claims(state).into_iter().filter(is_wanted).filter_map(|claim| claim.mark.id);
        let read = covered(state).into_values().filter(|it| it.claims.is_empty() && self.ids.contains(&it.claim.node));
        let read = read.filter(|it| self.stack.as_ref().is_none_or(|stack| it.claim.stack == *stack));
        let records = written.chain(read.map(|it| it.id)).filter_map(|id| state.backup_of_data(id));
        let names: BTreeSet<&String> = records.filter(|it| it.saved_at().is_some()).map(|it| &it.name).collect();
        names.into_iter().cloned().collect()
    }
}

/// A request to recover a node, with the snapshots that the targets have.
pub(super) struct RecoveryDraft<'a> {
    pub(super) state: &'a State,
    pub(super) node: &'a LostNode,
    pub(super) found: &'a pb::VolumeSnapshots,
    pub(super) disks: &'a FreeDisks,
    pub(super) now: Moment,
}

impl RecoveryDraft<'_> {
    /// Returns the reply with the restores, and the slots that start on new, empty volumes.
    pub(super) fn plan(&self, mut seed: Seed) -> (pb::NodeRecovery, Vec<EmptySlot>) {
        let mut plan = pb::NodeRecovery { node_name: self.node.name.clone(), ..Default::default() };
        let mut failures = BTreeMap::new();
        for record in self.node.records(self.state).iter().filter_map(|name| self.state.volume_backup(name)) {
            let mut claims = self.state.claims().on_source(&record.source);
            let is_planned = plan.jobs.iter().flat_map(|job| &job.volumes).any(|it| it.backup == record.name);
            if !is_planned && !claims.any(|it| self.state.is_member(it)) {
                match self.restore(record, &plan.jobs, Seed::new(seed.draw())) {
                    Ok(job) => plan.jobs.push(job),
                    Err(reason) => drop(failures.insert(record.data_id, reason)),
                }
            }
        }
        let empty = self.add_remaining(&mut plan, failures);
        let released =
            Vec::from_iter(self.node.shared_databases(self.state).filter_map(|it| self.state.service(it.service)));
        for name in released.iter().map(|it| &it.spec.name) {
            plan.notices.push(format!("service {name} starts on another node, with its files on shared storage"));
            plan.services.push(name.to_string());
        }
        plan.notices.extend(self.node.fence_notice(self.state, self.now));
        let cause = Some(self.node.cause(self.state, &mut seed));
        plan.jobs.iter_mut().filter(|job| job.version == 0).for_each(|job| job.recovery.clone_from(&cause));
        (plan, empty)
    }

    fn restore(
        &self,
        record: &pb::VolumeBackup,
        planned: &[pb::BackupJob],
        seed: Seed,
    ) -> Result<pb::BackupJob, String> {
        let snapshot = Some(pb::SnapshotSelector { volume: record.volume.clone(), ..Default::default() });
        let request = &pb::RestoreSnapshotRequest { snapshot, ..Default::default() };
        let Self { state, found, disks, now, .. } = *self;
        let draft = RestoreDraft { state, request, found, now, disks, planned };
        let mut job =
            draft.plan(std::slice::from_ref(&record.name), seed).map_err(|error| format!("cannot {error}"))?;
        if job.version == 0 {
            draft.check_fit(&job)?;
            // The restore ends if one of them returns before the users stop.
            let lost: Vec<_> = self.node.ids.iter().map(|id| id.to_bytes()).collect();
            job.volumes.iter_mut().for_each(|it| it.former_nodes.clone_from(&lost));
        }
        Ok(job)
    }

    /// Adds the slots that get no restore to the plan. Returns those that have lost no files.
    fn add_remaining(&self, plan: &mut pb::NodeRecovery, mut failures: BTreeMap<u64, String>) -> Vec<EmptySlot> {
        let state = self.state;
        let mut slots = BTreeMap::<_, Vec<&DataClaim>>::new();
        for claim in self.node.claims(state).into_iter().filter(|claim| !self.is_settled_by(&plan.jobs, claim)) {
            slots.entry((&claim.service, claim.slot)).or_default().push(claim);
        }
        let mut told = BTreeSet::new();
        let mut empty = Vec::new();
        for ((name, slot), claims) in slots {
            let (Some(service), Slot::Replica(number)) = (state.service_by_name(name), slot) else { continue };
            let name = &service.spec.name;
            let may_lose = |it: &DataClaim| self.node.stack.is_some() && it.is_filled() && is_dispensable(state, it);
            if let Some(claim) = claims.iter().find(|it| !is_empty(it) && !may_lose(it)) {
                told.extend(claims.iter().map(|it| data_id(it)));
                let failure =
                    claims.iter().find_map(|it| failures.get(&data_id(it)).map(|reason| (it, reason.as_str())));
                let flag = if service.spec.task.has_slot_data() { format!(" --slot {number}") } else { String::new() };
                let (claim, reason, cure) = match failure {
                    Some((claim, reason)) => (claim, reason, "remove this obstacle and repeat the command".to_owned()),
                    None => {
                        let before = if state.is_member(claim) { "add a node and " } else { "" };
                        let cure = format!("{before}give its data up with `skep service start-empty {name}{flag}`");
                        (claim, self.lack_of_snapshot(claim), cure)
                    }
                };
                let (source, node) = (source_text(&claim.source), &self.node.name);
                plan.gaps
                    .push(format!("service {name} keeps waiting for {source}: {reason}; start node {node}, or {cure}"));
            } else if state.slot(service.id, slot).any(|task| task.is_live()) {
                let shares = |other: &&DataClaim| {
                    claims.iter().any(|it| (&it.source, it.mark.id) == (&other.source, other.mark.id))
                };
                let partner = plan.jobs.iter().find(|job| left_behind(state, job).iter().any(shares));
                let slot = EmptySlot { service: service.id, number, partner: partner.map(pb::BackupJob::node_id) };
                if let Err(reason) = slot.release(state) {
                    plan.gaps.push(format!("service {name} keeps waiting: {reason}"));
                    continue;
                }
                empty.push(slot);
                plan.notices.push(match claims.iter().find(|it| !is_empty(it)) {
                    Some(it) => {
                        format!("service {name} starts empty, because {} has no backup", source_text(&it.source))
                    }
                    None => {
                        format!("service {name} had no files in {}, and starts empty", source_text(&claims[0].source))
                    }
                });
                plan.services.push(name.to_string());
            }
        }
        failures.retain(|id, _| !told.contains(id));
        plan.gaps.extend(failures.into_values());
        [&mut plan.gaps, &mut plan.notices, &mut plan.services].into_iter().for_each(Vec::dedup);
        empty
    }

    /// Returns whether one of these restores gives a claim new data.
    fn is_settled_by(&self, jobs: &[pb::BackupJob], claim: &DataClaim) -> bool {
        jobs.iter().any(|job| {
            job.volumes.iter().any(|volume| rebound(self.state, job.node_id(), volume).contains(&claim))
                || (is_dispensable(self.state, claim) && left_behind(self.state, job).contains(&claim))
        })
    }

    fn lack_of_snapshot(&self, claim: &DataClaim) -> &'static str {
        if self.state.is_member(claim) {
            "the other members of its cluster have newer data than any snapshot"
        } else if self.state.backup_targets().next().is_none() {
            "the swarm has no backup target"
        } else if claim.is_filled() && is_dispensable(self.state, claim) {
            "its backup is turned off"
        } else {
            "it has no snapshot"
        }
    }
}

impl EmptySlot {
    /// Returns the changes that give the slot new volumes. It fails if it no longer waits, or no node takes it.
    pub(super) fn release(&self, state: &State) -> Result<Vec<Change>, String> {
        let request = pb::RebindDataRequest {
            choice: pb::DataChoice::StartEmpty.into(),
            slot: self.number,
            ..Default::default()
        };
        let node = self.partner.and_then(|id| state.node(id)).map(AsRef::as_ref);
        let service = state.service(self.service).ok_or("it was removed")?;
        let (mut changes, _) = rebind(state, service, &request, node)?;
        if let Some(Change::SetDataClaims(claims)) = changes.first() {
            changes.extend(super::records_for_claims(state, claims));
        }
        Ok(changes)
    }
}

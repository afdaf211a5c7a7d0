//! Plans the recovery of a lost node: one restore for the volumes that belong together, and a sentence for all
//! that cannot return.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_manager_swarm::data::DataIdentities;
use skep_manager_swarm::data::SharedDatabases;
use skep_manager_swarm::siblings::ClusterMembers;
use skep_proto::model::data::source_text;
use skep_proto::model::{Moment, Node, NodeId, NodeState, Seed, Service, ServiceId, Slot, Task, TaskState, TaskStatus};
use skep_proto::pb;

use super::coverage::covered;
use super::losses::is_empty;
use super::rebind::{data_id, is_dispensable, left_behind, rebound};
use super::restore::RestoreDraft;
use super::standbys::StandbyOffer;
use super::{SnapshotError, StandbyReports};
use skep_manager_state::feature;
use skep_manager_state::store::{Change, DataClaim, ObservedStatus, State};
use skep_manager_swarm::data::explain::{old_copy_cure, old_copy_node};
use skep_manager_swarm::data::rebind::rebind;
use skep_manager_swarm::requests::{FreeDisks, lookup};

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
pub struct EmptySlot {
    service: ServiceId,
    number: u32,
    /// The node of a restored service with which it shares a volume.
    partner: Option<NodeId>,
}

/// The steps that recover a node.
#[derive(Debug, Default)]
pub(super) struct RecoveryPlan {
    pub(super) reply: pb::NodeRecovery,
    /// The slots that start on new, empty volumes.
    pub(super) empty: Vec<EmptySlot>,
    pub(super) gaps: Vec<RecoveryGap>,
}

/// Data that a recovery does not bring back.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RecoveryGap {
    pub(super) fact: String,
    advice: Option<String>,
}

impl std::fmt::Display for RecoveryGap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.fact)?;
        self.advice.iter().try_for_each(|advice| write!(f, "; {advice}"))
    }
}

/// The reason for each restore that cannot be planned, by the id of its data.
type PlanFailures = BTreeMap<u64, String>;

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
        let all = self.ids.iter().flat_map(|id| state.claims_needed_on(*id));
        let Some(stack) = &self.stack else { return all.collect() };
        all.filter(|it| it.stack == *stack && matches!(it.slot, Slot::Replica(_)) && !state.is_member(it)).collect()
    }

    /// Returns whether the leader recovers the node by itself.
    fn is_unattended(&self) -> bool {
        self.stack.is_some()
    }

    /// Returns the mark for the restores that recover this node.
    fn cause(&self, state: &State, seed: &mut Seed) -> pb::RecoveryCause {
        let node = self.ids.iter().find_map(|id| state.node(*id));
        let lost_at = match node {
            Some(node) => node.status.since,
            None => self.claims(state).first().map(|claim| claim.lost_at).unwrap_or_default(),
        };
        let stop = |claim: &DataClaim| {
            let task = &state.claimant(claim)?.spec.task;
            Some(lost_at + task.on_disconnect.stops_after()? + task.container.stop_grace)
        };
        let stops: Option<Vec<Moment>> = self.claims(state).into_iter().map(stop).collect();
        let stopped_at = stops.into_iter().flatten().max().filter(|_| state.feature_level() >= feature::NEWEST);
        pb::RecoveryCause {
            stopped_at: stopped_at.unwrap_or_default().0,
            node_id: node.map(|it| it.id.to_string()).unwrap_or_default(),
            node_name: self.name.clone(),
            lost_at: lost_at.0,
            attempt: if self.is_unattended() { format!("{:016x}", seed.draw() >> 64) } else { String::new() },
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

    /// Returns the tasks that may still write a database on shared storage. Only a user can give them up.
    fn shared_databases<'a>(&self, state: &'a State) -> Vec<&'a Task> {
        if self.is_unattended() {
            return Vec::new();
        }
        let tasks = self.ids.iter().flat_map(|id| state.tasks_on(*id));
        tasks.filter(|task| task.holds_resources() && state.writes_shared_database(task)).collect()
    }

    /// Returns the change that lets the databases on shared storage start elsewhere.
    pub(super) fn release_databases(&self, state: &State, now: Moment) -> Option<Change> {
        let status = TaskStatus::new(TaskState::Orphaned, now, "node recovered");
        let ended = |task: &Task| ObservedStatus { task: task.id, node: None, status: status.clone() };
        let all = Vec::from_iter(self.shared_databases(state).into_iter().map(ended));
        (!all.is_empty()).then_some(Change::Report(all))
    }

    /// Returns the names of the records whose data services need. Some of them only read it.
    pub(super) fn records(&self, state: &State) -> Vec<String> {
        // An old snapshot of a volume whose backup is now off must not hold up its stack.
        let is_wanted = |claim: &&DataClaim| !(self.is_unattended() && is_dispensable(state, claim));
        let written = self.claims(state).into_iter().filter(is_wanted).filter_map(|claim| claim.mark.id);
        let read = covered(state).into_values().filter(|it| it.claims.is_empty() && self.ids.contains(&it.claim.node));
        let read = read.filter(|it| self.stack.as_ref().is_none_or(|stack| it.claim.stack == *stack));
        let records = written.chain(read.map(|it| it.id)).filter_map(|id| state.backup_of_data(id));
        let names: BTreeSet<&String> =
            records.filter(|it| it.has_snapshot() || it.current_standby().is_some()).map(|it| &it.name).collect();
        names.into_iter().cloned().collect()
    }
}

/// A request to recover a node, with the snapshots that the targets have.
pub(super) struct RecoveryDraft<'a> {
    pub(super) state: &'a State,
    pub(super) node: &'a LostNode,
    pub(super) found: &'a pb::VolumeSnapshots,
    pub(super) disks: &'a FreeDisks,
    pub(super) standbys: &'a StandbyReports,
    pub(super) now: Moment,
}

/// Returns whether a job is not stored yet. A plan also contains the restores that are under way.
fn is_new(job: &pb::BackupJob) -> bool {
    job.version == 0
}

/// Names the copies that moves have left on other nodes, and that are newer than the snapshots of a restore.
fn old_copy_notices(state: &State, job: &pb::BackupJob) -> Vec<String> {
    let claims = job.volumes.iter().flat_map(|volume| rebound(state, job.node_id(), volume));
    let untouched = claims.filter(|it| old_copy_node(state, it).is_some_and(|node| node.id != job.node_id()));
    let ways = untouched.filter_map(|claim| old_copy_cure(state, claim));
    ways.map(|way| format!("the snapshot is older than the last move; after the recovery, you can {way}")).collect()
}

/// A slot on the lost node, with the claims that get no restore.
struct WaitingSlot<'a> {
    service: &'a Service,
    number: u32,
    claims: Vec<&'a DataClaim>,
}

impl RecoveryDraft<'_> {
    pub(super) fn plan(&self, mut seed: Seed) -> RecoveryPlan {
        let state = self.state;
        let mut plan = RecoveryPlan::default();
        plan.reply.node_name.clone_from(&self.node.name);
        let failures = self.add_restores(&mut plan.reply.jobs, &mut seed);
        self.add_remaining(&mut plan, failures);
        let reply = &mut plan.reply;
        reply.gaps = plan.gaps.iter().map(ToString::to_string).collect();
        for service in self.node.shared_databases(state).into_iter().filter_map(|task| state.service(task.service)) {
            let name = &service.spec.name;
            reply.notices.push(format!("service {name} starts on another node, with its files on shared storage"));
            reply.services.push(name.to_string());
        }
        reply.notices.extend(reply.jobs.iter().flat_map(|job| old_copy_notices(state, job)));
        reply.notices.extend(self.node.fence_notice(state, self.now));
        let cause = self.node.cause(state, &mut seed);
        for job in reply.jobs.iter_mut().filter(|job| is_new(job)) {
            job.recovery = Some(cause.clone());
        }
        plan
    }

    fn add_restores(&self, jobs: &mut Vec<pb::BackupJob>, seed: &mut Seed) -> PlanFailures {
        let state = self.state;
        let mut failures = PlanFailures::new();
        let mut records = Vec::from_iter(self.node.records(state).iter().filter_map(|name| state.volume_backup(name)));
        // The restore of a snapshot would take the other volumes of its tasks along.
        records.sort_by_key(|record| self.standbys.offer(state, record).saved_at().is_none());
        for record in records {
            let is_planned = jobs.iter().any(|job| job.uses_backup(&record.name));
            let is_of_cluster_member = state.claims().on_source(&record.source).any(|it| state.is_member(it));
            if is_planned || is_of_cluster_member {
                continue;
            }
            match self.restore(record, jobs, Seed::new(seed.draw())) {
                Ok(job) => jobs.push(job),
                Err(reason) => drop(failures.insert(record.data_id, reason)),
            }
        }
        failures
    }

    fn restore(
        &self,
        record: &pb::VolumeBackup,
        planned: &[pb::BackupJob],
        mut seed: Seed,
    ) -> Result<pb::BackupJob, String> {
        let snapshot = Some(pb::SnapshotSelector { volume: record.volume.clone(), ..Default::default() });
        let request = &pb::RestoreSnapshotRequest { snapshot, ..Default::default() };
        let Self { state, found, disks, now, .. } = *self;
        let draft = RestoreDraft { state, request, found, now, disks, planned };
        if let Some(job) = draft.open_promotion(record) {
            return Ok(job.clone());
        }
        let mut job = match self.promotion(&draft, record, Seed::new(seed.draw())) {
            Ok(Some(job)) => job,
            Err(obstacle) if self.node.is_unattended() => return Err(obstacle),
            unused => {
                let planned = draft.plan(std::slice::from_ref(&record.name), seed);
                let mut job =
                    planned.map_err(|error| unused.clone().err().unwrap_or_else(|| format!("cannot {error}")))?;
                let kept = |id| {
                    format!("its files stay there in volumes/.standbys/{id} until the lost node returns or is removed")
                };
                let notice = unused.err().zip(record.current_standby());
                job.notices.extend(notice.map(|(obstacle, standby)| format!("{obstacle}; {}", kept(&standby.id))));
                job
            }
        };
        if is_new(&job) {
            draft.check_fit(&job)?;
            // The restore ends if one of them returns before the users stop.
            let lost: Vec<_> = self.node.ids.iter().map(|id| id.to_bytes()).collect();
            job.volumes.iter_mut().for_each(|it| it.former_nodes.clone_from(&lost));
        }
        Ok(job)
    }

    /// Returns the restore from the standby of a record, or `None` if no standby is newer than its snapshots.
    fn promotion(
        &self,
        draft: &RestoreDraft<'_>,
        record: &pb::VolumeBackup,
        seed: Seed,
    ) -> Result<Option<pb::BackupJob>, String> {
        let (standby, obstacle) = match self.standbys.offer(self.state, record) {
            StandbyOffer::Down(standby) => (standby, "that node is down".to_owned()),
            StandbyOffer::Unknown(standby) => (standby, "that node has not reported on it".to_owned()),
            StandbyOffer::Whole(whole) if whole.is_newest(self.state, self.found) && !draft.has_rival(record) => {
                match draft.promotion(whole, seed).and_then(|job| draft.check_fit(&job).map(|()| job)) {
                    Ok(job) => return Ok(Some(job)),
                    Err(obstacle) => (whole.standby, obstacle),
                }
            }
            StandbyOffer::Nothing | StandbyOffer::Whole(_) => return Ok(None),
        };
        Err(format!(
            "the standby of {} on node {} may have newer writes, but {obstacle}",
            record.volume, standby.node_name
        ))
    }

    /// Adds the slots that get no restore to the plan. Each starts empty, or is a gap.
    fn add_remaining(&self, plan: &mut RecoveryPlan, mut failures: PlanFailures) {
        let mut told = BTreeSet::new();
        for slot in self.waiting_slots(&plan.reply.jobs) {
            let has_live_task = self.state.slot(slot.service.id, Slot::Replica(slot.number)).any(Task::is_live);
            if let Some(needed) = slot.claims.iter().find(|claim| self.has_needed_files(claim)) {
                told.extend(slot.claims.iter().map(|claim| data_id(claim)));
                plan.gaps.push(self.gap(&slot, needed, &failures));
            } else if has_live_task {
                self.add_empty_start(plan, &slot);
            }
        }
        failures.retain(|id, _| !told.contains(id));
        plan.gaps.extend(failures.into_values().map(|fact| RecoveryGap { fact, advice: None }));
        plan.gaps.dedup();
        plan.reply.notices.dedup();
        plan.reply.services.dedup();
    }

    fn waiting_slots(&self, jobs: &[pb::BackupJob]) -> Vec<WaitingSlot<'_>> {
        let mut by_slot = BTreeMap::<_, Vec<&DataClaim>>::new();
        for claim in self.node.claims(self.state).into_iter().filter(|claim| !self.is_settled_by(jobs, claim)) {
            by_slot.entry((&claim.service, claim.slot)).or_default().push(claim);
        }
        let mut slots = Vec::new();
        for ((name, slot), claims) in by_slot {
            if let (Some(service), Slot::Replica(number)) = (self.state.service_by_name(name), slot) {
                slots.push(WaitingSlot { service, number, claims });
            }
        }
        slots
    }

    /// Returns whether a claim has files that this recovery must not give up.
    fn has_needed_files(&self, claim: &DataClaim) -> bool {
        let may_lose = self.node.is_unattended() && claim.is_filled() && is_dispensable(self.state, claim);
        !is_empty(claim) && !may_lose
    }

    /// Says why a slot keeps waiting. `needed` is its first claim with files.
    fn gap(&self, slot: &WaitingSlot<'_>, needed: &DataClaim, failures: &PlanFailures) -> RecoveryGap {
        let name = &slot.service.spec.name;
        let failed = slot.claims.iter().find_map(|claim| Some((*claim, failures.get(&data_id(claim))?)));
        let (claim, reason, cure) = match failed {
            Some((claim, reason)) => (claim, reason.as_str(), "remove this obstacle and repeat the command".to_owned()),
            None => {
                let before = if self.state.is_member(needed) { "add a node and " } else { "" };
                let has_slot_data = slot.service.spec.task.has_slot_data();
                let flag = if has_slot_data { format!(" --slot {}", slot.number) } else { String::new() };
                let cure = format!("{before}give its data up with `skep service start-empty {name}{flag}`");
                (needed, self.lack_of_snapshot(needed), cure)
            }
        };
        let old_copy = old_copy_cure(self.state, claim).map(|way| format!(", or {way}")).unwrap_or_default();
        RecoveryGap {
            fact: format!("service {name} keeps waiting for {}: {reason}", source_text(&claim.source)),
            advice: Some(format!("start node {}{old_copy}, or {cure}", self.node.name)),
        }
    }

    fn add_empty_start(&self, plan: &mut RecoveryPlan, slot: &WaitingSlot<'_>) {
        let (state, name) = (self.state, &slot.service.spec.name);
        let is_shared = |other: &&DataClaim| {
            slot.claims.iter().any(|own| own.source == other.source && own.mark.id == other.mark.id)
        };
        let partner = plan.reply.jobs.iter().find(|job| left_behind(state, job).iter().any(is_shared));
        let empty =
            EmptySlot { service: slot.service.id, number: slot.number, partner: partner.map(pb::BackupJob::node_id) };
        if let Err(reason) = empty.release(state) {
            plan.gaps.push(RecoveryGap { fact: format!("service {name} keeps waiting: {reason}"), advice: None });
            return;
        }
        plan.empty.push(empty);
        plan.reply.notices.push(match slot.claims.iter().find(|claim| !is_empty(claim)) {
            Some(claim) => format!("service {name} starts empty, because {} has no backup", source_text(&claim.source)),
            None => format!("service {name} had no files in {}, and starts empty", source_text(&slot.claims[0].source)),
        });
        plan.reply.services.push(name.to_string());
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
    /// Returns the changes that give the slot new volumes.
    ///
    /// # Errors
    /// The reason, if the slot no longer waits, or no node takes it.
    pub fn release(&self, state: &State) -> Result<Vec<Change>, String> {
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

//! Reads the snapshots of a lost node's volumes, and starts its recovery, for a user or by itself.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::{Moment, NodeId};
use skep_proto::pb;
use tonic::Status;

use super::calls::start;
use super::{BackupService, write};
use crate::backups::recovery::{EmptySlot, LostNode, RecoveryDraft};
use crate::backups::unattended::{Decision, LostStack, lost_stacks};
use crate::backups::{choice, recovery_notes};
use crate::guard::leader_note;
use crate::requests::FreeDisks;
use crate::store::{CallStore, State, Store};
use crate::sys;

/// Time between two looks at the lost nodes.
const ROUND_PERIOD: Duration = Duration::from_millis(500);

/// Delay after the leader's first attempt. It doubles up to about an hour.
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// The data of a stack in one outage of a node. The number of claims falls with each step forward.
type Outage = (NodeId, Moment, String, usize);

/// The attempts of this leader to end an outage.
#[derive(Default)]
struct Attempts {
    count: u32,
    next_at: Moment,
    failure: Option<String>,
}

fn outage(lost: &LostStack<'_>) -> Outage {
    (lost.node.id, lost.node.status.since, lost.name.to_owned(), lost.claims.len())
}

async fn release_slots(store: &Store, empty: Vec<EmptySlot>) -> Result<(), Status> {
    for slot in empty {
        // A slot that has shared its volume has followed an earlier one.
        write(store, |state| Ok(slot.release(state).unwrap_or_default())).await?;
    }
    Ok(())
}

impl BackupService {
    async fn read_lost(&self, names: &[String]) -> Result<pb::VolumeSnapshots, Status> {
        let selector = pb::SnapshotSelector::default();
        let mut found = self.read_enough(names, &selector).await?;
        let relatives = choice::relatives(&self.store.read(), names, &found);
        found.snapshots.extend(self.read_enough(&relatives, &selector).await?.snapshots);
        choice::narrow(&self.store.read(), &selector, &mut found);
        Ok(found)
    }

    fn plan(&self, state: &State, node: &LostNode, found: &pb::VolumeSnapshots) -> (pb::NodeRecovery, Vec<EmptySlot>) {
        let disks = &FreeDisks::of(state, &self.store.leader_state());
        RecoveryDraft { state, node, found, disks, now: sys::now() }.plan(sys::seed())
    }

    pub(super) async fn recover(
        &self,
        store: &CallStore,
        request: &pb::RecoverNodeRequest,
    ) -> Result<pb::NodeRecovery, Status> {
        let names = {
            let state = self.store.read();
            LostNode::find(&state, &request.node)?.records(&state)
        };
        let found = self.read_lost(&names).await?;
        let _turn = self.store.backup_link().restoring.lock().await;
        let (mut plan, empty) = {
            let state = self.store.read();
            // The node may have returned while the targets were read.
            self.plan(&state, &LostNode::find(&state, &request.node)?, &found)
        };
        if request.dry_run {
            plan.jobs = plan.jobs.into_iter().map(super::calls::shown).collect();
            return Ok(plan);
        }
        plan.jobs = start(store, plan.jobs).await?.into_inner().jobs;
        let release = |state: &State| LostNode::find(state, &request.node).ok()?.release_databases(state, sys::now());
        write(store, |state| Ok(Vec::from_iter(release(state)))).await?;
        release_slots(store, empty).await?;
        Ok(plan)
    }

    /// Recovers the stacks that ask for it, and keeps the notes on all recoveries, while this manager leads.
    pub(in crate::backups) async fn watch_lost_nodes(&self, store: &Store) {
        let leading_since = sys::now();
        let (mut attempts, mut emptied) = (BTreeMap::new(), Vec::new());
        loop {
            let began = tokio::time::Instant::now();
            emptied.retain(|(at, _): &(Moment, _)| sys::now() < *at + recovery_notes::SHOWN);
            let due = self.review_losses(store, &mut attempts, &emptied, leading_since);
            let pause = ROUND_PERIOD.max(began.elapsed() * 50);
            for outage in due {
                let ended = self.recover_stack(store, &outage, leading_since).await;
                let failure = ended.map(|note| emptied.extend(note.map(|it| (sys::now(), it)))).err();
                let own: &mut Attempts = attempts.entry(outage).or_default();
                own.next_at = sys::now() + RETRY_DELAY * (1 << own.count.min(8));
                (own.count, own.failure) = (own.count + 1, failure.map(|it| it.message().to_owned()));
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Publishes the notes, and returns the outages whose turn has come.
    fn review_losses(
        &self,
        store: &Store,
        attempts: &mut BTreeMap<Outage, Attempts>,
        emptied: &[(Moment, pb::RecoveryNote)],
        leading_since: Moment,
    ) -> Vec<Outage> {
        let (state, now) = (self.store.read(), sys::now());
        let all = lost_stacks(&state);
        attempts.retain(|known, _| all.iter().any(|it| outage(it) == *known));
        let mut notes = recovery_notes::of_jobs(&state, |job| self.store.backup_link().done_bytes(job), now);
        emptied.iter().for_each(|(_, note)| recovery_notes::add_done(&mut notes, note));
        let mut due = Vec::new();
        for lost in &all {
            let (decision, own) = (lost.decide(&state, leading_since, now), attempts.get(&outage(lost)));
            let failed = lost.jobs(&state).filter(|job| job.attempt().is_some()).max_by_key(|job| job.version);
            let failure = own.and_then(|it| it.failure.as_deref()).or(failed.map(|job| job.error.as_str()));
            let failure = failure.filter(|text| !text.is_empty());
            notes.extend(recovery_notes::of_waiting(&state, lost, (&decision, failure), now));
            due.extend((decision == Decision::Due && own.is_none_or(|it| it.next_at <= now)).then(|| outage(lost)));
        }
        notes.extend(recovery_notes::of_few_managers(&state));
        store.set_recoveries(notes);
        due
    }

    /// Starts the restores of a stack. The slots that start empty follow in a later round, when all data is back,
    /// and their note is returned.
    async fn recover_stack(
        &self,
        store: &Store,
        wanted: &Outage,
        leading_since: Moment,
    ) -> Result<Option<pb::RecoveryNote>, Status> {
        let names = {
            let state = self.store.read();
            state.node(wanted.0).map(|node| LostNode::of_stack(node, &wanted.2).records(&state)).unwrap_or_default()
        };
        let found = self.read_lost(&names).await?;
        let _turn = self.store.backup_link().restoring.lock().await;
        let (plan, empty) = {
            let state = self.store.read();
            // The node may have returned, or a user may have decided, while the targets were read.
            let is_due = |it: &LostStack<'_>| it.decide(&state, leading_since, sys::now()) == Decision::Due;
            let Some(lost) = lost_stacks(&state).into_iter().find(|it| outage(it) == *wanted && is_due(it)) else {
                return Ok(None);
            };
            let (plan, empty) = self.plan(&state, &LostNode::of_stack(lost.node, lost.name), &found);
            if let Some(reason) = lost.refusal(&state, &plan, &found) {
                return Err(Status::failed_precondition(reason));
            }
            (plan, empty)
        };
        let (note, has_jobs) = (recovery_notes::of_plan(&wanted.2, &plan, wanted.1), !plan.jobs.is_empty());
        if has_jobs {
            start(store, plan.jobs).await?;
        } else {
            release_slots(store, empty).await?;
        }
        let note = Some(note).filter(|it| !it.text.is_empty());
        let record =
            |it: &pb::RecoveryNote| leader_note("RecoverNode", format!("node {}", it.node_name), &it.stack, &it.text);
        write(store, |_| Ok(Vec::from_iter(note.as_ref().map(record)))).await?;
        Ok(note.filter(|_| !has_jobs))
    }
}

//! Reads the snapshots of a lost node's volumes, and starts its recovery, for a user or by itself.

use std::time::Duration;

use skep_proto::pb;
use tonic::Status;

use super::calls::start;
use super::{BackupService, write};
use crate::backups::BackupAccess;
use crate::backups::recovery::{EmptySlot, LostNode, RecoveryDraft, RecoveryPlan};
use crate::backups::standbys::StandbyOffer;
use crate::backups::{LostData, RecoveryStep, RecoveryWatch, RestoreFacts, StandbyReports, choice};
use crate::guard::leader_note;
use skep_manager_state::store::{CallStore, State, Store};
use skep_manager_state::sys;
use skep_manager_swarm::requests::FreeDisks;

/// Time between two looks at the lost nodes.
const ROUND_PERIOD: Duration = Duration::from_millis(250);

/// After this time, a recovery for a user goes on without the report on a standby.
const REPORT_TIME_MAX: Duration = Duration::from_secs(10);

async fn release_slots(store: &Store, empty: Vec<EmptySlot>) -> Result<(), Status> {
    for slot in empty {
        // A slot that has shared its volume has followed an earlier one.
        write(store, |state| Ok(slot.release(state).unwrap_or_default())).await?;
    }
    Ok(())
}

impl BackupService {
    async fn read_lost(&self, names: &[String]) -> Result<pb::VolumeSnapshots, Status> {
        if names.is_empty() {
            return Ok(pb::VolumeSnapshots::default());
        }
        let selector = pb::SnapshotSelector::default();
        let mut found = self.read_enough(names, &selector).await?;
        let relatives = choice::relatives(&self.store.read(), names, &found);
        found.snapshots.extend(self.read_enough(&relatives, &selector).await?.snapshots);
        choice::narrow(&self.store.read(), &selector, &mut found);
        Ok(found)
    }

    fn plan(&self, state: &State, node: &LostNode, found: &pb::VolumeSnapshots) -> RecoveryPlan {
        let disks = &FreeDisks::of(state, &self.store.leader_state());
        let standbys = &self.standbys();
        RecoveryDraft { state, node, found, disks, standbys, now: sys::now() }.plan(sys::seed())
    }

    pub(super) fn standbys(&self) -> StandbyReports {
        self.store.backup_link().standbys.lock().clone()
    }

    /// Waits until a new leader has heard of the standbys of some records.
    async fn until_standbys_known(&self, names: &[String]) {
        let is_unknown = || {
            let (state, reports) = (self.store.read(), self.standbys());
            let mut records = names.iter().filter_map(|name| state.volume_backup(name));
            records.any(|record| matches!(reports.offer(&state, record), StandbyOffer::Unknown(_)))
        };
        let deadline = tokio::time::Instant::now() + REPORT_TIME_MAX;
        while is_unknown() && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(ROUND_PERIOD).await;
        }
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
        self.until_standbys_known(&names).await;
        let found = self.read_lost(&names).await?;
        let _turn = self.store.backup_link().restoring.lock().await;
        let RecoveryPlan { reply: mut plan, empty, .. } = {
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
        let mut watch = RecoveryWatch::new(sys::now());
        loop {
            let began = tokio::time::Instant::now();
            let done_bytes = |job: &str| self.store.backup_link().done_bytes(job);
            let (notes, due) = watch.review(&self.store.read(), &self.standbys(), done_bytes, sys::now());
            store.set_recoveries(notes);
            let pause = ROUND_PERIOD.max(began.elapsed() * 50);
            for data in due {
                let result =
                    self.recover_stack(store, &watch, &data).await.map_err(|status| status.message().to_owned());
                watch.note_attempt(data, result, sys::now());
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Takes the next step in the recovery of a stack. Returns the note on the slots that have started empty.
    async fn recover_stack(
        &self,
        store: &Store,
        watch: &RecoveryWatch,
        data: &LostData,
    ) -> Result<Option<pb::RecoveryNote>, Status> {
        let names = data.records(&self.store.read(), &self.standbys());
        let found = self.read_lost(&names).await?;
        let _turn = self.store.backup_link().restoring.lock().await;
        let step = {
            let state = self.store.read();
            let disks = FreeDisks::of(&state, &self.store.leader_state());
            let facts = RestoreFacts { names, found, disks, standbys: self.standbys(), now: sys::now() };
            watch.plan(&state, data, &facts, sys::seed()).map_err(Status::failed_precondition)?
        };
        let Some(RecoveryStep { jobs, empty, note }) = step else { return Ok(None) };
        let has_jobs = !jobs.is_empty();
        start(store, jobs).await?;
        release_slots(store, empty).await?;
        let record =
            |it: &pb::RecoveryNote| leader_note("RecoverNode", format!("node {}", it.node_name), &it.stack, &it.text);
        write(store, |_| Ok(Vec::from_iter(note.as_ref().map(record)))).await?;
        Ok(if has_jobs { None } else { note })
    }
}

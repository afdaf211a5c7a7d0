//! Reads the snapshots of a lost node's volumes, and starts its recovery.

use skep_proto::pb;
use tonic::Status;

use super::BackupService;
use crate::backups::choice;
use crate::backups::recovery::{LostNode, RecoveryDraft};
use crate::requests::FreeDisks;
use crate::store::State;
use crate::sys;

impl BackupService {
    pub(super) async fn recover(&self, request: &pb::RecoverNodeRequest) -> Result<pb::NodeRecovery, Status> {
        let selector = pb::SnapshotSelector::default();
        let names = {
            let state = self.store.read();
            LostNode::find(&state, &request.node)?.records(&state)
        };
        let mut found = self.read_enough(&names, &selector).await?;
        let relatives = choice::relatives(&self.store.read(), &names, &found);
        found.snapshots.extend(self.read_enough(&relatives, &selector).await?.snapshots);
        let _turn = self.restoring.lock().await;
        let (mut plan, empty) = {
            let state = self.store.read();
            // The node may have returned while the targets were read.
            let node = &LostNode::find(&state, &request.node)?;
            let disks = &FreeDisks::of(&state, &self.store.leader_state());
            choice::narrow(&state, &selector, &mut found);
            RecoveryDraft { state: &state, node, found: &found, disks, now: sys::now() }.plan(sys::seed())
        };
        if request.dry_run {
            plan.jobs = plan.jobs.into_iter().map(super::calls::shown).collect();
            return Ok(plan);
        }
        plan.jobs = self.start(plan.jobs).await?.into_inner().jobs;
        let release = |state: &State| LostNode::find(state, &request.node).ok()?.release_databases(state, sys::now());
        self.write(|state| Ok(Vec::from_iter(release(state)))).await?;
        for slot in empty {
            // A slot that has shared its volume has followed an earlier one.
            self.write(|state| Ok(slot.release(state).unwrap_or_default())).await?;
        }
        Ok(plan)
    }
}

//! Takes the snapshot before the removal of a volume, and waits for it.

use std::time::Duration;

use skep_proto::model::NodeId;
use skep_proto::pb;
use tokio::time::sleep;

use super::TRIES_MAX;
use crate::backups::{SnapshotError, safety};
use crate::store::run::review::unreviewed;
use crate::store::{ProposeError, Refusal, Store, Transaction};
use crate::sys;

/// Interval at which the call reads the state of the job.
const POLL_EVERY: Duration = Duration::from_millis(100);

/// Returns the result of the snapshot, or `None` if the volume needs none. The caller must have checked the
/// right to remove the volume. The limits of the job end the wait.
///
/// # Errors
/// If this manager is no longer the leader.
pub(crate) async fn snapshot_before_removal(
    store: &Store,
    node: NodeId,
    found: &pb::FoundVolume,
) -> Result<Option<pb::SafetySnapshot>, SnapshotError> {
    let mut tries = 1;
    let id = loop {
        let order = safety::before_removal(&store.read(), node, found, sys::now(), sys::seed());
        let Some((id, changes)) = order else { return Ok(None) };
        if changes.is_empty() {
            break id;
        }
        match unreviewed(store.propose(Transaction { changes, at: sys::now() })).await {
            Ok(_) => break id,
            Err(ProposeError::Refused(Refusal::Stale { .. })) if tries < TRIES_MAX => tries += 1,
            Err(error) => return Err(error.into()),
        }
    };
    store.backup_link().news.notify_one();
    loop {
        sleep(POLL_EVERY).await;
        store.barrier().await?;
        let job = store.read().backup_job(&id).cloned();
        let job =
            job.ok_or_else(|| SnapshotError::Refused("find the snapshot before the removal; try again".into()))?;
        if job.has_ended() {
            return Ok(Some(safety::outcome(&store.read(), &job)));
        }
    }
}

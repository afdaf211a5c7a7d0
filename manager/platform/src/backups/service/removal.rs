//! Takes the snapshot before the removal of a volume, and waits for it.

use std::time::Duration;

use skep_proto::model::NodeId;
use skep_proto::pb;
use tokio::time::sleep;

use crate::backups::BackupAccess;
use crate::backups::{SnapshotError, safety};
use skep_manager_state::store::{Exemption, StoreView};
use skep_manager_state::sys;

/// Interval at which the call reads the state of the job.
const POLL_EVERY: Duration = Duration::from_millis(100);

/// Returns the result of the snapshot, or `None` if the volume needs none. The caller must have checked the
/// right to remove the volume. The limits of the job end the wait.
///
/// # Errors
/// If this manager is no longer the leader.
pub async fn snapshot_before_removal(
    store: &StoreView,
    node: NodeId,
    found: &pb::FoundVolume,
) -> Result<Option<pb::SafetySnapshot>, SnapshotError> {
    let ordering = store.unreviewed(Exemption::SafetySnapshot);
    let order = ordering.write(|state| {
        let (id, changes) = safety::before_removal(state, node, found, sys::now(), sys::seed()).unzip();
        Ok::<_, SnapshotError>((changes.unwrap_or_default(), id))
    });
    let Some(id): Option<String> = order.await? else { return Ok(None) };
    store.backup_link().news.notify_one();
    loop {
        sleep(POLL_EVERY).await;
        store.barrier().await?;
        let job = store.read().backup_job(&id).cloned();
        let job =
            job.ok_or_else(|| SnapshotError::Refused("find the snapshot before the removal; try again".into()))?;
        if job.has_ended() {
            return Ok(safety::removal_outcome(&store.read(), &job, &found.name));
        }
    }
}

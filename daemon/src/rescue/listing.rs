//! Lists the moments to which a swarm can return.

use skep_proto::pb;

use super::source::SavedSwarm;
use crate::backups::describe_snapshot;

/// Returns the states and the snapshots of the swarm in a target, the oldest first.
pub(super) async fn moments(request: pb::RestoreSwarmRequest) -> anyhow::Result<pb::VolumeSnapshots> {
    // With a time, a damaged state does not hide the others.
    let before = if request.before == 0 { u64::MAX } else { request.before };
    let saved = SavedSwarm::find(&pb::RestoreSwarmRequest { before, ..request }).await?;
    let mut all = pb::VolumeSnapshots::default();
    all.snapshots.extend(saved.states.iter().map(describe_snapshot));
    let state = saved.stored_state(&saved.states[0]).await.map_err(|error| all.errors.push(format!("{error:#}"))).ok();
    for name in &saved.volumes {
        let volume = state.as_ref().and_then(|it| it.volume_backup(name)).map_or(name, |record| &record.volume);
        let list = match saved.snapshots_of(name).await {
            Ok(list) => list,
            Err(error) => {
                all.errors.push(format!("list the snapshots of volume {volume}: {error:#}"));
                continue;
            }
        };
        if !list.damaged.is_empty() {
            all.errors.push(format!("list all snapshots of volume {volume}: some are damaged"));
        }
        all.snapshots.extend(list.snapshots.iter().map(|info| pb::VolumeSnapshot {
            volume: volume.clone(),
            backup: name.clone(),
            repository: saved.target.repository_path(name),
            ..describe_snapshot(info)
        }));
    }
    all.snapshots.retain(|it| it.created_at <= before);
    all.snapshots.sort_by_key(|it| it.created_at);
    Ok(all)
}

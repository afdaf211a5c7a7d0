//! Reads the targets for a restore or an export, and stores the damage that the leader's reads have met.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{BoxStream, FuturesUnordered};
use skep_proto::pb;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::{BackupService, target_access, write};
use crate::backups::{damage, sources};
use skep_manager_state::store::Exemption;

/// When the answers of some targets are enough, the others still get this long. Then they count as silent.
const STRAGGLER_TIME: Duration = Duration::from_secs(3);

type ExportParts = BoxStream<'static, Result<pb::ExportPart, String>>;

/// Puts snapshots into the order of their lists.
pub(super) fn sort(snapshots: &mut [pb::VolumeSnapshot]) {
    snapshots.sort_by(|a, b| (&a.volume, a.order(), &a.target).cmp(&(&b.volume, b.order(), &b.target)));
}

impl BackupService {
    /// Like [`Self::read`], but does not wait for a silent target that cannot change the choice.
    pub(super) async fn read_enough(
        &self,
        names: &[String],
        selector: &pb::SnapshotSelector,
    ) -> Result<pb::VolumeSnapshots, Status> {
        let mut silent: BTreeSet<String> = self.store.read().backup_targets().map(|it| it.name.clone()).collect();
        silent.retain(|name| selector.allows_target(name));
        let read = |target: String| async move {
            let found = self.read(names, &target).await;
            found.map(|found| (target, found))
        };
        let mut reads: FuturesUnordered<_> = silent.clone().into_iter().map(read).collect();
        let mut all = pb::VolumeSnapshots::default();
        let mut deadline = None;
        loop {
            let answer = match deadline {
                Some(deadline) => timeout_at(deadline, reads.next()).await.ok().flatten(),
                None => reads.next().await,
            };
            let Some((target, found)) = answer.transpose()? else { break };
            silent.remove(&target);
            all.snapshots.extend(found.snapshots);
            all.errors.extend(found.errors);
            if deadline.is_none() && sources::is_enough(&self.store.read(), names, selector, &all.snapshots) {
                deadline = Some(Instant::now() + STRAGGLER_TIME);
            }
        }
        all.errors.extend(silent.iter().map(|name| format!("target {name}: it does not answer")));
        sort(&mut all.snapshots);
        Ok(all)
    }

    /// Stores the damage that lists and exports have met. If that fails, the next read meets it again.
    pub(super) async fn store_findings(&self) {
        let found = target_access(&self.store).map(|access| access.take_findings()).unwrap_or_default();
        let store = self.store.unreviewed(Exemption::FoundDamage);
        let written = write(&store, |state| {
            let mut changes = Vec::new();
            for ((backup, target), findings) in &found {
                damage::store(state, &mut changes, backup, target, findings);
            }
            Ok(changes)
        });
        if let Err(error) = written.await {
            tracing::warn!(%error, "the damage in a backup target cannot be recorded");
        }
    }

    /// Returns the same parts. The damage is a problem before the client sees the end.
    pub(super) fn storing_findings(&self, parts: ExportParts) -> ExportParts {
        let service = self.clone();
        let pass = move |part: Result<pb::ExportPart, String>| {
            let ending = part.as_ref().map_or(true, |it| it.is_last).then(|| service.clone());
            async move {
                if let Some(service) = ending {
                    service.store_findings().await;
                }
                part
            }
        };
        parts.then(pass).boxed()
    }
}

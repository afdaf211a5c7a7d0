//! The leader's loop that saves the state and the images in each target, soon after each change.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use skep_backup::{
    CaptureRequest, CaptureSource, CaptureVolume, CheckOptions, ContentId, Meter, NamedFile, RepoError, RepoErrorKind,
    Repository, capture,
};
use skep_manager::backups::{former_holders, state_holder, state_lacks_holder};
use skep_manager::store::{Change, ProposeError, Refusal, Store, Transaction};
use skep_manager::sys::now;
use skep_proto::pb;
use skep_proto::pb::backup_record::Record;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::archive::{self, EncodedState, STATE_FILE, blob_file};
use super::timing::{DAY_MS, is_check_due, is_saved, longest_wait};
use crate::backups::{Targets, check_writer, repository_key};
use crate::grpc::local::LocalService;
use crate::registry::ClusterRegistry;

/// Interval at which the loops look for changes.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Time between two copies at least, unless a snapshot of a volume needs one.
const SPACING_MIN: Duration = Duration::from_secs(5);

/// This error makes the next copy check the target again.
#[derive(Debug, thiserror::Error)]
#[error("it has accepted the newest state, but the daily check has failed: {0}")]
pub(super) struct CheckFailed(pub(super) String);

/// Runs one loop for each active target while this node leads, so that a slow target delays no other.
pub(crate) async fn run(local: Arc<LocalService>) {
    let mut loops = BTreeMap::new();
    loop {
        let leading =
            local.membership.read_manager(|it| it.leads().then(|| (it.store().in_term(it.term()), it.term())));
        let mut earlier = std::mem::take(&mut loops);
        if let Some((store, term)) = leading.await.flatten() {
            let targets: Vec<_> = store.read().backup_targets().filter(|it| it.is_active()).cloned().collect();
            // The automatic target costs nothing in a swarm that has never had data.
            let has_data = store.read().volume_backups().any(|it| !it.repositories.is_empty());
            for pb::BackupTarget { name, writer, .. } in
                targets.into_iter().filter(|it| has_data || it.state.is_some() || !it.is_automatic())
            {
                let key = (store.epoch(), term, writer.clone());
                let saver = StateSaver { local: Arc::clone(&local), store: store.clone(), name, writer };
                let task = earlier.remove(&key).unwrap_or_else(|| AbortOnDropHandle::new(tokio::spawn(saver.run())));
                loops.insert(key, task);
            }
        }
        drop(earlier);
        sleep(2 * LOOK_EVERY).await;
    }
}

/// The loop of one target.
struct StateSaver {
    local: Arc<LocalService>,
    store: Store,
    name: String,
    writer: String,
}

fn failure_of(error: &anyhow::Error) -> pb::BackupFailure {
    if error.is::<CheckFailed>() {
        return pb::BackupFailure::Check;
    }
    error.chain().find_map(|cause| crate::backups::failure_of(cause.downcast_ref()?)).unwrap_or_default()
}

impl StateSaver {
    fn target(&self) -> Option<pb::BackupTarget> {
        self.store.read().backup_target(&self.name).filter(|it| it.writer == self.writer).cloned()
    }

    async fn run(self) {
        let mut failures = 0;
        // The failures after which the target lacks the state itself, and not only an image or a good check.
        let mut misses = 0;
        while let Some(target) = self.target() {
            let mut copy = target.state.clone().unwrap_or_default();
            copy.tried_index = self.store.read().index();
            let fingerprint = self.store.read().backup_fingerprint();
            if let Err(error) = self.save(&target, &mut copy, misses).await {
                copy.error = format!("{error:#}");
                copy.set_failure(failure_of(&error));
                copy.failing_since = if copy.failing_since == 0 { now().0 } else { copy.failing_since };
                failures += 1;
                tracing::warn!(name = self.name, error = copy.error, "a backup target lacks the state of the swarm");
            } else {
                copy.error.clear();
                copy.set_failure(pb::BackupFailure::Unspecified);
                copy.failing_since = 0;
                failures = 0;
            }
            misses = if is_saved(&copy) { 0 } else { misses + 1 };
            while let Err(error) = self.record(&copy).await {
                if !matches!(error, ProposeError::Refused(Refusal::Stale { .. })) {
                    sleep(SPACING_MIN).await;
                }
            }
            self.until_due(&target, &copy, fingerprint, failures).await;
        }
    }

    async fn record(&self, copy: &pb::StateCopy) -> Result<(), ProposeError> {
        let Some(target) = self.target() else { return Ok(()) };
        let change = Change::put_backup(Record::Target(pb::BackupTarget { state: Some(copy.clone()), ..target }));
        self.store.propose(Transaction { changes: vec![change], at: now() }).await.map(drop)
    }

    async fn until_due(&self, target: &pb::BackupTarget, copy: &pb::StateCopy, fingerprint: u64, failures: u32) {
        let begun = Instant::now();
        let mut compared = copy.tried_index;
        let lacked_holder = target.is_nodes() && state_holder(&self.store.read(), copy, 0).is_err();
        while begun.elapsed() < longest_wait(copy, failures) {
            sleep(LOOK_EVERY).await;
            let state = self.store.read();
            let snapshots = || {
                state
                    .backup_jobs()
                    .filter(|it| it.kind() == pb::BackupJobKind::Snapshot && it.counter > copy.tried_index)
            };
            let may_compare = begun.elapsed() >= SPACING_MIN || snapshots().next().is_some();
            let is_new = may_compare && std::mem::replace(&mut compared, state.index()) != state.index();
            if snapshots().any(|job| !job.is_scheduled)
                || (is_new && state.backup_fingerprint() != fingerprint)
                || (lacked_holder && state_holder(&state, copy, 0).is_ok())
                || (is_saved(copy) && target.is_nodes() && state_lacks_holder(&state, copy, now()))
            {
                return;
            }
        }
    }

    /// Saves the state, and notes in `copy` how far that has come.
    async fn save(&self, target: &pb::BackupTarget, copy: &mut pb::StateCopy, failures: u32) -> anyhow::Result<()> {
        let stopping = "the manager is stopping";
        let targets: Targets = self.local.membership.targets().await.context(stopping)?;
        let registry = ClusterRegistry::open(&self.local, &http::HeaderMap::new()).await.context(stopping)?;
        let mut holder = Vec::new();
        if target.is_nodes() {
            holder = state_holder(&self.store.read(), copy, failures).map_err(anyhow::Error::msg)?.to_bytes();
        }
        let path = target.state_path();
        let storage = targets.storage(target, &holder, &path).await?;
        check_writer(Arc::clone(&storage), target).await?;
        let repository = Repository::new(storage, &path, repository_key(target, &path).await?);
        let store = self.store.clone();
        let mut state = tokio::task::spawn_blocking(move || archive::encode(&store)).await??;
        let mut lacking = BTreeSet::new();
        let mut written = self.write(&repository, &state, &registry).await;
        // One lost image must not keep the state and the other images out of the target.
        if written.as_ref().is_err_and(|error| error.kind() == RepoErrorKind::Local) {
            for (digest, image) in state.blobs.clone() {
                if registry.own_copy(&digest).await.is_err() {
                    state.blobs.remove(&digest);
                    lacking.insert(image);
                }
            }
            written = self.write(&repository, &state, &registry).await;
        }
        let id = written?;
        copy.saved_at = now().0;
        copy.index = state.index;
        if target.is_nodes() {
            copy.holders = former_holders(&[], &copy.holders, &holder);
            copy.holders.insert(0, holder);
        }
        tidy(&repository, id, copy, target.check_parts()).await?;
        ensure!(
            lacking.is_empty(),
            "the leader has no room for these images, or no node has them: {}; deploy them again, or see `skep registry ls`",
            Vec::from_iter(lacking).join(", ")
        );
        Ok(())
    }

    async fn write(
        &self,
        repository: &Repository,
        state: &EncodedState,
        registry: &ClusterRegistry,
    ) -> Result<ContentId, RepoError> {
        let config = self.local.membership.config();
        let mut files = vec![NamedFile::bytes(STATE_FILE.to_owned(), state.bytes.clone())];
        files.extend(state.blobs.keys().map(|digest| blob(registry.clone(), digest.clone())));
        let volume = CaptureVolume {
            source: CaptureSource::Files(files),
            repositories: vec![repository.clone()],
            tags: archive::tags(&self.name, self.store.epoch().unwrap_or_default().0, state.index),
            work: config.data_dir.join("backup-cache").join(&self.name),
        };
        let request =
            CaptureRequest { volumes: vec![volume], pause: None, trackers: None, hostname: config.hostname.clone() };
        let report = capture(request, &Meter::default()).await?;
        report.snapshots[0][0].clone().map(|snapshot| snapshot.id)
    }
}

/// Returns a blob that this node gets from its holders only if the target lacks it.
fn blob(registry: ClusterRegistry, digest: String) -> NamedFile {
    let name = blob_file(&digest);
    let tokio = Handle::current();
    let open = move || -> io::Result<Box<dyn Read + Send>> {
        let path: PathBuf = tokio.block_on(registry.own_copy(&digest))?;
        Ok(Box::new(File::open(path)?))
    };
    NamedFile { name, immutable: true, open: Box::new(open) }
}

/// Removes the expired snapshots. Once a day, also checks the others and deletes unused data.
async fn tidy(repository: &Repository, newest: ContentId, copy: &mut pb::StateCopy, parts: u32) -> anyhow::Result<()> {
    let all = repository.snapshots().await?.snapshots;
    ensure!(all.iter().any(|it| it.id == newest), "the target does not list the state that it has just accepted");
    let mut expired = archive::expired(all);
    expired.retain(|id| *id != newest);
    if !expired.is_empty() {
        repository.forget(&expired).await?;
    }
    let depth = check_depth(copy, parts);
    if copy.checked_at == 0 || is_check_due(copy) {
        copy.checked_at = copy.saved_at;
    }
    if let Some((part, parts)) = depth {
        let checked = repository.check(CheckOptions { part, parts, record_damage: true }, &Meter::default()).await;
        let pruned = repository.prune(&[newest], Duration::from_millis(DAY_MS), &Meter::default()).await;
        checked.and(pruned).map_err(|error| CheckFailed(error.to_string()))?;
    }
    Ok(())
}

/// Returns the part of the data that is read back after a copy, and the number of parts.
fn check_depth(copy: &pb::StateCopy, daily_parts: u32) -> Option<(u32, u32)> {
    let has_failed = copy.failure() == pb::BackupFailure::Check;
    if copy.checked_at == 0 {
        // The restore of this swarm has met damage.
        has_failed.then_some((0, 1))
    } else if is_check_due(copy) {
        Some((u32::try_from(copy.saved_at / DAY_MS).unwrap_or(0), daily_parts))
    } else {
        // The copy may have healed the known damage, which every check reads.
        has_failed.then_some((0, u32::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_copy_after_a_failed_check_is_checked() {
        use pb::BackupFailure::{Check, HolderFull, Unspecified};
        for (checked_at, failure, expected) in [
            (0, Unspecified, None),
            (0, Check, Some((0, 1))),
            (DAY_MS, Unspecified, Some((3, 90))),
            (3 * DAY_MS, HolderFull, None),
            (3 * DAY_MS, Check, Some((0, u32::MAX))),
        ] {
            let copy =
                pb::StateCopy { saved_at: 3 * DAY_MS, checked_at, failure: failure.into(), ..Default::default() };
            assert_eq!(check_depth(&copy, 90), expected, "{checked_at} {failure:?}");
        }
    }
}

//! Finds a swarm in a target, and reads its state and its images. Nothing here writes to the target.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, PipeReader, Read};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use skep_backup::{Meter, Replicas, RepoErrorKind, Repository, SnapshotInfo, Storage};
use skep_image::Digest;
use skep_image::blobs::BlobStore;
use skep_image::registry::PooledWebClient;
use skep_manager::store::State;
use skep_proto::model::ObjectKind;
use skep_proto::pb;
use tokio::time::{sleep, timeout};

use super::admission::usable_states;
use super::archive::{self, STATE_FILE, blob_file, saved_at};
use super::remembering::remembering;
use super::spares::ImageSources;
use super::{POLL_EVERY, RestoreEvents, ago};
use crate::backups::{direct_storage, open_state, repository_key};

/// After this time, another target of the swarm counts as unreadable.
const OTHER_TARGET_TIME_MAX: Duration = Duration::from_secs(15);

/// A blob is read from this many older states after damage, which may only hide the files of one state.
const DAMAGED_READS_MAX: usize = 3;

/// The length of a whole id. With one, a restore lists only that folder.
const SWARM_ID_CHARS: usize = 25;

/// The backups of one swarm.
pub(super) struct SavedSwarm {
    /// The location, the secrets and the prefix.
    pub(super) target: pb::BackupTarget,
    /// The saved states, the newest first. There is at least one.
    pub(super) states: Vec<SnapshotInfo>,
    pub(super) storage: Arc<dyn Storage>,
    pub(super) repository: Repository,
    /// The names of the repositories of its volumes.
    pub(super) volumes: Vec<String>,
    has_damaged_state: bool,
    /// The newest state, if the user has chosen an earlier one.
    pub(super) later_state: Option<SnapshotInfo>,
}

impl SavedSwarm {
    /// Returns `None` if the list has no state.
    fn new(
        target: pb::BackupTarget,
        storage: Arc<dyn Storage>,
        repository: Repository,
        list: skep_backup::SnapshotList,
        volumes: Vec<String>,
    ) -> Option<Self> {
        let states = Some(archive::newest_first(list.snapshots)).filter(|states| !states.is_empty())?;
        let has_damaged_state = !list.damaged.is_empty();
        Some(Self { target, states, storage, repository, volumes, has_damaged_state, later_state: None })
    }

    /// Returns the only swarm that fits the request.
    pub(super) async fn find(request: &pb::RestoreSwarmRequest) -> anyhow::Result<Self> {
        let mut found = Self::all(request).await?;
        let describe = |it: &Self| {
            format!(
                "{} (saved by {} {}, volumes: {})",
                it.target.prefix,
                it.states[0].hostname,
                ago(saved_at(&it.states[0])),
                it.volumes.len()
            )
        };
        let list = found.iter().map(describe).collect::<Vec<_>>().join(", ");
        found.retain(|it| it.target.prefix.starts_with(&request.swarm));
        ensure!(found.len() == 1, "choose one of its swarms with --swarm ID: {list}");
        let mut swarm = found.remove(0);
        let newest = swarm.states[0].clone();
        swarm.states = usable_states(swarm.states, swarm.has_damaged_state, request.before)?;
        swarm.later_state = (newest.id != swarm.states[0].id).then_some(newest);
        Ok(swarm)
    }

    /// Returns the swarms that the key opens.
    async fn all(request: &pb::RestoreSwarmRequest) -> anyhow::Result<Vec<Self>> {
        let place = pb::BackupTarget {
            location: request.location.clone(),
            secrets: request.secrets.clone(),
            ..Default::default()
        };
        ensure!(
            !place.is_nodes(),
            "copy the folder DATA/backups of a surviving node to this machine, and give its path"
        );
        let storage = direct_storage(&place, Arc::new(PooledWebClient::default()))?;
        let folder = if request.swarm.len() == SWARM_ID_CHARS { request.swarm.as_str() } else { "" };
        let paths = match Repository::find(Arc::clone(&storage), folder).await {
            Err(error) if folder.is_empty() => {
                bail!("{error} (if the target has many other files, name the folder of the swarm with --swarm)")
            }
            listed => listed?,
        };
        let storage = remembering(storage);
        let mut found = Vec::new();
        let mut refusal = "it has no backup of a swarm; give the location that `skep backup-target add` got".to_owned();
        for path in &paths {
            let mut target =
                pb::BackupTarget { prefix: path.split('/').next().unwrap_or_default().to_owned(), ..place.clone() };
            if *path != target.state_path() {
                continue;
            }
            let repository = match open_state(&storage, &mut target).await {
                Err(error) if error.kind() == RepoErrorKind::WrongKey => {
                    refusal = "the recovery key is wrong; use the key with which this target was added".to_owned();
                    continue;
                }
                opened => opened?,
            };
            let list = repository.snapshots().await?;
            let folder = target.repository_path("");
            let volumes = paths.iter().filter_map(|path| Some(path.strip_prefix(&folder)?.to_owned())).collect();
            found.extend(Self::new(target, Arc::clone(&storage), repository, list, volumes));
        }
        ensure!(!found.is_empty(), "{refusal}");
        Ok(found)
    }

    /// Opens another target of the swarm. Returns `None` if it does not answer in time, or has no state.
    pub(super) async fn open(target: &pb::BackupTarget) -> Option<Self> {
        let storage = direct_storage(target, Arc::new(PooledWebClient::default())).ok()?;
        let path = target.state_path();
        let repository = Repository::new(Arc::clone(&storage), &path, repository_key(target, &path).await.ok()?);
        let list = timeout(OTHER_TARGET_TIME_MAX, repository.snapshots()).await.ok()?.ok()?;
        Self::new(target.clone(), storage, repository, list, Vec::new())
    }

    /// Returns the other buckets and folders of a state.
    pub(super) fn other_targets(&self, state: &State) -> Vec<pb::BackupTarget> {
        state.backup_targets().filter(|it| !it.is_nodes() && it.location != self.target.location).cloned().collect()
    }

    /// Fails if another target has changes that this one lacks, or if another bucket cannot be read.
    pub(super) async fn refuse_outdated(&self, state: &State) -> anyhow::Result<()> {
        for target in self.other_targets(state) {
            let Some(other) = Self::open(&target).await else {
                // A folder is usually lost with the machines, or not mounted here.
                ensure!(
                    target.is_folder(),
                    "restore the swarm: its target {} ({}) cannot be read, and may have newer data; try again, or add \
                     `--before 0s` to go on without it",
                    target.name,
                    target.location
                );
                continue;
            };
            if archive::position(&other.states[0]) <= archive::position(&self.states[0]) {
                continue;
            }
            let own = self.stored_state(&self.states[0]).await?.backup_fingerprint();
            if other.stored_state(&other.states[0]).await.is_ok_and(|it| it.backup_fingerprint() != own) {
                bail!(
                    "restore the swarm: target {} has a newer state, saved {}; restore from {}, or add `--before 0s` to \
                     take the older one",
                    target.name,
                    ago(saved_at(&other.states[0])),
                    target.location
                );
            }
        }
        Ok(())
    }

    pub(super) async fn stored_state(&self, snapshot: &SnapshotInfo) -> anyhow::Result<State> {
        let decode = |mut input: PipeReader| {
            let mut bytes = Vec::new();
            input.read_to_end(&mut bytes)?;
            archive::decode(&bytes)
        };
        let replicas = Replicas::new(vec![(self.repository.clone(), Some(snapshot.id))]);
        let read = Self::read(&replicas, STATE_FILE, &Meter::default(), decode).await;
        read.with_context(|| format!("read the state of {} (--before selects an older one)", ago(saved_at(snapshot))))
    }

    /// Gives this target of a state the location and the credentials of this restore.
    pub(super) fn adopted(&self, mut state: State) -> anyhow::Result<State> {
        let newest = &self.states[0];
        let stored = archive::tag(newest, "target").and_then(|name| state.backup_target(name));
        let stored = stored.context("read the state: it does not know this target")?.clone();
        // The other nodes stay a target, beside the folder that was copied from one of them.
        let name = if stored.is_nodes() { format!("{}-copy", stored.name) } else { stored.name.clone() };
        let writer = if stored.is_nodes() { String::new() } else { stored.writer.clone() };
        let copy = pb::StateCopy { saved_at: saved_at(newest), index: state.index(), ..Default::default() };
        // A password from `restic key add` may have opened the state. It gives no key of a volume.
        let pb::BackupTarget { location, secrets, .. } =
            self.target.clone().with_recovery_key(stored.recovery_key().to_owned());
        state.set_backup_target(pb::BackupTarget { name, writer, location, secrets, state: Some(copy), ..stored });
        Ok(state)
    }

    /// Passes a file of a snapshot to `take`, which runs on a thread.
    async fn read<T: Send + 'static>(
        replicas: &Replicas,
        name: &str,
        meter: &Meter,
        take: impl FnOnce(PipeReader) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let (input, output) = io::pipe()?;
        let taking = tokio::task::spawn_blocking(move || take(input));
        let read = replicas.read_file(name, Box::new(output), meter).await;
        match (read, taking.await?) {
            // The pipe has broken because of the other error.
            (Err(error), Err(cause)) if error.kind() == RepoErrorKind::Local => Err(cause),
            (Err(error), _) => Err(error.into()),
            (Ok(()), taken) => taken,
        }
    }

    /// Stores the blobs of these images on this node. Returns a sentence for each incomplete image.
    pub(super) async fn restore_images(
        &self,
        images: &[pb::ImageContent],
        sources: &ImageSources,
        blobs: &BlobStore,
        events: &RestoreEvents,
    ) -> anyhow::Result<BTreeSet<String>> {
        if images.is_empty() {
            return Ok(BTreeSet::new());
        }
        let mut sizes = BTreeMap::<String, u64>::new();
        for image in images {
            sizes.extend(image.parts.clone().unwrap_or_default().blobs);
        }
        let total_bytes: u64 = sizes.values().sum();
        let mut done_bytes = 0;
        let mut gaps = BTreeSet::new();
        for (digest, size) in sizes {
            let meter = Meter::default();
            let show = async {
                loop {
                    events.download("images", done_bytes + meter.bytes(), total_bytes).await;
                    sleep(POLL_EVERY).await;
                }
            };
            let is_stored = tokio::select! { stored = self.restore_blob((&digest, size), sources, blobs, &meter) => stored?, never = show => never };
            for image in images.iter().filter(|image| !is_stored && image.has_blob(&digest)) {
                gaps.insert(format!(
                    "the target has no intact copy of image {}; deploy or push it again",
                    image.repository
                ));
            }
            done_bytes += size;
        }
        events.step("images", format!("{} restored", images.len().saturating_sub(gaps.len()))).await;
        Ok(gaps)
    }

    /// Returns false if no state has the blob. A state lacks it if its holders were away at that time.
    async fn restore_blob(
        &self,
        (text, size): (&str, u64),
        sources: &ImageSources,
        blobs: &BlobStore,
        meter: &Meter,
    ) -> anyhow::Result<bool> {
        let digest = Digest::parse(text)?;
        if blobs.claim(&digest) == Some(size) {
            return Ok(true);
        }
        blobs.check_room(size)?;
        let mut failures = 0;
        for state in &self.states {
            let store = blobs.clone();
            let digest = digest.clone();
            let write = move |input: PipeReader| Ok(store.write(&digest, input)?);
            let replicas = sources.replicas(state.id);
            let Err(error) = Self::read(&replicas, &blob_file(text), meter, write).await else { return Ok(true) };
            match error.downcast_ref::<skep_backup::RepoError>().map(skep_backup::RepoError::kind) {
                Some(RepoErrorKind::NotFound) => {}
                Some(RepoErrorKind::Damaged) if failures < DAMAGED_READS_MAX => failures += 1,
                Some(RepoErrorKind::Damaged) => break,
                None if matches!(error.downcast_ref(), Some(skep_image::ImageError::WrongDigest { .. })) => break,
                _ => return Err(error),
            }
        }
        Ok(false)
    }

    /// Returns the repositories that are not among `known`, and have a snapshot after the newest state.
    pub(super) async fn later_volumes(&self, known: &BTreeSet<String>) -> anyhow::Result<Vec<String>> {
        let mut later = Vec::new();
        for name in &self.volumes {
            if known.contains(name) {
                continue;
            }
            if self.snapshots_of(name).await?.snapshots.iter().any(|it| it.time > self.states[0].time) {
                later.push(self.target.repository_path(name));
            }
        }
        Ok(later)
    }

    /// Lists the repository of a volume.
    pub(super) async fn snapshots_of(&self, name: &str) -> anyhow::Result<skep_backup::SnapshotList> {
        let path = self.target.repository_path(name);
        let key = repository_key(&self.target, &path).await?;
        Ok(Repository::new(Arc::clone(&self.storage), &path, key).snapshots().await?)
    }
}

/// Returns the images that the cluster stores.
pub(super) fn images(state: &State) -> Vec<pb::ImageContent> {
    state.objects(ObjectKind::Image).filter_map(|object| object.spec.content.image().cloned()).collect()
}

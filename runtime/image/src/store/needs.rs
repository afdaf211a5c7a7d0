//! Keeps the images that the swarm needs on this node, and removes the builds that it has released.
//!
//! The agent asks the leader for both. The images of tasks are also in a file, because after a boot no
//! container holds them, and the first cleanup comes long before the leader answers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::{Duration, SystemTime};

use super::directory::StoreDir;
use super::share::CLUSTER_REGISTRY;
use super::{ImageStore, RemovedImages};
use crate::catalogue::{Catalogue, ImageRecord};
use crate::digest::Digest;
use crate::error::ImageError;
use crate::removal::{ImageUsers, repository};

/// The last answer of the leader.
#[derive(Clone, Debug, Default)]
pub(super) struct SwarmNeeds {
    /// The names and digests in the specs of this node's tasks.
    references: BTreeSet<String>,
    /// The content of the file. It lags behind while the disk is full.
    stored: BTreeSet<String>,
    /// Says for each build whether the cluster stores it.
    builds: BTreeMap<Digest, bool>,
}

impl SwarmNeeds {
    pub(super) fn load(dir: &StoreDir) -> Self {
        let text = std::fs::read(dir.task_images()).unwrap_or_default();
        let stored: BTreeSet<String> = serde_json::from_slice(&text).unwrap_or_default();
        Self { references: stored.clone(), stored, builds: BTreeMap::new() }
    }

    /// Returns the images that no automatic removal may take.
    pub(super) fn of_tasks(&self, catalogue: &Catalogue) -> BTreeSet<Digest> {
        self.references.iter().filter_map(|name| catalogue.resolve(name).ok()).collect()
    }

    /// Returns the released builds that no container uses.
    pub(super) fn released(&self, catalogue: &Catalogue, users: &ImageUsers) -> BTreeSet<Digest> {
        let is_free = |id: &&Digest| catalogue.images.get(id).is_some_and(|it| is_build(&it.record));
        let released = self.builds.iter().filter(|(_, is_stored)| !**is_stored).map(|(id, _)| id);
        released.filter(is_free).filter(|id| !users.contains(id)).cloned().collect()
    }

    /// Returns whether the cluster stores a newer build for each name of an image. If not, the deploy of
    /// this image may still build other ones.
    fn is_replaced(&self, catalogue: &Catalogue, id: &Digest) -> bool {
        let names = |id| catalogue.images.get(id).into_iter().flat_map(|entry| &entry.record.name_times_ms);
        let stored = || self.builds.iter().filter(|(_, is_stored)| **is_stored).flat_map(|(id, _)| names(id));
        names(id).all(|(name, at)| stored().any(|(other, later)| repository(other) == repository(name) && later >= at))
    }
}

/// Returns whether an image was built for a stack or came from the cluster, and no user has named it since.
fn is_build(record: &ImageRecord) -> bool {
    match &record.stack_names {
        Some(names) => record.references.is_subset(names),
        None => {
            let is_from_cluster = |name: &String| name.starts_with(CLUSTER_REGISTRY);
            record.references.is_empty()
                && !record.repo_digests.is_empty()
                && record.repo_digests.iter().all(is_from_cluster)
        }
    }
}

impl ImageStore {
    /// Records that the build of a stack has made this image, and has given it these names.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn mark_stack_build(&self, id: &str, names: &[String]) -> Result<(), ImageError> {
        let names: Vec<String> =
            names.iter().map(|name| super::image_store::new_name(name)).collect::<Result<_, _>>()?;
        let marked = self.commit(&super::commit::StagedContent::default(), |catalogue| {
            let id = catalogue.resolve(id)?;
            if let Some(entry) = catalogue.images.get_mut(&id) {
                let known = entry.record.stack_names.get_or_insert_default();
                known.extend(names);
                known.retain(|name| entry.record.references.contains(name));
            }
            Ok(())
        });
        marked.map(drop)
    }

    /// Returns the ids of the images that go by themselves once the cluster has released them.
    #[must_use]
    pub fn swarm_builds(&self) -> Vec<String> {
        self.catalogue().images.iter().filter(|(_, it)| is_build(&it.record)).map(|(id, _)| id.to_string()).collect()
    }

    /// Replaces the images of this node's tasks, and the builds, each with whether the cluster stores it.
    ///
    /// # Errors
    /// If the list cannot be stored. It is in force all the same.
    pub fn set_needs(&self, references: BTreeSet<String>, builds: &[(String, bool)]) -> Result<(), ImageError> {
        let is_stored = {
            let needs = &mut self.inner.state.lock().needs;
            needs.builds =
                builds.iter().filter_map(|(id, is_stored)| Some((Digest::parse(id).ok()?, *is_stored))).collect();
            needs.references.clone_from(&references);
            needs.stored == references
        };
        if !is_stored {
            let (path, text) = (self.inner.dir.task_images(), serde_json::json!(references).to_string());
            let written = skep_common::disk::replace(&path, text.as_bytes(), 0o600, true);
            written.map_err(|error| ImageError::disk("write", &path, error))?;
            self.inner.state.lock().needs.stored = references;
        }
        Ok(())
    }

    /// Removes the released builds that were not used for the time `recent_use`, with their part of the
    /// build cache. The newest build of each repository stays until the disk is almost full.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn remove_released_builds(&self, recent_use: Duration) -> Result<RemovedImages, ImageError> {
        let select = |catalogue: &Catalogue, users: &ImageUsers| {
            let needs = self.inner.state.lock().needs.clone();
            let of_tasks = needs.of_tasks(catalogue);
            let is_old = |id: &Digest| self.inner.dir.last_use(id).elapsed().is_ok_and(|age| age >= recent_use);
            let mut ids = needs.released(catalogue, users);
            ids.retain(|id| !of_tasks.contains(id) && needs.is_replaced(catalogue, id) && is_old(id));
            ids
        };
        let users = self.inner.state.lock().users();
        if select(&self.catalogue(), &users).is_empty() {
            return Ok(RemovedImages::default());
        }
        let (mut layers, mut built_s) = (BTreeSet::new(), 0);
        let removed = self.remove_with(|catalogue, users| {
            let mut removed = Vec::new();
            for id in select(catalogue, users) {
                layers.extend(catalogue.diff_ids(&id).cloned());
                built_s = built_s.max(catalogue.entry(&id).map_or(0, |entry| entry.record.tagged_s));
                catalogue.remove_unused_image(&id, users, &mut removed);
            }
            Ok(removed)
        })?;
        let cache = self.inner.state.lock().cache.as_ref().and_then(Weak::upgrade);
        if let Some(cache) = cache {
            cache.forget_builds(&layers, SystemTime::UNIX_EPOCH + Duration::from_secs(built_s));
        }
        Ok(removed)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::ImageConfig;

    fn open(dir: &Path) -> ImageStore {
        ImageStore::open(dir, Path::new("/none")).unwrap()
    }

    /// Adds an image whose content is `seed`, and returns its id.
    fn add(store: &ImageStore, seed: &str, name: &str) -> String {
        let config = ImageConfig { env: vec![format!("SEED={seed}")], ..ImageConfig::default() };
        store.import(&mut &[0; 1024][..], name, config).unwrap().id
    }

    #[test]
    fn image_of_a_task_survives_a_full_disk_after_a_boot() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let [needed, other] = ["a", "b"].map(|seed| add(&store, seed, ""));
        store.set_needs([needed.clone()].into(), &[]).unwrap();
        drop(store);
        let store = open(dir.path());
        store.free_space(u64::MAX, Duration::ZERO).unwrap();
        assert_eq!([needed, other].map(|id| store.contains(&id)), [true, false]);
    }

    #[test]
    fn only_released_builds_of_stacks_go_by_themselves() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let names = ["shop:old", "shop:task", "shop:tagged", "shop:by-hand", "other:newest", "shop:kept"];
        let ids = names.map(|name| add(&store, name, name));
        for (id, name) in ids.iter().zip(names).filter(|(_, name)| *name != "shop:by-hand") {
            store.mark_stack_build(id, &[name.to_owned()]).unwrap();
        }
        store.tag("shop:tagged", "shop:known-good").unwrap();
        store.tag("shop:kept", "shop:kept").unwrap();
        let builds = ids.each_ref().map(|id| (id.clone(), *id == ids[5]));
        store.set_needs([ids[1].clone()].into(), &builds).unwrap();
        store.remove_released_builds(Duration::ZERO).unwrap();
        assert_eq!(Vec::from_iter(names.into_iter().filter(|name| !store.contains(name))), ["shop:old"]);
    }
}

//! Removes images in three ways: one image by its name or id, all unused images, or enough unused
//! images to free space on an almost full disk.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use super::ImageStore;
use super::commit::StagedContent;
use crate::catalogue::Catalogue;
use crate::config::Image;
use crate::digest::Digest;
use crate::error::ImageError;
use crate::removal::{ImageUsers, RemovedImage};

/// Minimum time between the last use of an image and its automatic removal. An image that was just
/// pulled may be needed for a container that does not exist yet.
const RECENT_USE: Duration = Duration::from_secs(600);

/// The result of a removal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemovedImages {
    /// The removed names, images and layers.
    pub images: Vec<RemovedImage>,
    /// Size of the removed files in bytes.
    pub freed_bytes: u64,
}

/// Defines when unused images are removed automatically. Both values are percentages of the disk
/// space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskWatermarks {
    /// The removal begins when the disk usage exceeds this percentage.
    pub high_percent: u8,
    /// The removal ends when the disk usage has fallen to this percentage.
    pub low_percent: u8,
}

impl Default for DiskWatermarks {
    fn default() -> Self {
        Self { high_percent: 85, low_percent: 75 }
    }
}

/// The image of an existing container, which can be running or stopped.
#[derive(Clone, Debug)]
pub(super) struct ContainerImage {
    pub(super) image: Digest,
    pub(super) is_running: bool,
}

impl ImageStore {
    /// Protects a container's image from removal until [`Self::release_container`] is called.
    /// Unlike [`Self::pin`], the protection continues after the container stops. Call this for
    /// every container that can be started, including stopped ones. Call it again whenever
    /// `is_running` changes.
    ///
    /// # Errors
    /// If the image does not exist.
    pub fn keep_for_container(&self, container: &str, image: &str, is_running: bool) -> Result<(), ImageError> {
        let mut state = self.inner.state.lock();
        let image = state.catalogue.resolve_for_container(image)?;
        self.inner.dir.touch_config(&image);
        state.containers.insert(container.to_owned(), ContainerImage { image, is_running });
        Ok(())
    }

    /// Releases the image of a container that was removed.
    pub fn release_container(&self, container: &str) {
        self.inner.state.lock().containers.remove(container);
    }

    /// Removes a name of an image. If this was the last name, also removes the image and its
    /// layers, except layers that other images use. If `reference` is an id, removes the image with
    /// all its names.
    ///
    /// `force` allows two more cases: removing an image by id although it has several names, and
    /// removing an image that stopped containers use. These containers can still be started
    /// afterwards. The image of a running container is never removed.
    ///
    /// # Errors
    /// If the image does not exist or is still needed.
    pub fn remove(&self, reference: &str, force: bool) -> Result<Vec<RemovedImage>, ImageError> {
        Ok(self.remove_with(|catalogue, users| catalogue.remove(reference, users, force))?.images)
    }

    /// Removes all unused, untagged images. With the flag `all`, also removes unused tagged images.
    /// Skips images for which the callback `keep` returns true.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn prune(&self, all: bool, keep: &dyn Fn(&Image) -> bool) -> Result<RemovedImages, ImageError> {
        let layers = self.inner.dir.layers();
        self.remove_with(|catalogue, users| {
            let mut selected = catalogue.prunable(all);
            selected.retain(|id| catalogue.image(id, &layers).is_some_and(|image| !keep(&image)));
            let mut removed = Vec::new();
            selected.iter().for_each(|id| catalogue.remove_unused_image(id, users, &mut removed));
            Ok(removed)
        })
    }

    /// Removes unused images if the disk is almost full. Starts with the least recently used image,
    /// and stops when enough space is free. An image that has a name is removed only if it can be
    /// pulled again, or if it is a build that the swarm has released.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn collect_garbage(&self, watermarks: DiskWatermarks) -> Result<RemovedImages, ImageError> {
        let (used, total) = self.inner.dir.space()?;
        let share = |percent: u8| total / 100 * u64::from(percent);
        // Wait until the files of an earlier removal are deleted, because the disk usage still
        // includes them.
        if used <= share(watermarks.high_percent) || self.inner.dir.is_removing() {
            return Ok(RemovedImages::default());
        }
        self.free_space(used.saturating_sub(share(watermarks.low_percent)), RECENT_USE)
    }

    /// Removes unused images until at least `wanted_bytes` are freed, or until no removable image
    /// is left. Keeps images that were used within the duration `recent_use`.
    pub(super) fn free_space(&self, mut wanted_bytes: u64, recent_use: Duration) -> Result<RemovedImages, ImageError> {
        let users = self.inner.state.lock().users();
        let cache = self.inner.state.lock().cache.as_ref().and_then(Weak::upgrade);
        let (mut garbage, mut all) =
            (self.garbage(&self.catalogue(), &users, recent_use).into_iter(), RemovedImages::default());
        while wanted_bytes > 0 {
            // The layers of a built image are free only when the cache has given them up too.
            wanted_bytes = wanted_bytes.saturating_sub(cache.as_ref().map_or(0, |cache| cache.reclaim(wanted_bytes)));
            let Some(id) = garbage.next().filter(|_| wanted_bytes > 0) else { break };
            let removed = self.remove_with(|catalogue, users| {
                let mut removed = Vec::new();
                if self.garbage(catalogue, users, recent_use).contains(&id) {
                    catalogue.remove_unused_image(&id, users, &mut removed);
                }
                Ok(removed)
            })?;
            wanted_bytes = wanted_bytes.saturating_sub(removed.freed_bytes);
            all.freed_bytes += removed.freed_bytes;
            all.images.extend(removed.images);
        }
        Ok(all)
    }

    /// Returns the images that may be removed automatically, least recently used first.
    fn garbage(&self, catalogue: &Catalogue, users: &ImageUsers, recent_use: Duration) -> Vec<Digest> {
        let oldest_recent = SystemTime::now().checked_sub(recent_use).unwrap_or(SystemTime::UNIX_EPOCH);
        let needs = self.inner.state.lock().needs.clone();
        let mut images = BTreeSet::from_iter(catalogue.replaceable(users));
        images.extend(needs.released(catalogue, users));
        let of_tasks = needs.of_tasks(catalogue);
        let images =
            images.into_iter().filter(|id| !of_tasks.contains(id)).map(|id| (self.inner.dir.last_use(&id), id));
        let mut images: Vec<_> = images.filter(|(last_use, _)| *last_use <= oldest_recent).collect();
        images.sort_unstable();
        images.into_iter().map(|(_, id)| id).collect()
    }

    pub(super) fn remove_with(
        &self,
        change: impl FnOnce(&mut Catalogue, &ImageUsers) -> Result<Vec<RemovedImage>, ImageError>,
    ) -> Result<RemovedImages, ImageError> {
        let mut before = Arc::default();
        let committed = self.commit(&StagedContent::default(), |catalogue| {
            before = self.catalogue();
            let users = self.inner.state.lock().users();
            catalogue.drop_removed(&users);
            change(catalogue, &users)
        })?;
        let images = before.with_layers(committed.answer, &committed.layers);
        Ok(RemovedImages { images, freed_bytes: committed.freed_bytes })
    }
}

//! Applies changes to the image store. Each change is applied completely or not at all.

use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

use skep_common::disk::TempPath;

use super::ImageStore;
use super::directory::StagedPaths;
use super::image_store::ImageStoreState;
use crate::archive::Budget;
use crate::catalogue::{Catalogue, ImageRecord, LayerSize};
use crate::config::{Image, OciConfig};
use crate::digest::Digest;
use crate::document::ImageDocument;
use crate::error::ImageError;
use crate::layer::unpack::{UnpackedLayer, unpack};
use crate::removal::{ImageUsers, in_use};

/// An unpacked layer that is still in a temporary directory.
#[derive(Debug)]
pub(crate) struct StagedLayer {
    pub(crate) diff_id: Digest,
    pub(crate) size: LayerSize,
    pub(crate) temp: TempPath,
    /// Whether this layer replaces an existing copy of the same layer, because that copy may be
    /// damaged.
    pub(crate) replaces: bool,
}

/// A file from a registry that is still in a temporary directory: a manifest, an index or a
/// compressed layer.
#[derive(Debug)]
pub(crate) struct StagedBlob {
    pub(crate) digest: Digest,
    /// Path of the file in the temporary directory.
    pub(crate) path: PathBuf,
}

/// New content that is added to the store in one atomic change. Until this change, the files stay
/// in temporary directories.
#[derive(Debug, Default)]
pub(crate) struct StagedContent {
    pub(crate) layers: Vec<StagedLayer>,
    pub(crate) blobs: Vec<StagedBlob>,
}

impl From<Vec<StagedLayer>> for StagedContent {
    fn from(layers: Vec<StagedLayer>) -> Self {
        Self { layers, ..Self::default() }
    }
}

/// The result of a change to the image store.
#[derive(Debug)]
pub(crate) struct Committed<T> {
    pub(crate) answer: T,
    /// The removed layers.
    pub(crate) layers: Vec<Digest>,
    /// Size of the removed files in bytes.
    pub(crate) freed_bytes: u64,
}

/// An image that will be added to the catalogue.
#[derive(Debug)]
pub(crate) struct NewImage {
    pub(crate) id: Digest,
    pub(crate) bytes: Vec<u8>,
    pub(crate) oci_config: OciConfig,
    pub(crate) record: ImageRecord,
}

impl NewImage {
    /// Creates an image with a new configuration.
    pub(crate) fn new(document: &ImageDocument, name: Option<String>) -> Self {
        let bytes = serde_json::to_vec(document).expect("a configuration can be written as JSON");
        let record = ImageRecord { references: name.into_iter().collect(), ..ImageRecord::default() };
        Self { id: Digest::of(&bytes), bytes, oci_config: document.base.clone(), record }
    }
}

impl ImageStore {
    pub(crate) fn catalogue(&self) -> Arc<Catalogue> {
        Arc::clone(&self.inner.state.lock().catalogue)
    }

    /// Returns an image after checking that all its layer directories exist. Without this check, a
    /// missing directory would cause an unclear mount error.
    pub(super) fn checked_image(&self, catalogue: &Catalogue, id: &Digest) -> Result<Image, ImageError> {
        let image = catalogue.image(id, &self.inner.dir.layers());
        let image = image.ok_or_else(|| ImageError::NotFound { reference: id.to_string() })?;
        match image.layers.iter().find(|layer| !layer.is_dir()) {
            None => Ok(image),
            Some(path) => Err(ImageError::MissingLayer { image: id.short().to_owned(), path: path.clone() }),
        }
    }

    /// Unpacks a layer into a temporary directory. Also writes the skeleton: the data that is
    /// needed to rebuild the layer's tar archive from the unpacked files.
    pub(crate) fn stage(
        &self,
        archive: impl Read,
        budget: &mut Budget<'_>,
    ) -> Result<(StagedLayer, UnpackedLayer), ImageError> {
        let temp = self.inner.dir.temp_dir()?;
        let unpacked = unpack(archive, &temp.layer_dir(), budget, Some(&temp.skeleton_dir()))?;
        Ok((StagedLayer { diff_id: unpacked.diff_id.clone(), size: unpacked.size, temp, replaces: false }, unpacked))
    }

    /// Adds images and their staged content. If one of the images cannot be added, the store stays
    /// unchanged. `extra_change` can make other changes to the catalogue in the same step.
    pub(crate) fn add_images(
        &self,
        staged: &StagedContent,
        new_images: Vec<NewImage>,
        extra_change: impl FnOnce(&mut Catalogue),
    ) -> Result<Vec<Image>, ImageError> {
        let kept = self.catalogue();
        let ids: Vec<Digest> = new_images.iter().map(|new_image| new_image.id.clone()).collect();
        let sizes: Vec<(Digest, LayerSize)> =
            staged.layers.iter().map(|layer| (layer.diff_id.clone(), layer.size)).collect();
        let committed = self.commit(staged, |catalogue| {
            catalogue.layers.extend(sizes);
            for mut new_image in new_images {
                let times = new_image.record.references.iter().map(|name| (name.clone(), super::image_store::now_ms()));
                new_image.record.name_times_ms = times.collect();
                self.inner.dir.place_config(&new_image.id, &new_image.bytes)?;
                catalogue.insert(&new_image.id, Arc::new(new_image.oci_config), new_image.record);
            }
            extra_change(catalogue);
            Ok(())
        });
        committed.inspect_err(|_| {
            ids.iter().filter(|id| kept.entry(id).is_none()).for_each(|id| self.inner.dir.discard_config(id))
        })?;
        let (catalogue, layers) = (self.catalogue(), self.inner.dir.layers());
        Ok(ids.iter().filter_map(|id| catalogue.image(id, &layers)).collect())
    }

    /// Applies `change` to the catalogue, and stores the new catalogue.
    ///
    /// First moves the new content to its final path, then writes the new index, and then removes
    /// the old content. So the index never refers to a missing layer. A crash can leave unused
    /// files, which are removed at the next start.
    pub(super) fn commit<T>(
        &self,
        staged: &StagedContent,
        change: impl FnOnce(&mut Catalogue) -> Result<T, ImageError>,
    ) -> Result<Committed<T>, ImageError> {
        let writer = self.inner.writer.lock();
        let before = self.catalogue();
        let mut after = Catalogue::clone(&before);
        let answer = change(&mut after)?;
        after.remove_unused_content(&self.inner.state.lock().leases);
        let gone = before.layers_not_in(&after);
        let placed = self.place_content(staged, &before, &after).and_then(|()| self.publish(&before, after));
        if let Err(error) = placed {
            self.roll_back(staged, &before);
            return Err(error);
        }
        let freed_bytes = self.bytes_not_in(&before, &self.catalogue());
        let removed = self.discard_removed(&before, &gone);
        drop(writer);
        if !removed.is_empty() {
            self.inner.dir.remove_in_background(removed);
        }
        Ok(Committed { answer, layers: gone, freed_bytes })
    }

    /// Returns the size in bytes of the layers and blobs that are in `before` but not in `after`.
    pub(super) fn bytes_not_in(&self, before: &Catalogue, after: &Catalogue) -> u64 {
        let layers = before.layers_not_in(after).iter().map(|layer| before.size(layer).file_bytes).sum::<u64>();
        layers + before.blobs_not_in(after).iter().map(|blob| self.inner.dir.blob_bytes(blob)).sum::<u64>()
    }

    fn place_content(&self, staged: &StagedContent, before: &Catalogue, after: &Catalogue) -> Result<(), ImageError> {
        let dir = &self.inner.dir;
        for layer in staged.layers.iter().filter(|layer| after.layers.contains_key(&layer.diff_id)) {
            let is_known = before.layers.contains_key(&layer.diff_id) && dir.has_layer(&layer.diff_id);
            if layer.replaces || !is_known {
                dir.place_layer(&layer.diff_id, &layer.temp)?;
            }
        }
        for blob in staged.blobs.iter().filter(|blob| after.blobs.contains_key(&blob.digest)) {
            if !before.blobs.contains_key(&blob.digest) || !dir.has_blob(&blob.digest) {
                dir.place_blob(&blob.digest, &blob.path)?;
            }
        }
        Ok(())
    }

    /// Moves the new content back to its temporary directories after a failure. These directories
    /// still exist, so this also works if the disk is full.
    fn roll_back(&self, staged: &StagedContent, before: &Catalogue) {
        for layer in staged.layers.iter().filter(|layer| !before.layers.contains_key(&layer.diff_id)) {
            self.inner.dir.take_back_layer(&layer.diff_id, &layer.temp);
        }
        for blob in staged.blobs.iter().filter(|blob| !before.blobs.contains_key(&blob.digest)) {
            self.inner.dir.take_back_blob(&blob.digest, &blob.path);
        }
    }

    /// Writes the new index and replaces the catalogue. Fails if the change would remove an image
    /// that a container has pinned. A container can pin an image while the index is being written,
    /// so the pins are checked only after this slow write.
    fn publish(&self, before: &Catalogue, after: Catalogue) -> Result<(), ImageError> {
        let prepared = self.inner.dir.prepare_index(&after.index())?;
        {
            let mut state = self.inner.state.lock();
            let published = state.check_pins(before, &after).and_then(|()| self.inner.dir.publish_index(&prepared));
            published.inspect_err(|_| self.inner.dir.remove_prepared_index(&prepared))?;
            state.catalogue = Arc::new(after);
        }
        self.inner.dir.sync_index()
    }

    /// Removes the configurations of removed images, and moves their layers and blobs to temporary
    /// paths. Returns these paths.
    fn discard_removed(&self, before: &Catalogue, gone: &[Digest]) -> Vec<TempPath> {
        let after = self.catalogue();
        before.all_ids().filter(|id| after.entry(id).is_none()).for_each(|id| self.inner.dir.discard_config(id));
        let blobs = before.blobs_not_in(&after);
        let layers = gone.iter().map(|layer| self.inner.dir.discard_layer(layer));
        let discarded = layers.chain(blobs.iter().map(|blob| self.inner.dir.discard_blob(blob)));
        let failed =
            |error: &ImageError| tracing::warn!(%error, "could not remove a layer; the next start tries again");
        discarded.filter_map(|temp| temp.inspect_err(failed).ok()).collect()
    }
}

impl ImageStoreState {
    /// Returns, for each image, the containers that use the image.
    pub(super) fn users(&self) -> ImageUsers {
        let mut users = ImageUsers::default();
        for (user, images) in &self.pins {
            let is_running = self.containers.get(user).is_none_or(|container| container.is_running);
            for id in images {
                users.by_image.entry(id.clone()).or_default().insert(user.clone(), is_running);
            }
        }
        for (id, container) in &self.containers {
            users.by_image.entry(container.image.clone()).or_default().insert(id.clone(), container.is_running);
        }
        users
    }

    /// Returns an error if the change would remove an image that is used by a container.
    fn check_pins(&self, before: &Catalogue, after: &Catalogue) -> Result<(), ImageError> {
        let users = self.users();
        let gone = before.all_ids().find(|id| users.contains(id) && after.entry(id).is_none());
        match gone.and_then(|id| Some((id, users.first(id)?))) {
            None => Ok(()),
            Some((id, user)) => Err(in_use(id.short().to_owned(), id, user)),
        }
    }
}

//! Stores the layers of a builder, and makes images from them.
//!
//! A new layer is usable at once, but is not synced, because a build makes many small layers. It
//! outlives a restart only after [`ImageStore::keep_layers`] or [`ImageStore::add_draft`].

use std::collections::BTreeSet;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::{fmt, fs};

use super::commit::{NewImage, StagedContent, StagedLayer};
use super::commit_layer::EMPTY_TAR;
use super::directory::StagedPaths;
use super::image_store::{ContentLease, new_name, now_ms, now_s};
use super::{ImageStore, LayerFiles};
use crate::archive::Budget;
use crate::catalogue::ImageRecord;
use crate::config::Image;
use crate::digest::Digest;
use crate::error::ImageError;
use crate::layer::unpack::{record, unpack};
use crate::oci::Document;

/// A layer that stays in the store while this value exists.
#[derive(Debug)]
pub struct HeldLayer {
    /// The digest of the layer's tar archive.
    pub diff_id: Digest,
    /// The unpacked files, in the format of overlayfs.
    pub path: PathBuf,
    /// The size of the files.
    pub size_bytes: u64,
    _lease: ContentLease,
}

/// An image that the store does not list yet.
#[derive(Debug)]
pub struct DraftImage {
    /// The configuration. Its digest is the id of the image.
    pub config: Document,
    /// The layers that the configuration names, lowest first.
    pub layers: Vec<Arc<HeldLayer>>,
}

/// A cache that gives up disk space before the store removes images.
pub trait Reclaimable: fmt::Debug + Send + Sync {
    /// Tries to free `wanted_bytes`, and returns the number of freed bytes.
    fn reclaim(&self, wanted_bytes: u64) -> u64;

    /// Drops the remains of removed builds. They had these `layers`, and the last one is from `built_at`.
    fn forget_builds(&self, _layers: &BTreeSet<Digest>, _built_at: std::time::SystemTime) {}
}

impl ImageStore {
    /// Adds a layer that belongs to no image. Returns `None` if the layer has no files.
    ///
    /// # Errors
    /// If the files are refused or cannot be read, or if the disk is full.
    pub fn add_layer(&self, files: LayerFiles<'_>) -> Result<Option<HeldLayer>, ImageError> {
        self.add_staged(self.stage_files(files)?)
    }

    /// Like [`Self::add_layer`], but moves the directory into the store if both are on one filesystem.
    /// No program may use the directory any more.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::add_layer`].
    pub fn move_layer(&self, directory: &Path) -> Result<Option<HeldLayer>, ImageError> {
        let temp = self.inner.dir.temp_dir()?;
        if fs::rename(directory, temp.layer_dir()).is_err() {
            return self.add_layer(LayerFiles::Directory(directory));
        }
        self.add_staged(self.stage_packed(&temp.layer_dir(), |archive| {
            let (diff_id, size) = record(archive, &mut Budget::new(&self.inner.limits), &temp.skeleton_dir())?;
            Ok(StagedLayer { diff_id, size, temp, replaces: false })
        })?)
    }

    fn add_staged(&self, staged: StagedLayer) -> Result<Option<HeldLayer>, ImageError> {
        let layer = &staged.diff_id;
        if layer.hex() == EMPTY_TAR {
            return Ok(None);
        }
        let _writer = self.inner.writer.lock();
        if !self.catalogue().layers.contains_key(layer) || !self.inner.dir.has_layer(layer) {
            self.inner.dir.place_layer(layer, &staged.temp)?;
        }
        let lease = {
            let mut state = self.inner.state.lock();
            Arc::make_mut(&mut state.catalogue).layers.insert(layer.clone(), staged.size);
            self.add_lease(&mut state, layer)
        };
        self.inner.dir.remove_in_background(vec![staged.temp]);
        Ok(Some(self.held(lease)))
    }

    /// Holds a layer. Returns `None` if the store does not have it.
    #[must_use]
    pub fn hold_layer(&self, diff_id: &Digest) -> Option<HeldLayer> {
        self.lease(diff_id).map(|lease| self.held(lease))
    }

    fn held(&self, lease: ContentLease) -> HeldLayer {
        let diff_id = lease.digest.clone();
        let (path, size) = (self.inner.dir.layers().join(diff_id.hex()), self.catalogue().size(&diff_id));
        HeldLayer { diff_id, path, size_bytes: size.file_bytes, _lease: lease }
    }

    /// Returns the configuration of an image and holds its layers. This counts as a use.
    ///
    /// # Errors
    /// If the image does not exist or is damaged.
    pub fn hold_image(&self, reference: &str) -> Result<DraftImage, ImageError> {
        let parent = self.parent(reference)?;
        self.inner.dir.touch_config(&parent.id);
        let layers = parent.leases.into_iter().map(|lease| Arc::new(self.held(lease))).collect();
        Ok(DraftImage { config: self.config_document(&parent.id)?, layers })
    }

    /// Syncs the filesystem, and replaces the set of layers that stay without an image.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn keep_layers(&self, layers: BTreeSet<Digest>) -> Result<(), ImageError> {
        self.inner.dir.sync_files()?;
        let committed = self.commit(&StagedContent::default(), |catalogue| {
            catalogue.cached_layers = layers;
            Ok(())
        });
        committed.map(drop)
    }

    /// Adds an image with these names. A name that it already has gets a new time.
    ///
    /// # Errors
    /// If a name or the configuration is invalid, or if the disk fails.
    pub fn add_draft(&self, draft: &DraftImage, names: &[String]) -> Result<Image, ImageError> {
        let references: BTreeSet<String> = names.iter().map(|name| new_name(name)).collect::<Result<_, _>>()?;
        let id = draft.config.digest();
        if !self.catalogue().images.get(id).is_some_and(|entry| references.is_subset(&entry.record.references)) {
            let tagged_s = if names.is_empty() { 0 } else { now_s() };
            let registry_tags = Some(BTreeSet::new());
            let record = ImageRecord { references, registry_tags, tagged_s, ..ImageRecord::default() };
            let (bytes, oci_config) = (draft.config.bytes().to_vec(), draft.config.json()?);
            if !draft.layers.iter().all(|layer| self.is_synced(&layer.diff_id)) {
                self.inner.dir.sync_files()?;
            }
            let new_image = NewImage { id: id.clone(), bytes, oci_config, record };
            self.add_images(&StagedContent::default(), vec![new_image], |_| ())?;
        } else if !references.is_empty() {
            self.commit(&StagedContent::default(), |catalogue| {
                references.into_iter().for_each(|name| catalogue.set_name_time(name, now_ms()));
                Ok(())
            })?;
        }
        self.inner.dir.touch_config(id);
        self.checked_image(&self.catalogue(), id)
    }

    /// Returns whether a layer is known to be on the disk. The built-in image is never synced.
    fn is_synced(&self, layer: &Digest) -> bool {
        let catalogue = self.catalogue();
        let mut synced =
            catalogue.images.keys().filter(|id| catalogue.builtin.as_ref().is_none_or(|it| it.image != **id));
        catalogue.cached_layers.contains(layer) || synced.any(|id| catalogue.diff_ids(id).any(|it| it == layer))
    }

    /// Returns whether [`Self::keep_layers`] also syncs the files at `path`.
    #[must_use]
    pub fn shares_filesystem(&self, path: &Path) -> bool {
        matches!((path.metadata(), self.inner.dir.layers().metadata()), (Ok(other), Ok(own)) if other.dev() == own.dev())
    }

    /// Adds the image when a user first asks for its short id, if `draft` still exists then.
    pub fn offer_draft(&self, draft: &Arc<DraftImage>) {
        let offered = &mut self.inner.state.lock().offered;
        offered.retain(|_, draft| draft.strong_count() > 0);
        offered.insert(draft.config.digest().short().to_owned(), Arc::downgrade(draft));
    }

    pub(super) fn add_if_offered(&self, reference: &str) -> Result<(), ImageError> {
        let offered = self.inner.state.lock().offered.remove(reference);
        offered.and_then(|draft| draft.upgrade()).map_or(Ok(()), |draft| self.add_draft(&draft, &[]).map(drop))
    }

    /// Lets [`Self::collect_garbage`] shrink `cache` first.
    pub fn share_disk_with(&self, cache: Weak<dyn Reclaimable>) {
        self.inner.state.lock().cache = Some(cache);
    }

    /// Unpacks a layer into an empty directory of the caller.
    ///
    /// # Errors
    /// If the archive is refused, or if the disk is full.
    pub fn unpack_into(&self, archive: &mut dyn Read, directory: &Path) -> Result<(), ImageError> {
        unpack(archive, directory, &mut Budget::new(&self.inner.limits), None).map(drop)
    }
}

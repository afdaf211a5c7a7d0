//! The image store and its public calls.
//!
//! The store has two locks. The `writer` lock is held for a whole change, while layers are moved
//! and the index is written. The `state` lock is held only to read or replace the catalogue. So
//! readers never wait for an import.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use jiff::Timestamp;
use parking_lot::Mutex;
use skep_image_reference::{ImageReference, InvalidReference};

use super::build::{DraftImage, Reclaimable};
use super::builtin::refers_to_builtin;
use super::commit::{NewImage, StagedContent};
use super::directory::StoreDir;
use super::remove::ContainerImage;
use crate::archive::ArchiveLimits;
use crate::catalogue::Catalogue;
use crate::config::{Image, ImageConfig};
use crate::digest::Digest;
use crate::document::{HistoryEntry, ImageDocument};
use crate::error::ImageError;

/// Comment of an imported image. *Source:* `docker import`.
const IMPORT_COMMENT: &str = "Imported from -";

/// Stores all images of this machine. Clones refer to the same store. Every call can block while it
/// waits for the disk.
#[derive(Clone, Debug)]
pub struct ImageStore {
    pub(super) inner: Arc<StoreInner>,
}

#[derive(Debug)]
pub(super) struct StoreInner {
    pub(super) dir: StoreDir,
    pub(super) limits: ArchiveLimits,
    pub(super) builtin_executable: PathBuf,
    /// Held while the image `skep/hello` is built, so that it is built only once even if many
    /// containers start at the same time.
    pub(super) builtin: Mutex<()>,
    pub(super) writer: Mutex<()>,
    pub(super) state: Mutex<ImageStoreState>,
}

#[derive(Debug, Default)]
pub(super) struct ImageStoreState {
    pub(super) catalogue: Arc<Catalogue>,
    /// The images that are pinned (protected from removal), by the id of the container that needs
    /// them.
    pub(super) pins: BTreeMap<String, BTreeSet<Digest>>,
    /// The images of all containers that can be started, by the id of the container.
    pub(super) containers: BTreeMap<String, ContainerImage>,
    /// The number of active leases ([`ContentLease`]) on each layer or blob.
    pub(super) leases: BTreeMap<Digest, usize>,
    /// The images of [`ImageStore::offer_draft`], by their short id.
    pub(super) offered: BTreeMap<String, Weak<DraftImage>>,
    pub(super) cache: Option<Weak<dyn Reclaimable>>,
    pub(super) needs: super::needs::SwarmNeeds,
    /// Reaches the part of the daemon that knows which blobs the cluster needs.
    pub(super) kept_blobs: Option<tokio::sync::mpsc::Sender<crate::blobs::KeptBlobsQuestion>>,
}

impl ImageStore {
    /// Opens the store, or creates it if it is missing. The image `skep/hello` is made from
    /// `builtin_executable` when it is first needed.
    ///
    /// # Errors
    /// If the directory cannot be created or read, or if the index is damaged.
    pub fn open(data_dir: &Path, builtin_executable: &Path) -> Result<Self, ImageError> {
        Self::open_with(data_dir, builtin_executable, ArchiveLimits::DEFAULT)
    }

    pub(crate) fn open_with(
        data_dir: &Path,
        builtin_executable: &Path,
        limits: ArchiveLimits,
    ) -> Result<Self, ImageError> {
        let dir = StoreDir::open(data_dir)?;
        let (catalogue, needs) = (Arc::new(dir.load_catalogue()?), super::needs::SwarmNeeds::load(&dir));
        let state = ImageStoreState { catalogue, needs, ..ImageStoreState::default() };
        let inner = StoreInner {
            dir,
            limits,
            builtin_executable: builtin_executable.to_owned(),
            builtin: Mutex::default(),
            writer: Mutex::default(),
            state: Mutex::new(state),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Finds an image by name, digest or unique id prefix, and pins it for the container with the
    /// id `user`. A pinned image cannot be removed until the container has ended and
    /// [`Self::unpin`] is called. Also updates the image's last-use time.
    ///
    /// # Errors
    /// [`ImageError::NotFound`], or an error if a layer is missing.
    pub fn pin(&self, reference: &str, user: &str) -> Result<Image, ImageError> {
        self.refresh_builtin(reference)?;
        let (id, catalogue, fresh) = {
            let mut state = self.inner.state.lock();
            let id = state.catalogue.resolve_for_container(reference)?;
            let fresh = state.pins.entry(user.to_owned()).or_default().insert(id.clone());
            (id, Arc::clone(&state.catalogue), fresh)
        };
        self.inner.dir.touch_config(&id);
        // Check the image only after pinning it, so that it cannot be removed after the check.
        let image = self.checked_image(&catalogue, &id);
        image.inspect_err(|_| self.undo_pin(user, &id, fresh))
    }

    /// Undoes a failed call of [`Self::pin`]. `fresh` is true if that call added the pin. If
    /// `fresh` is false, the pin already existed before, and is kept.
    fn undo_pin(&self, user: &str, id: &Digest, fresh: bool) {
        let mut state = self.inner.state.lock();
        if let Some(images) = state.pins.get_mut(user).filter(|_| fresh) {
            images.remove(id);
        }
        state.pins.retain(|_, images| !images.is_empty());
    }

    /// Releases all images that are pinned for the container with the id `user`.
    pub fn unpin(&self, user: &str) {
        self.inner.state.lock().pins.remove(user);
    }

    /// Returns an image without pinning it.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::pin`].
    pub fn get(&self, reference: &str) -> Result<Image, ImageError> {
        self.refresh_builtin(reference)?;
        let catalogue = self.catalogue();
        let id = catalogue.resolve(reference)?;
        self.checked_image(&catalogue, &id)
    }

    /// Returns whether an image exists. Does not read the files of the image. The built-in image
    /// always exists, because it is built on demand.
    #[must_use]
    pub fn contains(&self, reference: &str) -> bool {
        let catalogue = self.catalogue();
        catalogue.resolve(reference).is_ok() || refers_to_builtin(&catalogue, reference)
    }

    /// Resolves an image reference to its current image id. Does not read any files.
    #[must_use]
    pub fn id_of(&self, reference: &str) -> Option<Digest> {
        self.catalogue().resolve(reference).ok()
    }

    /// Returns all images, sorted by name. Images without a name come last.
    #[must_use]
    pub fn list(&self) -> Vec<Image> {
        let catalogue = self.catalogue();
        let layers = self.inner.dir.layers();
        catalogue.ids_by_name().iter().filter_map(|id| catalogue.image(id, &layers)).collect()
    }

    /// Creates an image from a tar archive of a root filesystem. The archive may be compressed. The
    /// image has no name if `reference` is empty.
    ///
    /// # Errors
    /// If the archive is refused, damaged or too large, or if the name is invalid. After an error,
    /// the store is unchanged.
    pub fn import(&self, archive: &mut dyn Read, reference: &str, config: ImageConfig) -> Result<Image, ImageError> {
        self.import_with_comment(archive, reference, config, "")
    }

    /// Like [`Self::import`], but writes `comment` into the image history. If `comment` is empty,
    /// Docker's default comment is used.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::import`].
    pub fn import_with_comment(
        &self,
        archive: &mut dyn Read,
        reference: &str,
        config: ImageConfig,
        comment: &str,
    ) -> Result<Image, ImageError> {
        let comment = if comment.is_empty() { IMPORT_COMMENT } else { comment };
        let name = if reference.is_empty() { None } else { Some(new_name(reference)?) };
        let staged = self.stage_whole(archive)?;
        self.inner.dir.sync_files()?;
        let step = HistoryEntry { created: now_rfc3339(), comment: comment.to_owned(), ..HistoryEntry::default() };
        let tagged_s = if name.is_some() { now_s() } else { 0 };
        let mut new_image = NewImage::new(&ImageDocument::new(config, staged.diff_id.clone(), step), name);
        new_image.record.tagged_s = tagged_s;
        new_image.record.is_loaded = true;
        let id = new_image.id.clone();
        self.add_images(&vec![staged].into(), vec![new_image], |_| ())?;
        self.checked_image(&self.catalogue(), &id)
    }

    /// Adds a name to an image. If another image already has this name, that image loses it.
    ///
    /// # Errors
    /// If the image does not exist, or if the name is invalid.
    pub fn tag(&self, source: &str, name: &str) -> Result<(), ImageError> {
        let name = new_name(name)?;
        self.refresh_builtin(source)?;
        self.commit(&StagedContent::default(), |catalogue| {
            let id = catalogue.resolve(source)?;
            catalogue.tag(name.clone(), &id, now_s());
            catalogue.set_name_time(name, now_ms());
            Ok(())
        })?;
        Ok(())
    }
}

/// A lease that protects a layer or blob from removal, even if no image uses it. After the lease is
/// dropped, unused content is removed at the next store change or daemon start.
#[derive(Debug)]
pub(super) struct ContentLease {
    store: ImageStore,
    pub(super) digest: Digest,
}

impl ImageStore {
    /// Takes a lease on a layer. Returns `None` if the layer is not in the store.
    pub(super) fn lease(&self, layer: &Digest) -> Option<ContentLease> {
        // Wait until any running store change has finished. If that change has already checked the
        // leases, it would not see the new lease and could remove the layer.
        let _writer = self.inner.writer.lock();
        let mut state = self.inner.state.lock();
        let whole = state.catalogue.layers.contains_key(layer) && self.inner.dir.has_layer(layer);
        whole.then(|| self.add_lease(&mut state, layer))
    }

    /// Takes leases on a compressed layer and on its unpacked copy, and returns them in this order.
    /// Returns `None` if either is missing from the store.
    pub(super) fn lease_packed(&self, blob: &Digest) -> Option<[ContentLease; 2]> {
        let _writer = self.inner.writer.lock();
        let mut state = self.inner.state.lock();
        let layer = state.catalogue.blobs.get(blob)?.clone()?;
        let dir = &self.inner.dir;
        let whole = dir.has_blob(blob) && state.catalogue.layers.contains_key(&layer) && dir.has_layer(&layer);
        whole.then(|| [blob, &layer].map(|digest| self.add_lease(&mut state, digest)))
    }

    pub(super) fn add_lease(&self, state: &mut ImageStoreState, digest: &Digest) -> ContentLease {
        *state.leases.entry(digest.clone()).or_default() += 1;
        ContentLease { store: self.clone(), digest: digest.clone() }
    }
}

impl Drop for ContentLease {
    fn drop(&mut self) {
        let leases = &mut self.store.inner.state.lock().leases;
        if let Some(count) = leases.get_mut(&self.digest) {
            *count -= 1;
        }
        leases.retain(|_, count| *count > 0);
    }
}

/// Checks a new name for an image, and returns its short form.
pub(super) fn new_name(text: &str) -> Result<String, ImageError> {
    let name = ImageReference::parse(text).and_then(|reference| match reference.digest() {
        None => Ok(reference.familiar()),
        Some(_) => Err(InvalidReference("a new name cannot have a digest")),
    });
    name.map_err(|why| ImageError::reference(text, why))
}

/// Returns the current time in Unix seconds.
pub(super) fn now_s() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// Returns the current time in Unix milliseconds.
pub(super) fn now_ms() -> u64 {
    u64::try_from(Timestamp::now().as_millisecond()).unwrap_or_default()
}

/// Returns the current time in RFC 3339.
pub(super) fn now_rfc3339() -> String {
    Timestamp::try_from(SystemTime::now()).unwrap_or_default().to_string()
}

#[cfg(test)]
mod tests;

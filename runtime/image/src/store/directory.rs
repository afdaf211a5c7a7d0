//! Manages the directory of the image store. It contains `index.json`, image configurations
//! (`configs/HEX`), layers (`layers/HEX/`), data for rebuilding their tar archives
//! (`skeletons/HEX/`), manifests and compressed layers (`blobs/HEX`), and unfinished or removed
//! files (`tmp/`).
//!
//! New files are created in `tmp/` and then renamed, so all files outside `tmp/` are complete. A
//! crash can leave files that are not in the index. Such files are removed when the store is
//! opened.

use std::fs::{self, DirBuilder, File};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use skep_common::disk::{BackgroundRemover, TempPath};

use crate::catalogue::{Catalogue, CatalogueEntry, Index};
use crate::digest::Digest;
use crate::error::ImageError;

mod documents;

/// Manages the files of the store.
#[derive(Debug)]
pub(crate) struct StoreDir {
    root: PathBuf,
    next_temp: AtomicU64,
    remover: BackgroundRemover,
}

/// The paths in a temporary directory of the store.
pub(crate) trait StagedPaths {
    /// Returns the path of an unpacked layer.
    fn layer_dir(&self) -> PathBuf;

    /// Returns the path for the layer's skeleton, which is the data for rebuilding its tar archive.
    /// The directory does not exist yet.
    fn skeleton_dir(&self) -> PathBuf;

    /// Returns the path for a new blob. The file does not exist yet.
    fn blob_file(&self) -> PathBuf;
}

impl StagedPaths for TempPath {
    fn layer_dir(&self) -> PathBuf {
        self.path.join("layer")
    }

    fn skeleton_dir(&self) -> PathBuf {
        self.path.join("skeleton")
    }

    fn blob_file(&self) -> PathBuf {
        self.path.join("blob")
    }
}

impl StoreDir {
    /// Creates missing directories and removes unfinished files.
    ///
    /// # Errors
    /// If a file operation fails.
    pub(crate) fn open(data_dir: &Path) -> Result<Self, ImageError> {
        let root = data_dir.join("images");
        let dir = Self { root, next_temp: AtomicU64::new(0), remover: BackgroundRemover::start() };
        for path in [dir.layers(), dir.skeletons(), dir.configs(), dir.blobs(), dir.cluster(), dir.root.join("tmp")] {
            // Only root may read the layers, because they can contain setuid programs and private
            // files.
            let made = DirBuilder::new().recursive(true).mode(0o700).create(&path);
            made.map_err(|error| ImageError::disk("create", &path, error))?;
        }
        dir.remove_old_temp_files()?;
        Ok(dir)
    }

    /// Starts removing the temporary files of an earlier process in the background. Temporary files
    /// are named by number. This process continues after the highest old number, so the removal
    /// cannot delete a new file.
    fn remove_old_temp_files(&self) -> Result<(), ImageError> {
        let path = self.root.join("tmp");
        let listed = fs::read_dir(&path).map_err(|error| ImageError::disk("list", &path, error))?;
        let left: Vec<TempPath> = listed.flatten().map(|entry| TempPath { path: entry.path() }).collect();
        let number = |old: &TempPath| old.path.file_name()?.to_str()?.parse::<u64>().ok();
        let next = left.iter().filter_map(number).max().map_or(0, |last| last.saturating_add(1));
        self.next_temp.store(next, Ordering::Relaxed);
        self.remover.remove(left);
        Ok(())
    }

    /// Removes files in the background.
    pub(crate) fn remove_in_background(&self, removed: Vec<TempPath>) {
        self.remover.remove(removed);
    }

    /// Returns whether removed files still use disk space.
    pub(crate) fn is_removing(&self) -> bool {
        self.remover.is_busy()
    }

    /// Returns the directory of all layers. Each layer is a subdirectory whose name is the digest
    /// of the layer, 64 hex digits.
    pub(crate) fn layers(&self) -> PathBuf {
        self.root.join("layers")
    }

    fn skeletons(&self) -> PathBuf {
        self.root.join("skeletons")
    }

    fn blobs(&self) -> PathBuf {
        self.root.join("blobs")
    }

    /// Returns the directory of the blobs that this node keeps for its cluster.
    pub(crate) fn cluster(&self) -> PathBuf {
        self.root.join("cluster")
    }

    fn configs(&self) -> PathBuf {
        self.root.join("configs")
    }

    /// Returns the file that lists the images of this node's tasks.
    pub(crate) fn task_images(&self) -> PathBuf {
        self.root.join("task-images.json")
    }

    fn index(&self) -> PathBuf {
        self.root.join("index.json")
    }

    fn new_temp_path(&self) -> PathBuf {
        let number = self.next_temp.fetch_add(1, Ordering::Relaxed);
        self.root.join("tmp").join(number.to_string())
    }

    /// Creates an empty temporary directory on the filesystem of the store.
    ///
    /// # Errors
    /// If a file operation fails.
    pub(crate) fn temp_dir(&self) -> Result<TempPath, ImageError> {
        let created = TempPath { path: self.new_temp_path() };
        let made = DirBuilder::new().recursive(true).mode(0o700).create(created.layer_dir());
        made.map_err(|error| ImageError::disk("create", &created.path, error))?;
        Ok(created)
    }

    /// Reads the index and the configurations. Removes layers, blobs and configurations that are
    /// not in the index. If the configuration of an image is damaged, the image is skipped with a
    /// warning.
    ///
    /// # Errors
    /// If the index is damaged or has a newer version.
    pub(crate) fn load_catalogue(&self) -> Result<Catalogue, ImageError> {
        let mut catalogue = Catalogue::default();
        let Some(index) = self.read_index()? else {
            return Ok(catalogue);
        };
        for (id, record) in index.images {
            self.load_config(&id).into_iter().for_each(|config| catalogue.insert(&id, config, record.clone()));
        }
        for (id, record) in index.removed {
            if let Some(oci_config) = self.load_config(&id) {
                catalogue.removed.insert(id, CatalogueEntry { record, oci_config, lost_name: None });
            }
        }
        catalogue.layers = index.layers;
        catalogue.cached_layers = index.cached_layers;
        catalogue.blobs = index.blobs.into_iter().filter(|(blob, _)| self.has_blob(blob)).collect();
        catalogue.builtin = index.builtin;
        catalogue.remove_unused_content(&std::collections::BTreeMap::new());
        for path in [self.layers(), self.skeletons()] {
            self.remove_unlisted(&path, |layer| catalogue.layers.contains_key(layer))?;
        }
        self.remove_unlisted(&self.blobs(), |blob| catalogue.blobs.contains_key(blob))?;
        self.remove_unlisted(&self.configs(), |id| catalogue.entry(id).is_some())?;
        Ok(catalogue)
    }

    fn read_index(&self) -> Result<Option<Index>, ImageError> {
        let path = self.index();
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(|source| ImageError::Index { path, source }),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(ImageError::disk("read", &path, error)),
        }
    }

    /// Returns the used and the total space of the filesystem in bytes. As in df(1), the space
    /// reserved for root is not included.
    ///
    /// # Errors
    /// If the system call fails.
    pub(crate) fn space(&self) -> Result<(u64, u64), ImageError> {
        let stat = rustix::fs::statvfs(&self.root)
            .map_err(|errno| ImageError::disk("check the space of", &self.root, errno))?;
        let used = stat.f_blocks.saturating_sub(stat.f_bfree);
        Ok((used * stat.f_frsize, (used + stat.f_bavail) * stat.f_frsize))
    }

    fn remove_unlisted(&self, directory: &Path, keep: impl Fn(&Digest) -> bool) -> Result<(), ImageError> {
        let listed = fs::read_dir(directory).map_err(|error| ImageError::disk("list", directory, error))?;
        for entry in listed.flatten() {
            let digest = entry.file_name().to_str().and_then(|name| Digest::from_hex(name).ok());
            if !digest.as_ref().is_some_and(&keep) {
                self.remove_in_background(vec![self.move_to_temp(&entry.path())?]);
            }
        }
        Ok(())
    }

    /// Moves a path to `tmp/`. Dropping the returned value removes the files.
    fn move_to_temp(&self, path: &Path) -> Result<TempPath, ImageError> {
        let trash = self.temp_dir()?;
        let moved = fs::rename(path, trash.path.join("old"));
        moved.map_err(|error| ImageError::disk("remove", path, error))?;
        Ok(trash)
    }

    /// Moves a layer and its skeleton (the stored tar headers) to `tmp/`. Dropping the returned
    /// value removes the files.
    ///
    /// # Errors
    /// If a file operation fails.
    pub(crate) fn discard_layer(&self, layer: &Digest) -> Result<TempPath, ImageError> {
        let trash = self.move_to_temp(&self.layers().join(layer.hex()))?;
        // Ignore errors, because layers from registries have no `skeleton` directory. A leftover
        // directory is removed the next time the store is opened.
        drop(fs::rename(self.skeleton(layer), trash.path.join("skeleton")));
        Ok(trash)
    }

    /// Returns the directory of a layer's skeleton, which is the data for rebuilding its tar
    /// archive. Layers from registries have no skeleton.
    pub(crate) fn skeleton(&self, layer: &Digest) -> PathBuf {
        self.skeletons().join(layer.hex())
    }

    /// Returns the path of a compressed layer, a manifest or an index.
    pub(crate) fn blob(&self, blob: &Digest) -> PathBuf {
        self.blobs().join(blob.hex())
    }

    /// Returns the size of a blob in bytes, or 0 if it is missing.
    pub(crate) fn blob_bytes(&self, blob: &Digest) -> u64 {
        fs::metadata(self.blob(blob)).map_or(0, |metadata| metadata.len())
    }

    /// Returns whether the directory of a layer exists.
    pub(crate) fn has_layer(&self, layer: &Digest) -> bool {
        self.layers().join(layer.hex()).is_dir()
    }

    /// Moves a downloaded file to its final path.
    ///
    /// # Errors
    /// If a file operation fails.
    pub(crate) fn place_blob(&self, blob: &Digest, downloaded: &Path) -> Result<(), ImageError> {
        let place = self.blob(blob);
        fs::rename(downloaded, &place).map_err(|error| ImageError::disk("move a layer to", &place, error))
    }

    /// Moves a blob to `tmp/`. Dropping the result removes the file.
    ///
    /// # Errors
    /// If a file operation fails.
    pub(crate) fn discard_blob(&self, blob: &Digest) -> Result<TempPath, ImageError> {
        self.move_to_temp(&self.blob(blob))
    }

    /// Returns whether the file of a blob exists.
    pub(crate) fn has_blob(&self, blob: &Digest) -> bool {
        self.blob(blob).is_file()
    }

    /// Moves an unpacked layer and its skeleton (the stored tar headers) to their final paths.
    /// Replaces an existing layer at that path.
    ///
    /// # Errors
    /// If a file operation fails.
    pub(crate) fn place_layer(&self, layer: &Digest, unpacked: &TempPath) -> Result<(), ImageError> {
        let place = self.layers().join(layer.hex());
        let old = if place.exists() { Some(self.discard_layer(layer)?) } else { None };
        let moved = |error| ImageError::disk("move a layer to", &place, error);
        if unpacked.skeleton_dir().exists() {
            fs::rename(unpacked.skeleton_dir(), self.skeleton(layer)).map_err(moved)?;
        }
        fs::rename(unpacked.layer_dir(), &place).map_err(moved)?;
        self.remove_in_background(old.into_iter().collect());
        Ok(())
    }

    /// Undoes [`Self::place_layer`] after a failed change: moves the layer back to its temporary
    /// directory. Does nothing if the layer has not been moved yet.
    pub(crate) fn take_back_layer(&self, layer: &Digest, unpacked: &TempPath) {
        drop(fs::rename(self.layers().join(layer.hex()), unpacked.layer_dir()));
        drop(fs::rename(self.skeleton(layer), unpacked.skeleton_dir()));
    }

    /// Moves a blob back to its download path after a failed change, like
    /// [`Self::take_back_layer`].
    pub(crate) fn take_back_blob(&self, blob: &Digest, downloaded: &Path) {
        drop(fs::rename(self.blob(blob), downloaded));
    }

    /// Writes a new index to a temporary file. [`Self::publish_index`] must then replace the
    /// current index with this file.
    ///
    /// # Errors
    /// If a file operation fails.
    pub(crate) fn prepare_index(&self, index: &Index) -> Result<PathBuf, ImageError> {
        let bytes = serde_json::to_vec_pretty(index).expect("the index can be written as JSON");
        // The layers and blobs must be durable before an index refers to them.
        for path in [self.layers(), self.skeletons(), self.blobs()] {
            sync_directory(&path)?;
        }
        self.write_temporary(&bytes)
    }

    /// Replaces the current index with a prepared one. The new index is durable only after
    /// [`Self::sync_index`].
    ///
    /// # Errors
    /// If a file operation fails.
    pub(crate) fn publish_index(&self, prepared: &Path) -> Result<(), ImageError> {
        fs::rename(prepared, self.index()).map_err(|error| ImageError::disk("write", &self.index(), error))
    }

    /// Removes a new index file that has not replaced the current index.
    pub(crate) fn remove_prepared_index(&self, prepared: &Path) {
        if let Err(error) = fs::remove_file(prepared) {
            tracing::debug!(%error, "could not remove a prepared index; the next start tries again");
        }
    }

    /// Makes the current index durable.
    ///
    /// # Errors
    /// If a file operation fails.
    pub(crate) fn sync_index(&self) -> Result<(), ImageError> {
        sync_directory(&self.root)
    }

    /// Syncs the whole filesystem. This is much faster than a sync of each file of a layer.
    ///
    /// # Errors
    /// If a file operation fails.
    pub(crate) fn sync_files(&self) -> Result<(), ImageError> {
        let root = open_directory(&self.root)?;
        rustix::fs::syncfs(&root).map_err(|errno| ImageError::disk("sync", &self.root, errno))
    }

    fn write_temporary(&self, bytes: &[u8]) -> Result<PathBuf, ImageError> {
        let path = self.new_temp_path();
        let written = File::create_new(&path).and_then(|mut file| {
            file.write_all(bytes)?;
            file.sync_all()
        });
        written.map_err(|error| {
            // Remove the incomplete file, because the disk may be full. If the removal fails,
            // ignore the error.
            let _ = fs::remove_file(&path);
            ImageError::disk("write", &path, error)
        })?;
        Ok(path)
    }
}

fn open_directory(path: &Path) -> Result<File, ImageError> {
    File::open(path).map_err(|error| ImageError::disk("open", path, error))
}

fn sync_directory(path: &Path) -> Result<(), ImageError> {
    open_directory(path)?.sync_all().map_err(|error| ImageError::disk("sync", path, error))
}

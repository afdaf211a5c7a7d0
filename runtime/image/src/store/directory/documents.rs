//! Reads and writes the image configurations and the manifests in the store.
//!
//! The store records an image's last use as the modification time of its configuration file. This
//! way, the store does not have to rewrite its index each time an image is used. The filesystem
//! writes the modification time to the disk within seconds.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW};

use super::{StoreDir, sync_directory};
use crate::config::OciConfig;
use crate::digest::Digest;
use crate::error::ImageError;
use crate::oci::Document;

impl StoreDir {
    /// Reads the configuration of an image and checks its digest.
    ///
    /// # Errors
    /// If the file is missing or damaged.
    pub(crate) fn read_config(&self, id: &Digest) -> Result<Document, ImageError> {
        self.read_document(&self.configs().join(id.hex()), id)
    }

    /// Reads a manifest or an index and checks its digest.
    ///
    /// # Errors
    /// If the file is missing or damaged.
    pub(crate) fn read_manifest(&self, digest: &Digest) -> Result<Document, ImageError> {
        self.read_document(&self.blob(digest), digest)
    }

    fn read_document(&self, path: &Path, digest: &Digest) -> Result<Document, ImageError> {
        let bytes = fs::read(path).map_err(|error| ImageError::disk("read", path, error))?;
        Document::verified(Some(digest), bytes)
    }

    /// Reads the configuration of an image for the catalogue. Returns `None` if the configuration
    /// is missing or damaged.
    pub(super) fn load_config(&self, id: &Digest) -> Option<Arc<OciConfig>> {
        let config = self.read_config(id).and_then(|document| document.json());
        let damaged = |error: &ImageError| {
            tracing::warn!(image.id = %id, %error, "the configuration of an image is missing or damaged; the image is removed");
        };
        config.inspect_err(damaged).ok().map(Arc::new)
    }

    /// Sets the image's last-use time to now.
    pub(crate) fn touch_config(&self, id: &Digest) {
        let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
        let times = Timestamps { last_access: now, last_modification: now };
        if let Err(error) = rustix::fs::utimensat(CWD, self.configs().join(id.hex()), &times, AtFlags::empty()) {
            tracing::debug!(image.id = %id, %error, "could not store the time of the last use of an image");
        }
    }

    /// Returns the time when an image was last used.
    pub(crate) fn last_use(&self, id: &Digest) -> SystemTime {
        let metadata = fs::metadata(self.configs().join(id.hex()));
        metadata.and_then(|metadata| metadata.modified()).unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// Removes the configuration of an image. If this fails, the file is removed the next time the
    /// store is opened.
    pub(crate) fn discard_config(&self, id: &Digest) {
        if let Err(error) = fs::remove_file(self.configs().join(id.hex())) {
            tracing::debug!(image.id = %id, %error, "could not remove an image's configuration");
        }
    }

    /// Writes the configuration of an image and syncs it to the disk.
    ///
    /// # Errors
    /// If a file operation fails.
    pub(crate) fn place_config(&self, id: &Digest, bytes: &[u8]) -> Result<(), ImageError> {
        let temporary = self.write_temporary(bytes)?;
        let place = self.configs().join(id.hex());
        fs::rename(&temporary, &place).map_err(|error| ImageError::disk("write", &place, error))?;
        sync_directory(&self.configs())
    }
}

//! The files of blobs and uploads. All calls block.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use parking_lot::RwLock;
use skep_common::disk::sync_parent;

use crate::digest::Hasher;
use crate::layer::unpack::BUFFER_BYTES;
use crate::store::directory::StagedPaths;
use crate::{Digest, ImageError, ImageStore};

/// Keeps the sweep from removing a file that was used after the sweep read its age.
pub(super) static SWEEP: RwLock<()> = RwLock::new(());

/// The blobs that this node keeps for its cluster.
#[derive(Clone, Debug)]
pub struct BlobStore(pub(crate) ImageStore);

/// An unfinished blob. Only one value exists for each upload at a time.
#[derive(Debug)]
pub struct BlobUpload {
    file: File,
    path: PathBuf,
}

impl BlobStore {
    /// Returns the path of a blob, which may be missing.
    #[must_use]
    pub fn path(&self, digest: &Digest) -> PathBuf {
        self.0.dir().cluster().join(digest.hex())
    }

    fn side_path(&self, kind: &str, key: &str) -> PathBuf {
        self.path(&Digest::of(key.as_bytes())).with_extension(kind)
    }

    /// Returns the size of a blob in bytes, if this node has it here or in its image store. The blob
    /// then counts as recently used.
    #[must_use]
    pub fn claim(&self, digest: &Digest) -> Option<u64> {
        let (_turn, path) = (SWEEP.read(), self.path(digest));
        if fs::hard_link(self.0.dir().blob(digest), &path).is_ok() {
            sync_parent(&path).ok()?;
        }
        let file = File::open(path).ok()?;
        // A full or read-only disk can still serve the blob.
        drop(file.set_modified(SystemTime::now()));
        Some(file.metadata().ok()?.len())
    }

    /// Stores a blob.
    ///
    /// # Errors
    /// If the content has another digest, or if the disk is full. Nothing is stored then.
    pub fn write(&self, digest: &Digest, content: impl Read) -> Result<(), ImageError> {
        let temp = self.0.dir().temp_dir()?;
        let path = temp.blob_file();
        let failed = |error| ImageError::disk("write", &path, error);
        let mut file = File::create_new(&path).map_err(failed)?;
        copy_verified(digest, content, |bytes| file.write_all(bytes).map_err(failed))?;
        self.place(digest, &file, &path)
    }

    fn place(&self, digest: &Digest, file: &File, from: &Path) -> Result<(), ImageError> {
        let path = self.path(digest);
        let placed = file.sync_all().and_then(|()| {
            let _turn = SWEEP.read();
            file.set_modified(SystemTime::now())?;
            fs::rename(from, &path)
        });
        placed.and_then(|()| sync_parent(&path)).map_err(|error| ImageError::disk("write", &path, error))
    }

    /// Opens the upload with this key, or creates it if `is_new`. Returns `None` if the upload is
    /// missing or already open.
    ///
    /// # Errors
    /// If the disk is full.
    pub fn upload(&self, key: &str, is_new: bool) -> Result<Option<BlobUpload>, ImageError> {
        let path = self.side_path("upload", key);
        match OpenOptions::new().append(true).create_new(is_new).open(&path) {
            // The previous owner of the lock may have turned the file into a blob.
            Ok(file) => Ok((file.try_lock().is_ok() && path.exists()).then_some(BlobUpload { file, path })),
            Err(error) if error.kind() == io::ErrorKind::NotFound && !is_new => Ok(None),
            Err(error) => Err(ImageError::disk("create", &path, error)),
        }
    }

    /// Turns an upload into a blob.
    ///
    /// # Errors
    /// If the content has another digest, or if the disk is full. The upload is then removed.
    pub fn finish(&self, upload: &BlobUpload, digest: &Digest) -> Result<(), ImageError> {
        let content = File::open(&upload.path).map_err(|error| ImageError::disk("read", &upload.path, error))?;
        let verified = copy_verified(digest, content, |_| Ok(()));
        verified.and_then(|()| self.place(digest, &upload.file, &upload.path)).inspect_err(|_| upload.discard())
    }

    /// Records that a repository may use a blob, although none of its manifests lists the blob yet.
    ///
    /// # Errors
    /// If the disk is full.
    pub fn grant(&self, repository: &str, digest: &Digest) -> Result<(), ImageError> {
        let path = self.side_path("grant", &format!("{repository}@{digest}"));
        File::create(&path).map(drop).map_err(|error| ImageError::disk("create", &path, error))
    }

    /// Returns whether [`Self::grant`] was called recently.
    #[must_use]
    pub fn is_granted(&self, repository: &str, digest: &Digest) -> bool {
        self.side_path("grant", &format!("{repository}@{digest}")).exists()
    }

    /// Returns whether there are no files.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        fs::read_dir(self.0.dir().cluster()).is_ok_and(|mut files| files.next().is_none())
    }
}

impl BlobUpload {
    /// Returns the number of bytes that have arrived.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.file.metadata().map_or(0, |metadata| metadata.len())
    }

    /// Appends bytes.
    ///
    /// # Errors
    /// If the disk is full. The upload is then removed.
    pub fn append(&self, bytes: &[u8]) -> Result<(), ImageError> {
        let written = (&self.file).write_all(bytes).inspect_err(|_| self.discard());
        written.map_err(|error| ImageError::disk("write", &self.path, error))
    }

    /// Removes the upload. If that fails, the sweep removes it.
    pub fn discard(&self) {
        drop(fs::remove_file(&self.path));
    }
}

/// Passes `content` to `write`, and checks at its end that it has the digest.
pub(super) fn copy_verified(
    digest: &Digest,
    content: impl Read,
    mut write: impl FnMut(&[u8]) -> Result<(), ImageError>,
) -> Result<(), ImageError> {
    let (mut content, mut hasher) = (BufReader::with_capacity(BUFFER_BYTES, content), Hasher::like(digest));
    while let bytes @ [_, ..] = content.fill_buf().map_err(ImageError::input)? {
        hasher.update(bytes);
        write(bytes)?;
        let count = bytes.len();
        content.consume(count);
    }
    digest.verify(&hasher.finish(), "the blob")
}

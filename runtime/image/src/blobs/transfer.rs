//! Passes blobs to another node, over any connection. All calls block.
//!
//! The receiver writes a digest in a frame of `store/copy.rs`. The sender answers with the size as 8
//! big-endian bytes, and with the content. This repeats until the receiver closes the connection.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;

use super::files::copy_verified;
use super::{BlobStore, DOCUMENT_BYTES_MAX};
use crate::oci::Document;
use crate::store::copy::{DIGEST_BYTES_MAX, read_frame, write_frame};
use crate::{Digest, ImageError};

/// The size with which a sender says that it lacks a blob.
const MISSING: u64 = u64::MAX;

/// A place from which blobs can be read. The reader must verify them.
pub trait BlobSource {
    /// Opens a blob. The caller must read all of it before it opens the next one.
    ///
    /// # Errors
    /// If the blob is missing or cannot be read.
    fn open(&mut self, digest: &Digest) -> Result<Box<dyn Read + '_>, ImageError>;

    /// Reads and verifies a manifest, an index or a configuration.
    ///
    /// # Errors
    /// If the blob is missing, too large or damaged.
    fn document(&mut self, digest: &Digest) -> Result<Document, ImageError> {
        let mut bytes = Vec::new();
        self.open(digest)?.take(DOCUMENT_BYTES_MAX).read_to_end(&mut bytes).map_err(ImageError::input)?;
        Document::verified(Some(digest), bytes)
    }
}

impl BlobSource for BlobStore {
    fn open(&mut self, digest: &Digest) -> Result<Box<dyn Read + '_>, ImageError> {
        let path = self.path(digest);
        Ok(Box::new(File::open(&path).map_err(|error| ImageError::disk("read", &path, error))?))
    }
}

/// The connection to a node that runs [`BlobStore::serve`].
#[derive(Debug)]
pub struct BlobPeer<S>(pub S);

impl<S: Read + Write> BlobSource for BlobPeer<S> {
    fn open(&mut self, digest: &Digest) -> Result<Box<dyn Read + '_>, ImageError> {
        let mut size = [0; 8];
        let asked = write_frame(&mut self.0, digest.to_string().as_bytes()).and_then(|()| self.0.flush());
        asked.and_then(|()| self.0.read_exact(&mut size)).map_err(ImageError::input)?;
        match u64::from_be_bytes(size) {
            MISSING => Err(ImageError::input(io::Error::other(format!("it has lost the blob {}", digest.short())))),
            size => Ok(Box::new(Read::take(&mut self.0, size))),
        }
    }
}

impl BlobStore {
    /// Sends the blobs for which the peer asks, if they are in `offered`. Removes a damaged blob, so
    /// that the cluster replaces it.
    ///
    /// # Errors
    /// If the connection breaks during a blob, or if a blob is damaged.
    pub fn serve(&self, offered: &BTreeSet<Digest>, mut peer: impl Read + Write) -> Result<(), ImageError> {
        while let Ok(wanted) = read_frame(&mut peer, DIGEST_BYTES_MAX) {
            let digest = Digest::parse(&String::from_utf8_lossy(&wanted)).ok().filter(|it| offered.contains(it));
            let found = digest.and_then(|it| Some((self.claim(&it)?, File::open(self.path(&it)).ok()?, it)));
            let mut send = |bytes: &[u8]| peer.write_all(bytes).and_then(|()| peer.flush()).map_err(ImageError::input);
            let Some((size, file, digest)) = found else { return send(&MISSING.to_be_bytes()) };
            send(&size.to_be_bytes())?;
            let sent = copy_verified(&digest, file, send);
            if matches!(sent, Err(ImageError::WrongDigest { .. })) {
                self.remove_damaged(&digest);
            }
            sent?;
        }
        Ok(())
    }

    /// Reads a blob, and removes it if it is damaged.
    pub fn scrub(&self, digest: &Digest) {
        let verified = File::open(self.path(digest)).map(|file| copy_verified(digest, file, |_| Ok(())));
        if matches!(verified, Ok(Err(ImageError::WrongDigest { .. }))) {
            tracing::warn!(%digest, "a blob is damaged; it will be replaced with the copy of another node");
            self.remove_damaged(digest);
        }
    }

    /// Removes a damaged blob, also from the image store if both names refer to the same file.
    fn remove_damaged(&self, digest: &Digest) {
        let (own, stored) = (self.path(digest), self.0.dir().blob(digest));
        if fs::metadata(&own).is_ok_and(|file| file.nlink() > 1) {
            drop(fs::remove_file(stored));
        }
        drop(fs::remove_file(own));
    }
}

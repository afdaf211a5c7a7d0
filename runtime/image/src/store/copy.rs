//! Copies an image between two stores, over any connection. The image must originally come from a
//! registry.
//!
//! Both sides know the registry digest of the image in advance. The two sides exchange frames. Each
//! frame is a 4-byte big-endian length, followed by the content.
//!
//! 1. The sender writes three frames: the index, the manifest and the configuration. The first frame
//!    is empty if the image has no index. All frames are empty if the sender lacks the image.
//! 2. The receiver writes a frame with the digest of a missing layer. The sender answers with the
//!    bytes of the compressed layer, whose size is in the manifest. This step is repeated.
//! 3. The receiver writes an empty frame.
//!
//! Neither side trusts the other. The receiver verifies every part against a digest, starting from
//! the registry digest that it already knows. The sender sends only the layers of this image, and
//! sends each layer only once.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};

use skep_image_reference::ImageReference;

use super::ImageStore;
use super::image_store::ContentLease;
use super::load::inconsistent;
use crate::config::Image;
use crate::digest::Digest;
use crate::error::ImageError;
use crate::oci::{Descriptor, Document, OciIndex, OciManifest, Platform};

/// Maximum size in bytes of a frame that contains a digest. A SHA-512 digest needs 135 bytes.
pub(crate) const DIGEST_BYTES_MAX: u64 = 256;

/// The parts of an image that a sender has.
#[derive(Default)]
struct OfferedImage {
    /// The index, the manifest and the configuration.
    documents: [Option<Document>; 3],
    /// The compressed layers that were not sent yet, keyed by their digest string.
    layers: BTreeMap<Vec<u8>, [ContentLease; 2]>,
}

impl ImageStore {
    /// Sends the image with this registry digest to another store, which must call
    /// [`Self::receive_copy`]. Blocks until the receiver has all layers that it needs.
    ///
    /// # Errors
    /// If the connection breaks, or if the receiver asks for a layer that it is not allowed to get.
    pub fn send_copy(&self, digest: &Digest, mut peer: impl Read + Write) -> io::Result<()> {
        let OfferedImage { documents, mut layers } = self.offer(digest).unwrap_or_default();
        for document in &documents {
            write_frame(&mut peer, document.as_ref().map_or(&[][..], Document::bytes))?;
        }
        while !layers.is_empty() {
            let wanted = read_frame(&mut peer, DIGEST_BYTES_MAX)?;
            if wanted.is_empty() {
                break;
            }
            let leases = layers.remove(&wanted).ok_or_else(|| io::Error::other("the image has no such layer"))?;
            io::copy(&mut File::open(self.inner.dir.blob(&leases[0].digest))?, &mut peer)?;
        }
        Ok(())
    }

    /// Returns the image's original parts from the registry, or `None` if any part is missing.
    fn offer(&self, digest: &Digest) -> Option<OfferedImage> {
        let (catalogue, dir) = (self.catalogue(), &self.inner.dir);
        let id = catalogue.resolve(&digest.to_string()).ok()?;
        let (known, first) = (&catalogue.entry(&id)?.record.manifests, dir.read_manifest(digest).ok()?);
        let (index, manifest) = match first.json::<OciIndex>() {
            Ok(index) => {
                let entry = index.manifests.iter().find(|entry| known.contains(&entry.digest))?;
                (Some(first), dir.read_manifest(&entry.digest).ok()?)
            }
            Err(_) => (None, first),
        };
        let lease =
            |layer: &Descriptor| Some((layer.digest.to_string().into_bytes(), self.lease_packed(&layer.digest)?));
        let layers = manifest.json::<OciManifest>().ok()?.layers.iter().map(lease).collect::<Option<_>>()?;
        Some(OfferedImage { documents: [index, Some(manifest), Some(dir.read_config(&id).ok()?)], layers })
    }

    /// Receives an image from another store, which must call [`Self::send_copy`]. The result is the
    /// same as after a pull. Returns `None` if the sender lacks the image. Blocks during the copy.
    ///
    /// # Errors
    /// If `name` has no digest, if the sender sends unexpected content, if the connection breaks,
    /// or if the disk is full. The store is then unchanged.
    pub fn receive_copy(
        &self,
        name: &ImageReference,
        mut peer: impl Read + Write,
    ) -> Result<Option<Image>, ImageError> {
        let digest = Digest::of_reference(name).ok_or_else(|| inconsistent(&name.to_string(), "it has no digest"))?;
        let mut read = || read_frame(&mut peer, self.inner.limits.json_bytes).map_err(ImageError::input);
        let (index, manifest, config) = (read()?, read()?, read()?);
        if manifest.is_empty() {
            return Ok(None);
        }
        let documents = verified_documents(&digest, index, manifest)?;
        let config = Document::verified(None, config)?;
        if config.other_platform(&Platform::of_this_processor())?.is_some() {
            return Err(inconsistent(&name.to_string(), "it is for another platform"));
        }
        // `receive` checks the configuration against the manifest. `write_layer` checks the layers.
        let incoming = self.receive(documents, config)?;
        // A layer needs room for its compressed and its unpacked form. A spare copy must not fill a manager's disk.
        let missing = incoming.layers().iter().filter(|layer| !layer.is_stored);
        self.cluster_blobs()
            .check_room(missing.fold(0u64, |sum, it| sum.saturating_add(it.size_bytes)).saturating_mul(3))?;
        for layer in incoming.layers().iter().filter(|layer| !layer.is_stored) {
            write_frame(&mut peer, layer.digest.to_string().as_bytes()).map_err(ImageError::input)?;
            incoming.write_layer(layer, Read::take(&mut peer, layer.size_bytes))?;
        }
        // Ignore errors. If the sender has sent all layers, it has already closed the connection.
        let _ = write_frame(&mut peer, &[]);
        incoming.commit(name).map(Some)
    }
}

/// Verifies and returns the image's manifest and its optional index. If there is an index, it must
/// match `digest` and list the manifest. Otherwise, the manifest must match `digest`.
fn verified_documents(digest: &Digest, index: Vec<u8>, manifest: Vec<u8>) -> Result<Vec<Document>, ImageError> {
    let has_index = !index.is_empty();
    let (first, rest) = if has_index { (index, manifest) } else { (manifest, Vec::new()) };
    let first = Document::verified(Some(digest), first)?;
    let refused = |why| inconsistent(&format!("document {digest}"), why);
    // Refuse a document that is both an index and a manifest. Otherwise the sender could choose how
    // the receiver interprets the document.
    if first.json::<OciIndex>().is_ok() && first.json::<OciManifest>().is_ok_and(|it| it.config.is_some()) {
        return Err(refused("it is an index and a manifest at the same time"));
    }
    if !has_index {
        return Ok(vec![first]);
    }
    let (machine, entries) = (Platform::of_this_processor(), first.json::<OciIndex>()?.manifests);
    let fits = |entry: &&Descriptor| entry.platform.as_ref().is_none_or(|other| machine.distance(other).is_some());
    let entry = entries.iter().filter(fits).find(|entry| entry.digest.same_kind_of(&rest) == entry.digest);
    let entry = entry.ok_or_else(|| refused("it does not list the received manifest for this platform"))?;
    Ok(vec![first, Document::verified(Some(&entry.digest), rest)?])
}

pub(crate) fn write_frame(peer: &mut impl Write, content: &[u8]) -> io::Result<()> {
    let length = u32::try_from(content.len()).map_err(io::Error::other)?;
    peer.write_all(&[&length.to_be_bytes()[..], content].concat())
}

pub(crate) fn read_frame(peer: &mut impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    peer.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length);
    if u64::from(length) > bytes_max {
        return Err(io::Error::other(format!("a message has {length} bytes, and the limit is {bytes_max}")));
    }
    let mut content = vec![0; length as usize];
    peer.read_exact(&mut content)?;
    Ok(content)
}

//! Receives an image from a registry. The caller downloads the parts of the image. This module
//! verifies, unpacks and stores these parts.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use parking_lot::Mutex;
use rustix::fs::{Advice, fadvise};
use skep_common::disk::TempPath;
use skep_image_reference::ImageReference;

use super::ImageStore;
use super::commit::{NewImage, StagedBlob, StagedContent, StagedLayer};
use super::directory::StagedPaths;
use super::image_store::ContentLease;
use super::load::{check_layer_count, inconsistent};
use crate::archive::{Budget, BudgetUsage};
use crate::catalogue::{BlobTable, ImageRecord};
use crate::config::{Image, OciConfig};
use crate::digest::{Digest, Hasher};
use crate::document::ImageDocument;
use crate::error::ImageError;
use crate::layer::unpack::unpack;
use crate::oci::{Document, OciManifest};

/// An image that is being received from a registry. Users can see the image only after
/// [`Self::commit`]. If this value is dropped earlier, the files of the image are removed.
#[derive(Debug)]
pub struct IncomingImage {
    store: ImageStore,
    /// The index of the image, if there is one, followed by the manifest.
    documents: Vec<Document>,
    config: Document,
    oci_config: OciConfig,
    layers: Vec<IncomingLayer>,
    spent: Mutex<BudgetUsage>,
    staged: Mutex<Vec<(StagedLayer, StagedBlob)>>,
    /// Leases that prevent the removal of already stored layers during the pull.
    leases: Vec<ContentLease>,
}

/// A compressed layer of an incoming image.
#[derive(Clone, Debug, PartialEq)]
pub struct IncomingLayer {
    /// Digest of the compressed layer.
    pub digest: Digest,
    /// Size of the compressed layer in bytes.
    pub size_bytes: u64,
    /// Whether the store already has the layer.
    pub is_stored: bool,
    diff_id: Digest,
}

impl ImageStore {
    /// Returns the index, manifest or configuration with this digest, if the store has it undamaged.
    pub(crate) fn document(&self, digest: &Digest) -> Option<Document> {
        // Without this check, the digest of a layer would load the whole layer into memory.
        let is_manifest = self.catalogue().manifests.contains_key(digest);
        if is_manifest { self.inner.dir.read_manifest(digest).ok() } else { self.inner.dir.read_config(digest).ok() }
    }

    /// Begins to receive an image. `documents` contains the index of the image, if the image has
    /// one, and then the manifest.
    ///
    /// # Errors
    /// If the documents contradict each other, or if the image has too many layers.
    ///
    /// # Panics
    /// If `documents` is empty.
    pub fn receive(&self, documents: Vec<Document>, config: Document) -> Result<IncomingImage, ImageError> {
        let manifest: OciManifest = documents.last().expect("the manifest comes last").json()?;
        let oci_config = config.json::<ImageDocument>()?.base;
        let name = format!("document {}", config.digest());
        if manifest.image_config().is_none_or(|named| named.digest.same_kind_of(config.bytes()) != named.digest) {
            return Err(inconsistent(&name, "it is not the configuration that the manifest names"));
        }
        check_layer_count(&oci_config, &name, manifest.layers.len(), self.inner.limits.layers)?;
        let (mut layers, mut leases): (Vec<IncomingLayer>, Vec<ContentLease>) = (Vec::new(), Vec::new());
        for (packed, diff_id) in manifest.layers.iter().zip(&oci_config.rootfs.diff_ids) {
            if let Some(same) = layers.iter().find(|layer| layer.digest == packed.digest) {
                check_diff_id(&packed.digest, diff_id, &same.diff_id)?;
                continue;
            }
            let lease = self.lease_packed(&packed.digest);
            if let Some([_, unpacked]) = &lease {
                check_diff_id(&packed.digest, diff_id, &unpacked.digest)?;
            }
            let (digest, diff_id) = (packed.digest.clone(), diff_id.clone());
            layers.push(IncomingLayer { digest, size_bytes: packed.size, is_stored: lease.is_some(), diff_id });
            leases.extend(lease.into_iter().flatten());
        }
        Ok(IncomingImage {
            store: self.clone(),
            documents,
            config,
            oci_config,
            layers,
            spent: Mutex::default(),
            staged: Mutex::default(),
            leases,
        })
    }
}

impl IncomingImage {
    /// Returns the layers without duplicates, lowest first.
    #[must_use]
    pub fn layers(&self) -> &[IncomingLayer] {
        &self.layers
    }

    /// Leaves out the layers that this node has built, loaded or imported itself. The configuration
    /// must come from a node: anyone else could name a layer whose content they may not read.
    pub(super) fn reuse_own_layers(&mut self) {
        self.layers.retain(|layer| {
            // Only a layer with a skeleton can be saved or pushed without its compressed copy.
            let has_skeleton = |_: &ContentLease| self.store.inner.dir.skeleton(&layer.diff_id).is_dir();
            let lease = (!layer.is_stored).then(|| self.store.lease(&layer.diff_id)).flatten().filter(has_skeleton);
            let is_needed = lease.is_none();
            self.leases.extend(lease);
            is_needed
        });
    }

    /// Unpacks a layer during its download, and also stores the compressed bytes. Different layers
    /// can be written at the same time. The call blocks while it waits for the disk or for
    /// `content`.
    ///
    /// # Errors
    /// If the content does not match the layer's size or digests, if the content is refused, or if
    /// the disk is full. After an error, the files of the layer are removed, and the layer can be
    /// written again.
    pub fn write_layer(&self, layer: &IncomingLayer, content: impl Read) -> Result<(), ImageError> {
        let limits = &self.store.inner.limits;
        let before = *self.spent.lock();
        let mut budget = Budget { limits, spent: before };
        let temp = self.store.inner.dir.temp_dir()?;
        let path = temp.blob_file();
        let mut copy = CopyingReader::new(content, &path, layer)?;
        let unpacked = unpack(&mut copy, &temp.layer_dir(), &mut budget, None);
        let total = {
            let mut spent = self.spent.lock();
            spent.add(before, budget.spent);
            *spent
        };
        let long_digest = copy.finish(&path)?;
        let unpacked = unpacked?;
        total.check(limits).map_err(|refusal| ImageError::Archive { refusal })?;
        layer.digest.verify(&long_digest.unwrap_or(unpacked.blob_digest), format_args!("layer {}", layer.digest))?;
        check_diff_id(&layer.digest, &layer.diff_id, &unpacked.diff_id)?;
        let blob = StagedBlob { digest: layer.digest.clone(), path };
        let staged = StagedLayer { diff_id: unpacked.diff_id, size: unpacked.size, temp, replaces: false };
        self.staged.lock().push((staged, blob));
        Ok(())
    }

    /// Adds the image to the store under the name `name`. If `name` contains a digest, the image
    /// gets no tag. The caller must first write all layers that were missing in the store.
    ///
    /// # Errors
    /// If the disk is full, or if a file operation fails. The store is then unchanged.
    ///
    /// # Panics
    /// Never. Adding one image to the store always returns exactly one image.
    pub fn commit(&self, name: &ImageReference) -> Result<Image, ImageError> {
        let staged = std::mem::take(&mut *self.staged.lock());
        let (layers, mut blobs): (Vec<StagedLayer>, Vec<StagedBlob>) = staged.into_iter().unzip();
        let mut directories: Vec<TempPath> = Vec::new();
        for document in &self.documents {
            let temp = self.store.inner.dir.temp_dir()?;
            let path = temp.blob_file();
            // Without new layers, there is no need to wait for the whole filesystem.
            let sync = |()| if layers.is_empty() { File::open(&path)?.sync_all() } else { Ok(()) };
            std::fs::write(&path, document.bytes())
                .and_then(sync)
                .map_err(|error| ImageError::disk("write", &path, error))?;
            blobs.push(StagedBlob { digest: document.digest().clone(), path });
            directories.push(temp);
        }
        if !layers.is_empty() {
            self.store.inner.dir.sync_files()?;
        }
        let packed = self.layers.iter().map(|layer| (layer.digest.clone(), Some(layer.diff_id.clone())));
        let documents = self.documents.iter().map(|document| (document.digest().clone(), None));
        let table: BlobTable = documents.clone().chain(packed).collect();
        let tag = name.digest().is_none().then(|| name.familiar());
        let record = ImageRecord {
            references: tag.iter().cloned().collect(),
            registry_tags: Some(tag.into_iter().collect()),
            manifests: documents.map(|(digest, _)| digest).collect(),
            repo_digests: [format!("{}@{}", name.repository(), self.documents[0].digest())].into(),
            blobs: table.keys().cloned().collect(),
            ..ImageRecord::default()
        };
        let (id, bytes) = (Digest::of(self.config.bytes()), self.config.bytes().to_vec());
        let new_image = NewImage { id, bytes, oci_config: self.oci_config.clone(), record };
        let staged = StagedContent { layers, blobs };
        let mut added = self.store.add_images(&staged, vec![new_image], |catalogue| catalogue.blobs.extend(table))?;
        Ok(added.pop().expect("one image was added"))
    }
}

/// Checks that the digest of an unpacked layer matches the digest in the image configuration.
fn check_diff_id(layer: &Digest, expected: &Digest, found: &Digest) -> Result<(), ImageError> {
    expected.verify(found, format_args!("the unpacked layer {layer}"))
}

/// Reads a compressed layer, and also writes its bytes to a file.
struct CopyingReader<R> {
    input: R,
    copy: File,
    /// The SHA-512 hasher, if the manifest identifies the layer by SHA-512. `None` for SHA-256,
    /// because [`unpack`] already computes that digest.
    hasher: Option<Hasher>,
    layer: Digest,
    size_bytes: u64,
    count: u64,
    write_error: Option<io::Error>,
}

impl<R: Read> CopyingReader<R> {
    fn new(input: R, path: &Path, layer: &IncomingLayer) -> Result<Self, ImageError> {
        let copy = File::create_new(path).map_err(|error| ImageError::disk("create", path, error))?;
        let hasher = (!layer.digest.is_sha256()).then(|| Hasher::like(&layer.digest));
        let (layer, size_bytes) = (layer.digest.clone(), layer.size_bytes);
        Ok(Self { input, copy, hasher, layer, size_bytes, count: 0, write_error: None })
    }

    /// Returns the SHA-512 digest of the layer, or `None` if the manifest identifies the layer by
    /// SHA-256.
    ///
    /// # Errors
    /// If the copy could not be written, or if the input was longer than the expected size of the
    /// layer. In both cases, an earlier call of `read` has already failed, but with a less precise
    /// error.
    fn finish(self, path: &Path) -> Result<Option<Digest>, ImageError> {
        if let Some(error) = self.write_error {
            return Err(ImageError::disk("write", path, error));
        }
        if self.count > self.size_bytes {
            let what = format!("layer {}", self.layer);
            return Err(ImageError::WrongSize { what, expected: self.size_bytes, found: self.count });
        }
        // The disk then writes this copy while other layers are unpacked, so the sync of the commit is
        // shorter. It is only advice, so a failure does no harm.
        let _ = fadvise(&self.copy, 0, None, Advice::DontNeed);
        Ok(self.hasher.map(Hasher::finish))
    }
}

impl<R: Read> Read for CopyingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.count += count as u64;
        if self.count > self.size_bytes {
            return Err(io::Error::other("the layer is longer than its manifest says"));
        }
        if let Err(error) = self.copy.write_all(&buffer[..count]) {
            let kind = error.kind();
            self.write_error = Some(error);
            return Err(kind.into());
        }
        if let Some(hasher) = &mut self.hasher {
            hasher.update(&buffer[..count]);
        }
        Ok(count)
    }
}

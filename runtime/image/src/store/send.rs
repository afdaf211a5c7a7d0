//! Prepares an image for a push to a registry. The caller uploads the parts of the image.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use skep_image_reference::ImageReference;
use tokio::sync::watch;

use super::ImageStore;
use super::archive::check_archive;
use super::commit::{StagedBlob, StagedContent};
use super::directory::StagedPaths;
use super::image_store::ContentLease;
use crate::catalogue::Catalogue;
use crate::digest::{Digest, Hasher};
use crate::error::ImageError;
use crate::layer::compression::{Compression, peek};
use crate::layer::gzip;
use crate::oci::{Document, OciManifest, new_manifest};

/// An image that is being sent to a registry. This value protects the image's content from removal
/// until it is dropped.
#[derive(Debug)]
pub struct OutgoingImage {
    store: ImageStore,
    id: Digest,
    config: Document,
    /// The stored manifest of the image, from a pull or from an earlier push.
    manifest: Option<Document>,
    /// The index that a registry has sent together with the manifest.
    index: Option<Digest>,
    layers: Vec<OutgoingLayer>,
    leases: Mutex<Vec<ContentLease>>,
}

/// A layer of an outgoing image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutgoingLayer {
    /// Digest of the unpacked layer.
    pub diff_id: Digest,
    /// Size of the unpacked layer in bytes.
    pub size_bytes: u64,
    /// Short names of the repositories that this layer was pulled from or pushed to.
    pub repositories: BTreeSet<String>,
    /// Digest of the compressed layer, or `None` if the layer is not compressed yet.
    packed: Option<Digest>,
}

impl OutgoingLayer {
    pub(crate) fn is_packed(&self) -> bool {
        self.packed.is_some()
    }
}

/// The part of a compressed layer that is written so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct GrowingFile {
    /// `None` before the first byte.
    pub(crate) file: Option<Arc<File>>,
    pub(crate) size_bytes: u64,
}

/// A compressed layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackedLayer {
    /// Digest of the unpacked layer.
    pub diff_id: Digest,
    /// Digest of the compressed layer.
    pub digest: Digest,
    /// Size of the compressed layer in bytes.
    pub size_bytes: u64,
    /// Path of the file.
    pub path: PathBuf,
}

impl ImageStore {
    /// Begins to send an image. If the image came from a registry, its manifest and its compressed
    /// layers are sent unchanged, so the digest stays the same.
    ///
    /// # Errors
    /// If the image does not exist or is damaged.
    pub fn send(&self, name: &ImageReference) -> Result<OutgoingImage, ImageError> {
        let text = name.to_string();
        self.refresh_builtin(&text)?;
        let catalogue = self.catalogue();
        let id = catalogue.resolve(&text)?;
        let stored = self.stored_manifest(&catalogue, &id, &name.repository());
        let mut packed = BTreeMap::new();
        if let Some((_, manifest)) = &stored {
            packed.extend(catalogue.diff_ids(&id).zip(manifest.layers.iter().map(|layer| &layer.digest)));
        }
        let (mut layers, mut leases): (Vec<OutgoingLayer>, Vec<ContentLease>) = (Vec::new(), Vec::new());
        for layer in catalogue.diff_ids(&id) {
            if layers.iter().any(|known| known.diff_id == *layer) {
                continue;
            }
            leases.push(self.lease_layer(layer)?);
            // No media type stands for xz or bzip2, so a new manifest needs another copy of such a layer.
            let has_type = |blob: &&Digest| {
                !matches!(compression(&self.inner.dir.blob(blob)), Compression::Xz | Compression::Bzip2)
            };
            let known = packed.get(layer).copied().or_else(|| catalogue.packed(layer).find(has_type));
            let packed = known.and_then(|blob| self.lease_packed(blob)).map(|[blob, unpacked]| {
                let digest = blob.digest.clone();
                leases.extend([blob, unpacked]);
                digest
            });
            layers.push(OutgoingLayer {
                diff_id: layer.clone(),
                size_bytes: catalogue.size(layer).file_bytes,
                repositories: packed.as_ref().map(|blob| catalogue.repositories_with(blob)).unwrap_or_default(),
                packed,
            });
        }
        let manifest = stored.map(|(document, _)| document);
        let index = manifest.as_ref().and_then(|manifest| self.index_with(&catalogue, &id, manifest.digest()));
        let config = self.inner.dir.read_config(&id)?;
        Ok(OutgoingImage { store: self.clone(), id, config, manifest, index, layers, leases: leases.into() })
    }

    /// Returns a stored manifest of the image, or `None` if no manifest is usable. A manifest is
    /// usable if the store has all its compressed layers. Prefers a manifest from `repository`.
    fn stored_manifest(&self, catalogue: &Catalogue, id: &Digest, repository: &str) -> Option<(Document, OciManifest)> {
        let record = &catalogue.entry(id)?.record;
        let dir = &self.inner.dir;
        let is_complete = |manifest: &OciManifest| {
            let has_config = manifest.image_config().is_some_and(|config| config.digest == *id);
            has_config
                && manifest
                    .layers
                    .iter()
                    .all(|layer| catalogue.blobs.contains_key(&layer.digest) && dir.has_blob(&layer.digest))
        };
        let documents = record.manifests.iter().filter(|digest| catalogue.blobs.contains_key(digest));
        let mut manifests: Vec<(Document, OciManifest)> = documents
            .filter_map(|digest| dir.read_manifest(digest).ok())
            .filter_map(|document| document.json::<OciManifest>().ok().map(|manifest| (document, manifest)))
            .filter(|(_, manifest)| is_complete(manifest))
            .collect();
        let belongs = |digest: &Digest| {
            let index = self.index_with(catalogue, id, digest);
            let named = |digest: &Digest| record.repo_digests.contains(&format!("{repository}@{digest}"));
            named(digest) || index.as_ref().is_some_and(named)
        };
        manifests.sort_by_key(|(document, _)| !belongs(document.digest()));
        manifests.into_iter().next()
    }

    /// Returns the digest of the stored index that contains this manifest.
    fn index_with(&self, catalogue: &Catalogue, id: &Digest, manifest: &Digest) -> Option<Digest> {
        let others = catalogue.entry(id)?.record.manifests.iter().filter(|other| *other != manifest);
        let mut stored = others.filter(|other| catalogue.blobs.contains_key(other));
        let lists = |other: &&Digest| {
            let index =
                self.inner.dir.read_manifest(other).and_then(|document| document.json::<crate::oci::OciIndex>());
            index.is_ok_and(|index| index.manifests.iter().any(|entry| entry.digest == *manifest))
        };
        stored.find(lists).cloned()
    }
}

impl OutgoingImage {
    /// Returns the layers without duplicates, lowest first.
    #[must_use]
    pub fn layers(&self) -> &[OutgoingLayer] {
        &self.layers
    }

    /// Returns the configuration of the image.
    #[must_use]
    pub fn config(&self) -> &Document {
        &self.config
    }

    /// If the image was pulled as part of a multi-platform index, returns the digest of that index.
    /// A push sends only this image, without the index's images for other platforms.
    #[must_use]
    pub fn index(&self) -> Option<&Digest> {
        self.index.as_ref()
    }

    /// Returns the compressed copy of a layer. If no copy exists, compresses the layer and stores
    /// the result for later pushes. The same layer always gives the same result. Blocks during the
    /// compression.
    ///
    /// # Errors
    /// If the layer is damaged, or if the disk is full.
    pub fn pack(&self, layer: &OutgoingLayer) -> Result<PackedLayer, ImageError> {
        self.pack_visibly(layer, watch::Sender::default())
    }

    /// Like [`Self::pack`], but `written` gets the progress of a compression.
    pub(crate) fn pack_visibly(
        &self,
        layer: &OutgoingLayer,
        written: watch::Sender<GrowingFile>,
    ) -> Result<PackedLayer, ImageError> {
        let digest = match &layer.packed {
            Some(digest) => digest.clone(),
            None => self.compress(&layer.diff_id, written)?,
        };
        let dir = &self.store.inner.dir;
        Ok(PackedLayer {
            diff_id: layer.diff_id.clone(),
            size_bytes: dir.blob_bytes(&digest),
            path: dir.blob(&digest),
            digest,
        })
    }

    fn compress(&self, layer: &Digest, written: watch::Sender<GrowingFile>) -> Result<Digest, ImageError> {
        let store = &self.store;
        let temp = store.inner.dir.temp_dir()?;
        let path = temp.blob_file();
        let failed = |error| ImageError::disk("write", &path, error);
        let file = File::create_new(&path).map_err(failed)?;
        let mut output = PackWriter { file: Arc::new(file), hasher: Hasher::new(), written };
        let mut archive = store.layer_archive(&store.catalogue(), layer)?;
        gzip::compress(&mut archive, &mut output).map_err(failed)?;
        check_archive(layer, archive)?;
        let PackWriter { file, hasher, written } = output;
        // Readers need not wait for the disk.
        drop(written);
        file.sync_all().map_err(failed)?;
        let digest = hasher.finish();
        let staged =
            StagedContent { blobs: vec![StagedBlob { digest: digest.clone(), path }], ..StagedContent::default() };
        store.commit(&staged, |catalogue| {
            catalogue.blobs.insert(digest.clone(), Some(layer.clone()));
            Ok(())
        })?;
        self.leases.lock().extend(store.lease_packed(&digest).into_iter().flatten());
        Ok(digest)
    }

    /// Returns the manifest of the image. `layers` are the results of [`Self::pack`] for all
    /// layers.
    #[must_use]
    pub fn manifest(&self, layers: &[PackedLayer]) -> Document {
        let new = || {
            let catalogue = self.store.catalogue();
            let packed = catalogue.diff_ids(&self.id).filter_map(|id| layers.iter().find(|layer| layer.diff_id == *id));
            let entries: Vec<_> = packed.map(|it| (&it.digest, it.size_bytes, compression(&it.path))).collect();
            new_manifest(&self.config, &entries)
        };
        self.manifest.clone().unwrap_or_else(new)
    }

    /// Stores the manifest after a successful push to the repository of `name`. The next push then
    /// sends the same manifest, and users can find the image by the digest of the manifest.
    ///
    /// # Errors
    /// If the disk is full.
    pub fn finish(&self, name: &ImageReference, manifest: &Document, layers: &[PackedLayer]) -> Result<(), ImageError> {
        let store = &self.store;
        let temp = store.inner.dir.temp_dir()?;
        let digest = manifest.digest().clone();
        let path = temp.blob_file();
        let written = File::create_new(&path).and_then(|mut file| {
            file.write_all(manifest.bytes())?;
            file.sync_all()
        });
        written.map_err(|error| ImageError::disk("write", &path, error))?;
        let staged =
            StagedContent { blobs: vec![StagedBlob { digest: digest.clone(), path }], ..StagedContent::default() };
        let repo_digest = format!("{}@{digest}", name.repository());
        store.commit(&staged, |catalogue| {
            catalogue.add_manifest(&self.id, repo_digest, digest, layers.iter().map(|layer| &layer.digest));
            catalogue.add_registry_tag(&self.id, name.familiar());
            Ok(())
        })?;
        Ok(())
    }
}

/// Returns the compression of a stored layer. The upload reports a file that cannot be read.
fn compression(path: &Path) -> Compression {
    let start = File::open(path).and_then(|file| peek(file, Compression::MAGIC_BYTES));
    start.map_or(Compression::Gzip, |(start, _)| Compression::detect(&start))
}

/// Writes a compressed layer, computes its digest, and tells readers how much is written.
struct PackWriter {
    file: Arc<File>,
    hasher: Hasher,
    written: watch::Sender<GrowingFile>,
}

impl Write for PackWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.file.write(bytes)?;
        let size_bytes = self.written.borrow().size_bytes + count as u64;
        self.written.send_replace(GrowingFile { file: Some(Arc::clone(&self.file)), size_bytes });
        self.hasher.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

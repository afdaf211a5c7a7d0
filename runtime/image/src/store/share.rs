//! Turns the images of this node into blobs for its cluster, and blobs of the cluster into images.

use std::fs;

use skep_image_reference::ImageReference;
use tokio::sync::mpsc;

use super::ImageStore;
use super::builtin::refers_to_builtin;
use super::directory::{StagedPaths, StoreDir};
use crate::blobs::{BlobSource, BlobStore, KeptBlobsQuestion};
use crate::oci::{Document, Platform};
use crate::registry::SearchError;
use crate::registry::search::{ManifestSearch, SearchStep};
use crate::removal::repository;
use crate::{Digest, Image, ImageError, hello, parse_reference};

/// The registry in the names of images from the cluster. Without it, they would seem to be from
/// Docker Hub.
pub(super) const CLUSTER_REGISTRY: &str = "cluster.invalid";

/// An image that did not get its name from a registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnImage {
    /// Id of the image.
    pub id: Digest,
    /// Time at which the image last got this name, in Unix milliseconds.
    pub named_ms: u64,
    /// False if an old version has stored a layer, whose archive cannot be rebuilt.
    pub can_export: bool,
}

impl Image {
    /// Returns whether a registry other than the cluster's is known to have this image.
    #[must_use]
    pub fn is_from_outside(&self) -> bool {
        self.repo_digests.iter().any(|name| !name.starts_with(CLUSTER_REGISTRY))
    }
}

impl ImageStore {
    pub(crate) fn dir(&self) -> &StoreDir {
        &self.inner.dir
    }

    /// Returns the blobs that this node keeps for its cluster.
    #[must_use]
    pub fn cluster_blobs(&self) -> BlobStore {
        BlobStore(self.clone())
    }

    /// Returns the questions of [`BlobStore::kept`]. An earlier receiver gets no further ones.
    #[must_use]
    pub fn kept_blobs_questions(&self) -> mpsc::Receiver<KeptBlobsQuestion> {
        let (sender, receiver) = mpsc::channel(1);
        self.inner.state.lock().kept_blobs = Some(sender);
        receiver
    }

    pub(crate) fn kept_blobs_sender(&self) -> Option<mpsc::Sender<KeptBlobsQuestion>> {
        self.inner.state.lock().kept_blobs.clone()
    }

    /// Returns whether an image was loaded, imported or pulled, and not made on this machine.
    #[must_use]
    pub fn is_loaded(&self, id: &Digest) -> bool {
        self.catalogue().entry(id).is_some_and(|entry| entry.record.is_loaded)
    }

    /// Returns whether this is the name of the image that each node creates itself.
    #[must_use]
    pub fn is_builtin_name(&self, name: &ImageReference) -> bool {
        name.familiar() == hello::NAME && refers_to_builtin(&self.catalogue(), hello::NAME)
    }

    /// Returns the image with this name or id, unless the registry in the name is known to have it.
    #[must_use]
    pub fn own_image(&self, reference: &str) -> Option<OwnImage> {
        let catalogue = self.catalogue();
        let id = catalogue.resolve(reference).ok()?;
        let (record, name) = (&catalogue.entry(&id)?.record, ImageReference::parse(reference).ok()?.repository());
        if record.repo_digests.iter().any(|pulled| repository(pulled) == name) {
            return None;
        }
        let has_archive = |layer| self.dir().skeleton(layer).is_dir() || catalogue.packed(layer).next().is_some();
        let can_export = catalogue.diff_ids(&id).all(has_archive);
        let named_ms = catalogue.resolved_name(reference).and_then(|name| record.name_times_ms.get(&name).copied());
        Some(OwnImage { id: id.clone(), named_ms: named_ms.unwrap_or(0), can_export })
    }

    /// Returns the last name that another image has taken from this one since the daemon's start.
    /// Rights depend on names, and a second build must not take the result away from the first.
    #[must_use]
    pub fn lost_name(&self, id: &Digest) -> Option<String> {
        self.catalogue().entry(id)?.lost_name.clone()
    }

    /// Stores all parts of an image as blobs of the cluster, and returns its manifest.
    ///
    /// # Errors
    /// If the image is missing or damaged, or if the disk is full.
    pub fn export_blobs(&self, id: &Digest) -> Result<Document, ImageError> {
        let (image, blobs) = (self.send(&parse_reference(&format!("image@{id}"))?)?, self.cluster_blobs());
        let layers = image.layers().iter().map(|layer| image.pack(layer)).collect::<Result<Vec<_>, _>>()?;
        for layer in layers.iter().filter(|layer| blobs.claim(&layer.digest).is_none()) {
            let file = fs::File::open(&layer.path).map_err(|error| ImageError::disk("read", &layer.path, error))?;
            blobs.write(&layer.digest, file)?;
        }
        let manifest = image.manifest(&layers);
        for document in [image.config(), &manifest] {
            blobs.write(document.digest(), document.bytes())?;
        }
        Ok(manifest)
    }

    /// Adds the image for this machine from the manifest or index `digest`. Reads only the missing
    /// layers. The image gets no tag, and `path` only tells users what it is.
    /// `exported` is the id of the image, if a node has exported it.
    ///
    /// # Errors
    /// If there is no image for this machine, if a blob is missing or wrong, or if the disk is full.
    pub fn install_blobs(
        &self,
        path: &str,
        digest: &Digest,
        exported: Option<&Digest>,
        source: &mut dyn BlobSource,
    ) -> Result<(), SearchError> {
        self.install_platform((path, digest), None, exported, source).map(drop)
    }

    /// Like [`Self::install_blobs`], for any platform. Returns the id of the image.
    ///
    /// # Errors
    /// If there is no image for the platform, if a blob is missing or wrong, or if the disk is full.
    pub fn install_platform(
        &self,
        (path, digest): (&str, &Digest),
        wanted: Option<&Platform>,
        exported: Option<&Digest>,
        source: &mut dyn BlobSource,
    ) -> Result<Digest, SearchError> {
        let platform = wanted.cloned().unwrap_or_else(Platform::of_this_processor);
        let (mut documents, config) = find_config(source, digest, &platform)?;
        if wanted.is_some() {
            // For tasks, the digest of the index must keep leading to the image for this machine.
            documents.drain(..documents.len() - 1);
        }
        let digest = documents[0].digest().clone();
        let id = config.digest().clone();
        let is_exported = exported == Some(&id);
        let mut incoming = self.receive(documents, config)?;
        if is_exported {
            incoming.reuse_own_layers();
        }
        let missing = || incoming.layers().iter().filter(|layer| !layer.is_stored);
        for layer in missing() {
            incoming.write_layer(layer, source.open(&layer.digest)?)?;
        }
        let name = |path| parse_reference(&format!("{CLUSTER_REGISTRY}/{path}@{digest}"));
        incoming.commit(&name(path).or_else(|_| name("image"))?)?;
        missing().for_each(|layer| self.share_file(&layer.digest));
        Ok(id)
    }

    /// Replaces a blob of the cluster with a link to the same layer in the store. This only saves
    /// space, so errors are ignored.
    fn share_file(&self, layer: &Digest) {
        let path = self.cluster_blobs().path(layer);
        if path.exists()
            && let Ok(temp) = self.dir().temp_dir()
        {
            drop(
                fs::hard_link(self.dir().blob(layer), temp.blob_file())
                    .and_then(|()| fs::rename(temp.blob_file(), path)),
            );
        }
    }
}

/// Returns the documents that lead from a manifest or an index to a configuration, and that configuration.
fn find_config(
    source: &mut dyn BlobSource,
    digest: &Digest,
    platform: &Platform,
) -> Result<(Vec<Document>, Document), SearchError> {
    let mut search = ManifestSearch::new(platform.clone());
    let mut documents = vec![source.document(digest)?];
    let mut step = search.read(&documents[0])?;
    let config = loop {
        step = match step {
            SearchStep::Fetch(entry) => {
                documents.truncate(1);
                documents.push(source.document(&entry.digest)?);
                search.read(&documents[1])?
            }
            SearchStep::Found(config) => {
                let config = source.document(&config.digest)?;
                let Some(other) = config.other_platform(platform)? else { break config };
                search.reject(&other)?
            }
        };
    };
    Ok((documents, config))
}

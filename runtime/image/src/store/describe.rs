//! Describes images in detail.

use std::collections::BTreeMap;

use serde_json::Value;
use skep_wire::bodies::BlobUsage;

use super::ImageStore;
use crate::catalogue::distinct_layers;
use crate::config::Image;
use crate::digest::Digest;
use crate::document::{HistoryEntry, ImageDocument};
use crate::error::ImageError;
use crate::oci::Document;

/// An image with all its stored details.
#[derive(Clone, Debug)]
pub struct StoredImage {
    /// The image.
    pub image: Image,
    /// The whole image configuration, with the standard spelling of its fields.
    pub config: Value,
    /// The steps in which the image was created, oldest first.
    pub history: Vec<HistoryEntry>,
    /// Digest and size in bytes of each unpacked layer, lowest first. The same layer can occur
    /// several times.
    pub layers: Vec<(Digest, u64)>,
    /// Time at which a user last tagged the image, in Unix seconds, or 0 if this never happened.
    /// Pulls and loads do not change this time.
    pub tagged_s: u64,
}

/// The disk space that is used by images.
#[derive(Clone, Debug, Default)]
pub struct ImageDiskUsage {
    /// Size of all unpacked layers in bytes.
    pub layers_bytes: u64,
    /// All images.
    pub images: Vec<ImageUsage>,
}

/// The disk usage and the container count of one image.
#[derive(Clone, Debug)]
pub struct ImageUsage {
    /// The image.
    pub image: Image,
    /// Size in bytes of the layers that this image shares with other images.
    pub shared_bytes: u64,
    /// Number of containers that use the image.
    pub containers: usize,
}

impl ImageStore {
    /// Returns an image with all its stored details.
    ///
    /// # Errors
    /// If the image does not exist or is damaged.
    pub fn describe(&self, reference: &str) -> Result<StoredImage, ImageError> {
        self.add_if_offered(reference)?;
        self.refresh_builtin(reference)?;
        let catalogue = self.catalogue();
        let id = catalogue.resolve(reference)?;
        let document = self.inner.dir.read_config(&id)?;
        Ok(StoredImage {
            image: self.checked_image(&catalogue, &id)?,
            history: document.json::<ImageDocument>()?.history,
            config: document.json()?,
            layers: catalogue.diff_ids(&id).map(|layer| (layer.clone(), catalogue.size(layer).file_bytes)).collect(),
            tagged_s: catalogue.entry(&id).map_or(0, |entry| entry.record.tagged_s),
        })
    }

    /// Returns the unchanged configuration of the image with this id.
    ///
    /// # Errors
    /// If the image does not exist or is damaged.
    pub fn config_document(&self, id: &Digest) -> Result<Document, ImageError> {
        self.inner.dir.read_config(id)
    }

    /// Measures the compressed layers, which the store keeps beside the unpacked ones for pushes and copies.
    #[must_use]
    pub fn archive_usage(&self) -> BlobUsage {
        let (catalogue, users) = (self.catalogue(), self.inner.state.lock().users());
        let used = distinct_layers(users.by_image.keys().flat_map(|id| catalogue.diff_ids(id)));
        let mut usage = BlobUsage::default();
        for (blob, layer) in catalogue.blobs.iter().filter_map(|(blob, layer)| Some((blob, layer.as_ref()?))) {
            let bytes = self.inner.dir.blob_bytes(blob);
            usage.total_count += 1;
            usage.total_size += bytes;
            if used.contains(&layer) {
                usage.active_count += 1;
            } else {
                usage.reclaimable += bytes;
            }
        }
        usage
    }

    /// Returns the disk usage of the images, and how many containers use each image.
    #[must_use]
    pub fn usage(&self) -> ImageDiskUsage {
        let (catalogue, users) = {
            let state = self.inner.state.lock();
            (state.catalogue.clone(), state.users())
        };
        let ids = catalogue.ids_by_name();
        let mut images_of: BTreeMap<&Digest, usize> = BTreeMap::new();
        for layer in ids.iter().flat_map(|id| distinct_layers(catalogue.diff_ids(id))) {
            *images_of.entry(layer).or_default() += 1;
        }
        let root = self.inner.dir.layers();
        let usage = |id: &Digest| {
            let shared = distinct_layers(catalogue.diff_ids(id)).into_iter().filter(|layer| images_of[layer] > 1);
            Some(ImageUsage {
                image: catalogue.image(id, &root)?,
                shared_bytes: shared.map(|layer| catalogue.size(layer).file_bytes).sum(),
                containers: users.by_image.get(id).map_or(0, BTreeMap::len),
            })
        };
        let of_images = distinct_layers(catalogue.all_ids().flat_map(|id| catalogue.diff_ids(id)));
        ImageDiskUsage {
            layers_bytes: of_images.into_iter().map(|layer| catalogue.size(layer).file_bytes).sum(),
            images: ids.iter().filter_map(usage).collect(),
        }
    }
}

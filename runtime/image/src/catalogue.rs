//! Manages the catalogue of images, names and layers. Contains the rules for how images are found,
//! named and removed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_image_reference::{ImageReference, is_hex};

use super::config::{Image, OciConfig};
use super::digest::Digest;
use super::error::ImageError;

/// Minimum length of an id prefix that is accepted in place of the full id. A single digit is
/// probably a typing error.
const PREFIX_DIGITS_MIN: usize = 2;

/// The contents of `index.json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Index {
    pub(crate) version: IndexVersion,
    pub(crate) images: BTreeMap<Digest, ImageRecord>,
    /// Images that a user has removed but that containers still need.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) removed: BTreeMap<Digest, ImageRecord>,
    pub(crate) layers: BTreeMap<Digest, LayerSize>,
    /// The layers that the build cache keeps.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) cached_layers: BTreeSet<Digest>,
    #[serde(default)]
    pub(crate) blobs: BlobTable,
    pub(crate) builtin: Option<Builtin>,
}

/// The blobs that were received from registries, by digest. A blob is a manifest, an index or a
/// compressed layer. A compressed layer maps to the digest of the unpacked layer. Other blobs map
/// to `None`.
pub(crate) type BlobTable = BTreeMap<Digest, Option<Digest>>;

/// Size of a layer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredSize")]
pub(crate) struct LayerSize {
    /// Size of all unpacked files in bytes.
    pub(crate) file_bytes: u64,
    /// Size of the uncompressed tar archive in bytes, or 0 if it is unknown.
    pub(crate) tar_bytes: u64,
}

/// The stored formats of [`LayerSize`]. The older format has only the size of the files.
#[derive(Deserialize)]
#[serde(untagged)]
enum StoredSize {
    Files(u64),
    Both { file_bytes: u64, tar_bytes: u64 },
}

impl From<StoredSize> for LayerSize {
    fn from(size: StoredSize) -> Self {
        match size {
            StoredSize::Files(file_bytes) => Self { file_bytes, tar_bytes: 0 },
            StoredSize::Both { file_bytes, tar_bytes } => Self { file_bytes, tar_bytes },
        }
    }
}

/// Version of the index format. The version is always 1, and an index with any other version is
/// rejected.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub(crate) struct IndexVersion;

/// The data about an image in the index. The image's configuration is in a separate file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ImageRecord {
    /// Names in short form, such as `web:latest`.
    pub(crate) references: BTreeSet<String>,
    /// The names that were pulled or pushed with this image, so that a registry has them too.
    /// `None` if this was not recorded; see [`Self::guess_registry_tags`].
    #[serde(default)]
    pub(crate) registry_tags: Option<BTreeSet<String>>,
    /// Digests of the manifests that the image was loaded from. Users can request the image as
    /// `name@DIGEST` with one of these digests.
    pub(crate) manifests: BTreeSet<Digest>,
    /// Names that contain a digest from a registry, such as `web@sha256:…`.
    #[serde(default)]
    pub(crate) repo_digests: BTreeSet<String>,
    /// The digests of the image's manifests and compressed layers that came from a registry.
    #[serde(default)]
    pub(crate) blobs: BTreeSet<Digest>,
    /// The parent image, if this image was created on this machine.
    #[serde(default)]
    pub(crate) parent: Option<Digest>,
    /// Time at which a user last tagged the image, in Unix seconds, or 0 if this never happened.
    /// Pulls and loads do not change this time.
    #[serde(default)]
    pub(crate) tagged_s: u64,
    /// Time at which the image last got each of its names in any way, in Unix milliseconds.
    #[serde(default)]
    pub(crate) name_times_ms: BTreeMap<String, u64>,
    /// Whether the image was loaded, imported or pulled, and not made on this machine.
    #[serde(default)]
    pub(crate) is_loaded: bool,
    /// The names that the build of a stack has given to the image. `None` for other images.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) stack_names: Option<BTreeSet<String>>,
}

/// Identifies the built-in image and the executable from which it was built.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Builtin {
    pub(crate) image: Digest,
    pub(crate) stamp: ExecutableStamp,
}

/// Identifies the executable of the built-in image by its file attributes, without reading its
/// content. The stamp also includes the boot id, so the image is rebuilt after each boot. This is
/// needed because the image is never synced to disk, and a power loss can damage it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ExecutableStamp {
    pub(crate) size_bytes: u64,
    pub(crate) mtime_seconds: i64,
    pub(crate) mtime_nanoseconds: i64,
    pub(crate) inode: u64,
    pub(crate) boot: String,
}

/// The in-memory index, with the configuration of each image. Updates modify a copy, which then
/// replaces the original.
#[derive(Clone, Debug, Default)]
pub(crate) struct Catalogue {
    pub(crate) images: BTreeMap<Digest, CatalogueEntry>,
    /// Images that a user has removed but that containers still need. Users can no longer find
    /// these images.
    pub(crate) removed: BTreeMap<Digest, CatalogueEntry>,
    names: BTreeMap<String, Digest>,
    pub(crate) manifests: BTreeMap<Digest, Digest>,
    pub(crate) layers: BTreeMap<Digest, LayerSize>,
    pub(crate) cached_layers: BTreeSet<Digest>,
    pub(crate) blobs: BlobTable,
    pub(crate) builtin: Option<Builtin>,
}

/// An image in the catalogue.
#[derive(Clone, Debug)]
pub(crate) struct CatalogueEntry {
    pub(crate) record: ImageRecord,
    pub(crate) oci_config: Arc<OciConfig>,
    /// The last name that another image has taken from this one. It is not stored.
    pub(crate) lost_name: Option<String>,
}

impl Catalogue {
    /// Adds an image. If the image already exists, adds the names and digests of `record` to the
    /// existing image.
    pub(crate) fn insert(&mut self, id: &Digest, oci_config: Arc<OciConfig>, record: ImageRecord) {
        let removed = self.removed.remove(id);
        let fresh =
            removed.unwrap_or_else(|| CatalogueEntry { record: ImageRecord::default(), oci_config, lost_name: None });
        let entry = self.images.entry(id.clone()).or_insert(fresh);
        let registry_tags = record.registry_tags.clone().unwrap_or_else(|| record.guess_registry_tags());
        entry.record.registry_tags.get_or_insert_default().extend(registry_tags);
        entry.record.manifests.extend(record.manifests.iter().cloned());
        entry.record.repo_digests.extend(record.repo_digests);
        entry.record.blobs.extend(record.blobs);
        entry.record.stack_names = entry.record.stack_names.take().or(record.stack_names);
        entry.record.parent = entry.record.parent.take().or(record.parent);
        entry.record.tagged_s = entry.record.tagged_s.max(record.tagged_s);
        entry.record.is_loaded |= record.is_loaded || (record.tagged_s == 0 && !record.references.is_empty());
        // An old version has stored only one time for all names.
        let time =
            |name: &String| record.name_times_ms.get(name).copied().unwrap_or(record.tagged_s.saturating_mul(1000));
        entry.record.name_times_ms.extend(record.references.iter().map(|name| (name.clone(), time(name))));
        self.manifests.extend(record.manifests.into_iter().map(|manifest| (manifest, id.clone())));
        for name in record.references {
            self.tag(name, id, 0);
        }
    }

    /// Gives an image a name. If another image has this name, the name is removed from that image.
    /// `now_s` is the time in Unix seconds. Pass 0 to leave [`ImageRecord::tagged_s`] unchanged.
    pub(crate) fn tag(&mut self, name: String, id: &Digest, now_s: u64) {
        if let Some(other) = self.names.get(&name).filter(|other| *other != id).and_then(|it| self.images.get_mut(it)) {
            other.lost_name = Some(name.clone());
            self.untag(&name);
        }
        if let Some(entry) = self.images.get_mut(id) {
            entry.record.tagged_s = entry.record.tagged_s.max(now_s);
            entry.record.references.insert(name.clone());
            self.names.insert(name, id.clone());
        }
    }

    /// Records the time at which a name was given to its image.
    pub(crate) fn set_name_time(&mut self, name: String, now_ms: u64) {
        if let Some(entry) = self.names.get(&name).and_then(|id| self.images.get_mut(id)) {
            entry.record.name_times_ms.insert(name, now_ms);
        }
    }

    /// Removes a name from its image.
    pub(crate) fn untag(&mut self, name: &str) {
        if let Some(id) = self.names.remove(name) {
            let entry = self.images.get_mut(&id).expect("every name belongs to an image");
            entry.record.references.remove(name);
            entry.record.name_times_ms.remove(name);
            entry.record.registry_tags.get_or_insert_default().remove(name);
        }
    }

    /// Removes an image and its names, so that users can no longer find it. If `is_needed` is true,
    /// existing containers can still use the image. The image's layers and blobs are removed later,
    /// by [`Self::remove_unused_content`].
    pub(crate) fn remove_image(&mut self, id: &Digest, is_needed: bool) {
        if let Some(mut entry) = self.images.remove(id) {
            if is_needed {
                let blobs = std::mem::take(&mut entry.record.blobs);
                entry.record = ImageRecord { blobs, ..ImageRecord::default() };
                self.removed.insert(id.clone(), entry);
            }
            self.names.retain(|_, owner| owner != id);
            // A registry index can list several images, one for each platform. If the store has
            // another image from the same index, point the index digest to that image.
            self.manifests.retain(|_, owner| owner != id);
            for (id, entry) in &self.images {
                for manifest in &entry.record.manifests {
                    self.manifests.entry(manifest.clone()).or_insert_with(|| id.clone());
                }
            }
        }
    }

    /// Removes unused layers and blobs, except those in `kept`. A compressed layer stays while its
    /// unpacked layer exists, because the original archive may have no other copy.
    pub(crate) fn remove_unused_content(&mut self, kept: &BTreeMap<Digest, usize>) {
        let entries = || self.images.values().chain(self.removed.values());
        let mut used: BTreeSet<&Digest> = entries().flat_map(|entry| &entry.oci_config.rootfs.diff_ids).collect();
        used.extend(&self.cached_layers);
        self.layers.retain(|layer, _| used.contains(layer) || kept.contains_key(layer));
        let used: BTreeSet<&Digest> = entries().flat_map(|entry| &entry.record.blobs).collect();
        let has_layer = |layer: &Option<Digest>| layer.as_ref().is_some_and(|layer| self.layers.contains_key(layer));
        self.blobs.retain(|blob, layer| used.contains(blob) || kept.contains_key(blob) || has_layer(layer));
    }

    /// Returns the layers that are in this catalogue but not in `other`.
    pub(crate) fn layers_not_in(&self, other: &Self) -> Vec<Digest> {
        self.layers.keys().filter(|layer| !other.layers.contains_key(layer)).cloned().collect()
    }

    /// Returns the blobs that are in this catalogue but not in `other`.
    pub(crate) fn blobs_not_in(&self, other: &Self) -> Vec<Digest> {
        self.blobs.keys().filter(|blob| !other.blobs.contains_key(blob)).cloned().collect()
    }

    /// Finds an image by its id, its name, or a prefix of its id, in this order.
    pub(crate) fn resolve(&self, text: &str) -> Result<Digest, ImageError> {
        if let Some(id) =
            Digest::parse(text).or_else(|_| Digest::from_hex(text)).ok().and_then(|id| self.by_digest(&id))
        {
            return Ok(id);
        }
        match self.by_name(text) {
            Some(id) => Ok(id),
            None => self.by_prefix(text),
        }
    }

    /// Finds an image for a container. If `text` is a full id, this also finds a removed image that
    /// containers still need.
    pub(crate) fn resolve_for_container(&self, text: &str) -> Result<Digest, ImageError> {
        let removed = || Digest::parse(text).ok().filter(|id| self.removed.contains_key(id));
        self.resolve(text).or_else(|error| removed().ok_or(error))
    }

    /// If `text` is the name of an image, returns this name in short form. Returns `None` if `text`
    /// is an id.
    pub(crate) fn resolved_name(&self, text: &str) -> Option<String> {
        let name = ImageReference::parse(text).ok().filter(|name| name.digest().is_none())?.familiar();
        self.names.contains_key(&name).then_some(name)
    }

    fn by_digest(&self, digest: &Digest) -> Option<Digest> {
        let id = self.manifests.get(digest).unwrap_or(digest);
        self.images.contains_key(id).then(|| id.clone())
    }

    /// Finds an image by name. If the text contains both a tag and a digest, only the digest is
    /// used, because the tag may have moved to another image.
    fn by_name(&self, text: &str) -> Option<Digest> {
        let reference = ImageReference::parse(text).ok()?;
        match Digest::of_reference(&reference) {
            Some(digest) => self.by_digest(&digest),
            None => self.names.get(&reference.familiar()).cloned(),
        }
    }

    fn by_prefix(&self, text: &str) -> Result<Digest, ImageError> {
        let not_found = || ImageError::NotFound { reference: text.to_owned() };
        let prefix = text.strip_prefix("sha256:").unwrap_or(text);
        if prefix.len() < PREFIX_DIGITS_MIN || prefix.len() > 64 || !is_hex(prefix) {
            return Err(not_found());
        }
        let from = Digest::from_hex(&format!("{prefix:0<64}")).expect("hex digits padded to 64 are a digest");
        let mut fitting = self.images.range(from..).map(|(id, _)| id).take_while(|id| id.hex().starts_with(prefix));
        match (fitting.next(), fitting.count()) {
            (None, _) => Err(not_found()),
            (Some(id), 0) => Ok(id.clone()),
            (Some(_), more) => Err(ImageError::Ambiguous { prefix: text.to_owned(), matches: more + 1 }),
        }
    }

    /// Returns the public description of an image. `root` is the directory of all layers.
    pub(crate) fn image(&self, id: &Digest, root: &Path) -> Option<Image> {
        let entry = self.entry(id)?;
        let oci_config = &entry.oci_config;
        let layers = distinct_layers(&oci_config.rootfs.diff_ids);
        Some(Image {
            id: id.to_string(),
            references: entry.record.references.iter().cloned().collect(),
            size_bytes: layers.iter().map(|layer| self.size(layer).file_bytes).sum(),
            layers: layers.iter().map(|layer| root.join(layer.hex())).collect(),
            config: oci_config.image_config(),
            created: oci_config.created.clone(),
            architecture: oci_config.architecture.clone(),
            os: oci_config.os.clone(),
            repo_digests: entry.record.repo_digests.iter().cloned().collect(),
            parent: entry.record.parent.as_ref().map(ToString::to_string).unwrap_or_default(),
        })
    }

    /// Returns the ids of all images, sorted by the first name of each image. Images without a name
    /// come last.
    pub(crate) fn ids_by_name(&self) -> Vec<Digest> {
        let key = |(_, entry): &(&Digest, &CatalogueEntry)| {
            (entry.record.references.is_empty(), entry.record.references.first().cloned())
        };
        let mut entries: Vec<_> = self.images.iter().collect();
        entries.sort_by_key(key);
        entries.into_iter().map(|(id, _)| id.clone()).collect()
    }

    /// Returns the ids of all images, including the images in [`Self::removed`].
    pub(crate) fn all_ids(&self) -> impl Iterator<Item = &Digest> {
        self.images.keys().chain(self.removed.keys())
    }

    /// Returns an image. Also finds a removed image that containers still need.
    pub(crate) fn entry(&self, id: &Digest) -> Option<&CatalogueEntry> {
        self.images.get(id).or_else(|| self.removed.get(id))
    }

    /// Returns the size of a layer.
    pub(crate) fn size(&self, layer: &Digest) -> LayerSize {
        self.layers.get(layer).copied().unwrap_or_default()
    }

    /// Returns the names of an image.
    pub(crate) fn names_of(&self, id: &Digest) -> BTreeSet<String> {
        self.images.get(id).map(|entry| entry.record.references.clone()).unwrap_or_default()
    }

    /// Returns the contents for `index.json`.
    pub(crate) fn index(&self) -> Index {
        let records = |entries: &BTreeMap<Digest, CatalogueEntry>| {
            entries.iter().map(|(id, entry)| (id.clone(), entry.record.clone())).collect()
        };
        Index {
            version: IndexVersion,
            images: records(&self.images),
            removed: records(&self.removed),
            layers: self.layers.clone(),
            cached_layers: self.cached_layers.clone(),
            blobs: self.blobs.clone(),
            builtin: self.builtin.clone(),
        }
    }
}

impl TryFrom<u32> for IndexVersion {
    type Error = String;
    fn try_from(number: u32) -> Result<Self, String> {
        if number == 1 { Ok(Self) } else { Err(format!("its version is {number}, but only version 1 is supported")) }
    }
}

impl From<IndexVersion> for u32 {
    fn from(_: IndexVersion) -> Self {
        1
    }
}

/// Returns the layers of an image, lowest first, without duplicates. Images often repeat the empty
/// layer, but overlayfs accepts each directory only once. If a layer is repeated, its topmost copy
/// is kept, because that copy overrides the lower ones.
pub(crate) fn distinct_layers<'a>(diff_ids: impl IntoIterator<Item = &'a Digest>) -> Vec<&'a Digest> {
    let mut seen = BTreeSet::new();
    let mut layers: Vec<&Digest> = diff_ids.into_iter().collect();
    layers.reverse();
    layers.retain(|layer| seen.insert(*layer));
    layers.reverse();
    layers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_layer_in_an_image_is_used_only_once() {
        let [a, b, c] = [b"a", b"b", b"c"].map(|bytes| Digest::of(bytes));
        let diff_ids = [a.clone(), b.clone(), a.clone(), c.clone(), b.clone()];
        assert_eq!(distinct_layers(&diff_ids), [&a, &c, &b]);
    }
}

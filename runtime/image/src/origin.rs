//! Records which registries have an image, and under which names.

use std::collections::BTreeSet;

use super::catalogue::{Catalogue, ImageRecord};
use super::digest::Digest;
use super::removal::repository;

impl ImageRecord {
    /// Returns the registry tags for a record of an older version, which did not store them. A name
    /// counts only if it is the single name of a pulled image that no user has tagged.
    pub(crate) fn guess_registry_tags(&self) -> BTreeSet<String> {
        let is_pulled = |name: &String| self.repo_digests.iter().any(|digest| repository(digest) == repository(name));
        let is_certain = self.tagged_s == 0 && self.references.len() == 1 && self.references.iter().all(is_pulled);
        if is_certain { self.references.clone() } else { BTreeSet::new() }
    }
}

impl Catalogue {
    /// Records that a registry has the image `id` with this manifest and these compressed layers.
    pub(crate) fn add_manifest<'a>(
        &mut self,
        id: &Digest,
        repo_digest: String,
        manifest: Digest,
        layers: impl Iterator<Item = &'a Digest>,
    ) {
        if let Some(entry) = self.images.get_mut(id) {
            entry.record.repo_digests.insert(repo_digest);
            entry.record.manifests.insert(manifest.clone());
            entry.record.blobs.extend(layers.cloned().chain([manifest.clone()]));
            self.blobs.insert(manifest.clone(), None);
            self.manifests.insert(manifest, id.clone());
        }
    }

    /// Records that a registry has the image `id` under the name `name`.
    pub(crate) fn add_registry_tag(&mut self, id: &Digest, name: String) {
        if let Some(entry) = self.images.get_mut(id).filter(|entry| entry.record.references.contains(&name)) {
            entry.record.registry_tags.get_or_insert_default().insert(name);
        }
    }

    /// Returns the short names of the repositories that contain a blob.
    pub(crate) fn repositories_with(&self, blob: &Digest) -> BTreeSet<String> {
        let records = self.images.values().map(|entry| &entry.record).filter(|record| record.blobs.contains(blob));
        records.flat_map(|record| &record.repo_digests).map(|name| repository(name).to_owned()).collect()
    }
}

//! Plans the contents of a `docker save` archive. Its JSON documents are the same as those that
//! dockerd 28 writes.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use skep_image_reference::ImageReference;

use super::catalogue::Catalogue;
use super::digest::Digest;
use super::error::{ImageError, parse_reference};
use super::manifest::{NAME_ANNOTATION, REF_NAME_ANNOTATION};
use super::oci::{BlobEntry, CONFIG_TYPES, Document, INDEX_TYPES, MANIFEST_TYPES, NewManifest};

/// Media type of an uncompressed layer.
const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";

/// The images to save, each with its names in the archive.
pub(crate) type SelectedImages = BTreeMap<Digest, BTreeSet<String>>;

/// The contents of an archive of saved images.
#[derive(Debug)]
pub(crate) struct SavedLayout {
    /// Manifests and configurations by their digest.
    pub(crate) documents: BTreeMap<Digest, Vec<u8>>,
    /// Size of the tar archive of each layer in bytes.
    pub(crate) layers: BTreeMap<Digest, u64>,
    /// Names and contents of the files that are not blobs, such as `index.json`.
    pub(crate) files: Vec<(&'static str, Vec<u8>)>,
}

// These types list their fields in the same order as dockerd's JSON output.

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SavedIndex<'a> {
    schema_version: u32,
    media_type: &'static str,
    manifests: Vec<SavedEntry<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SavedEntry<'a> {
    media_type: &'static str,
    digest: &'a Digest,
    size: u64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    annotations: BTreeMap<&'static str, String>,
}

/// An image in `manifest.json`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Item<'a> {
    config: String,
    repo_tags: Option<&'a BTreeSet<String>>,
    layers: Vec<String>,
    layer_sources: BTreeMap<&'a Digest, BlobEntry<'a>>,
}

impl SavedLayout {
    /// Plans an archive. `configs` contains the configuration of each image. `layers` contains the
    /// size of each layer's archive.
    ///
    /// # Errors
    /// If a name or a configuration is invalid.
    pub(crate) fn new(
        selected: &SelectedImages,
        configs: &BTreeMap<Digest, Document>,
        layers: &BTreeMap<Digest, u64>,
        catalogue: &Catalogue,
    ) -> Result<Self, ImageError> {
        let mut documents = BTreeMap::new();
        let (mut items, mut manifests) = (Vec::new(), Vec::new());
        let mut repositories: BTreeMap<String, BTreeMap<String, &str>> = BTreeMap::new();
        for (id, names) in selected {
            let config = configs.get(id).map(Document::bytes).unwrap_or_default();
            let diff_ids: Vec<&Digest> = catalogue.diff_ids(id).collect();
            let size = |layer: &Digest| layers.get(layer).copied().unwrap_or_default();
            let layer = |digest| entry(LAYER_TYPE, digest, size(digest));
            let manifest = to_json(&NewManifest {
                schema_version: 2,
                media_type: MANIFEST_TYPES[0],
                config: entry(CONFIG_TYPES[0], id, config.len() as u64),
                layers: diff_ids.iter().copied().map(layer).collect(),
            });
            manifests.push((Digest::of(&manifest), manifest.len() as u64, names));
            let source = |digest| (digest, BlobEntry { media_type: LAYER_TYPE, size: size(digest), digest });
            items.push(Item {
                config: blob_path(id),
                repo_tags: Some(names).filter(|names| !names.is_empty()),
                layers: diff_ids.iter().copied().map(blob_path).collect(),
                layer_sources: diff_ids.iter().copied().map(source).collect(),
            });
            for name in names {
                let reference = parse_reference(name)?;
                let top = diff_ids.last().map(|layer| layer.hex()).unwrap_or_default();
                repositories.entry(reference.repository()).or_default().insert(reference.tag().to_owned(), top);
            }
            documents.insert(id.clone(), config.to_vec());
            documents.insert(Digest::of(&manifest), manifest);
        }
        let mut files = vec![("index.json", to_json(&index(&manifests)?)), ("manifest.json", to_line(&items))];
        files.push(("oci-layout", br#"{"imageLayoutVersion": "1.0.0"}"#.to_vec()));
        if !repositories.is_empty() {
            files.push(("repositories", to_line(&repositories)));
        }
        Ok(Self { documents, layers: layers.clone(), files })
    }
}

/// Returns `index.json`. An image with several names has one entry for each name.
fn index<'a>(manifests: &'a [(Digest, u64, &BTreeSet<String>)]) -> Result<SavedIndex<'a>, ImageError> {
    let mut entries = Vec::new();
    for (digest, size, names) in manifests {
        let unnamed = || entry(MANIFEST_TYPES[0], digest, *size);
        for name in *names {
            let name = parse_reference(name)?;
            let full = format!("{}/{}:{}", name.registry(), name.path(), name.tag());
            let annotations = BTreeMap::from([(NAME_ANNOTATION, full), (REF_NAME_ANNOTATION, name.tag().to_owned())]);
            entries.push(SavedEntry { annotations, ..unnamed() });
        }
        entries.extend(names.is_empty().then(unnamed));
    }
    Ok(SavedIndex { schema_version: 2, media_type: INDEX_TYPES[0], manifests: entries })
}

fn entry<'a>(media_type: &'static str, digest: &'a Digest, size: u64) -> SavedEntry<'a> {
    SavedEntry { media_type, digest, size, annotations: BTreeMap::new() }
}

fn blob_path(digest: &Digest) -> String {
    format!("blobs/{}/{}", digest.algorithm(), digest.hex())
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("text and numbers can be written as JSON")
}

fn to_line(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = to_json(value);
    bytes.push(b'\n');
    bytes
}

impl Catalogue {
    /// Finds the images to save. A name with a tag selects one image. A name without a tag selects
    /// all images of the repository. An id selects one image, which is saved without a name.
    ///
    /// # Errors
    /// If an image does not exist.
    pub(crate) fn select(&self, references: &[String]) -> Result<SelectedImages, ImageError> {
        let mut selected = SelectedImages::new();
        for text in references {
            let repository = ImageReference::parse(text).ok().filter(|_| is_name_only(text));
            let prefix = repository.map(|name| format!("{}:", name.repository()));
            let names = |id: &Digest| -> BTreeSet<String> {
                let names = self.names_of(id).into_iter();
                names.filter(|name| prefix.as_ref().is_some_and(|prefix| name.starts_with(prefix))).collect()
            };
            let matching: Vec<_> =
                self.images.keys().map(|id| (id, names(id))).filter(|(_, names)| !names.is_empty()).collect();
            if matching.is_empty() {
                selected.entry(self.resolve(text)?).or_default().extend(self.resolved_name(text));
            }
            for (id, names) in matching {
                selected.entry(id.clone()).or_default().extend(names);
            }
        }
        Ok(selected)
    }

    /// Returns the layers of an image, lowest first.
    pub(crate) fn diff_ids(&self, id: &Digest) -> impl Iterator<Item = &Digest> {
        self.entry(id).into_iter().flat_map(|entry| &entry.oci_config.rootfs.diff_ids)
    }

    /// Returns the compressed copies of a layer.
    pub(crate) fn packed(&self, layer: &Digest) -> impl Iterator<Item = &Digest> {
        self.blobs.iter().filter(move |(_, unpacked)| unpacked.as_ref() == Some(layer)).map(|(blob, _)| blob)
    }
}

/// Returns whether a reference has neither a tag nor a digest.
fn is_name_only(text: &str) -> bool {
    !text.contains('@') && text.rsplit('/').next().is_some_and(|last| !last.contains(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registry_port_is_not_mistaken_for_a_tag() {
        for (text, expected) in
            [("web", true), ("h:5000/web", true), ("h:5000/web:1", false), ("web:1", false), ("a@b", false)]
        {
            assert_eq!(is_name_only(text), expected, "{text}");
        }
    }
}

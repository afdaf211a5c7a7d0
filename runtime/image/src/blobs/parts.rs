//! Finds the blobs to which a manifest or an index refers.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use crate::oci::{Descriptor, Document};
use crate::{Digest, ImageError};

/// Maximum size of a manifest, an index or a configuration in bytes. A larger one is refused.
pub const DOCUMENT_BYTES_MAX: u64 = 4 << 20;

/// The content that one document lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageParts {
    /// The entries of an index.
    pub manifests: BTreeSet<Digest>,
    /// The size in bytes of each entry, configuration and layer.
    pub blobs: BTreeMap<Digest, u64>,
}

/// The reason why a document is not a valid manifest or index.
#[derive(Debug, thiserror::Error)]
pub enum PartsError {
    /// The JSON is invalid.
    #[error(transparent)]
    Json(#[from] ImageError),
    /// The document has another form.
    #[error("read the manifest: it needs schemaVersion 2, and either a config with layers or a list of manifests")]
    Form,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListingDocument {
    schema_version: Option<u32>,
    manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
}

impl ImageParts {
    /// Reads a manifest or an index. Leaves out the layers that clients download from other servers.
    ///
    /// # Errors
    /// If the document is neither, or both.
    pub fn of(document: &Document) -> Result<Self, PartsError> {
        let ListingDocument { schema_version, manifests, config, layers } = document.json()?;
        let is_stored =
            |it: &Descriptor| ![".foreign.", ".nondistributable."].iter().any(|w| it.media_type.contains(w));
        let (manifests, listed) = match (schema_version, manifests, config, layers) {
            (Some(2), Some(entries), None, None) => (entries.iter().map(|it| it.digest.clone()).collect(), entries),
            (Some(2), None, Some(config), layers) => {
                (BTreeSet::new(), layers.into_iter().flatten().filter(is_stored).chain([config]).collect())
            }
            _ => return Err(PartsError::Form),
        };
        Ok(Self { manifests, blobs: listed.into_iter().map(|it| (it.digest, it.size)).collect() })
    }
}

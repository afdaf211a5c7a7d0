//! Finds the manifest of an image for one platform. The caller fetches the documents.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::oci::{Descriptor, Document, OciIndex, OciManifest, Platform};
use crate::{Digest, ImageError};

/// Maximum number of manifests and indexes to read for one image. A normal image needs at most
/// five, even with a nested index and several candidate manifests. The limit is needed because an
/// index can refer to itself or to thousands of other documents.
const DOCUMENTS_MAX: usize = 16;

/// Build tools use this annotation to mark an index entry as an attestation. An attestation is not
/// an image.
const ATTESTATION: (&str, &str) = ("vnd.docker.reference.type", "attestation-manifest");

/// The next step for the caller.
#[derive(Clone, Debug)]
pub(crate) enum SearchStep {
    /// Fetch this document, and pass it to [`ManifestSearch::read`].
    Fetch(Descriptor),
    /// The search found an image manifest. The value is the descriptor of the image's
    /// configuration. If that configuration turns out to be for the wrong platform, the caller must
    /// call [`ManifestSearch::reject`] to continue the search.
    Found(Descriptor),
}

/// The reason why no manifest was found.
#[derive(Debug, thiserror::Error)]
pub enum SearchError {
    /// The image does not exist for the platform.
    #[error("it does not exist for {wanted}, only for {present}; choose another one with --platform")]
    NoPlatform {
        /// The requested platform.
        wanted: Platform,
        /// The platforms of the image, separated by commas.
        present: String,
    },
    /// The image name refers to a signature or another artifact, not to an image.
    #[error("it is a signature or another artifact, not an image")]
    NotAnImage,
    /// The manifest has an old format, which Docker abandoned in 2017.
    #[error("its manifest has the old format \"schema 1\"; push it again with a current tool")]
    OldFormat,
    /// The document is both an index and a manifest, so its meaning is unclear.
    #[error("its manifest is an index at the same time, so it is ambiguous")]
    Ambiguous,
    /// The index refers to too many documents.
    #[error("its index refers to more than {DOCUMENTS_MAX} documents that could be the image")]
    TooManyDocuments,
    /// A document is malformed.
    #[error(transparent)]
    Document(#[from] ImageError),
}

/// The fields that show whether a document is an index or a manifest. The media type alone is not
/// enough, because it can be missing or wrong.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DocumentKind {
    manifests: Option<IgnoredAny>,
    layers: Option<IgnoredAny>,
    config: Option<IgnoredAny>,
    fs_layers: Option<IgnoredAny>,
}

/// A running search.
#[derive(Debug)]
pub(crate) struct ManifestSearch {
    wanted: Platform,
    /// The manifests and indexes that are still to be read. The best candidate is last.
    candidates: Vec<Descriptor>,
    seen: BTreeSet<Digest>,
    /// Platforms of the image that do not match the requested platform.
    present: BTreeSet<String>,
}

impl ManifestSearch {
    pub(crate) fn new(wanted: Platform) -> Self {
        Self { wanted, candidates: Vec::new(), seen: BTreeSet::new(), present: BTreeSet::new() }
    }

    /// Reads the next document. The caller must begin with the document that the image name refers
    /// to.
    ///
    /// # Errors
    /// If the document is not usable, or if no candidate manifest is left.
    pub(crate) fn read(&mut self, document: &Document) -> Result<SearchStep, SearchError> {
        self.seen.insert(document.digest().clone());
        let kind: DocumentKind = document.json()?;
        let is_manifest = kind.layers.is_some() || kind.config.is_some() || kind.fs_layers.is_some();
        match (kind.manifests, is_manifest) {
            (Some(_), true) => Err(SearchError::Ambiguous),
            (Some(_), false) => {
                self.add_candidates(document.json::<OciIndex>()?);
                self.next_candidate()
            }
            (None, _) if kind.fs_layers.is_some() => Err(SearchError::OldFormat),
            (None, _) => match document.json::<OciManifest>()?.image_config() {
                Some(config) => Ok(SearchStep::Found(config.clone())),
                None => self.next_candidate(),
            },
        }
    }

    /// Rejects the result of [`SearchStep::Found`] and continues the search. Call this function if
    /// the found configuration is for another platform.
    ///
    /// # Errors
    /// If no candidate manifest is left.
    pub(crate) fn reject(&mut self, platform: &Platform) -> Result<SearchStep, SearchError> {
        self.present.insert(platform.to_string());
        self.next_candidate()
    }

    /// Adds the index entries that match the requested platform to the candidates. Entries without
    /// a platform, such as nested indexes, are tried last. They must be fetched to find out their
    /// platform.
    fn add_candidates(&mut self, index: OciIndex) {
        let mut fitting = Vec::new();
        for descriptor in index.manifests {
            let (key, attestation) = ATTESTATION;
            if descriptor.annotations.get(key).is_some_and(|kind| kind == attestation) {
                continue;
            }
            match descriptor.platform.as_ref().map(|platform| self.wanted.distance(platform)) {
                None => fitting.push((u32::MAX, descriptor)),
                Some(Some(distance)) => fitting.push((distance, descriptor)),
                Some(None) => self.add_other_platform(descriptor.platform),
            }
        }
        fitting.sort_by_key(|(distance, _)| *distance);
        self.candidates.extend(fitting.into_iter().rev().map(|(_, descriptor)| descriptor));
    }

    /// Records a platform for the error message. Ignores the platform `unknown/unknown`, with which
    /// build tools mark attestations.
    fn add_other_platform(&mut self, platform: Option<Platform>) {
        let platform = platform.filter(|platform| platform.os != "unknown");
        self.present.extend(platform.map(|platform| platform.to_string()));
    }

    fn next_candidate(&mut self) -> Result<SearchStep, SearchError> {
        while let Some(descriptor) = self.candidates.pop() {
            if self.seen.contains(&descriptor.digest) {
                continue;
            }
            if self.seen.len() >= DOCUMENTS_MAX {
                return Err(SearchError::TooManyDocuments);
            }
            return Ok(SearchStep::Fetch(descriptor));
        }
        if self.present.is_empty() {
            return Err(SearchError::NotAnImage);
        }
        let present: Vec<String> = self.present.iter().cloned().collect();
        Err(SearchError::NoPlatform { wanted: self.wanted.clone(), present: present.join(", ") })
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    /// The documents of a registry by their digest.
    #[derive(Default)]
    struct Documents(BTreeMap<Digest, Document>);

    impl Documents {
        fn add(&mut self, value: &Value) -> Digest {
            let document = Document::verified(None, value.to_string().into_bytes()).unwrap();
            let digest = document.digest().clone();
            self.0.insert(digest.clone(), document);
            digest
        }

        fn manifest(&mut self, number: u64) -> Digest {
            let config = json!({"digest": Digest::of(&number.to_be_bytes()), "size": number});
            self.add(&json!({"schemaVersion": 2, "config": config, "layers": []}))
        }

        /// Searches for a manifest. Returns the manifest's id and the number of documents read. The
        /// id is a number that the tests store in the manifest's `config.size` field, to tell
        /// manifests apart.
        fn search(&self, first: &Digest, wanted: &str) -> Result<(u64, usize), SearchError> {
            let mut search = ManifestSearch::new(Platform::parse(wanted).unwrap());
            let mut step = search.read(&self.0[first])?;
            for count in 1.. {
                match step {
                    SearchStep::Found(config) => return Ok((config.size, count)),
                    SearchStep::Fetch(descriptor) => step = search.read(&self.0[&descriptor.digest])?,
                }
            }
            unreachable!("the search ends")
        }
    }

    fn entry(digest: &Digest, platform: &str) -> Value {
        let mut parts = platform.split('/');
        let mut next = || parts.next().unwrap_or_default();
        json!({"digest": digest, "size": 1, "platform": {"os": next(), "architecture": next(), "variant": next()}})
    }

    #[test]
    fn image_for_the_requested_platform_is_found_in_an_index() {
        let mut documents = Documents::default();
        let manifests = [1, 2, 3, 4, 5].map(|number| documents.manifest(number));
        let platforms = ["linux/amd64", "linux/arm/v5", "linux/arm/v7", "linux/arm/v6", "unknown/unknown"];
        let entries: Vec<Value> = manifests.iter().zip(platforms).map(|(digest, text)| entry(digest, text)).collect();
        let index = documents.add(&json!({"manifests": entries}));
        assert_eq!(documents.search(&index, "linux/arm/v7").unwrap(), (3, 2));
        assert_eq!(documents.search(&index, "linux/arm/v6").unwrap(), (4, 2));
        assert_eq!(documents.search(&index, "linux/amd64").unwrap(), (1, 2));
        let error = documents.search(&index, "linux/s390x").unwrap_err().to_string();
        assert!(error.contains("only for linux/amd64, linux/arm/v5, linux/arm/v6, linux/arm/v7;"), "{error}");
    }

    #[test]
    fn image_without_an_index_is_found() {
        let mut documents = Documents::default();
        let manifest = documents.manifest(7);
        assert_eq!(documents.search(&manifest, "linux/amd64").unwrap(), (7, 1));
    }

    #[test]
    fn nested_index_is_searched_last() {
        let mut documents = Documents::default();
        let (deep, near) = (documents.manifest(1), documents.manifest(2));
        let inner = documents.add(&json!({"manifests": [entry(&deep, "linux/arm64")]}));
        let nested = json!({"digest": inner, "size": 1});
        let index = documents.add(&json!({"manifests": [nested, entry(&near, "linux/amd64")]}));
        assert_eq!(documents.search(&index, "linux/amd64").unwrap(), (2, 2));
        assert_eq!(documents.search(&index, "linux/arm64").unwrap(), (1, 3));
    }

    /// A malicious index can refer many times to itself or to other indexes (CVE-2026-53493).
    #[test]
    fn manifest_search_reads_a_limited_number_of_documents() {
        let mut documents = Documents::default();
        let empty: Vec<Digest> = (0..100).map(|number| documents.add(&json!({"manifests": [], "x": number}))).collect();
        let entries: Vec<Value> = empty.iter().map(|digest| json!({"digest": digest, "size": 1})).collect();
        let index = documents.add(&json!({"manifests": entries}));
        assert_matches!(documents.search(&index, "linux/amd64"), Err(SearchError::TooManyDocuments));
        let same = json!({"digest": empty[0], "size": 1});
        let index = documents.add(&json!({"manifests": vec![same; 1_000]}));
        assert_matches!(documents.search(&index, "linux/amd64"), Err(SearchError::NotAnImage));
    }

    #[test]
    fn manifest_search_refuses_documents_that_are_not_images() {
        let mut documents = Documents::default();
        let other = documents
            .add(&json!({"config": {"digest": Digest::of(b""), "mediaType": "application/vnd.x"}, "layers": []}));
        assert_matches!(documents.search(&other, "linux/amd64"), Err(SearchError::NotAnImage));
        let old = documents.add(&json!({"schemaVersion": 1, "fsLayers": []}));
        assert_matches!(documents.search(&old, "linux/amd64"), Err(SearchError::OldFormat));
        let both = documents.add(&json!({"manifests": [], "layers": []}));
        assert_matches!(documents.search(&both, "linux/amd64"), Err(SearchError::Ambiguous));
        let attested = json!({"digest": old, "size": 1, "annotations": {ATTESTATION.0: ATTESTATION.1}});
        let index = documents.add(&json!({"manifests": [attested]}));
        assert_matches!(documents.search(&index, "linux/amd64"), Err(SearchError::NotAnImage));
    }

    proptest! {
        /// The search must always terminate. In this test, each document can refer to earlier
        /// documents many times, and some references have unusual values.
        #[test]
        fn manifest_search_never_loops_forever(
            indexes in prop::collection::vec(prop::collection::vec((0..50_usize, 0..5_u8), 0..20), 1..30)
        ) {
            let mut documents = Documents::default();
            let mut digests = vec![documents.add(&json!({"config": null, "layers": []})), documents.add(&json!({"manifests": []}))];
            for entries in indexes {
                let descriptor = |(number, kind): (usize, u8)| {
                    let digest = &digests[number % digests.len()];
                    match kind {
                        0 => entry(digest, "linux/amd64"),
                        1 => entry(digest, "linux/arm64"),
                        2 => json!({"digest": digest, "platform": {"os": "", "architecture": "\u{1b}"}}),
                        _ => json!({"digest": digest, "size": u64::MAX}),
                    }
                };
                let manifests: Vec<Value> = entries.into_iter().map(descriptor).collect();
                digests.push(documents.add(&json!({"manifests": manifests})));
            }
            prop_assert!(documents.search(&digests[digests.len() - 1], "linux/amd64").is_err(), "there is no image");
        }
    }
}

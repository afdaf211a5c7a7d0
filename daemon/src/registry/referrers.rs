//! Lists the signatures, attestations and other artifacts that describe a manifest.

use std::collections::BTreeSet;

use http::header::{CONTENT_TYPE, LINK};
use http::request::Parts;
use http::{HeaderName, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use skep_image::Digest;
use skep_image::oci::{Document, INDEX_TYPES};
use skep_proto::pb;

use super::ClusterRegistry;
use super::pull::media_type;
use super::route::{RegistryReply, full, parameter, respond};

/// A page ends when its manifests have this size. A link leads to the next page.
const PAGE_BYTES: u64 = 2 << 20;

/// Returns the digest of the manifest that a document describes.
pub(super) fn subject_of(document: &Document) -> Option<Digest> {
    Digest::parse(document.json::<Value>().ok()?["subject"]["digest"].as_str()?).ok()
}

impl ClusterRegistry {
    /// Answers with an index of the manifests that have this subject.
    pub(super) async fn referrers(&self, repository: &str, subject: &Digest, head: &Parts) -> RegistryReply {
        let wanted =
            pb::ImageSelector { repository: repository.into(), subject: subject.to_string(), ..Default::default() };
        let mut digests: BTreeSet<_> = self.selected(wanted).await?.iter().map(|it| it.digest().to_owned()).collect();
        // Without this API, clients keep the list in an index with this tag.
        let tag = format!("{:.71}", subject.to_string().replace(':', "-"));
        digests.extend(
            self.images(repository, &tag, "").await?.into_iter().flat_map(|it| it.parts).flat_map(|it| it.manifests),
        );
        let kind = parameter(head, "artifactType");
        let mut headers = vec![(CONTENT_TYPE, INDEX_TYPES[0].to_owned())];
        if kind.is_some() {
            headers.push((HeaderName::from_static("oci-filters-applied"), "artifactType".to_owned()));
        }
        let mut manifests = Vec::new();
        let mut bytes = 0;
        for digest in digests.split_off(&parameter(head, "first").unwrap_or_default()) {
            if bytes >= PAGE_BYTES {
                let kind = utf8_percent_encode(kind.as_deref().unwrap_or_default(), NON_ALPHANUMERIC);
                headers.push((LINK, format!("<{}?first={digest}&artifactType={kind}>; rel=\"next\"", head.uri.path())));
                break;
            }
            let digest = Digest::parse(&digest)?;
            bytes += self.fetch(repository, &digest).await?;
            let document = self.document(&digest).await?;
            let entry = descriptor(&document);
            let has_kind = kind.as_ref().is_none_or(|kind| entry["artifactType"] == *kind);
            if has_kind && subject_of(&document).as_ref() == Some(subject) {
                manifests.push(entry);
            }
        }
        let index = json!({"schemaVersion": 2, "mediaType": INDEX_TYPES[0], "manifests": manifests});
        Ok(respond(StatusCode::OK, headers, full(index.to_string())))
    }
}

fn descriptor(document: &Document) -> Value {
    let content: Value = document.json().unwrap_or_default();
    let mut entry =
        json!({"mediaType": media_type(document), "digest": document.digest(), "size": document.bytes().len()});
    let kinds = [&content["artifactType"], &content["config"]["mediaType"]];
    if let Some(kind) = kinds.into_iter().filter_map(Value::as_str).find(|kind| !kind.is_empty()) {
        entry["artifactType"] = kind.into();
    }
    if content["annotations"].is_object() {
        entry["annotations"] = content["annotations"].clone();
    }
    entry
}

//! Serves manifests, blobs and lists.

use std::collections::BTreeSet;
use std::io::{self, SeekFrom};
use std::ops::Range;

use bytes::BytesMut;
use futures_util::stream;
use http::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, LINK, RANGE};
use http::request::Parts;
use http::{HeaderName, Method, StatusCode};
use http_body_util::StreamBody;
use hyper::body::Frame;
use serde_json::json;
use skep_image::Digest;
use skep_image::blobs::BlobSource;
use skep_image::oci::{Document, INDEX_TYPES, MANIFEST_TYPES, OciIndex};
use skep_proto::pb;
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::sync::Semaphore;
use tonic::Code;
use tonic::body::Body;

use super::ClusterRegistry;
use super::error::DistributionError;
use super::route::{CONTENT_DIGEST, ManifestName, RegistryReply, full, json_reply, on_disk, parameter, respond};

/// A blob is read in pieces of this size.
const PIECE_BYTES: usize = 256 << 10;

/// Limits the blobs that are verified during downloads. At the limit, only the client verifies.
static SCRUBS: Semaphore = Semaphore::const_new(4);

impl ClusterRegistry {
    /// Returns the size of a blob of a repository. First copies the blob to this node if necessary.
    pub(super) async fn fetch(&self, repository: &str, digest: &Digest) -> Result<u64, DistributionError> {
        let is_listed = !self.images(repository, "", &digest.to_string()).await?.is_empty();
        let claim = || {
            let (blobs, name, digest) = (self.blobs.clone(), repository.to_owned(), digest.clone());
            on_disk(move || Ok((is_listed || blobs.is_granted(&name, &digest)).then(|| blobs.claim(&digest)).flatten()))
        };
        let mut size = claim().await?;
        if size.is_none() && is_listed {
            let blob = Some(ManifestName::Digest(digest.clone()).selector(repository));
            self.client().get_blob_copy(pb::BlobCopyRequest { blob, node: self.node.clone() }).await?;
            size = claim().await?;
        }
        size.ok_or_else(|| DistributionError::NoBlob(digest.clone()))
    }

    pub(super) async fn document(&self, digest: &Digest) -> Result<Document, DistributionError> {
        let (mut blobs, digest) = (self.blobs.clone(), digest.clone());
        on_disk(move || blobs.document(&digest).inspect_err(|_| blobs.scrub(&digest))).await
    }

    /// Like [`Self::fetch`]. For HEAD, a lost blob is a missing one, so that a push sends it again.
    async fn fetch_for(&self, repository: &str, digest: &Digest, head: &Parts) -> Result<u64, DistributionError> {
        match self.fetch(repository, digest).await {
            Err(DistributionError::Cluster(it))
                if it.code() == Code::FailedPrecondition && head.method == Method::HEAD =>
            {
                Err(DistributionError::NoBlob(digest.clone()))
            }
            other => other,
        }
    }

    pub(super) async fn manifest(&self, repository: &str, name: &ManifestName<'_>, head: &Parts) -> RegistryReply {
        let wanted = name.selector(repository);
        let mut images =
            self.images(repository, &wanted.tag, &wanted.digest).await?.into_iter().filter_map(|it| it.parts);
        let digest = match name {
            ManifestName::Tag(_) => images.next().map(|parts| parts.digest),
            ManifestName::Digest(_) => images.flat_map(|parts| parts.manifests).find(|it| *it == wanted.digest),
        };
        let digest = Digest::parse(&digest.ok_or(DistributionError::NoManifest)?)?;
        let size = self.fetch_for(repository, &digest, head).await?;
        let document = self.document(&digest).await?;
        let kind = media_type(&document);
        let body = if head.method == Method::HEAD { Body::empty() } else { full(document.bytes().to_vec()) };
        Ok(respond(StatusCode::OK, content_headers(kind, &digest, size), body))
    }

    pub(super) async fn blob(&self, repository: &str, digest: &Digest, head: &Parts) -> RegistryReply {
        let size = self.fetch_for(repository, digest, head).await?;
        let asked = head.headers.get(RANGE).and_then(|value| byte_range(value.to_str().ok()?, size));
        if asked.as_ref().is_some_and(Range::is_empty) {
            return Err(DistributionError::Range(size));
        }
        let status = if asked.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
        let Range { start, end } = asked.clone().unwrap_or(0..size);
        let mut headers = content_headers("application/octet-stream", digest, end - start);
        headers.push((ACCEPT_RANGES, "bytes".to_owned()));
        headers.extend(asked.map(|_| (CONTENT_RANGE, format!("bytes {start}-{}/{size}", end - 1))));
        if head.method == Method::HEAD {
            return Ok(respond(status, headers, Body::empty()));
        }
        let mut file = tokio::fs::File::open(self.blobs.path(digest)).await?;
        // Without this, each further attempt of the client would get the same damaged blob.
        if let Some(permit) = SCRUBS.try_acquire().ok().filter(|_| end - start == size) {
            let (blobs, digest) = (self.blobs.clone(), digest.clone());
            tokio::task::spawn_blocking(move || {
                blobs.scrub(&digest);
                drop(permit);
            });
        }
        file.seek(SeekFrom::Start(start)).await?;
        let pieces = stream::try_unfold(file.take(end - start), |mut file| async move {
            let mut piece = BytesMut::with_capacity(PIECE_BYTES);
            let count = file.read_buf(&mut piece).await?;
            io::Result::Ok((count > 0).then(|| (Frame::data(piece.freeze()), file)))
        });
        Ok(respond(status, headers, Body::new(StreamBody::new(pieces))))
    }

    pub(super) async fn tags(&self, repository: &str, head: &Parts) -> RegistryReply {
        let images = self.images(repository, "", "").await?;
        if images.is_empty() {
            return Err(DistributionError::NoRepository);
        }
        let (tags, link) = page(images.into_iter().flat_map(|image| image.tags.into_keys()).collect(), head);
        Ok(json_reply(&json!({"name": repository, "tags": tags}), link))
    }

    async fn repositories(&self) -> Result<BTreeSet<String>, DistributionError> {
        Ok(self.images("", "", "").await?.into_iter().map(|image| image.repository).collect())
    }

    pub(super) async fn catalogue(&self, head: &Parts) -> RegistryReply {
        let (names, link) = page(self.repositories().await?, head);
        Ok(json_reply(&json!({"repositories": names}), link))
    }

    /// Answers `docker search`, in the form of Docker Hub.
    pub(super) async fn search(&self, head: &Parts) -> RegistryReply {
        let (term, mut names) = (parameter(head, "q").unwrap_or_default(), self.repositories().await?);
        names.retain(|name| name.contains(&term));
        let results: Vec<_> = page(names, head).0.into_iter().map(|name| json!({"name": name})).collect();
        Ok(json_reply(&json!({"query": term, "num_results": results.len(), "results": results}), Vec::new()))
    }
}

/// Returns the media type of a manifest or an index, also if it names none.
pub(super) fn media_type(document: &Document) -> &'static str {
    let is_untyped_index = document.manifest_type() == MANIFEST_TYPES[0] && document.json::<OciIndex>().is_ok();
    if is_untyped_index { INDEX_TYPES[0] } else { document.manifest_type() }
}

fn content_headers(kind: &str, digest: &Digest, size: u64) -> Vec<(HeaderName, String)> {
    vec![(CONTENT_TYPE, kind.to_owned()), (CONTENT_DIGEST, digest.to_string()), (CONTENT_LENGTH, size.to_string())]
}

/// Reads a header such as `bytes=5-`. Returns `None` for other forms, which a server may ignore.
fn byte_range(header: &str, size: u64) -> Option<Range<u64>> {
    Some(match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", count) => size.saturating_sub(count.parse().ok()?)..size,
        (first, "") => first.parse().ok()?..size,
        (first, last) => first.parse().ok()?..last.parse::<u64>().ok()?.saturating_add(1).min(size),
    })
}

/// Applies the parameters `last` and `n`. Also returns the link to the next page, if there is one.
fn page(names: BTreeSet<String>, head: &Parts) -> (Vec<String>, Vec<(HeaderName, String)>) {
    let after = parameter(head, "last").unwrap_or_default();
    let count = parameter(head, "n").and_then(|text| text.parse().ok()).unwrap_or(usize::MAX);
    let mut rest = names.into_iter().filter(|name| *name > after);
    let names: Vec<String> = rest.by_ref().take(count).collect();
    let link =
        rest.next().and(names.last()).map(|last| format!("<{}?n={count}&last={last}>; rel=\"next\"", head.uri.path()));
    (names, link.map(|link| (LINK, link)).into_iter().collect())
}

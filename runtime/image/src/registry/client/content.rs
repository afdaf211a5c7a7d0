//! Reads manifests and downloads layers.

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_LENGTH, CONTENT_RANGE, RANGE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_body_util::BodyExt;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::session::{RegistryRequest, RegistrySession, chance};
use crate::Digest;
use crate::oci::{Descriptor, Document, INDEX_TYPES, MANIFEST_TYPES};
use crate::registry::error::{RegistryError, innermost};
use crate::registry::retry::Backoff;

/// Maximum size of a manifest or a configuration in bytes. Registries accept no larger manifests.
const DOCUMENT_BYTES_MAX: usize = 4 << 20;

/// The retry counter is reset if a download attempt receives at least this many bytes. Without this
/// minimum, the client would retry forever if a server sent one byte per connection.
pub(super) const PROGRESS_BYTES_MIN: u64 = 1 << 20;

/// The response header in which a registry reports the digest of a manifest.
const CONTENT_DIGEST: &str = "docker-content-digest";

impl RegistrySession {
    /// Asks for the digest of a manifest or an index with a HEAD request, which Docker Hub does not
    /// count as a pull. If `digest` is given, the function ignores `tag`. Returns `None` if the
    /// caller must use [`Self::manifest`] instead: some registries support only GET, and only the
    /// answer to GET explains an error.
    ///
    /// # Errors
    /// If the registry cannot be reached or refuses the credentials.
    pub(in crate::registry) async fn manifest_digest(
        &self,
        tag: &str,
        digest: Option<&Digest>,
    ) -> Result<Option<Digest>, RegistryError> {
        let version = digest.map_or_else(|| tag.to_owned(), ToString::to_string);
        let call = RegistryRequest { headers: accept_manifests(), ..RegistryRequest::new(Method::HEAD) };
        match self.call(&format!("/v2/{}/manifests/{version}", self.repository), &call).await {
            Ok(answer) => Ok(digest.cloned().or_else(|| content_digest(answer.response.headers()))),
            Err(error @ (RegistryError::Unreachable { .. } | RegistryError::BadCredentials { .. })) => Err(error),
            Err(_) => Ok(None),
        }
    }

    /// Fetches a manifest or an index by tag or by digest. If `digest` is given, the function
    /// ignores `tag` and verifies the digest of the document.
    ///
    /// # Errors
    /// If the registry has no such document, denies access, or sends a document with another
    /// digest.
    pub(in crate::registry) async fn manifest(
        &self,
        tag: &str,
        digest: Option<&Digest>,
    ) -> Result<Document, RegistryError> {
        let version = digest.map_or_else(|| tag.to_owned(), ToString::to_string);
        let path = format!("/v2/{}/manifests/{version}", self.repository);
        let document = self.document(&path, &accept_manifests(), digest).await;
        document.map_err(|error| match error {
            RegistryError::NotFound { server, what, detail } => {
                let separator = if digest.is_some() { '@' } else { ':' };
                RegistryError::NotFound { server, what: format!("{what}{separator}{version}"), detail }
            }
            other => other,
        })
    }

    /// Returns the configuration of an image.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::manifest`].
    pub(in crate::registry) async fn config(&self, config: &Descriptor) -> Result<Document, RegistryError> {
        let path = format!("/v2/{}/blobs/{}", self.repository, config.digest);
        self.document(&path, &HeaderMap::new(), Some(&config.digest)).await
    }

    async fn document(
        &self,
        path: &str,
        headers: &HeaderMap,
        digest: Option<&Digest>,
    ) -> Result<Document, RegistryError> {
        let bytes =
            self.retried(|| async { self.read(self.get(path, headers).await?, DOCUMENT_BYTES_MAX).await }).await?;
        Ok(Document::verified(digest, bytes.into())?)
    }

    /// Downloads a layer and sends its bytes to the channel `pieces`. An interrupted download
    /// resumes where it stopped. The callback `arrived` gets the number of bytes received so far.
    ///
    /// Returns early, without an error, if the receiver has closed `pieces`.
    ///
    /// # Errors
    /// If the registry does not have the layer, or if too many attempts fail.
    pub(in crate::registry) async fn download(
        &self,
        layer: &Digest,
        size_bytes: u64,
        pieces: &mpsc::Sender<Bytes>,
        arrived: impl Fn(u64),
    ) -> Result<(), RegistryError> {
        let mut transfer = Transfer { size_bytes, offset: 0, has_paused: false, pieces, arrived };
        let mut backoff = Backoff::default();
        while transfer.offset < size_bytes && !pieces.is_closed() {
            let before = transfer.offset;
            let Err(error) = self.continue_download(layer, &mut transfer).await else { continue };
            // Treat "unreachable" as temporary if part of the layer has already arrived, because
            // the registry was reachable a moment ago.
            let is_away = before > 0 && matches!(error, RegistryError::Unreachable { .. });
            if !error.is_temporary() && !is_away {
                return Err(error);
            }
            if transfer.offset - before >= PROGRESS_BYTES_MIN {
                backoff.reset();
            }
            let Some(delay) = backoff.next(error.retry_after(), chance()) else { return Err(error) };
            tracing::debug!(%layer, %error, offset = transfer.offset, "a download was interrupted; continuing");
            tokio::time::sleep(delay).await;
        }
        Ok(())
    }

    /// Downloads the rest of a layer over one connection.
    async fn continue_download<F: Fn(u64)>(
        &self,
        layer: &Digest,
        transfer: &mut Transfer<'_, F>,
    ) -> Result<(), RegistryError> {
        let mut headers = HeaderMap::new();
        if transfer.offset > 0 {
            let range = HeaderValue::try_from(format!("bytes={}-", transfer.offset)).expect("a number is valid text");
            headers.insert(RANGE, range);
        }
        let response = self.get(&format!("/v2/{}/blobs/{layer}", self.repository), &headers).await?;
        let header = |name| response.headers().get(name).and_then(|value| value.to_str().ok());
        // Number of bytes to skip because they were already received. A server may ignore the
        // `Range` header and send the whole layer again.
        let mut repeated = transfer.offset;
        if response.status() == StatusCode::PARTIAL_CONTENT {
            let start = format!("bytes {}-", transfer.offset);
            if !header(CONTENT_RANGE).is_some_and(|range| range.starts_with(&start)) {
                return Err(self.malformed("it sends another part of the layer than requested"));
            }
            repeated = 0;
        } else if header(CONTENT_LENGTH).is_some_and(|length| length.parse() != Ok(transfer.size_bytes)) {
            return Err(self.malformed("a layer has another size than its manifest says"));
        }
        let interrupted = |reason| RegistryError::Interrupted { server: self.endpoint.server.clone(), reason };
        let (mut body, start) = (response.into_body(), transfer.offset);
        while transfer.offset < transfer.size_bytes {
            // The first pause in the middle of a layer suggests a dead connection. A pause before
            // the first byte, or a second pause, suggests a slow server.
            let is_slow = transfer.offset == start || transfer.has_paused;
            let patience = if is_slow { self.http.answer_timeout } else { self.http.read_timeout };
            let frame = timeout(patience, body.frame()).await;
            transfer.has_paused |= frame.is_err();
            if frame.is_err() && is_slow {
                let (server, reason) = (self.endpoint.server.clone(), "no more data arrives".to_owned());
                return Err(RegistryError::Unreachable { server, reason });
            }
            let frame = frame.map_err(|_| interrupted("no more data arrives".to_owned()))?;
            let frame = frame.ok_or_else(|| interrupted("it ended too early".to_owned()))?;
            let Ok(mut piece) = frame.map_err(|error| interrupted(innermost(&error)))?.into_data() else { continue };
            let skipped = repeated.min(piece.len() as u64);
            repeated -= skipped;
            let piece = piece.split_off(usize::try_from(skipped).expect("it is at most the length of the piece"));
            if !transfer.accept(piece).await {
                return Ok(());
            }
        }
        Ok(())
    }
}

fn accept_manifests() -> HeaderMap {
    INDEX_TYPES.into_iter().chain(MANIFEST_TYPES).map(|kind| (ACCEPT, HeaderValue::from_static(kind))).collect()
}

/// Returns the digest that a registry reports for a manifest.
pub(super) fn content_digest(headers: &HeaderMap) -> Option<Digest> {
    Digest::parse(headers.get(CONTENT_DIGEST)?.to_str().ok()?).ok()
}

/// The state of a download.
struct Transfer<'a, F> {
    size_bytes: u64,
    offset: u64,
    /// Whether a connection of this download has timed out.
    has_paused: bool,
    pieces: &'a mpsc::Sender<Bytes>,
    arrived: F,
}

impl<F: Fn(u64)> Transfer<'_, F> {
    /// Sends a chunk to the thread that unpacks the layer. Waits while the channel is full. Returns
    /// false if the channel is closed. This function does not check the layer size, because the
    /// receiving thread rejects oversized layers.
    async fn accept(&mut self, piece: Bytes) -> bool {
        self.offset += piece.len() as u64;
        (self.arrived)(self.offset.min(self.size_bytes));
        piece.is_empty() || self.pieces.send(piece).await.is_ok()
    }
}

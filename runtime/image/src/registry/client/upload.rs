//! Uploads layers, configurations and manifests.

use std::path::PathBuf;

use bytes::Bytes;
use http::header::{CONTENT_RANGE, CONTENT_TYPE, RANGE};
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use tokio::sync::watch;

use super::body::Payload;
use super::content::{PROGRESS_BYTES_MIN, content_digest};
use super::session::{RegistryAnswer, RegistryRequest, RegistrySession, chance, location};
use crate::Digest;
use crate::oci::Document;
use crate::registry::error::RegistryError;
use crate::registry::retry::Backoff;

/// Maximum size in bytes of a file that is sent in a single request. If the connection breaks, such
/// a file is sent again from its beginning.
const SINGLE_REQUEST_BYTES_MAX: u64 = 1 << 20;

const NO_URL: &str = "it names no valid URL for an upload";

/// Content that is uploaded to a registry.
pub(in crate::registry) struct UploadSource<'a> {
    pub(in crate::registry) digest: &'a Digest,
    pub(in crate::registry) size_bytes: u64,
    pub(in crate::registry) content: UploadContent,
    /// Called with the number of sent bytes.
    pub(in crate::registry) report: &'a (dyn Fn(u64) + Sync),
}

/// The source of the uploaded content.
#[derive(Clone, Debug)]
pub(in crate::registry) enum UploadContent {
    Memory(Bytes),
    File(PathBuf),
}

/// How the content got into the repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::registry) enum UploadOutcome {
    /// The repository already had the content.
    Existed,
    /// The registry has copied the content from another repository.
    Mounted,
    /// This machine has sent the content.
    Sent,
}

/// A running upload.
pub(super) struct BlobUpload {
    /// URL for the next request. Each answer of the registry contains a new URL.
    pub(super) url: Uri,
    offset: u64,
}

impl RegistrySession {
    /// Uploads a blob, unless the repository already has it. If the argument `other` names another
    /// repository with this blob, first asks the registry to copy (mount) it from there. An
    /// interrupted upload resumes after the last byte that the registry has stored.
    ///
    /// # Errors
    /// If the registry refuses the content, or if too many attempts fail.
    pub(in crate::registry) async fn upload(
        &self,
        source: &UploadSource<'_>,
        other: Option<&str>,
    ) -> Result<UploadOutcome, RegistryError> {
        if self.has_blob(source.digest).await? {
            return Ok(UploadOutcome::Existed);
        }
        let mut upload = None;
        if let Some(other) = other {
            let path = format!("/v2/{}/blobs/uploads/?mount={}&from={other}", self.repository, source.digest);
            match self.call(&path, &RegistryRequest::new(Method::POST)).await {
                Ok(answer) if answer.response.status() == StatusCode::CREATED => return Ok(UploadOutcome::Mounted),
                // The registry cannot copy the content, and has begun an upload instead.
                Ok(answer) => upload = self.next_upload(&answer, 0).ok(),
                Err(error) => tracing::debug!(blob = %source.digest, %error, "a mount has failed; uploading"),
            }
        }
        self.send_content(source, upload).await?;
        Ok(UploadOutcome::Sent)
    }

    pub(super) async fn has_blob(&self, digest: &Digest) -> Result<bool, RegistryError> {
        let path = format!("/v2/{}/blobs/{digest}", self.repository);
        let call = RegistryRequest::new(Method::HEAD);
        match self.retried(|| self.call(&path, &call)).await {
            Ok(_) => Ok(true),
            Err(RegistryError::NotFound { .. }) => Ok(false),
            // Some registries allow a user to write but not to read, so try the upload anyway. If
            // the user has no write access either, the upload fails later.
            Err(RegistryError::Denied { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn begin(&self, query: &str) -> Result<RegistryAnswer, RegistryError> {
        let path = format!("/v2/{}/blobs/uploads/{query}", self.repository);
        let call = RegistryRequest::new(Method::POST);
        self.retried(|| self.call(&path, &call)).await
    }

    pub(super) fn next_upload(&self, answer: &RegistryAnswer, offset: u64) -> Result<BlobUpload, RegistryError> {
        let url = location(&answer.url, &answer.response);
        let url = url.ok_or_else(|| self.malformed(NO_URL))?;
        Ok(BlobUpload { url, offset })
    }

    pub(super) async fn send_content(
        &self,
        source: &UploadSource<'_>,
        begun: Option<BlobUpload>,
    ) -> Result<(), RegistryError> {
        let (mut next, mut backoff, mut part_bytes) = (begun, Backoff::default(), u64::MAX);
        // The highest offset reached so far. Only bytes beyond this offset count as progress.
        // Otherwise, an upload that always breaks at the same offset would be retried forever.
        let mut furthest = 0;
        // The size of parts is a guess until the registry has refused a request as too large, or a part.
        let mut is_guess = true;
        loop {
            let mut upload = match next {
                Some(upload) => upload,
                None => self.next_upload(&self.begin("").await?, 0)?,
            };
            let before = upload.offset;
            let Err(error) = self.send_rest(source, &mut upload, part_bytes).await else { return Ok(()) };
            let was_accepted = upload.offset > 0;
            next = match &error {
                // A proxy in front of the registry refuses large requests. So begin again with
                // smaller parts.
                RegistryError::Status { status: 413, .. } if part_bytes > self.http.part_bytes => {
                    part_bytes = self.http.part_bytes;
                    is_guess = false;
                    None
                }
                // Some registries take no parts, or only small ones. So begin again with one request.
                error if is_refusal(error) && is_guess && part_bytes < source.size_bytes => {
                    part_bytes = u64::MAX;
                    is_guess = false;
                    None
                }
                // The registry has lost the upload or a part of it, or continues no upload. So begin again.
                RegistryError::NotFound { .. } if was_accepted => None,
                error if is_refusal(error) && before > 0 => None,
                // The registry has accepted some bytes, so it was reachable a moment ago. Try to
                // continue.
                RegistryError::Unreachable { .. } if was_accepted => self.stored_part(source, &upload).await,
                error if error.is_temporary() => self.stored_part(source, &upload).await,
                _ => return Err(error),
            };
            let offset = next.as_ref().map_or(0, |upload| upload.offset);
            if offset >= furthest + PROGRESS_BYTES_MIN {
                furthest = offset;
                backoff.reset();
            } else if is_guess && matches!(error, RegistryError::Interrupted { .. }) {
                // The cause may be a proxy that rejects large requests: it can reset the connection
                // before its 413 response arrives. So retry with smaller parts. A registry can refuse a
                // part in the same way, so the two forms take turns until a part has arrived.
                let tries_parts = part_bytes == u64::MAX || was_accepted;
                part_bytes = if tries_parts { self.http.part_bytes } else { u64::MAX };
            }
            let Some(delay) = backoff.next(error.retry_after(), chance()) else { return Err(error) };
            tracing::debug!(blob = %source.digest, %error, offset, "an upload was interrupted; continuing");
            tokio::time::sleep(delay).await;
            // The upload may have succeeded even though the final response was lost.
            if next.is_none() && self.has_blob(source.digest).await? {
                return Ok(());
            }
        }
    }

    /// Sends the rest of the content and completes the upload.
    async fn send_rest(
        &self,
        source: &UploadSource<'_>,
        upload: &mut BlobUpload,
        part_bytes: u64,
    ) -> Result<(), RegistryError> {
        let size = source.size_bytes;
        let is_single = upload.offset == 0 && size <= SINGLE_REQUEST_BYTES_MAX;
        while upload.offset < size && !is_single {
            let end = size.min(upload.offset.saturating_add(part_bytes));
            let mut call = RegistryRequest { headers: octets(), ..RegistryRequest::new(Method::PATCH) };
            if upload.offset > 0 || end < size {
                let range = format!("{}-{}", upload.offset, end - 1);
                call.headers.insert(CONTENT_RANGE, HeaderValue::try_from(range).expect("numbers are valid text"));
            }
            let answer = self.send_part(source, upload, end, call).await?;
            *upload = self.next_upload(&answer, end)?;
        }
        let separator = if upload.url.query().is_some() { '&' } else { '?' };
        let url = format!("{}{separator}digest={}", upload.url, source.digest).parse();
        let last = BlobUpload { url: url.map_err(|_| self.malformed(NO_URL))?, offset: upload.offset };
        let call = RegistryRequest { headers: octets(), ..RegistryRequest::new(Method::PUT) };
        self.send_part(source, &last, size, call).await?;
        Ok(())
    }

    /// Sends the bytes from the current upload offset up to `end`.
    async fn send_part(
        &self,
        source: &UploadSource<'_>,
        upload: &BlobUpload,
        end: u64,
        mut call: RegistryRequest,
    ) -> Result<RegistryAnswer, RegistryError> {
        let (sent, progress) = watch::channel(upload.offset);
        call.payload = match &source.content {
            _ if end == upload.offset => Payload::Empty,
            UploadContent::Memory(bytes) => Payload::Bytes(part_of(bytes, upload.offset, end)),
            UploadContent::File(path) => Payload::File { path: path.as_path().into(), start: upload.offset, end, sent },
        };
        self.call_with_progress(&upload.url, &call, progress, source.report).await
    }

    /// Sends a request, and passes the number of sent bytes from `progress` to `report`.
    pub(super) async fn call_with_progress(
        &self,
        url: &Uri,
        call: &RegistryRequest,
        mut progress: watch::Receiver<u64>,
        report: &(dyn Fn(u64) + Sync),
    ) -> Result<RegistryAnswer, RegistryError> {
        let follow = async {
            while progress.changed().await.is_ok() {
                report(*progress.borrow_and_update());
            }
            std::future::pending::<RegistryAnswer>().await
        };
        tokio::select! {
            answer = self.call_url(url, call) => answer,
            never = follow => Ok(never),
        }
    }

    /// Asks the registry how much of an interrupted upload it has stored. Returns `None` if the
    /// upload must begin again.
    pub(super) async fn stored_part(&self, source: &UploadSource<'_>, upload: &BlobUpload) -> Option<BlobUpload> {
        let answer = self.call_url(&upload.url, &RegistryRequest::new(Method::GET)).await.ok()?;
        let stored = stored_end(answer.response.headers()).filter(|stored| *stored <= source.size_bytes)?;
        self.next_upload(&answer, stored).ok()
    }

    /// Stores a manifest under a tag.
    ///
    /// # Errors
    /// If the registry refuses the manifest.
    pub(in crate::registry) async fn put_manifest(&self, tag: &str, manifest: &Document) -> Result<(), RegistryError> {
        let path = format!("/v2/{}/manifests/{tag}", self.repository);
        let mut call = RegistryRequest::new(Method::PUT);
        call.headers.insert(CONTENT_TYPE, HeaderValue::from_static(manifest.manifest_type()));
        call.payload = Payload::Bytes(Bytes::copy_from_slice(manifest.bytes()));
        let answer = self.retried(|| self.call(&path, &call)).await?;
        match content_digest(answer.response.headers()) {
            Some(stored) if stored != *manifest.digest() => {
                Err(self.malformed("it has stored another manifest than the one that was sent"))
            }
            _ => Ok(()),
        }
    }
}

/// Returns whether the registry has answered, and would refuse the same request again.
fn is_refusal(error: &RegistryError) -> bool {
    let is_answer =
        matches!(error, RegistryError::Status { .. } | RegistryError::NotFound { .. } | RegistryError::Denied { .. });
    is_answer && !error.is_temporary()
}

pub(super) fn octets() -> HeaderMap {
    HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"))])
}

fn part_of(bytes: &Bytes, start: u64, end: u64) -> Bytes {
    let at = |position: u64| usize::try_from(position).map_or(bytes.len(), |position| position.min(bytes.len()));
    bytes.slice(at(start)..at(end))
}

/// Returns how many bytes the registry has stored, according to the `Range` header. For example,
/// `0-99` means 100 bytes. Returns `None` for `0-0`, because this value can mean either one byte or
/// no bytes. After `None`, the caller must restart the upload.
fn stored_end(headers: &HeaderMap) -> Option<u64> {
    let (_, last) = headers.get(RANGE)?.to_str().ok()?.trim_start_matches("bytes=").split_once('-')?;
    last.parse::<u64>().ok().filter(|last| *last > 0)?.checked_add(1)
}

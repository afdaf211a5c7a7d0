//! Uploads a layer while it is being compressed.
//!
//! The request has no length, as in a push of Docker. After any failure, the ordinary upload
//! continues with the finished file.

use std::pin::pin;

use futures_util::future::{Either, select};
use http::Method;
use tokio::sync::watch;

use super::body::Payload;
use super::session::{RegistryRequest, RegistrySession};
use super::upload::{UploadContent, UploadOutcome, UploadSource, octets};
use crate::PackedLayer;
use crate::registry::error::RegistryError;
use crate::store::GrowingFile;

impl RegistrySession {
    /// Uploads the `file` that `packing` writes. Stops if the finished layer is in the repository.
    ///
    /// # Errors
    /// If `packing` fails, if the registry refuses the content, or if too many attempts fail.
    pub(in crate::registry) async fn upload_early(
        &self,
        packing: impl Future<Output = Result<PackedLayer, RegistryError>>,
        file: watch::Receiver<GrowingFile>,
        report: &(dyn Fn(u64) + Sync),
    ) -> Result<(PackedLayer, UploadOutcome), RegistryError> {
        let upload = self.next_upload(&self.begin("").await?, 0)?;
        let (sent, progress) = watch::channel(0);
        let call =
            RegistryRequest { method: Method::PATCH, headers: octets(), payload: Payload::Growing { file, sent } };
        let sending = pin!(self.call_with_progress(&upload.url, &call, progress, report));
        let checking = pin!(async {
            let packed = packing.await?;
            self.has_blob(&packed.digest).await.map(|exists| (packed, exists))
        });
        let ((packed, exists), sending) = match select(checking, sending).await {
            Either::Left((checked, sending)) => (checked?, Either::Left(sending)),
            Either::Right((answer, checking)) => (checking.await?, Either::Right(async { answer })),
        };
        if exists {
            return Ok((packed, UploadOutcome::Existed));
        }
        let content = UploadContent::File(packed.path.clone());
        let source = UploadSource { digest: &packed.digest, size_bytes: packed.size_bytes, content, report };
        let rest = match sending.await {
            Ok(answer) => Some(self.next_upload(&answer, packed.size_bytes)?),
            Err(error) => {
                tracing::debug!(blob = %packed.digest, %error, "an upload was interrupted; continuing");
                self.stored_part(&source, &upload).await
            }
        };
        self.send_content(&source, rest).await?;
        Ok((packed, UploadOutcome::Sent))
    }
}

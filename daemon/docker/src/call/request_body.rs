//! Reads the bodies of requests.

use std::io;

use bytes::Bytes;
use http::StatusCode;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Limited};
use hyper::body::Body;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::{StreamReader, SyncIoBridge};
use tokio_util::task::TaskTracker;

use crate::error::HttpError;

/// Maximum number of archive chunks that are queued for the reader. Each chunk has at most 400 KB.
/// hyper stops reading while the queue is full.
const CHUNKS_MAX: usize = 4;

/// Maximum number of bytes that the server reads and discards if a handler does not read the whole
/// request body. After this limit, the server closes the connection. Discarding is needed because
/// many clients send the whole body before they read the response.
const IGNORED_BYTES_MAX: usize = 1 << 30;

/// The body of a request. If this value is dropped early, the server reads and ignores the rest of
/// the body.
pub(crate) struct RequestBody {
    incoming: Option<BoxBody<Bytes, io::Error>>,
    tasks: TaskTracker,
}

impl RequestBody {
    pub(crate) fn new(incoming: BoxBody<Bytes, io::Error>, tasks: TaskTracker) -> Self {
        Self { incoming: Some(incoming), tasks }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.incoming.as_ref().is_none_or(Body::is_end_stream)
    }

    /// Reads the whole body.
    ///
    /// # Errors
    /// If the body has more than `bytes_max` bytes, or if the client disconnects.
    pub(super) async fn collect(&mut self, bytes_max: usize) -> Result<Bytes, HttpError> {
        let Some(incoming) = &mut self.incoming else { return Ok(Bytes::new()) };
        let collected = Limited::new(incoming, bytes_max).collect().await.map_err(|error| {
            let message = format!("failed to read the request body: {error}; it may have {bytes_max} bytes");
            HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, message)
        })?;
        Ok(collected.to_bytes())
    }

    /// Returns a reader for the body. The reader must be used on a blocking thread.
    pub(super) fn reader(&mut self) -> ArchiveReader {
        SyncIoBridge::new(StreamReader::new(ReceiverStream::new(self.pieces())))
    }

    /// Returns the pieces of the body as they arrive.
    pub(crate) fn pieces(&mut self) -> mpsc::Receiver<io::Result<Bytes>> {
        let (sender, pieces) = mpsc::channel(CHUNKS_MAX);
        let mut body = Self { incoming: self.incoming.take(), tasks: self.tasks.clone() };
        self.tasks.spawn(async move {
            while let Some(piece) = body.next_piece().await {
                // The reader was dropped, so the rest of the body is not needed.
                if sender.send(piece).await.is_err() {
                    return;
                }
            }
        });
        pieces
    }

    async fn next_piece(&mut self) -> Option<io::Result<Bytes>> {
        loop {
            match self.incoming.as_mut()?.frame().await? {
                Err(error) => return Some(Err(error)),
                Ok(frame) => match frame.into_data() {
                    Ok(data) => return Some(Ok(data)),
                    // Ignore HTTP trailers.
                    Err(_) => continue,
                },
            }
        }
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let Some(incoming) = self.incoming.take().filter(|incoming| !incoming.is_end_stream()) else { return };
        self.tasks.spawn(async move {
            let mut rest = Limited::new(incoming, IGNORED_BYTES_MAX);
            while let Some(Ok(_)) = rest.frame().await {}
        });
    }
}

/// Lets a blocking thread read the body of a request.
pub(crate) type ArchiveReader = SyncIoBridge<StreamReader<ReceiverStream<io::Result<Bytes>>, Bytes>>;

//! Streaming responses.

use std::fmt;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

use super::input::Call;
use super::reply::{JSON, Reply};
use crate::error::HttpError;
use crate::model::ErrorLine;

/// Maximum number of chunks that are queued for a slow client. While the queue is full, the
/// producer waits.
const CHUNKS_MAX: usize = 8;

/// Size of one archive chunk in bytes.
const ARCHIVE_PIECE_BYTES: usize = 64 << 10;

/// Content type of archives.
const TAR: &str = "application/x-tar";

/// The error for a stream that ends too early. It aborts the connection, so that the client cannot
/// mistake a truncated archive for a complete one.
#[derive(Debug)]
pub(crate) struct Interrupted;

impl fmt::Display for Interrupted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the data could not be read completely")
    }
}

impl std::error::Error for Interrupted {}

/// The client has disconnected, so the data could not be sent.
#[derive(Debug)]
pub(crate) struct ClientGone;

/// Sends the data of a stream.
#[derive(Clone, Debug)]
pub(crate) struct StreamSender {
    sender: mpsc::Sender<Result<Bytes, Interrupted>>,
    has_begun: Arc<AtomicBool>,
}

impl StreamSender {
    /// Sends data. Waits while the queue for the client is full.
    ///
    /// # Errors
    /// If the client has disconnected.
    pub(crate) async fn send(&self, data: impl Into<Bytes>) -> Result<(), ClientGone> {
        self.has_begun.store(true, Ordering::Relaxed);
        self.sender.send(Ok(data.into())).await.map_err(|_| ClientGone)
    }

    /// Sends a JSON object as one line.
    ///
    /// # Errors
    /// If the client has disconnected.
    pub(crate) async fn send_json(&self, value: &impl Serialize) -> Result<(), ClientGone> {
        let mut line = serde_json::to_vec(value).expect("the models have only text keys");
        line.push(b'\n');
        self.send(line).await
    }

    /// Returns a writer for the stream. The writer must be used on a blocking thread.
    pub(crate) fn writer(&self) -> Box<dyn Write + Send> {
        Box::new(BufWriter::with_capacity(ARCHIVE_PIECE_BYTES, StreamWriter(self.clone())))
    }
}

struct StreamWriter(StreamSender);

impl Write for StreamWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.0.has_begun.store(true, Ordering::Relaxed);
        let sent = self.0.sender.blocking_send(Ok(Bytes::copy_from_slice(data)));
        sent.map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the client has disconnected"))?;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn channel() -> (StreamSender, mpsc::Receiver<Result<Bytes, Interrupted>>) {
    let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
    (StreamSender { sender, has_begun: Arc::default() }, receiver)
}

impl Call {
    /// Responds immediately with status 200, and then streams the data from the callback `produce`.
    /// The callback's future is dropped when the client disconnects or the API closes.
    pub(crate) fn stream<F, Work>(&self, kind: &'static str, produce: F) -> Reply
    where
        F: FnOnce(StreamSender) -> Work,
        Work: Future<Output = ()> + Send + 'static,
    {
        let (sender, rest) = channel();
        let (work, stop) = (produce(sender.clone()), self.api.stop.clone());
        let revoked = self.client.revoked(&self.api.config.node);
        self.api.tasks.spawn(async move {
            tokio::select! {
                () = work => {}
                _ = revoked => drop(sender.sender.send(Err(Interrupted)).await),
                () = sender.sender.closed() => {}
                () = stop.cancelled() => {}
            }
        });
        Reply::stream(kind, ReceiverStream::new(rest))
    }

    /// Like [`Self::stream`], but sends one JSON object per line, and responds only when the first
    /// line is ready. If `produce` fails after the first line, the error is sent as the last line.
    ///
    /// # Errors
    /// If `produce` fails before its first line.
    pub(crate) async fn progress<F, Work>(&self, produce: F) -> Result<Reply, HttpError>
    where
        F: FnOnce(StreamSender) -> Work,
        Work: Future<Output = Result<(), HttpError>> + Send + 'static,
    {
        self.begin(JSON, produce).await
    }

    /// Like [`Self::progress`], but for a tar archive. If an error occurs after some data was sent,
    /// the connection is aborted.
    ///
    /// # Errors
    /// If `produce` fails before it has sent any data.
    pub(crate) async fn archive<F, Work>(&self, produce: F) -> Result<Reply, HttpError>
    where
        F: FnOnce(StreamSender) -> Work,
        Work: Future<Output = Result<(), HttpError>> + Send + 'static,
    {
        self.begin(TAR, produce).await
    }

    async fn begin<F, Work>(&self, kind: &'static str, produce: F) -> Result<Reply, HttpError>
    where
        F: FnOnce(StreamSender) -> Work,
        Work: Future<Output = Result<(), HttpError>> + Send + 'static,
    {
        let (sender, mut rest) = channel();
        let (work, stop) = (produce(sender.clone()), self.api.stop.clone());
        let producer = self.api.tasks.spawn(async move {
            let result = tokio::select! {
                result = work => result,
                () = sender.sender.closed() => return Ok(()),
                () = stop.cancelled() => Err(HttpError::unavailable("the daemon is stopping; try again later")),
            };
            match result {
                Err(error) if sender.has_begun.load(Ordering::Relaxed) => {
                    send_late_error(&sender, kind, &error).await;
                    Ok(())
                }
                result => result,
            }
        });
        let first = rest.recv().await;
        if first.is_none() {
            producer.await.unwrap_or_else(|error| {
                tracing::error!(%error, "the task that writes a response to a Docker client has panicked");
                Err(HttpError::internal("the daemon has a bug and could not answer; its log has the details"))
            })?;
        }
        Ok(Reply::stream(kind, tokio_stream::iter(first).chain(ReceiverStream::new(rest))))
    }
}

/// Reports an error to a client that has already received the status 200.
async fn send_late_error(sender: &StreamSender, kind: &str, error: &HttpError) {
    let message = &error.message;
    tracing::debug!(message, "a call of a Docker client failed after its first data");
    // This fails if the client has disconnected.
    let _ = if kind == JSON {
        sender.send_json(&ErrorLine::new(message)).await
    } else {
        sender.sender.send(Err(Interrupted)).await.map_err(|_| ClientGone)
    };
}

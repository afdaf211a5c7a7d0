//! Request bodies. A request can be retried, so each attempt gets a new body.

use std::io::{self, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt, stream};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::store::GrowingFile;

/// Number of bytes that are read from a file at once.
const PIECE_BYTES: usize = 128 << 10;

pub(super) type RegistryBody = UnsyncBoxBody<Bytes, io::Error>;

/// The content of a request.
#[derive(Clone, Debug)]
pub(super) enum Payload {
    Empty,
    Bytes(Bytes),
    /// A part of a file. The length of the file must not change.
    File {
        path: Arc<Path>,
        start: u64,
        end: u64,
        /// Receives the position in the file after each read.
        sent: watch::Sender<u64>,
    },
    /// A file that is being written. It is complete when the writer closes the channel.
    Growing {
        file: watch::Receiver<GrowingFile>,
        sent: watch::Sender<u64>,
    },
}

impl Payload {
    /// Returns the length in bytes, if it is known.
    pub(super) fn length(&self) -> Option<u64> {
        match self {
            Self::Empty => Some(0),
            Self::Bytes(bytes) => Some(bytes.len() as u64),
            Self::File { start, end, .. } => Some(end - start),
            Self::Growing { .. } => None,
        }
    }

    /// Returns the request body for one attempt. If the payload is a file, also returns the
    /// progress of the upload.
    pub(super) fn body(&self) -> (RegistryBody, Option<FileProgress>) {
        let full = |bytes| Full::new(bytes).map_err(|never| match never {}).boxed_unsync();
        match self {
            Self::Empty => (full(Bytes::new()), None),
            Self::Bytes(bytes) => (full(bytes.clone()), None),
            Self::File { path, start, end, sent } => {
                sent.send_replace(*start);
                let pieces = read_file(Arc::clone(path), *start, *end, sent.clone());
                let progress = FileProgress { sent: sent.subscribe(), end: *end };
                (StreamBody::new(pieces.map(|piece| piece.map(Frame::data))).boxed_unsync(), Some(progress))
            }
            Self::Growing { file, sent } => {
                sent.send_replace(0);
                let pieces = follow_file(file.clone(), sent.clone());
                // With an unknown end, the shorter timeout also applies to the answer.
                let progress = FileProgress { sent: sent.subscribe(), end: u64::MAX };
                (StreamBody::new(pieces.map(|piece| piece.map(Frame::data))).boxed_unsync(), Some(progress))
            }
        }
    }
}

/// Reads a part of a file.
fn read_file(
    path: Arc<Path>,
    start: u64,
    end: u64,
    sent: watch::Sender<u64>,
) -> impl Stream<Item = io::Result<Bytes>> + Send {
    stream::try_unfold((None, start), move |(file, position)| {
        let (path, sent) = (Arc::clone(&path), sent.clone());
        async move {
            if position == end {
                return Ok(None);
            }
            let mut file = match file {
                Some(file) => file,
                None => {
                    let mut file = File::open(path).await?;
                    file.seek(SeekFrom::Start(position)).await?;
                    file
                }
            };
            let mut piece = BytesMut::with_capacity(PIECE_BYTES);
            let count = (&mut file).take(end - position).read_buf(&mut piece).await? as u64;
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            sent.send_replace(position + count);
            Ok(Some((piece.freeze(), (Some(file), position + count))))
        }
    })
}

/// Reads a file up to the end that its writer has reached, until the writer has finished.
fn follow_file(
    growing: watch::Receiver<GrowingFile>,
    sent: watch::Sender<u64>,
) -> impl Stream<Item = io::Result<Bytes>> + Send {
    stream::try_unfold((growing, sent, 0), |(mut growing, sent, position)| async move {
        let grown = growing.wait_for(|it| it.size_bytes > position).await.map(|it| it.clone());
        let Ok(GrowingFile { file: Some(file), size_bytes }) = grown else { return Ok(None) };
        let mut piece = vec![0; usize::try_from(size_bytes - position).unwrap_or(usize::MAX).min(PIECE_BYTES)];
        let end = position + piece.len() as u64;
        let piece = tokio::task::spawn_blocking(move || file.read_exact_at(&mut piece, position).map(|()| piece));
        let piece = piece.await??;
        sent.send_replace(end);
        Ok(Some((piece.into(), (growing, sent, end))))
    })
}

/// The progress of a file that is being sent.
pub(super) struct FileProgress {
    sent: watch::Receiver<u64>,
    end: u64,
}

impl FileProgress {
    /// Waits for the response to an upload. Returns `None` on timeout. The timeout restarts
    /// whenever the upload makes progress. `answer_timeout` applies when the whole file is sent.
    pub(super) async fn wait<T>(
        mut self,
        answer: impl Future<Output = T>,
        read_timeout: Duration,
        answer_timeout: Duration,
    ) -> Option<T> {
        tokio::pin!(answer);
        loop {
            let is_complete = *self.sent.borrow_and_update() == self.end;
            let patience = if is_complete { answer_timeout } else { read_timeout };
            let next = async {
                tokio::select! {
                    biased;
                    answer = &mut answer => Some(answer),
                    // `changed` cannot fail, because the payload keeps the sender alive.
                    Ok(()) = self.sent.changed() => None,
                }
            };
            match timeout(patience, next).await {
                Ok(Some(answer)) => return Some(answer),
                Ok(None) => {}
                Err(_) => return None,
            }
        }
    }
}

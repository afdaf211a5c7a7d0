//! Sends an image archive to the daemon in chunks.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::Path;

use anyhow::Context;
use bytes::Bytes;
use skep_proto::pb;
use tokio::sync::mpsc::{self, Sender};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

use crate::error::usage;

/// Size of a chunk in bytes. It is large enough to make the overhead per message negligible, and
/// stays below the maximum message size.
const CHUNK_BYTES: usize = 256 * 1024;
/// Maximum number of chunks that are read but not yet sent. The reader waits if there are more.
const AHEAD_MAX: usize = 4;

/// An open archive.
pub(super) struct Archive {
    reader: Box<dyn Read + Send>,
    name: String,
}

/// The stream of messages to the daemon.
pub(super) type Upload = ReceiverStream<pb::ImageUpload>;

/// Opens the archive. The path `-` means standard input. Refuses to read standard input if it is a
/// terminal, because an archive cannot be typed in.
///
/// # Errors
/// If the archive cannot be opened, or if standard input is a terminal.
pub(super) fn open(path: &Path) -> anyhow::Result<Archive> {
    if path.as_os_str() != "-" {
        let name = path.display().to_string();
        let file = File::open(path).with_context(|| format!("open the archive {name}"))?;
        return Ok(Archive { reader: Box::new(file), name });
    }
    if io::stdin().is_terminal() {
        return Err(usage(
            "failed to read the archive: standard input is a terminal; give the name of a file, or redirect a file into the command",
        ));
    }
    Ok(Archive { reader: Box::new(io::stdin()), name: "on standard input".to_owned() })
}

/// Sends the header and the archive to the daemon. The callback `call` starts the gRPC request.
///
/// # Errors
/// If the archive cannot be read completely, or if the daemon rejects it.
pub(super) async fn send(
    header: pb::ImageUploadHeader,
    archive: Archive,
    call: impl AsyncFnOnce(Upload) -> Result<Response<pb::ImageUploadReply>, Status>,
) -> anyhow::Result<pb::ImageUploadReply> {
    let (sender, receiver) = mpsc::channel(AHEAD_MAX);
    let Archive { mut reader, name } = archive;
    let reading = spawn_blocking(move || send_chunks(header, &mut reader, sender));
    tokio::select! {
        reply = call(ReceiverStream::new(receiver)) => Ok(reply?.into_inner()),
        failure = read_failure(reading) => Err(failure.error).with_context(|| format!("read the archive {name}")),
    }
}

/// An error from reading the archive. The struct holds the sender to keep the upload channel open.
/// If the channel were closed, the daemon would treat the partial archive as complete.
struct ReadFailure {
    error: io::Error,
    _sender: Sender<pb::ImageUpload>,
}

/// Waits until reading the archive fails. If reading succeeds, this function never returns, so that
/// the caller keeps waiting for the daemon's reply.
async fn read_failure(reading: JoinHandle<Result<(), ReadFailure>>) -> ReadFailure {
    match reading.await {
        Ok(Err(failure)) => failure,
        Ok(Ok(())) | Err(_) => std::future::pending().await,
    }
}

/// Sends the header and all chunks. Stops early if the request to the daemon has ended.
fn send_chunks(
    header: pb::ImageUploadHeader,
    reader: &mut dyn Read,
    sender: Sender<pb::ImageUpload>,
) -> Result<(), ReadFailure> {
    let mut part = pb::image_upload::Part::Header(header);
    loop {
        if sender.blocking_send(pb::ImageUpload { part: Some(part) }).is_err() {
            return Ok(());
        }
        part = match read_chunk(reader) {
            Ok(data) if data.is_empty() => return Ok(()),
            Ok(data) => pb::image_upload::Part::Data(data),
            Err(error) => return Err(ReadFailure { error, _sender: sender }),
        };
    }
}

/// Reads the next chunk. Only the last chunk can be shorter than the full size. After the end of
/// the archive, returns an empty chunk.
fn read_chunk(reader: &mut dyn Read) -> io::Result<Bytes> {
    let mut data = Vec::with_capacity(CHUNK_BYTES);
    let limit = u64::try_from(CHUNK_BYTES).unwrap_or(u64::MAX);
    reader.take(limit).read_to_end(&mut data)?;
    Ok(data.into())
}

#[cfg(test)]
mod tests {
    use tokio_stream::StreamExt;

    use super::*;

    /// A test reader that returns a fixed number of bytes, and then reports EOF or an error.
    struct TestReader {
        left: usize,
        fails: bool,
    }

    impl Read for TestReader {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            if self.left == 0 && self.fails {
                return Err(io::Error::other("worn out"));
            }
            let length = buffer.len().min(self.left);
            self.left -= length;
            Ok(length)
        }
    }

    fn archive(left: usize, fails: bool) -> Archive {
        Archive { reader: Box::new(TestReader { left, fails }), name: "x".into() }
    }

    async fn chunk_sizes(mut upload: Upload) -> Vec<usize> {
        let mut sizes = Vec::new();
        while let Some(message) = upload.next().await {
            sizes.push(match message.part {
                Some(pb::image_upload::Part::Data(data)) => data.len(),
                _ => 0,
            });
        }
        sizes
    }

    #[tokio::test]
    async fn upload_sends_the_header_before_the_archive_chunks() {
        let call = async |upload: Upload| {
            assert_eq!(chunk_sizes(upload).await, [0, CHUNK_BYTES, CHUNK_BYTES, 7]);
            Ok(Response::new(pb::ImageUploadReply::default()))
        };
        send(pb::ImageUploadHeader::default(), archive(2 * CHUNK_BYTES + 7, false), call).await.unwrap();
    }

    #[tokio::test]
    async fn upload_is_not_completed_after_a_read_error() {
        let call = async |upload: Upload| {
            chunk_sizes(upload).await;
            panic!("the daemon saw an end");
        };
        let error = send(pb::ImageUploadHeader::default(), archive(CHUNK_BYTES, true), call).await.unwrap_err();
        assert_eq!(crate::error::message(&error), "failed to read the archive x: worn out");
    }
}

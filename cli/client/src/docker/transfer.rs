//! Transfers archives between this machine and the daemon. Archives are streamed, and never held in
//! memory as a whole.

use std::error::Error;
use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::Context;
use bytes::Bytes;
use futures_util::StreamExt;
use http_body_util::{BodyExt, StreamBody};
use hyper::Response;
use hyper::body::Frame;
use tokio::sync::mpsc::{self, Sender};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::request::Body;
use crate::error::usage;
use crate::output::{Sink, write};

/// Size of the chunks of an archive in bytes.
const CHUNK_BYTES: usize = 256 * 1024;
/// Maximum number of chunks queued between the connection and the thread that packs or unpacks the
/// archive. While the queue is full, the sender waits.
const CHUNKS_MAX: usize = 4;

/// An archive that arrives from the daemon.
pub(crate) trait ReceivedArchive:
    hyper::body::Body<Data = Bytes, Error: Error + Send + Sync + 'static> + Unpin
{
}

impl<B: hyper::body::Body<Data = Bytes, Error: Error + Send + Sync + 'static> + Unpin> ReceivedArchive for B {}

/// The thread that writes an archive into the body of a request.
#[derive(Debug)]
pub struct SentArchive(JoinHandle<io::Result<u64>>);

impl SentArchive {
    /// Returns the size of the archive in bytes.
    ///
    /// # Errors
    /// If the archive could not be written completely.
    pub async fn finish(self) -> anyhow::Result<u64> {
        let written = self.0.await.map_err(io::Error::other).and_then(|written| written);
        let is_cut = written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe);
        written.context(if is_cut { "send the files" } else { "read the files" })
    }
}

/// Returns a request body that contains an archive. `pack` writes the archive on another thread. If
/// `pack` fails, the request fails too, so that the daemon does not accept a truncated archive.
pub fn archive_body(pack: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static) -> (Body, SentArchive) {
    let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
    let written = spawn_blocking(move || {
        let mut writer = ChunkWriter { sender: sender.clone(), chunk: Vec::with_capacity(CHUNK_BYTES), size: 0 };
        let packed = pack(&mut writer).and_then(|()| writer.flush());
        if let Err(error) = &packed {
            // Sending fails only if the request has already ended. In that case, there is no
            // request left to abort.
            let _ = sender.blocking_send(Err(io::Error::new(error.kind(), error.to_string())));
        }
        packed.map(|()| writer.size)
    });
    let frames = ReceiverStream::new(receiver).map(|chunk: io::Result<Bytes>| chunk.map(Frame::data));
    (StreamBody::new(frames).boxed_unsync(), SentArchive(written))
}

/// Collects the written bytes in chunks, and sends each full chunk.
struct ChunkWriter {
    sender: Sender<io::Result<Bytes>>,
    chunk: Vec<u8>,
    size: u64,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..taken]);
        if self.chunk.len() == CHUNK_BYTES {
            self.flush()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK_BYTES));
        self.size += chunk.len() as u64;
        let ended = |_| io::Error::new(io::ErrorKind::BrokenPipe, "the daemon has ended the request");
        self.sender.blocking_send(Ok(chunk.into())).map_err(ended)
    }
}

/// Streams a response body to the callback `unpack`, which runs on another thread. Returns the body
/// size in bytes.
///
/// # Errors
/// If the connection breaks, or if `unpack` fails.
pub(crate) async fn archive_reader(
    mut body: impl ReceivedArchive,
    unpack: impl FnOnce(&mut dyn Read) -> anyhow::Result<()> + Send + 'static,
) -> anyhow::Result<u64> {
    let (sender, receiver) = mpsc::channel::<io::Result<Bytes>>(CHUNKS_MAX);
    let unpacked = spawn_blocking(move || {
        let mut reader = SyncIoBridge::new(StreamReader::new(ReceiverStream::new(receiver)));
        unpack(&mut reader)?;
        // An archive can have padding after its last file. Read and discard this padding.
        io::copy(&mut reader, &mut io::sink()).map(drop).context("read the archive")
    });
    let mut size = 0;
    while let Some(frame) = body.frame().await {
        let chunk = frame.map(|frame| frame.into_data().unwrap_or_default()).map_err(io::Error::other);
        size += chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
        let is_broken = chunk.is_err();
        // Sending fails only if `unpack` has failed. Then the rest of the body is not needed.
        if sender.send(chunk).await.is_err() || is_broken {
            break;
        }
    }
    drop(sender);
    unpacked.await.context("unpack the archive")??;
    Ok(size)
}

/// Checks that an archive will not be written to a terminal.
///
/// # Errors
/// If the archive would go to the terminal.
pub(crate) fn check_output(path: Option<&Path>) -> anyhow::Result<()> {
    if path.is_none() && io::stdout().is_terminal() {
        return Err(usage("failed to write the archive: standard output is a terminal; use --output, or redirect it"));
    }
    Ok(())
}

/// Writes a response body to a file or to standard output. Returns the body size in bytes. On
/// error, leaves no partial file behind, and does not change an existing file.
///
/// # Errors
/// If the connection breaks, or if the file cannot be written.
pub(crate) async fn save(answer: Response<impl ReceivedArchive>, path: Option<&Path>) -> anyhow::Result<u64> {
    let Some(path) = path else { return copy(answer.into_body(), |data| write(Sink::Out, data)).await };
    let context = || format!("write the archive {}", path.display());
    let mut output = OutputFile::create(path).with_context(context)?;
    let size = copy(answer.into_body(), |data| output.file.write_all(data).with_context(context)).await?;
    output.finish().with_context(context)?;
    Ok(size)
}

/// A file that is written under a temporary name, and renamed when it is complete.
struct OutputFile {
    file: File,
    /// The temporary path and the final path. If the output is a device or pipe, it is written
    /// directly, and this field is `None`.
    paths: Option<(PathBuf, PathBuf)>,
}

impl OutputFile {
    fn create(path: &Path) -> io::Result<Self> {
        let existing = path.metadata().ok();
        if existing.as_ref().is_some_and(|existing| !existing.is_file()) {
            return Ok(Self { file: File::create(path)?, paths: None });
        }
        let target = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let temporary = target.with_file_name(format!(".skep-{}.part", uuid::Uuid::new_v4().simple()));
        let output = Self { file: File::create_new(&temporary)?, paths: Some((temporary, target)) };
        existing.map_or(Ok(()), |existing| output.file.set_permissions(existing.permissions()))?;
        Ok(output)
    }

    fn finish(mut self) -> io::Result<()> {
        if let Some((temporary, target)) = &self.paths {
            std::fs::rename(temporary, target)?;
        }
        self.paths = None;
        Ok(())
    }
}

impl Drop for OutputFile {
    fn drop(&mut self) {
        if let Some((temporary, _)) = &self.paths {
            // Ignore an error here, because the user must see the original error.
            let _ = std::fs::remove_file(temporary);
        }
    }
}

async fn copy(mut body: impl ReceivedArchive, mut put: impl FnMut(&[u8]) -> anyhow::Result<()>) -> anyhow::Result<u64> {
    let mut size = 0;
    while let Some(frame) = body.frame().await {
        let frame = frame.context("get the rest of the archive; does the daemon still run?")?;
        let data = frame.data_ref().map_or(&[][..], |data| data);
        size += data.len() as u64;
        put(data)?;
    }
    Ok(size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_archive_does_not_overwrite_an_existing_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("image.tar");
        std::fs::write(&path, "old").unwrap();
        for (is_complete, content) in [(false, "old"), (true, "new")] {
            let mut output = OutputFile::create(&path).unwrap();
            output.file.write_all(b"new").unwrap();
            if is_complete {
                output.finish().unwrap()
            } else {
                drop(output)
            }
            assert_eq!(std::fs::read_to_string(&path).unwrap(), content);
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        }
    }
}

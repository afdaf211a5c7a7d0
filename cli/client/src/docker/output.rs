//! Reads the output of a program in a container. The daemon sends it as plain bytes or as frames.
//! The header of a frame says whether its bytes belong to standard output or to standard error.

use anyhow::Context;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::upgrade::Upgraded;
use hyper::{HeaderMap, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::output::{Sink, write};

/// Content type of a multiplexed response, which consists of frames.
const MULTIPLEXED: &str = "application/vnd.docker.multiplexed-stream";

/// Length of a frame header. The header contains the stream number, three zero bytes, and the data
/// length.
const HEADER_BYTES: usize = 8;

/// Maximum number of bytes in one read.
const CHUNK_BYTES: usize = 32 * 1024;

/// A connection to a program in a container.
#[derive(Debug)]
pub(crate) struct ProgramStream {
    pub(crate) connection: TokioIo<Upgraded>,
    pub(super) has_frames: bool,
}

/// Returns whether a response is multiplexed into frames.
pub(super) fn has_frames(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|kind| kind == MULTIPLEXED)
}

/// Prints the output of a program until the output ends.
///
/// # Errors
/// If the connection breaks, or if the output cannot be written.
pub(super) async fn print_stream(reader: &mut (impl AsyncRead + Unpin), has_frames: bool) -> anyhow::Result<()> {
    let mut decoder = FrameDecoder::new(has_frames);
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let length = reader.read(&mut chunk).await.context("read the output of the container")?;
        if length == 0 {
            return Ok(());
        }
        print_pieces(&mut decoder, &chunk[..length])?;
    }
}

/// Prints a container log from a response body.
///
/// # Errors
/// Same as [`print_stream`].
pub(crate) async fn print_body(answer: Response<Incoming>) -> anyhow::Result<()> {
    let mut decoder = FrameDecoder::new(has_frames(answer.headers()));
    let mut body = answer.into_body();
    while let Some(frame) = body.frame().await {
        let frame = frame.context("read the output of the container; does the daemon still run?")?;
        print_pieces(&mut decoder, frame.data_ref().map_or(&[], |data| data))?;
    }
    Ok(())
}

fn print_pieces(decoder: &mut FrameDecoder, bytes: &[u8]) -> anyhow::Result<()> {
    decoder.decode(bytes).into_iter().try_for_each(|(sink, piece)| write(sink, piece))
}

/// Reads the frames of the daemon, and separates standard output from standard error.
#[derive(Debug)]
struct FrameDecoder {
    has_frames: bool,
    /// The part of the next frame's header that has already arrived.
    header: Vec<u8>,
    /// Output stream to which the current frame belongs.
    sink: Sink,
    /// Number of bytes of the current frame that have not arrived yet.
    left: usize,
}

impl FrameDecoder {
    fn new(has_frames: bool) -> Self {
        Self { has_frames, header: Vec::new(), sink: Sink::Out, left: 0 }
    }

    /// Splits the received bytes into pieces of output. Each piece belongs to one output stream.
    fn decode<'a>(&mut self, mut bytes: &'a [u8]) -> Vec<(Sink, &'a [u8])> {
        if !self.has_frames {
            return vec![(Sink::Out, bytes)];
        }
        let mut pieces = Vec::new();
        while !bytes.is_empty() {
            if self.left == 0 {
                let (begin, rest) = bytes.split_at(bytes.len().min(HEADER_BYTES - self.header.len()));
                self.header.extend_from_slice(begin);
                bytes = rest;
                if let [stream, _, _, _, a, b, c, d] = self.header[..] {
                    self.sink = if stream < 2 { Sink::Out } else { Sink::Err };
                    self.left = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
                    self.header.clear();
                }
                continue;
            }
            let (piece, rest) = bytes.split_at(bytes.len().min(self.left));
            self.left -= piece.len();
            bytes = rest;
            pieces.push((self.sink, piece));
        }
        pieces
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_decoded_correctly_for_every_chunk_size() {
        let stream =
            [&[1, 0, 0, 0, 0, 0, 0, 2][..], b"ab", &[2, 0, 0, 0, 0, 0, 0, 0], &[2, 0, 0, 0, 0, 0, 0, 3], b"err"];
        let stream = stream.concat();
        for size in 1..=stream.len() {
            let mut decoder = FrameDecoder::new(true);
            let (mut out, mut err) = (Vec::new(), Vec::new());
            for (sink, piece) in stream.chunks(size).flat_map(|chunk| decoder.decode(chunk)) {
                if sink == Sink::Out { &mut out } else { &mut err }.extend_from_slice(piece);
            }
            assert_eq!((&out[..], &err[..]), (&b"ab"[..], &b"err"[..]), "chunks of {size} bytes");
        }
        assert_eq!(FrameDecoder::new(false).decode(&[2, 0]), [(Sink::Out, &[2, 0][..])]);
    }
}

//! Notices the HTTP/2 requests that the parser refuses. The library resets their streams, and tells only
//! the client.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// *Source:* RFC 9113, sections 4.1, 6.4 and 7.
const HEADER_BYTES: usize = 9;
const RST_STREAM: u8 = 3;
const PROTOCOL_ERROR: u8 = 1;

/// Follows the borders of the frames that the server writes.
#[derive(Default)]
struct FrameScanner {
    header: [u8; HEADER_BYTES],
    filled: usize,
    /// The bytes of the payload that are still to come.
    left: usize,
}

impl FrameScanner {
    /// Returns the number of resets for a malformed request that end in these bytes.
    fn scan(&mut self, mut bytes: &[u8]) -> usize {
        let mut resets = 0;
        while let [first, rest @ ..] = bytes {
            if self.left > 0 {
                let (payload, next) = bytes.split_at(self.left.min(bytes.len()));
                self.left -= payload.len();
                let is_reset = self.left == 0 && self.header[3] == RST_STREAM;
                resets += usize::from(is_reset && payload.last() == Some(&PROTOCOL_ERROR));
                bytes = next;
                continue;
            }
            self.header[self.filled] = *first;
            self.filled = (self.filled + 1) % HEADER_BYTES;
            if self.filled == 0 {
                self.left = self.header[..3].iter().fold(0, |length, byte| (length << 8) | usize::from(*byte));
            }
            bytes = rest;
        }
        resets
    }
}

/// An HTTP/2 connection that calls `report` for each refused request.
pub(super) struct ResetWatcher<S, F> {
    stream: S,
    scanner: FrameScanner,
    report: F,
}

impl<S, F> ResetWatcher<S, F> {
    pub(super) fn new(stream: S, report: F) -> Self {
        Self { stream, scanner: FrameScanner::default(), report }
    }
}

impl<S: AsyncRead + Unpin, F: Unpin> AsyncRead for ResetWatcher<S, F> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin, F: Fn() + Unpin> AsyncWrite for ResetWatcher<S, F> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, parts))?;
        let mut left = written;
        for part in parts {
            let sent = &part[..left.min(part.len())];
            left -= sent.len();
            for _ in 0..self.scanner.scan(sent) {
                (self.report)();
            }
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reset_for_a_protocol_error_counts_however_the_bytes_are_split() {
        let reset = |code| [0, 0, 4, RST_STREAM, 0, 0, 0, 0, 1, 0, 0, 0, code];
        let settings = [0, 0, 0, 4, 1, 0, 0, 0, 0];
        let data = [0, 0, 13, 0, 0, 0, 0, 0, 1];
        let frames =
            [&settings[..], &data, &reset(PROTOCOL_ERROR), &reset(8), &reset(PROTOCOL_ERROR), &settings].concat();
        for size in 1..=frames.len() {
            let mut scanner = FrameScanner::default();
            assert_eq!(frames.chunks(size).map(|piece| scanner.scan(piece)).sum::<usize>(), 1, "{size}");
        }
    }
}

//! Accepts quotation marks in a URL, as in `curl -g '/tasks?filters={"service":["web"]}'`.
//!
//! Docker accepts such a URL, but hyper refuses it. So the marks are percent-encoded before hyper
//! reads them. Only the first line of a connection is changed, because only hyper knows where later
//! requests begin.

use std::io::{self, IoSlice};
use std::os::fd::BorrowedFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::client::ClientStream;

/// A connection whose first line has `%22` in place of each quotation mark.
pub(super) struct QuoteEncoder<S> {
    stream: S,
    is_in_first_line: bool,
    /// Encoded data that the caller has not read yet.
    pending: Bytes,
}

impl<S> QuoteEncoder<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, is_in_first_line: true, pending: Bytes::new() }
    }

    /// Returns the encoded form of the next data of the connection, or `None` if nothing changes.
    fn encode(&mut self, data: &[u8]) -> Option<Bytes> {
        if !self.is_in_first_line {
            return None;
        }
        let end = data.iter().position(|byte| *byte == b'\n');
        self.is_in_first_line = end.is_none();
        let (line, rest) = data.split_at(end.unwrap_or(data.len()));
        if !line.contains(&b'"') {
            return None;
        }
        let parts: Vec<&[u8]> = line.split(|byte| *byte == b'"').collect();
        let mut encoded: Vec<u8> = parts.join("%22".as_bytes());
        encoded.extend_from_slice(rest);
        Some(encoded.into())
    }
}

impl<S: ClientStream> ClientStream for QuoteEncoder<S> {
    fn socket(&self) -> BorrowedFd<'_> {
        self.stream.socket()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for QuoteEncoder<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.pending.is_empty() {
            let start = buffer.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
            let Some(encoded) = self.encode(&buffer.filled()[start..]) else { return Poll::Ready(Ok(())) };
            self.pending = encoded;
            buffer.set_filled(start);
        }
        let count = self.pending.len().min(buffer.remaining());
        buffer.put_slice(&self.pending[..count]);
        self.pending.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for QuoteEncoder<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn only_quotes_in_the_first_line_are_encoded() {
        let sent = "POST /a?b={\"c\":[\"\"]} HTTP/1.1\r\nA: \"b\"\r\n\r\n{\"d\":1}";
        for size in [1, 2, 13, 100] {
            let (mut stream, mut buffer, mut read) = (QuoteEncoder::new(sent.as_bytes()), vec![0; size], Vec::new());
            while let count @ 1.. = stream.read(&mut buffer).await.unwrap() {
                read.extend_from_slice(&buffer[..count]);
            }
            assert_eq!(String::from_utf8(read).unwrap(), sent.replacen('"', "%22", 4), "{size}");
        }
    }
}

//! Accepts quotation marks in a URL, as in `curl -g '/tasks?filters={"service":["web"]}'`.
//!
//! Docker accepts such a URL, but hyper rejects it. So this module percent-encodes the quotes
//! before hyper reads them. Only request lines may be changed, not headers or bodies, so the module
//! tracks where each request begins. After a chunked body or a call that can hijack the connection,
//! the module stops tracking and passes all further data through unchanged.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Path fragments of the calls that can hijack a connection without an `Upgrade` header.
const HIJACKING_PATHS: [&str; 2] = ["/attach", "/exec/"];

/// The part of a request to which the next byte belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestPart {
    Line,
    /// `body` is the length of the body, or `None` if the end of the request is unknown.
    Headers {
        body: Option<usize>,
    },
    Body {
        left: usize,
    },
    Unknown,
}

impl RequestPart {
    /// Returns the next parser state after a complete line of the request head.
    fn after_line(self, line: &[u8]) -> Self {
        let line = String::from_utf8_lossy(line).trim().to_ascii_lowercase();
        let Self::Headers { body } = self else {
            let can_hijack = HIJACKING_PATHS.iter().any(|path| line.contains(path));
            return if line.is_empty() { self } else { Self::Headers { body: (!can_hijack).then_some(0) } };
        };
        match line.split_once(':') {
            None => body.map_or(Self::Unknown, Self::body),
            Some(("content-length", length)) => Self::Headers { body: body.and(length.trim().parse().ok()) },
            Some(("transfer-encoding" | "upgrade", _)) => Self::Headers { body: None },
            Some(_) => self,
        }
    }

    fn body(left: usize) -> Self {
        if left == 0 { Self::Line } else { Self::Body { left } }
    }
}

/// Wraps a connection, and replaces each quotation mark in a request line with `%22`.
pub(super) struct QuoteEncoder<S> {
    pub(super) stream: S,
    part: RequestPart,
    /// The header line or request line read so far. Its length is bounded, because hyper rejects
    /// long request heads.
    line: Vec<u8>,
    /// Encoded data that the caller has not read yet.
    pending: Bytes,
}

impl<S> QuoteEncoder<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, part: RequestPart::Line, line: Vec::new(), pending: Bytes::new() }
    }

    /// Encodes the next chunk read from the connection. Returns `None` if the chunk needs no
    /// change.
    fn encode(&mut self, data: &[u8]) -> Option<Bytes> {
        let (mut encoded, mut copied, mut at) = (Vec::new(), 0, 0);
        while at < data.len() {
            let is_request_line = self.part == RequestPart::Line;
            let end = at + self.advance(&data[at..]);
            if is_request_line {
                for quote in (at..end).filter(|index| data[*index] == b'"') {
                    encoded.extend_from_slice(&data[copied..quote]);
                    encoded.extend_from_slice(b"%22");
                    copied = quote + 1;
                }
            }
            at = end;
        }
        if encoded.is_empty() {
            return None;
        }
        encoded.extend_from_slice(&data[copied..]);
        Some(encoded.into())
    }

    /// Reads `data` up to the end of the current line or body. Returns the number of bytes read.
    fn advance(&mut self, data: &[u8]) -> usize {
        match self.part {
            RequestPart::Unknown => data.len(),
            RequestPart::Body { left } => {
                let count = left.min(data.len());
                self.part = RequestPart::body(left - count);
                count
            }
            RequestPart::Line | RequestPart::Headers { .. } => {
                let end = data.iter().position(|byte| *byte == b'\n');
                let count = end.map_or(data.len(), |end| end + 1);
                self.line.extend_from_slice(&data[..count]);
                if end.is_some() {
                    self.part = self.part.after_line(&self.line);
                    self.line.clear();
                }
                count
            }
        }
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
    async fn quotes_are_percent_encoded_only_in_the_first_line_of_a_request() {
        // In the test inputs, `'` is a placeholder for a `"` that must be percent-encoded.
        let cases = [
            "GET /a?b={'c':['']} HTTP/1.1\r\nA: \"b\"\r\n\r\n\r\nGET /a?'b' HTTP/1.1\r\n\r\n",
            "POST /a?' HTTP/1.1\r\nContent-Length: 8\r\n\r\n{\"d\":\n1}GET /a?' HTTP/1.1\r\n\r\n",
            "POST /a?' HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n\"\r\n0\r\n\r\nGET /\"",
            "GET /a?' HTTP/1.1\r\nUpgrade: tcp\r\nContent-Length: 0\r\n\r\necho \"a\"\n",
            "POST /containers/a/attach HTTP/1.1\r\n\r\necho \"a\"\n",
            "POST /exec/a/start HTTP/1.1\r\nContent-Length: 2\r\n\r\n{}echo \"a\"\n",
        ];
        for (case, size) in cases.into_iter().flat_map(|case| [1, 2, 13, 200].map(|size| (case, size))) {
            let sent = case.replace('\'', "\"");
            let (mut stream, mut buffer, mut read) = (QuoteEncoder::new(sent.as_bytes()), vec![0; size], Vec::new());
            while let count @ 1.. = stream.read(&mut buffer).await.unwrap() {
                read.extend_from_slice(&buffer[..count]);
            }
            assert_eq!(String::from_utf8(read).unwrap(), case.replace('\'', "%22"), "{size}");
        }
    }
}

//! Limits how much a client may send before the TLS handshake is complete.
//!
//! For each connection, the TLS library buffers up to 64 KB of an unfinished handshake message. A
//! normal handshake needs much less. So this module sets a lower limit, which saves memory during
//! an attack. It also counts the bytes that the managers send.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

static SENT_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Returns how many bytes the managers of this process have sent to their callers, TLS included.
#[must_use]
pub fn sent_bytes() -> usize {
    SENT_BYTES.load(Ordering::Relaxed)
}

fn count_sent(bytes: usize) -> usize {
    SENT_BYTES.fetch_add(bytes, Ordering::Relaxed);
    bytes
}

/// A connection that fails when its client has sent more bytes than allowed.
#[derive(Debug)]
pub struct Metered<S> {
    stream: S,
    /// Number of bytes that the client may still send. `None` means no limit.
    allowed: Option<usize>,
}

impl<S> Metered<S> {
    /// Wraps a connection. The client may send at most the given number of bytes until
    /// [`Metered::lift`] is called.
    #[must_use]
    pub fn new(stream: S, allowed: usize) -> Self {
        Self { stream, allowed: Some(allowed) }
    }

    /// Removes the limit. The client may then send any number of bytes.
    pub fn lift(&mut self) {
        self.allowed = None;
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Metered<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        let received = buf.filled().len() - before;
        let Some(allowed) = &mut self.allowed else { return Poll::Ready(Ok(())) };
        let Some(rest) = allowed.checked_sub(received) else {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, "the handshake is too long")));
        };
        *allowed = rest;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Metered<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf).map_ok(count_sent)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs).map_ok(count_sent)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn client_may_send_only_limited_data_during_the_handshake() {
        let (mut client, server) = tokio::io::duplex(64);
        let mut server = Metered::new(server, 10);
        let mut read = [0; 8];
        client.write_all(&[0; 16]).await.unwrap();
        server.read_exact(&mut read).await.unwrap();
        assert_eq!(server.read_exact(&mut read).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        server.lift();
        client.write_all(&[0; 16]).await.unwrap();
        server.read_exact(&mut read).await.unwrap();
    }
}

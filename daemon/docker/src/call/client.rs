//! Client connections.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::AddressFamily;
use rustix::net::sockopt::socket_domain;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::server::TlsStream;

use super::sys::{is_everything_read, watch_writes};

/// Interval for checking whether a client has closed its socket.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Interval for checking whether a client has read the response head.
const HEAD_CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// Maximum number of times that the server checks whether a client has read the response headers.
/// After that, the server sends the program's output anyway.
const HEAD_CHECKS_MAX: usize = 1000;

/// Idle time before the kernel sends TCP keepalive probes. Without these probes, the daemon would
/// never notice that a client's machine has lost power.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

/// How long the server keeps reading after a client has closed its socket. A client may send a
/// request and close the socket without waiting for the response. That request must still run.
const LAST_REQUEST_TIME: Duration = Duration::from_millis(200);

/// A connection that [`crate::DockerApi::serve`] accepts.
pub trait ClientStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    /// Returns the socket of the connection.
    fn socket(&self) -> BorrowedFd<'_>;
}

impl ClientStream for UnixStream {
    fn socket(&self) -> BorrowedFd<'_> {
        self.as_fd()
    }
}

impl ClientStream for TcpStream {
    fn socket(&self) -> BorrowedFd<'_> {
        self.as_fd()
    }
}

impl ClientStream for TlsStream<TcpStream> {
    fn socket(&self) -> BorrowedFd<'_> {
        self.get_ref().0.as_fd()
    }
}

/// A hijacked connection, which carries the streams of a program instead of HTTP.
pub(crate) struct ClientConnection {
    stream: Box<dyn ClientStream>,
    /// Data that the client sent right after its request, without waiting for the response.
    early: Bytes,
}

impl ClientConnection {
    pub(crate) fn new(stream: impl ClientStream, early: Bytes) -> Self {
        Self { stream: Box::new(stream), early }
    }

    /// Waits until the client has read all data sent so far, but at most about one second. Returns
    /// immediately for a TCP connection, because the kernel cannot tell what a remote client has
    /// read.
    pub(crate) async fn wait_until_read(&mut self) {
        if socket_domain(self.stream.socket()) != Ok(AddressFamily::UNIX) {
            return;
        }
        for _ in 0..HEAD_CHECKS_MAX {
            if is_everything_read(self.stream.socket()).unwrap_or(true) {
                return;
            }
            tokio::time::sleep(HEAD_CHECK_INTERVAL).await;
        }
    }

    /// Returns a future that ends when the client has closed its socket completely. A half-close
    /// does not end the future, because the client may still wait for output.
    ///
    /// # Errors
    /// If this process has no free file descriptor.
    pub(crate) fn closed(&self) -> io::Result<impl Future<Output = ()> + Send + use<>> {
        let socket = self.stream.socket().try_clone_to_owned()?;
        Ok(async move {
            while !is_closed(&socket) {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        })
    }
}

/// Returns a future that completes when the client has closed its socket completely. The future
/// ignores a half-close (the client has only stopped sending), because the client still waits for
/// the response. Over TCP, the server can detect a full close only when the next write or keepalive
/// probe fails.
pub(crate) fn hang_up(socket: BorrowedFd<'_>) -> impl Future<Output = ()> + Send + use<> {
    // Ignore errors: only TCP sockets support and need these options.
    let _ = rustix::net::sockopt::set_socket_keepalive(socket, true);
    let _ = rustix::net::sockopt::set_tcp_keepidle(socket, KEEPALIVE_IDLE);
    let copy = socket.try_clone_to_owned().and_then(watch_writes);
    async move {
        // If the socket could not be duplicated (no free file descriptor), wait forever. A
        // disconnect is then noticed only when a write fails.
        let Ok(copy) = copy else { return std::future::pending().await };
        while let Ok(mut event) = copy.writable().await {
            if event.ready().is_write_closed() {
                break;
            }
            event.clear_ready();
        }
        tokio::time::sleep(LAST_REQUEST_TIME).await;
    }
}

fn is_closed(socket: &OwnedFd) -> bool {
    // The kernel always reports `HUP` and `ERR`, so the poll needs no event flags.
    let mut sockets = [PollFd::new(socket, PollFlags::empty())];
    let polled = poll(&mut sockets, Some(&Timespec::default()));
    polled.is_ok() && sockets[0].revents().intersects(PollFlags::HUP | PollFlags::ERR)
}

impl AsyncRead for ClientConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.early.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, buffer);
        }
        let count = self.early.len().min(buffer.remaining());
        buffer.put_slice(&self.early[..count]);
        self.early.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientConnection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

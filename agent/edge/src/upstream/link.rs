//! The connections to one task, or to the edge of another node.

use std::error::Error;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use http::{HeaderValue, Response, StatusCode};
use hyper::body::{Body, Incoming};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use rustix::net::sockopt;
use rustls::ClientConfig;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::health::TargetHealth;
use super::message::{HOP, RequestHead};
use super::pool::{IdlePool, PooledSender};
use super::spelling::websocket_spelling;
use super::upload::UploadReader;
use crate::clock::{SharedTime, uptime};
use crate::tls::{peer_name, task_config};

/// The largest head of a request. A larger one gets the status 431. Responses, and requests between
/// edges, may have twice this size.
pub(crate) const HEAD_BYTES_MAX: u32 = 64 << 10;

/// A response with more headers counts as broken.
const RESPONSE_HEADERS_MAX: usize = 500;

/// The most bytes of one HTTP/2 stream that wait for a slow receiver.
pub(crate) const STREAM_WINDOW: u32 = 256 << 10;

/// The window of a connection that many clients share, so that slow ones do not block the others.
pub(crate) const WINDOW_MAX: u32 = (1 << 31) - 1;

/// Further requests between two edges wait.
pub(crate) const PEER_STREAMS_MAX: u32 = 100_000;

/// Further requests to a task get another HTTP/2 connection. Servers should permit so many streams
/// (RFC 9113, section 6.5.2), and many permit few more.
const TASK_STREAMS_MAX: usize = 100;

/// A body above this size keeps new requests off its connection to another edge. It needs 10 ms at 100 Mbit/s.
const LARGE_BODY_BYTES: u64 = 128 << 10;

/// With so many connections to another edge, new requests share the one with the fewest large bodies.
const PEER_CONNECTIONS_MAX: usize = 512;

/// A silent connection is probed at this interval, so that a WebSocket to a lost node ends.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// After this time without a connection, the request goes elsewhere. It allows for one lost SYN.
pub(super) const CONNECT_TIME_MAX: Duration = Duration::from_secs(2);

/// Another edge that has requests is pinged after this silence, and then has a time to answer.
const PING_AFTER: Duration = Duration::from_secs(1);
const PING_TIME_MAX: Duration = Duration::from_secs(5);

/// A connection with or without TLS.
pub(crate) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// The ways in which one attempt fails.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum AttemptFailure {
    /// Not delivered: the node has no task. These nodes may have one.
    NoTask(Vec<SocketAddr>),
    /// Not delivered: no connection could be opened.
    Unreachable,
    /// Not delivered: the connection had been closed. A new one may work.
    Closed,
    /// The request may have arrived.
    Broken,
}

pub(super) struct UpstreamLink {
    pub(super) address: SocketAddr,
    /// Only links to other edges have it.
    tls: Option<Arc<ClientConfig>>,
    is_http2: bool,
    /// Whether a task is called with TLS.
    is_https: bool,
    idle: IdlePool,
    shared: Mutex<Vec<SharedSender>>,
    connecting: tokio::sync::Mutex<()>,
    /// Counts only the attempts to connect that got no answer at all.
    pub(super) health: Mutex<TargetHealth>,
    pub(super) last_reply: SharedTime,
}

/// A connection that can take a request.
pub(super) enum LinkSender {
    Http1(PooledSender),
    Http2(SharedSender),
}

/// An HTTP/2 connection. The link holds one clone, and each open request to a task holds another.
#[derive(Clone)]
pub(super) struct SharedSender {
    sender: http2::SendRequest<UploadReader>,
    clones: Arc<()>,
    /// The number of large bodies on it.
    transfers: Arc<AtomicUsize>,
}

/// A body on a connection to another edge. While it is large, new requests take another connection, because they
/// would wait behind its bytes in the kernel's buffer.
pub(crate) struct SharedTransfer {
    transfers: Arc<AtomicUsize>,
    is_large: bool,
    bytes: u64,
}

impl SharedTransfer {
    /// Counts the bytes that have passed. `rest` more are known to follow.
    pub(super) fn add(&mut self, passed: u64, rest: u64) {
        self.bytes += passed;
        if !self.is_large && self.bytes.saturating_add(rest) > LARGE_BODY_BYTES {
            self.is_large = true;
            self.transfers.fetch_add(1, Relaxed);
        }
    }
}

impl Drop for SharedTransfer {
    fn drop(&mut self) {
        self.transfers.fetch_sub(self.is_large.into(), Relaxed);
    }
}

impl UpstreamLink {
    pub(super) fn new(address: SocketAddr, is_http2: bool, tls: Option<Arc<ClientConfig>>) -> Self {
        Self {
            address,
            tls,
            is_http2,
            is_https: false,
            idle: IdlePool::default(),
            shared: Mutex::default(),
            connecting: tokio::sync::Mutex::default(),
            health: Mutex::default(),
            last_reply: SharedTime::default(),
        }
    }

    pub(super) fn to_task(task: &crate::UpstreamTask, is_https: bool) -> Self {
        Self { is_https, ..Self::new(task.address, task.h2c, None) }
    }

    /// Returns an open connection, or opens one. An upgrade always uses HTTP/1.1.
    pub(super) async fn sender(&self, is_upgrade: bool) -> Result<LinkSender, AttemptFailure> {
        let is_http2 = self.is_http2 && !is_upgrade;
        let open = if is_http2 { self.shared_sender() } else { self.idle.take().await.map(LinkSender::Http1) };
        if let Some(sender) = open {
            return Ok(sender);
        }
        let Ok(result) = Box::pin(timeout(CONNECT_TIME_MAX, self.connect(is_http2))).await else {
            self.health.lock().attempted(uptime().saturating_sub(CONNECT_TIME_MAX));
            return Err(AttemptFailure::Unreachable);
        };
        self.health.lock().answered();
        result.ok_or(AttemptFailure::Unreachable)
    }

    fn shared_sender(&self) -> Option<LinkSender> {
        let mut shared = self.shared.lock();
        shared.retain(|it| !it.sender.is_closed());
        let found = match self.tls {
            None => shared.iter().find(|it| Arc::strong_count(&it.clones) <= TASK_STREAMS_MAX),
            Some(_) if shared.len() < PEER_CONNECTIONS_MAX => shared.iter().find(|it| it.transfers.load(Relaxed) == 0),
            Some(_) => shared.iter().min_by_key(|it| it.transfers.load(Relaxed)),
        };
        found.cloned().map(LinkSender::Http2)
    }

    async fn connect(&self, is_http2: bool) -> Option<LinkSender> {
        if !is_http2 {
            let mut builder = http1::Builder::new();
            builder
                .title_case_headers(true)
                .max_headers(RESPONSE_HEADERS_MAX)
                .max_buf_size(2 * HEAD_BYTES_MAX as usize);
            let (sender, connection) = builder.handshake(self.open().await.ok()?).await.ok()?;
            tokio::spawn(connection.with_upgrades());
            return Some(LinkSender::Http1(PooledSender { sender, responses: 0 }));
        }
        let _alone = self.connecting.lock().await;
        if let Some(sender) = self.shared_sender() {
            return Some(sender);
        }
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.timer(TokioTimer::new()).max_header_list_size(2 * HEAD_BYTES_MAX);
        builder.initial_stream_window_size(STREAM_WINDOW).initial_connection_window_size(WINDOW_MAX);
        builder.max_local_error_reset_streams(None);
        // Tasks get no pings, because gRPC servers close a connection that has too many.
        if self.tls.is_some() {
            builder.keep_alive_interval(PING_AFTER).keep_alive_timeout(PING_TIME_MAX);
            builder.initial_max_send_streams(PEER_STREAMS_MAX as usize);
        }
        let (sender, connection) = builder.handshake(self.open().await.ok()?).await.ok()?;
        tokio::spawn(connection);
        let sender = SharedSender { sender, clones: Arc::default(), transfers: Arc::default() };
        self.shared.lock().push(sender.clone());
        Some(LinkSender::Http2(sender))
    }

    async fn open(&self) -> io::Result<TokioIo<Box<dyn ByteStream>>> {
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        if self.tls.is_some() {
            sockopt::set_socket_keepalive(&stream, true)?;
            sockopt::set_tcp_keepidle(&stream, PROBE_INTERVAL)?;
            sockopt::set_tcp_keepintvl(&stream, PROBE_INTERVAL)?;
        }
        Ok(TokioIo::new(match self.tls.clone() {
            Some(tls) => Box::new(TlsConnector::from(tls).connect(peer_name(), stream).await?),
            None if self.is_https => {
                let connector = TlsConnector::from(task_config().map_err(io::Error::other)?);
                Box::new(TaskStream(connector.connect(self.address.ip().into(), stream).await?))
            }
            None => Box::new(TaskStream(stream)),
        }))
    }

    /// Keeps a connection for the next request.
    pub(super) fn put_back(&self, sender: LinkSender) {
        if let LinkSender::Http1(sender) = sender {
            self.idle.put(sender);
        }
    }

    pub(super) fn close_expired(&self, now: Duration) {
        self.idle.close_expired(now);
    }

    /// Of the connections to another edge without a large body, keeps one. Open requests continue.
    pub(super) fn close_spare(&self) {
        let mut has_free = false;
        self.shared.lock().retain(|it| it.transfers.load(Relaxed) > 0 || !std::mem::replace(&mut has_free, true));
    }

    /// Lets the next request open a new connection. Open requests continue.
    pub(super) fn close_all(&self) {
        self.idle.close_all();
        self.shared.lock().clear();
    }
}

impl LinkSender {
    /// Begins to count a body of which `bytes` are known. Returns `None` if the connection is not shared.
    pub(super) fn transfer(&self, bytes: u64) -> Option<SharedTransfer> {
        let Self::Http2(shared) = self else { return None };
        let mut transfer = SharedTransfer { transfers: Arc::clone(&shared.transfers), is_large: false, bytes: 0 };
        transfer.add(0, bytes);
        Some(transfer)
    }

    /// Sends a request, and waits for the head of its response.
    pub(super) async fn send(
        &mut self,
        head: &RequestHead,
        body: UploadReader,
        hop: Option<HeaderValue>,
    ) -> Result<Response<Incoming>, AttemptFailure> {
        let has_body = !body.is_end_stream();
        let with_hop = |mut request: http::Request<UploadReader>| {
            if let Some(hop) = hop {
                request.headers_mut().insert(HOP, hop);
            }
            request
        };
        let result = match self {
            Self::Http1(pooled) => {
                let spelling = if head.upgrade.is_some() { Some(Box::pin(websocket_spelling()).await) } else { None };
                let mut request = with_hop(head.to_http1(body));
                *request.extensions_mut() = spelling.unwrap_or_default();
                let result = pooled.sender.try_send_request(request).await;
                pooled.responses = pooled.responses.saturating_add(result.is_ok().into());
                result
            }
            Self::Http2(shared) => shared.sender.try_send_request(with_hop(head.to_http2(body))).await,
        };
        match result {
            Ok(it) if it.status() == StatusCode::SWITCHING_PROTOCOLS && head.upgrade.is_none() => {
                Err(AttemptFailure::Broken)
            }
            Ok(response) => Ok(response),
            Err(error) if error.message().is_some() || was_refused(error.error(), has_body) => {
                Err(AttemptFailure::Closed)
            }
            Err(_) => Err(AttemptFailure::Broken),
        }
    }
}

/// Returns whether an HTTP/2 server has not processed the stream (RFC 9113, section 8.7). hyper also
/// reports a GOAWAY that arrives just after the head was sent, so only a body is certainly unsent.
fn was_refused(error: &hyper::Error, has_body: bool) -> bool {
    let Some(error) = error.source().and_then(|source| source.downcast_ref::<h2::Error>()) else { return false };
    let is_shutdown = error.is_go_away() && error.reason() == Some(h2::Reason::NO_ERROR);
    error.is_remote() && (error.reason() == Some(h2::Reason::REFUSED_STREAM) || (is_shutdown && has_body))
}

/// A connection that ignores failed writes. A program may refuse an upload and close the connection,
/// and its response must still be read. The next read reports the end.
struct TaskStream<S>(S);

impl<S: ByteStream> AsyncRead for TaskStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.0).poll_read(cx, buffer) {
            // Many programs end TLS without a notice. HTTP detects a body that is too short.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            polled => polled,
        }
    }
}

impl<S: ByteStream> AsyncWrite for TaskStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, data).map(|result| result.or(Ok(data.len())))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.0).poll_write_vectored(cx, parts);
        written.map(|result| result.or_else(|_| Ok(parts.iter().map(|part| part.len()).sum())))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx).map(|_| Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

//! Accepts connections, identifies their clients, and serves their requests.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::socket::{setsockopt, sockopt};
use skep_proto::model::NodeId;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::body::Body;
use tower::{Service, ServiceExt};

use super::connection_permit::{ConnectionPermit, SharedConnectionTable};
use super::connection_table::{ConnectionLimits, network};
use super::error::NetError;
use super::handshake_limit::HandshakeLimit;
use super::meter::Metered;
use super::tls::TlsSlot;
use crate::caller::{Caller, CertifiedNode, PeerAddress};
use crate::limits::{
    ANONYMOUS_CALLS_FREE, ANONYMOUS_IDLE_MAX, ANONYMOUS_LIFE_MAX, ANONYMOUS_PAUSE, ANONYMOUS_STREAMS_MAX,
    ANONYMOUS_WINDOW, CALL_WINDOW, CONNECTION_WINDOW, CONNECTIONS_PER_NODE_MAX, HANDSHAKE_BYTES_MAX,
    HANDSHAKE_TIME_MAX, HEADERS_BYTES_MAX, STREAMS_MAX,
};
use crate::sys;

/// Maximum number of new connections that wait in the kernel until the manager accepts them. The
/// kernel also limits this number to `net.core.somaxconn`.
const BACKLOG: u32 = 4_096;
/// Maximum number of accepted connections whose handshakes have not begun. Further ones wait in the kernel. A busy
/// runtime accepts this many in each of its rounds, so with too few, the agents of a large swarm would give up.
const ACCEPTED_MAX: usize = 64;
/// The server sends a ping after this time without traffic.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// A connection is closed if a ping is not answered within this time. This only cleans up dead
/// connections, so the time can be much longer than the heartbeat timeout.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time that open calls get to finish when the manager stops. After this time, their
/// connections are closed.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(1);
/// Delay after a failed `accept`, for example because no file descriptor is free.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// A service that answers all gRPC calls of a connection.
pub trait RequestHandler:
    Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible, Future: Send>
    + Clone
    + Send
    + Sync
    + 'static
{
}

impl<S> RequestHandler for S where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible, Future: Send>
        + Clone
        + Send
        + Sync
        + 'static
{
}

/// A listener on the manager's port.
#[derive(Debug)]
pub struct Listener<S> {
    tcp: TcpListener,
    tls: TlsSlot,
    service: S,
}

/// A connection after its handshake.
type TlsConnection = TlsStream<Metered<TcpStream>>;

/// The data that all connections share.
#[derive(Clone, Debug)]
struct ConnectionContext<S> {
    tls: TlsSlot,
    service: S,
    handshake_limit: HandshakeLimit,
    handshakes: SharedConnectionTable<IpAddr>,
    anonymous: SharedConnectionTable<IpAddr>,
    nodes: SharedConnectionTable<NodeId>,
    stop: CancellationToken,
}

impl<S: RequestHandler> Listener<S> {
    /// Binds the port. `[::]` means every address of the machine, IPv4 and IPv6.
    ///
    /// # Errors
    /// If the port is in use, or the address does not belong to this machine.
    pub async fn bind(address: SocketAddr, tls: TlsSlot, service: S) -> Result<Self, NetError> {
        let tcp = listen(address).map_err(|source| NetError::Listen { address, source })?;
        Ok(Self { tcp, tls, service })
    }

    /// Returns the address on which this listener accepts connections. If port 0 was requested, the
    /// address contains the port that the kernel has chosen.
    ///
    /// # Panics
    /// This cannot happen, because a bound socket has an address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.tcp.local_addr().expect("a bound socket has an address")
    }

    /// Serves connections until `stop` is cancelled. Then open calls have a limited time to finish.
    pub async fn run(self, stop: CancellationToken) {
        let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
        let limits = ConnectionLimits::within(files);
        let context = ConnectionContext {
            tls: self.tls,
            service: self.service,
            handshake_limit: HandshakeLimit::default(),
            handshakes: SharedConnectionTable::new("handshakes", limits.handshakes, limits.handshakes),
            anonymous: SharedConnectionTable::new(
                "connections without a certificate",
                limits.anonymous,
                limits.anonymous,
            ),
            nodes: SharedConnectionTable::new("connections of nodes", limits.nodes, CONNECTIONS_PER_NODE_MAX),
            stop: stop.clone(),
        };
        let (tasks, (accepted, incoming)) = (TaskTracker::new(), mpsc::channel(ACCEPTED_MAX));
        tasks.spawn(run_handshakes(incoming, context.clone(), tasks.clone()));
        loop {
            let (stream, from) = tokio::select! {
                () = stop.cancelled() => break,
                next = accept(&self.tcp) => next,
            };
            let permit = context.handshakes.acquire(network(from.ip()));
            if accepted.send(Incoming { stream, from, permit }).await.is_err() {
                break;
            }
        }
        tasks.close();
        tasks.wait().await;
    }
}

fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let is_all = address.ip() == IpAddr::V6(Ipv6Addr::UNSPECIFIED);
    let (socket, address) = match TcpSocket::new_v6() {
        _ if address.is_ipv4() => (TcpSocket::new_v4()?, address),
        // Fall back to IPv4 if the kernel has no IPv6 support.
        Err(_) if is_all => (TcpSocket::new_v4()?, SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port())),
        socket => (socket?, address),
    };
    if is_all && address.is_ipv6() {
        setsockopt(&socket, sockopt::Ipv6V6Only, &false)?;
    }
    // Let a restarted daemon bind the port, even if the kernel still holds connections from the
    // previous process.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Waits for the next connection. An error means that the client has already disconnected, or that
/// no file descriptor is free. Both are temporary, so the function tries again.
async fn accept(tcp: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match tcp.accept().await {
            // A dual-stack socket reports IPv4 clients as IPv4-mapped IPv6 addresses. Convert them
            // back.
            Ok((stream, from)) => return (stream, SocketAddr::new(from.ip().to_canonical(), from.port())),
            Err(error) => {
                tracing::warn!(%error, "accept failed; trying again");
                sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

/// An accepted connection before its handshake.
struct Incoming {
    stream: TcpStream,
    from: SocketAddr,
    permit: ConnectionPermit<IpAddr>,
}

/// Runs the handshakes of all clients in a single async task, so that a flood of handshakes cannot
/// take more CPU time than any other async task.
async fn run_handshakes<S: RequestHandler>(
    mut incoming: mpsc::Receiver<Incoming>,
    context: ConnectionContext<S>,
    tasks: TaskTracker,
) {
    let mut handshakes = FuturesUnordered::new();
    loop {
        tokio::select! {
            () = context.stop.cancelled() => return,
            next = incoming.recv() => match next {
                Some(next) => handshakes.push(run_handshake(next, &context.tls, &context.handshake_limit)),
                None => return,
            },
            Some(done) = handshakes.next() => {
                if let Some((tls, next)) = done {
                    tasks.spawn(serve(tls, next, context.clone()));
                }
            }
        }
    }
}

/// Runs one handshake. Returns `None` if the handshake fails, times out, or is evicted by a newer
/// handshake.
async fn run_handshake(
    next: Incoming,
    tls: &TlsSlot,
    limit: &HandshakeLimit,
) -> Option<(TlsConnection, (SocketAddr, ConnectionPermit<IpAddr>))> {
    let Incoming { stream, from, permit } = next;
    let tls = tokio::select! {
        tls = handshake(stream, network(from.ip()), tls, limit) => tls?,
        () = permit.displaced() => return None,
    };
    Some((tls, (from, permit)))
}

/// Serves a connection after its handshake. Keeps the handshake permit until a connection permit is
/// acquired.
async fn serve<S: RequestHandler>(
    tls: TlsConnection,
    (from, permit): (SocketAddr, ConnectionPermit<IpAddr>),
    context: ConnectionContext<S>,
) {
    let caller = caller(&tls);
    let connection = Connection { tls, caller, from, calls: watch::Sender::default() };
    match caller {
        Caller::Node(CertifiedNode { node, .. }) | Caller::Expired(CertifiedNode { node, .. }) => {
            context.handshake_limit.clear(network(from.ip()));
            let new_permit = context.nodes.acquire(node);
            drop(permit);
            connection.serve(&node_builder(), &context, new_permit.displaced()).await;
        }
        Caller::Anonymous | Caller::Local => {
            let new_permit = context.anonymous.acquire(network(from.ip()));
            drop(permit);
            let calls = connection.calls.subscribe();
            let closing = async {
                tokio::select! {
                    () = new_permit.displaced() => {}
                    _ = timeout(ANONYMOUS_LIFE_MAX, until_idle(calls)) => {}
                }
            };
            connection.serve(&anonymous_builder(), &context, closing).await;
        }
    }
}

async fn handshake(stream: TcpStream, from: IpAddr, tls: &TlsSlot, limit: &HandshakeLimit) -> Option<TlsConnection> {
    // Send small messages without delay, because a caller waits for each of them.
    let _ = stream.set_nodelay(true);
    let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(skep_api::node_link::UNSENT_BYTES_MAX);
    let accepting = async {
        // Wait for the first byte, so that no TLS session is created for a client that sends
        // nothing.
        stream.peek(&mut [0]).await?;
        let delay = limit.delay(from);
        if !delay.is_zero() {
            // Slow down this address, because it has made many handshakes without a certificate.
            sleep(delay).await;
        }
        tls.acceptor().accept(Metered::new(stream, HANDSHAKE_BYTES_MAX)).await
    };
    let result = timeout(HANDSHAKE_TIME_MAX, accepting).await.unwrap_or_else(|late| Err(late.into()));
    if !result.as_ref().is_ok_and(|tls| tls.get_ref().1.peer_certificates().is_some()) {
        limit.charge(from);
    }
    let mut tls = result.inspect_err(|error| tracing::debug!(%error, "handshake failed")).ok()?;
    tls.get_mut().0.lift();
    Some(tls)
}

/// Waits until the connection has had no call for [`ANONYMOUS_IDLE_MAX`].
async fn until_idle(mut calls: watch::Receiver<CallCounts>) {
    while calls.wait_for(|calls| calls.active == 0).await.is_ok() {
        if timeout(ANONYMOUS_IDLE_MAX, calls.changed()).await.is_err() {
            return;
        }
    }
}

/// A connection after its handshake.
struct Connection {
    tls: TlsConnection,
    caller: Caller,
    from: SocketAddr,
    calls: watch::Sender<CallCounts>,
}

impl Connection {
    /// Answers calls until the client disconnects, the future `closing` completes, or the manager
    /// stops.
    async fn serve<S: RequestHandler>(
        self,
        builder: &http2::Builder<TokioExecutor>,
        context: &ConnectionContext<S>,
        closing: impl Future<Output = ()>,
    ) {
        let Self { tls, caller, from, calls } = self;
        let handler = context.service.clone();
        let service = tower::service_fn(move |mut request: http::Request<hyper::body::Incoming>| {
            request.extensions_mut().insert(caller);
            request.extensions_mut().insert(PeerAddress(from));
            let call = ActiveCall::new(calls.clone());
            let answering = handler.clone().oneshot(request.map(Body::new));
            let is_paced = caller == Caller::Anonymous && calls.borrow().total > ANONYMOUS_CALLS_FREE;
            async move {
                if is_paced {
                    sleep(ANONYMOUS_PAUSE).await;
                }
                let response = answering.await;
                drop(call);
                response
            }
        });
        let service = hyper_util::service::TowerToHyperService::new(service);
        let connection = builder.serve_connection(TokioIo::new(tls), service);
        let mut connection = std::pin::pin!(connection);
        let result = tokio::select! {
            result = connection.as_mut() => result,
            () = closing => Ok(()),
            () = context.stop.cancelled() => {
                connection.as_mut().graceful_shutdown();
                timeout(DRAIN_TIME_MAX, connection).await.unwrap_or(Ok(()))
            }
        };
        if let Err(error) = result {
            tracing::debug!(%error, ?caller, "connection ended");
        }
    }
}

/// Counts the calls of one connection.
#[derive(Clone, Copy, Debug, Default)]
struct CallCounts {
    total: usize,
    active: usize,
}

/// A guard that counts a call as in progress until the guard is dropped.
struct ActiveCall(watch::Sender<CallCounts>);

impl ActiveCall {
    fn new(calls: watch::Sender<CallCounts>) -> Self {
        calls.send_modify(|CallCounts { total, active }| (*total, *active) = (*total + 1, *active + 1));
        Self(calls)
    }
}

impl Drop for ActiveCall {
    fn drop(&mut self) {
        self.0.send_modify(|calls| calls.active -= 1);
    }
}

/// Identifies the caller from the client's certificate.
fn caller(tls: &TlsConnection) -> Caller {
    let certificate = tls.get_ref().1.peer_certificates().and_then(<[_]>::first);
    certificate.map_or(Caller::Anonymous, |der| Caller::from_certificate(der, sys::now()))
}

fn node_builder() -> http2::Builder<TokioExecutor> {
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .initial_stream_window_size(CALL_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_header_list_size(HEADERS_BYTES_MAX)
        .max_concurrent_streams(STREAMS_MAX);
    builder
}

fn anonymous_builder() -> http2::Builder<TokioExecutor> {
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(ANONYMOUS_WINDOW)
        .initial_connection_window_size(ANONYMOUS_WINDOW)
        .max_header_list_size(HEADERS_BYTES_MAX)
        .max_concurrent_streams(ANONYMOUS_STREAMS_MAX);
    builder
}

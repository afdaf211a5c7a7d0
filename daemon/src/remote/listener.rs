//! Accepts connections on the address of the API, and serves HTTP/1.1 and HTTP/2 over TLS.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use nix::sys::socket::{setsockopt, sockopt};
use rustls::ServerConfig;
use skep_docker::NodeInfo;
use skep_manager::limits::{CALL_WINDOW, HANDSHAKE_BYTES_MAX, HANDSHAKE_TIME_MAX};
use skep_manager::net::meter::Metered;
use skep_proto::sys::essential;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::task::AbortOnDropHandle;

use super::admission::{Admission, CALLS_MAX, RemotePeer};
use super::certificate::{ApiCertificate, CurrentCertificate};
use super::options::ApiOptions;
use super::proof;
use super::routes::Routes;
use crate::socket::delay_after_error;

/// Maximum size of the headers of a request in bytes. A larger request is refused.
const HEADERS_BYTES_MAX: u32 = 64 << 10;
/// Time after which an HTTP/1.1 connection without a complete request head is closed.
const HEAD_TIME_MAX: Duration = Duration::from_secs(30);
/// Idle time in seconds after which the kernel checks that the client still exists.
const KEEPALIVE_IDLE_S: u32 = 60;
/// Number of connections that the kernel keeps until they are accepted. Further clients must retry.
const BACKLOG: u32 = 1_024;

/// The answer to a client without TLS. The `docker` command recognizes the first sentence.
const NEEDS_TLS: &[u8] = b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server. \
                           Use https://, or docker --tlsverify.\n";

type ApiStream = TlsStream<Metered<TcpStream>>;

/// The open port. Its clients wait until [`ApiListener::serve`] is called.
pub(crate) struct ApiListener {
    tcp: TcpListener,
    options: ApiOptions,
    certificate: CurrentCertificate,
}

impl ApiListener {
    /// Opens the port, if the options name one.
    ///
    /// # Errors
    /// If the address or the operator's certificate cannot be used.
    pub(crate) fn bind(options: &ApiOptions) -> anyhow::Result<Option<Self>> {
        let Some(address) = options.api_addr else { return Ok(None) };
        let certificate = CurrentCertificate::first(options)?;
        let tcp = listen(address).with_context(|| format!("listen on {address} for --api-addr"))?;
        Ok(Some(Self { tcp, options: options.clone(), certificate }))
    }

    /// Returns the number of the port.
    pub(crate) fn number(&self) -> u16 {
        self.options.api_addr.map_or(0, |address| address.port())
    }

    /// Serves clients until the result is dropped.
    pub(crate) fn serve(self, routes: Routes, node: Arc<dyn NodeInfo>) -> AbortOnDropHandle<()> {
        let (gate, local) = (routes.grpc.gate.clone(), &routes.grpc.local);
        let admission = Arc::new(Admission::new(gate.clone(), local.audit.clone()));
        let (hostname, current) = (local.membership.config().hostname.clone(), self.certificate.into());
        let mut config = ServerConfig::builder_with_provider(skep_common::tls::provider())
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(ApiCertificate { options: self.options, hostname, gate, node, current }));
        config.alpn_protocols = [proof::ALPN, b"h2", b"http/1.1"].map(<[u8]>::to_vec).into();
        let accepting = accept(self.tcp, Arc::new(config).into(), admission, Arc::new(routes));
        AbortOnDropHandle::new(tokio::spawn(essential("the address of the API", accepting)))
    }
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    // Each connection inherits these options.
    socket.set_nodelay(true)?;
    socket.set_keepalive(true)?;
    setsockopt(&socket, sockopt::TcpKeepIdle, &KEEPALIVE_IDLE_S)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Runs all handshakes in this one async task, so that a flood of them occupies at most one thread.
async fn accept(tcp: TcpListener, acceptor: TlsAcceptor, admission: Arc<Admission>, routes: Arc<Routes>) {
    let (mut handshakes, mut connections) = (FuturesUnordered::new(), JoinSet::new());
    let begin = |stream, from: SocketAddr| {
        let peer = Arc::new(RemotePeer::new(Arc::clone(&admission), from.ip()));
        let (permit, acceptor) = (admission.strangers.acquire(peer.network), acceptor.clone());
        async move {
            let tls = tokio::select! {
                tls = timeout(HANDSHAKE_TIME_MAX, handshake(stream, &acceptor, &peer)) => tls.ok()?.ok()?,
                () = permit.displaced() => return None,
            };
            Some((tls, peer, permit))
        }
    };
    loop {
        tokio::select! {
            // Displaced connections must close before new ones take further file descriptors.
            biased;
            Some(_) = connections.join_next() => {}
            Some(done) = handshakes.next() => {
                let done: Option<(ApiStream, Arc<RemotePeer>, _)> = done;
                let Some((tls, peer, permit)) = done else { continue };
                let serving = serve(tls, Arc::clone(&peer), Arc::clone(&routes));
                connections.spawn(async move {
                    tokio::select! {
                        () = serving => {}
                        () = peer.displaced(permit) => {}
                    }
                });
            }
            accepted = tcp.accept() => {
                if let Ok((stream, from)) = delay_after_error(accepted).await {
                    handshakes.push(begin(stream, from));
                }
            }
        }
    }
}

async fn handshake(mut stream: TcpStream, acceptor: &TlsAcceptor, peer: &RemotePeer) -> io::Result<ApiStream> {
    let mut first = [0];
    if stream.peek(&mut first).await? == 0 || first[0].is_ascii_uppercase() {
        stream.write_all(NEEDS_TLS).await?;
        stream.shutdown().await?;
        // Unread data would reset the connection before the client has read the answer.
        tokio::io::copy(&mut stream.take(HEADERS_BYTES_MAX.into()), &mut tokio::io::sink()).await?;
        return Err(io::ErrorKind::InvalidData.into());
    }
    // The first valid token on the connection cancels the charge.
    peer.admission.handshakes.charge(peer.network);
    let delay = peer.admission.handshakes.delay(peer.network);
    if !delay.is_zero() {
        sleep(delay).await;
    }
    let mut tls = acceptor.accept(Metered::new(stream, HANDSHAKE_BYTES_MAX)).await?;
    tls.get_mut().0.lift();
    proof::answer(&mut tls, |id| peer.hash_of(id)).await?;
    Ok(tls)
}

async fn serve(tls: ApiStream, peer: Arc<RemotePeer>, routes: Arc<Routes>) {
    let shared = Arc::clone(&peer);
    let service = service_fn(move |request| {
        let (peer, routes) = (Arc::clone(&shared), Arc::clone(&routes));
        async move { Ok::<_, Infallible>(routes.answer(&peer, request).await) }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIME_MAX)
        .max_buf_size(HEADERS_BYTES_MAX as usize);
    builder.http2().max_concurrent_streams(CALLS_MAX).max_header_list_size(HEADERS_BYTES_MAX).auto_date_header(false);
    builder.http2().initial_stream_window_size(CALL_WINDOW / 2).initial_connection_window_size(2 * CALL_WINDOW);
    let mut connection = std::pin::pin!(builder.serve_connection_with_upgrades(TokioIo::new(tls), service));
    tokio::select! {
        _ = connection.as_mut() => return,
        () = peer.unwelcome() => connection.as_mut().graceful_shutdown(),
    }
    tokio::select! {
        _ = connection => {}
        () = peer.flooding() => {}
    }
}

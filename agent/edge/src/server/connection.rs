//! Accepts connections, and speaks TLS and HTTP on them.

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http::header::{CONNECTION, CONTENT_LENGTH};
use http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::body::WatchedBody;
use super::linger::LingeringStream;
use super::proxy_header;
use super::registry::{ConnectionActivity, ConnectionRegistry, KnownConnection, OpenRequest};
use crate::refusal::EdgeRefusal;
use crate::site::{ClientSocket, ProxyDuty, SiteResponse, Sites};
use crate::tls::{ACME_PROTOCOL, SiteCertificates, canonical_host, is_peer};
use crate::upstream::{
    ByteStream, HEAD_BYTES_MAX, HOP_RETIRED, PEER_STREAMS_MAX, ReplyBody, STREAM_WINDOW, Visit, WINDOW_MAX,
    websocket_spelling,
};
use crate::{EdgeConfig, EdgeError, EdgeOptions, PortRole};

/// The pause after a failed `accept`, which means that descriptors or memory are used up.
const ACCEPT_PAUSE: Duration = Duration::from_millis(20);

/// Further requests of one HTTP/2 client wait.
const CLIENT_STREAMS_MAX: u32 = 128;

/// The most bytes of a response that wait for a slow HTTP/2 client.
const SEND_BUFFER_BYTES: usize = 64 << 10;

/// The whole proxy.
pub(crate) struct EdgeServer {
    pub(crate) sites: Sites,
    pub(crate) connections: ConnectionRegistry,
    certificates: Arc<SiteCertificates>,
    tls: Arc<ServerConfig>,
    client_http: Builder<TokioExecutor>,
    peer_http: Builder<TokioExecutor>,
}

/// The data that the requests of a connection share.
struct ServedConnection {
    server: Arc<EdgeServer>,
    activity: Arc<ConnectionActivity>,
    /// `None` for another edge.
    client: Option<ClientSocket>,
    /// The name in the TLS handshake, or empty.
    host: String,
    /// Both sides of a switch of protocols.
    tunnel: Mutex<Option<(OnUpgrade, OnUpgrade, Option<Visit>)>>,
}

/// A connection after its handshake.
struct OpenStream {
    stream: Box<dyn ByteStream>,
    host: String,
}

/// Serves plain HTTP in the caller's process, without a sandbox and time limits. Only the fuzzer needs it.
///
/// # Errors
/// If TLS cannot be prepared, or if a part of the configuration is unusable.
pub async fn serve_in_process(config: EdgeConfig, options: EdgeOptions, listener: TcpListener) -> io::Result<()> {
    let server = Arc::new(EdgeServer::new(usize::MAX)?);
    if let Some(problem) = server.configure(&config, &options, &[]).pop() {
        return Err(io::Error::other(problem));
    }
    server.accept(Arc::new(listener), PortRole::Http).await;
    Ok(())
}

impl EdgeServer {
    pub(crate) fn new(connections_max: usize) -> io::Result<Self> {
        let certificates = Arc::<SiteCertificates>::default();
        let mut client_http = http_settings(HEAD_BYTES_MAX);
        client_http.http2().max_concurrent_streams(CLIENT_STREAMS_MAX);
        // The requests of many clients share a connection between edges, so limits against one
        // client must not end it.
        let mut peer_http = http_settings(2 * HEAD_BYTES_MAX);
        peer_http
            .http2()
            .max_concurrent_streams(PEER_STREAMS_MAX)
            .max_pending_accept_reset_streams(PEER_STREAMS_MAX as usize)
            .max_local_error_reset_streams(None)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(WINDOW_MAX);
        Ok(Self {
            sites: Sites::new(connections_max / 2),
            connections: ConnectionRegistry::new(connections_max),
            tls: Arc::clone(&certificates).server_config().map_err(io::Error::other)?,
            certificates,
            client_http,
            peer_http,
        })
    }

    /// Puts a configuration in force, without the `stopped` tasks. Returns its unusable parts.
    pub(crate) fn configure(&self, config: &EdgeConfig, options: &EdgeOptions, stopped: &[String]) -> Vec<EdgeError> {
        let mut problems = Vec::new();
        self.certificates.configure(config, &mut problems);
        self.sites.configure(config, options, stopped, &mut problems);
        problems
    }

    /// Accepts connections until the future is dropped. They continue after that.
    pub(crate) async fn accept(self: Arc<Self>, listener: Arc<TcpListener>, role: PortRole) {
        loop {
            let Ok((stream, remote)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let address = remote.ip().to_canonical();
            let activity = ConnectionActivity::new(self.sites.trusts(address));
            let task = tokio::spawn(Arc::clone(&self).serve(stream, address, role, Arc::clone(&activity)));
            let is_peer = role == PortRole::Peer;
            self.connections.add(KnownConnection { address, is_peer, activity, task: task.abort_handle() });
        }
    }

    async fn serve(
        self: Arc<Self>,
        mut stream: TcpStream,
        mut address: IpAddr,
        role: PortRole,
        activity: Arc<ConnectionActivity>,
    ) -> Option<()> {
        // Buffers are allocated only after the first byte, so a silent connection costs little.
        stream.peek(&mut [0]).await.ok()?;
        let duty = if role == PortRole::Peer { ProxyDuty::Never } else { self.sites.proxy_duty(address) };
        let sender = (duty == ProxyDuty::Required).then_some(address);
        if duty != ProxyDuty::Never {
            address = Box::pin(proxy_header::read_client(&mut stream, address, sender.is_some())).await?;
        }
        let OpenStream { stream, host } = Box::pin(self.handshake(LingeringStream::new(stream), role)).await?;
        let client = (role != PortRole::Peer).then(|| ClientSocket::new(address, sender, role == PortRole::Https));
        let connection = Arc::new(ServedConnection { server: self, activity, client, host, tunnel: Mutex::default() });
        Box::pin(connection.speak_http(stream)).await;
        let (near, far, _visit) = connection.tunnel.lock().take()?;
        let _open = OpenRequest::new(&connection.activity);
        let mut near = TokioIo::new(near.await.ok()?);
        let mut far = TokioIo::new(far.await.ok()?);
        tokio::io::copy_bidirectional(&mut near, &mut far).await.ok().map(drop)
    }

    async fn handshake(&self, stream: LingeringStream, role: PortRole) -> Option<OpenStream> {
        let config = match role {
            PortRole::Http => return Some(OpenStream { stream: Box::new(stream), host: String::new() }),
            PortRole::Https => Arc::clone(&self.tls),
            PortRole::Peer => self.sites.upstreams.peer_server_config()?,
        };
        let stream = TlsAcceptor::from(config).accept(stream).await.ok()?;
        let (_, session) = stream.get_ref();
        if session.alpn_protocol() == Some(ACME_PROTOCOL) || (role == PortRole::Peer && !is_peer(session)) {
            return None;
        }
        let host = session.server_name().map(canonical_host).unwrap_or_default();
        Some(OpenStream { stream: Box::new(stream), host })
    }
}

fn http_settings(head_bytes_max: u32) -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().title_case_headers(true).header_read_timeout(None).max_buf_size(head_bytes_max as usize);
    builder.http2().max_header_list_size(head_bytes_max).max_send_buf_size(SEND_BUFFER_BYTES);
    builder
}

impl ServedConnection {
    async fn speak_http(self: &Arc<Self>, stream: Box<dyn ByteStream>) {
        let settings = if self.client.is_some() { &self.server.client_http } else { &self.server.peer_http };
        let own = Arc::clone(self);
        let service = service_fn(move |request| Box::pin(Arc::clone(&own).answer(request)));
        let mut http = std::pin::pin!(settings.serve_connection_with_upgrades(TokioIo::new(stream), service));
        tokio::select! {
            biased;
            ended = &mut http => {
                let error = ended.as_ref().err().and_then(|error| error.downcast_ref::<hyper::Error>());
                match error {
                    Some(error) if error.is_parse_too_large() => self.log_unreadable(EdgeRefusal::LargeHead),
                    Some(error) if error.is_parse() => self.log_unreadable(EdgeRefusal::Unreadable),
                    _ => {}
                }
                return;
            }
            () = self.activity.finish.notified() => http.as_mut().graceful_shutdown(),
        }
        let _ = http.await;
    }

    fn log_unreadable(&self, refusal: EdgeRefusal) {
        if let Some(client) = &self.client {
            self.server.sites.log_unreadable(client, &self.host, refusal);
        }
    }

    async fn answer(self: Arc<Self>, mut request: Request<Incoming>) -> Result<Response<WatchedBody>, Infallible> {
        let open = OpenRequest::new(&self.activity);
        let version = request.version();
        let is_head = request.method() == Method::HEAD;
        let upgrade = request.extensions_mut().remove::<OnUpgrade>();
        let sites = &self.server.sites;
        let mut answer = match &self.client {
            Some(client) => sites.answer(request, client).await,
            None => SiteResponse { response: sites.upstreams.serve_hop(request).await, ..SiteResponse::default() },
        };
        let response = &mut answer.response;
        if is_head && version == Version::HTTP_2 && self.client.is_some() {
            // hyper does this only for HTTP/1.
            if let ReplyBody::Text(text) = std::mem::take(response.body_mut()) {
                response.headers_mut().insert(CONTENT_LENGTH, text.len().into());
            }
        }
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            response.extensions_mut().extend(websocket_spelling().await);
            let visit = answer.entry.as_mut().and_then(|entry| entry.visit.take());
            *self.tunnel.lock() = upgrade.zip(response.extensions_mut().remove()).map(|(near, far)| (near, far, visit));
        } else if self.server.connections.is_retired.load(Relaxed) {
            if self.client.is_none() {
                response.headers_mut().insert(HOP_RETIRED, HeaderValue::from_static("1"));
            } else if version == Version::HTTP_2 {
                self.activity.finish.notify_one();
            } else {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
        }
        Ok(WatchedBody::wrap(answer, open))
    }
}

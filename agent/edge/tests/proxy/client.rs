//! The clients of the edge.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::client::WantsClientCert;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};
use skep_edge::{PemIdentity, PortRole};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::node::{HOST, SITE, TestNode};
use crate::{soon, until};

pub(crate) type TestBody = UnsyncBoxBody<Bytes, io::Error>;

pub(crate) fn full(data: impl Into<Bytes>) -> TestBody {
    Full::new(data.into()).map_err(io::Error::other).boxed_unsync()
}

/// Returns a body of unknown length, and the sender of its parts.
pub(crate) fn streamed() -> (mpsc::Sender<io::Result<Bytes>>, TestBody) {
    let (sender, mut parts) = mpsc::channel(1);
    let frames = futures_util::stream::poll_fn(move |cx| parts.poll_recv(cx).map_ok(Frame::data));
    (sender, StreamBody::new(frames).boxed_unsync())
}

pub(crate) fn post(path: &str, body: TestBody) -> Request<TestBody> {
    Request::post(format!("https://{HOST}{path}")).body(body).unwrap()
}

pub(crate) async fn collect(response: impl Future<Output = hyper::Result<Response<Incoming>>>) -> Response<Bytes> {
    let (head, body) = soon(response).await.unwrap().into_parts();
    Response::from_parts(head, soon(body.collect()).await.unwrap().to_bytes())
}

/// Reads until a text or the end of the stream.
pub(crate) async fn read_until(stream: &mut (impl AsyncRead + Unpin), end: &str) -> String {
    let mut text = String::new();
    soon(async {
        while !text.ends_with(end)
            && let Ok(byte) = stream.read_u8().await
        {
            text.push(byte.into());
        }
    })
    .await;
    text
}

pub(crate) async fn status(stream: &mut TcpStream) -> u16 {
    read_until(stream, "\r\n\r\n").await.split(' ').nth(1).expect("a response").parse().unwrap()
}

pub(crate) async fn echoes(socket: &mut TcpStream) -> bool {
    socket.write_all(b"!").await.is_ok() && read_until(socket, "!").await == "!"
}

pub(crate) fn trusting(identity: &PemIdentity) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(identity.chain.as_bytes()).unwrap()).unwrap();
    ClientConfig::builder_with_provider(skep_common::tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
}

pub(crate) async fn connect_tls(
    address: SocketAddr,
    name: &str,
    config: ClientConfig,
) -> io::Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    soon(TlsConnector::from(Arc::new(config)).connect(name.to_owned().try_into().unwrap(), stream)).await
}

async fn connect_http1(address: SocketAddr) -> http1::SendRequest<TestBody> {
    let (sender, connection) =
        http1::handshake(TokioIo::new(TcpStream::connect(address).await.unwrap())).await.unwrap();
    tokio::spawn(connection);
    sender
}

impl TestNode {
    pub(crate) async fn send(&self, request: Request<TestBody>) -> Response<Bytes> {
        collect(connect_http1(self.http()).await.send_request(request)).await
    }

    /// Sends a GET without TLS. The target is a path, and may begin with another host than [`HOST`].
    pub(crate) async fn get(&self, target: &str, headers: &[(&str, &str)]) -> Response<Bytes> {
        let (host, path) = target.split_at(target.find('/').unwrap());
        let request = Request::get(path).header("host", if host.is_empty() { HOST } else { host });
        self.send(
            headers
                .iter()
                .fold(request, |it, (name, value)| it.header(*name, value.as_bytes()))
                .body(full(""))
                .unwrap(),
        )
        .await
    }

    pub(crate) async fn write(&self, text: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.http()).await.unwrap();
        soon(stream.write_all(text.as_bytes())).await.unwrap();
        stream
    }

    /// Writes the head of a request. Each of the `headers` must end with a line break.
    pub(crate) async fn begin(&self, method_and_path: &str, headers: &str) -> TcpStream {
        self.write(&format!("{method_and_path} HTTP/1.1\r\nHost: {HOST}\r\n{headers}\r\n")).await
    }

    pub(crate) async fn websocket(&self) -> TcpStream {
        let mut socket = self.begin("GET /socket", "Connection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n").await;
        let head = read_until(&mut socket, "\r\n\r\n").await;
        assert!(head.starts_with("HTTP/1.1 101") && head.contains("Upgrade: websocket"), "{head}");
        socket
    }

    pub(crate) async fn tls(&self, name: &str, trusted: &PemIdentity) -> io::Result<TlsStream<TcpStream>> {
        let mut config = trusting(trusted).with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        connect_tls(self.config.listen[&PortRole::Https], name, config).await
    }

    pub(crate) async fn http2(&self) -> http2::SendRequest<TestBody> {
        let stream = TokioIo::new(self.tls(HOST, &SITE).await.unwrap());
        let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
        tokio::spawn(connection);
        sender
    }
}

/// Clients that send POST requests without a pause, and repeat none.
#[derive(Default)]
pub(crate) struct PostLoad {
    clients: JoinSet<()>,
    answered: Arc<AtomicUsize>,
    is_over: Arc<AtomicBool>,
}

impl PostLoad {
    pub(crate) fn start(nodes: &[&TestNode]) -> Self {
        let mut load = Self::default();
        for (address, size) in nodes.iter().flat_map(|node| [0, 10, 30_000, 100_000].map(|size| (node.http(), size))) {
            let answered = Arc::clone(&load.answered);
            let is_over = Arc::clone(&load.is_over);
            let body = Bytes::from_iter((0..251).cycle().take(size));
            load.clients.spawn(async move {
                let mut sender = connect_http1(address).await;
                while !is_over.load(Relaxed) {
                    sender.ready().await.unwrap();
                    let response = collect(sender.send_request(post("/", full(body.clone())))).await;
                    assert_eq!(response.status(), 200, "{size} bytes: {:?}", response.body());
                    assert!(*response.body() == body);
                    answered.fetch_add(1, Relaxed);
                    if response.headers().contains_key("connection") {
                        sender = connect_http1(address).await;
                    }
                }
            });
        }
        load
    }

    /// Waits for some more responses.
    pub(crate) async fn progress(&mut self) {
        let goal = self.answered.load(Relaxed) + 2 * self.clients.len();
        tokio::select! {
            () = until(async || self.answered.load(Relaxed) >= goal) => {}
            failure = self.clients.join_next() => panic!("{failure:?}"),
        }
    }

    /// Returns the number of requests.
    pub(crate) async fn finish(self) -> usize {
        self.is_over.store(true, Relaxed);
        self.clients.join_all().await;
        self.answered.load(Relaxed)
    }
}

//! Opens connections for the HTTP client. Unencrypted connections are refused unless the settings
//! allow them.

use std::convert::Infallible;
use std::error::Error;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::uri::Authority;
use http::{HeaderValue, Uri};
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::TokioIo;
use rustls::{CertificateError, InvalidMessage};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, Join};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tower::{Service, ServiceExt, service_fn};

use super::certificates::TlsSettings;
use super::lookup::KnownAddresses;
use crate::registry::settings::RegistrySettings;
use crate::registry::url::{is_encrypted, port};

/// Total timeout for connecting to a server, even if several of its addresses are tried.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);

/// Time between the TCP probes of a quiet connection. They tell a dead server from a slow one.
const KEEPALIVE_TIME: Duration = Duration::from_secs(10);

/// Maximum duration of a TLS handshake.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);

/// An error from connecting to a server. Its text is shown after the prefix "reach SERVER: ".
#[derive(Debug, thiserror::Error)]
pub(in crate::registry) enum RegistryConnectError {
    /// The name has no address.
    #[error("its name has no address; check the name and the name servers of this machine")]
    Lookup(#[source] io::Error),
    /// The DNS lookup timed out.
    #[error("the name servers of this machine do not answer")]
    LookupTime,
    /// The connection would not be encrypted, and the settings do not allow this.
    #[error("the connection would not be encrypted; to allow this, start the daemon with --insecure-registry {0}")]
    Unencrypted(String),
    /// The caller may not reach this address.
    #[error(
        "this build is confined, so it reaches no port of a node and no metadata service; an admin can add \
         `--allow 'reach={0}'` to its follower or token"
    )]
    Closed(SocketAddr),
    /// No address of the server accepts a connection.
    #[error("no connection is possible")]
    Tcp(#[source] Box<dyn Error + Send + Sync>),
    /// The server does not use TLS.
    #[error("it does not use TLS; to allow this, start the daemon with --insecure-registry {0}")]
    NotTls(String),
    /// The certificate has an unknown issuer.
    #[error("this machine does not trust its certificate; add its root certificate as /etc/docker/certs.d/{0}/ca.crt")]
    UnknownIssuer(String),
    /// The certificate names no host.
    #[error("its certificate has no subjectAltName; give the server a certificate that lists its host name there")]
    NoNames,
    /// The TLS handshake failed for another reason.
    #[error("no encrypted connection is possible")]
    Tls(#[source] io::Error),
    /// A root certificate or a client certificate for this server cannot be read.
    #[error("the certificate {path} cannot be used")]
    Certificate {
        /// Path of the file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

/// Opens connections. All clones use the same settings.
#[derive(Clone, Debug)]
pub(in crate::registry) struct Connector {
    inner: Arc<ConnectorInner>,
}

#[derive(Debug)]
struct ConnectorInner {
    settings: Arc<RegistrySettings>,
    tls: TlsSettings,
    addresses: KnownAddresses,
}

/// A connection with or without TLS.
pub(in crate::registry) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {
    /// Returns whether the other end is a proxy, which needs the whole URL in each request.
    fn is_proxy(&self) -> bool {
        false
    }
}

impl Duplex for TcpStream {}
impl Duplex for TlsStream<TcpStream> {}

/// An unencrypted connection to a proxy. The type differs from [`TcpStream`] only to mark this.
type ProxyStream = Join<OwnedReadHalf, OwnedWriteHalf>;

impl Duplex for ProxyStream {
    fn is_proxy(&self) -> bool {
        true
    }
}

impl Connection for Box<dyn Duplex> {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_proxy())
    }
}

impl Connector {
    /// Creates a connector for a registry (HOST or HOST:PORT) and the servers to which it refers.
    pub(in crate::registry) fn new(settings: Arc<RegistrySettings>, registry: &str) -> Self {
        let mut tls = TlsSettings::new(settings.certificate_dirs.clone(), registry);
        tls.extra_roots.clone_from(&settings.extra_roots);
        Self { inner: Arc::new(ConnectorInner { settings, tls, addresses: KnownAddresses::default() }) }
    }

    /// Returns whether a request for `url` is worth trying after the same request for `encrypted`
    /// has failed. The connection checks the addresses again.
    pub(in crate::registry) fn allows_unencrypted(&self, url: &Uri, encrypted: &Uri) -> bool {
        match self.inner.addresses.last(host(url)).as_slice() {
            // A proxy has done the lookup, or the lookup has failed.
            [] => self.inner.proxy(encrypted).is_some() || self.inner.proxy(url).is_some(),
            addresses => self.inner.is_insecure(url, addresses),
        }
    }

    /// Returns the login for the proxy if the proxy reads the request for `url` itself.
    pub(in crate::registry) fn proxy_authorization(&self, url: &Uri) -> Option<HeaderValue> {
        self.inner.proxy(url).filter(|_| !is_encrypted(url))?.basic_auth().cloned()
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Duplex>>;
    type Error = RegistryConnectError;
    type Future = BoxFuture<'static, Result<Self::Response, RegistryConnectError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), RegistryConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let inner = Arc::clone(&self.inner);
        async move { inner.connect(url).await.map(TokioIo::new) }.boxed()
    }
}

impl ConnectorInner {
    async fn connect(&self, url: Uri) -> Result<Box<dyn Duplex>, RegistryConnectError> {
        let proxy = self.proxy(&url);
        let next = proxy.as_ref().map_or(&url, Intercept::uri);
        let addresses = self.addresses.look_up(host(next), port(next)).await?;
        if let Some(admitted) = &self.settings.admitted {
            // A proxy may know a name that this machine does not.
            let targets = match proxy {
                Some(_) => self.addresses.look_up(host(&url), port(&url)).await.unwrap_or_default(),
                None => addresses.clone(),
            };
            if let Some(closed) = targets.iter().find(|target| !admitted.0(**target)) {
                return Err(RegistryConnectError::Closed(*closed));
            }
        }
        // A proxy looks up the name itself, so this machine does not know the server's addresses.
        let is_insecure = self.is_insecure(&url, if proxy.is_some() { &[] } else { &addresses });
        let connector = http_connector(addresses);
        if is_encrypted(&url) {
            let stream = match &proxy {
                Some(proxy) => open_tunnel(proxy, connector, &url).await?,
                None => open(connector, url.clone()).await?,
            };
            return self.start_tls(stream, server(&url), host(&url).to_owned(), is_insecure).await;
        }
        if !is_insecure {
            return Err(RegistryConnectError::Unencrypted(server(&url).to_owned()));
        }
        let stream = open(connector, next.clone()).await?;
        if proxy.is_none() {
            return Ok(Box::new(stream));
        }
        let (input, output) = stream.into_split();
        Ok(Box::new(tokio::io::join(input, output)))
    }

    /// Returns the proxy for a URL. Like most programs, never uses one for this machine.
    fn proxy(&self, url: &Uri) -> Option<Intercept> {
        let is_loopback = host(url) == "localhost" || host(url).parse::<IpAddr>().is_ok_and(|it| it.is_loopback());
        self.settings.proxies.intercept(url).filter(|_| !is_loopback)
    }

    fn is_insecure(&self, url: &Uri, addresses: &[SocketAddr]) -> bool {
        if self.settings.follows_scheme {
            return !is_encrypted(url);
        }
        // An address in the URL is known even behind a proxy.
        let addresses: Vec<IpAddr> = addresses.iter().map(SocketAddr::ip).chain(host(url).parse()).collect();
        self.settings.is_insecure(server(url), &addresses)
    }

    async fn start_tls(
        &self,
        stream: TcpStream,
        server: &str,
        host: String,
        is_insecure: bool,
    ) -> Result<Box<dyn Duplex>, RegistryConnectError> {
        let config = self.tls.config(server, is_insecure)?;
        let name = ServerName::try_from(host).map_err(|error| RegistryConnectError::Tls(io::Error::other(error)))?;
        let handshake = timeout(HANDSHAKE_TIME_MAX, TlsConnector::from(config).connect(name, stream)).await;
        match handshake.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => Err(tls_error(error, server)),
        }
    }
}

/// Converts an error of the TLS handshake. The most common causes get separate error variants,
/// whose messages tell the operator how to fix the problem.
fn tls_error(error: io::Error, server: &str) -> RegistryConnectError {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            RegistryConnectError::NotTls(server.to_owned())
        }
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            RegistryConnectError::UnknownIssuer(server.to_owned())
        }
        Some(rustls::Error::InvalidCertificate(CertificateError::NotValidForName)) => RegistryConnectError::NoNames,
        _ => RegistryConnectError::Tls(error),
    }
}

/// Returns HOST or HOST:PORT, as the URL has it.
fn server(url: &Uri) -> &str {
    url.authority().map_or("", Authority::as_str)
}

/// Returns the host of a URL, without the brackets of an IPv6 address.
fn host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

/// Returns a connector that uses only `addresses`, without another DNS lookup. It tries IPv4 and
/// IPv6 in parallel.
fn http_connector(
    addresses: Vec<SocketAddr>,
) -> HttpConnector<
    impl Service<Name, Response = std::vec::IntoIter<SocketAddr>, Error = Infallible, Future: Send> + Clone + Send + Sync,
> {
    let answer = service_fn(move |_: Name| std::future::ready(Ok::<_, Infallible>(addresses.clone().into_iter())));
    let mut connector = HttpConnector::new_with_resolver(answer);
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_keepalive(Some(KEEPALIVE_TIME));
    connector.set_keepalive_interval(Some(KEEPALIVE_TIME));
    connector.set_connect_timeout(Some(CONNECT_TIME_MAX));
    connector
}

/// Opens a connection through a proxy.
async fn open_tunnel<C>(proxy: &Intercept, connector: C, url: &Uri) -> Result<TcpStream, RegistryConnectError>
where
    C: Service<Uri, Response = TokioIo<TcpStream>, Future: Send + 'static>,
    C::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let mut tunnel = Tunnel::new(proxy.uri().clone(), connector);
    if let Some(authorization) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(authorization.clone());
    }
    open(tunnel, url.clone()).await
}

async fn open<C>(connector: C, url: Uri) -> Result<TcpStream, RegistryConnectError>
where
    C: Service<Uri, Response = TokioIo<TcpStream>>,
    C::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let opened = connector.oneshot(url).await;
    opened.map(TokioIo::into_inner).map_err(|error| RegistryConnectError::Tcp(error.into()))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use hyper_util::client::proxy::matcher::Matcher;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a test proxy that accepts one connection. Returns the proxy's address, and a future
    /// that yields the received request.
    async fn proxy() -> (String, impl Future<Output = String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://user:word@{}", listener.local_addr().unwrap());
        let served = async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            String::from_utf8(request).unwrap()
        };
        (address, served)
    }

    async fn connect(
        proxy: &str,
        mut settings: RegistrySettings,
        url: &'static str,
    ) -> Result<(), RegistryConnectError> {
        settings.proxies = Arc::new(Matcher::builder().all(proxy).build_strict().unwrap());
        let connector = Connector::new(Arc::new(settings), "reg.test");
        connector.oneshot(Uri::from_static(url)).await.map(drop)
    }

    #[tokio::test]
    async fn plain_http_through_a_proxy_is_allowed_only_for_insecure_registries() {
        let (address, _served) = proxy().await;
        for (insecure, url, is_allowed) in [
            ("reg.test", "http://reg.test/v2/", true),
            ("other.test", "http://reg.test/v2/", false),
            ("192.0.2.0/24", "http://192.0.2.1/v2/", true),
            ("192.0.2.0/24", "http://198.51.100.1/v2/", false),
        ] {
            let connected = connect(&address, RegistrySettings::new(&[], &[insecure.to_owned()]).unwrap(), url).await;
            assert_eq!(connected.is_ok(), is_allowed, "{insecure} {url}: {connected:?}");
        }
    }

    #[tokio::test]
    async fn encrypted_connection_through_a_proxy_uses_a_tunnel() {
        let (address, served) = proxy().await;
        let (_, request) = tokio::join!(connect(&address, RegistrySettings::default(), "https://reg.test/v2/"), served);
        assert!(request.starts_with("CONNECT reg.test:443 HTTP/1.1\r\n"), "{request}");
        assert!(request.contains("Proxy-Authorization: Basic dXNlcjp3b3Jk\r\n"), "{request}");
    }

    #[tokio::test]
    async fn connection_to_this_machine_does_not_use_the_proxy() {
        let refused = connect("http://192.0.2.1:1", RegistrySettings::default(), "http://localhost:1/").await;
        assert_matches!(refused, Err(RegistryConnectError::Tcp(_)));
    }
}

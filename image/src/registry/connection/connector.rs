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
use http::Uri;
use http::uri::InvalidUri;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use rustls::{CertificateError, InvalidMessage};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tower::{Service, ServiceExt, service_fn};

use super::certificates::TlsSettings;
use crate::registry::settings::RegistrySettings;
use crate::registry::url::{is_encrypted, port};

/// Timeout for one DNS lookup. By default, the C library waits up to 10 seconds for each
/// unresponsive name server. The timeout must be short, because on a node without internet access,
/// every task that needs a registry waits for this timeout.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(5);

/// Total timeout for connecting to a server, even if several of its addresses are tried.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);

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
    /// No address of the server accepts a connection.
    #[error("no connection is possible")]
    Tcp(#[source] Box<dyn Error + Send + Sync>),
    /// The server does not use TLS.
    #[error("it does not use TLS; to allow this, start the daemon with --insecure-registry {0}")]
    NotTls(String),
    /// The certificate has an unknown issuer.
    #[error("this machine does not trust its certificate; add its root certificate as /etc/docker/certs.d/{0}/ca.crt")]
    UnknownIssuer(String),
    /// The TLS handshake failed for another reason.
    #[error("no encrypted connection is possible")]
    Tls(#[source] io::Error),
    /// A root certificate for this server cannot be read.
    #[error("its root certificate {path} cannot be read")]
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
    proxies: Matcher,
}

/// A connection with or without TLS.
pub(in crate::registry) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

impl Connection for Box<dyn Duplex> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl Connector {
    /// Creates a connector with the proxies of the environment (`HTTPS_PROXY` and so on).
    pub(in crate::registry) fn new(settings: Arc<RegistrySettings>) -> Self {
        Self::with_proxies(settings, Matcher::from_env())
    }

    fn with_proxies(settings: Arc<RegistrySettings>, proxies: Matcher) -> Self {
        let tls = TlsSettings::new(settings.certificate_dirs.clone());
        Self { inner: Arc::new(ConnectorInner { settings, tls, proxies }) }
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
        let server = url.authority().map(|authority| authority.as_str().to_owned()).unwrap_or_default();
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        // Like most programs, never use a proxy for connections to this machine.
        let proxy = self.proxies.intercept(&url).filter(|_| !is_loopback);
        let (stream, addresses) = match proxy {
            // The proxy looks up the name, so this machine does not know the addresses.
            Some(proxy) => (open_tunnel(&proxy, &url).await?, Vec::new()),
            None => {
                let addresses = lookup(&url).await?;
                (open(http_connector(addresses.clone()), url.clone()).await?, addresses)
            }
        };
        let addresses: Vec<IpAddr> = addresses.iter().map(SocketAddr::ip).collect();
        let is_insecure = self.settings.is_insecure(&server, &addresses);
        match is_encrypted(&url) {
            true => self.start_tls(stream, &server, host, is_insecure).await,
            false if is_insecure => Ok(Box::new(stream)),
            false => Err(RegistryConnectError::Unencrypted(server)),
        }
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

/// Converts an error of the TLS handshake. The two most common causes get separate error variants,
/// whose messages tell the operator how to fix the problem.
fn tls_error(error: io::Error, server: &str) -> RegistryConnectError {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            RegistryConnectError::NotTls(server.to_owned())
        }
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            RegistryConnectError::UnknownIssuer(server.to_owned())
        }
        _ => RegistryConnectError::Tls(error),
    }
}

/// Returns all addresses of the host in a URL.
async fn lookup(url: &Uri) -> Result<Vec<SocketAddr>, RegistryConnectError> {
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
    let found = timeout(LOOKUP_TIME_MAX, tokio::net::lookup_host((host, port(url)))).await;
    Ok(found.map_err(|_| RegistryConnectError::LookupTime)?.map_err(RegistryConnectError::Lookup)?.collect())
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
    connector.set_connect_timeout(Some(CONNECT_TIME_MAX));
    connector
}

/// Opens a connection through a proxy.
async fn open_tunnel(proxy: &Intercept, url: &Uri) -> Result<TcpStream, RegistryConnectError> {
    let mut tunnel = Tunnel::new(proxy.uri().clone(), http_connector(lookup(proxy.uri()).await?));
    if let Some(authorization) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(authorization.clone());
    }
    // Add the port to the URL. Without it, the tunnel would always use port 443, even for HTTP.
    let target = format!("{}:{}", url.host().unwrap_or_default(), port(url));
    let target = target.parse().map_err(|error: InvalidUri| RegistryConnectError::Tcp(error.into()))?;
    open(tunnel, target).await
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

    async fn connect(proxy: &str, settings: RegistrySettings, url: &'static str) -> Result<(), RegistryConnectError> {
        let proxies = Matcher::builder().all(proxy).build();
        let connector = Connector::with_proxies(Arc::new(settings), proxies);
        connector.oneshot(Uri::from_static(url)).await.map(drop)
    }

    #[tokio::test]
    async fn plain_http_through_a_proxy_is_allowed_only_for_insecure_registries() {
        for (insecure, is_allowed) in [("reg.test", true), ("other.test", false)] {
            let (address, served) = proxy().await;
            let settings = RegistrySettings::new(&[], &[insecure.to_owned()]).unwrap();
            let (connected, request) = tokio::join!(connect(&address, settings, "http://reg.test/v2/"), served);
            assert!(request.starts_with("CONNECT reg.test:80 HTTP/1.1\r\n"), "{request}");
            assert!(request.contains("Proxy-Authorization: Basic dXNlcjp3b3Jk\r\n"), "{request}");
            assert_eq!(connected.is_ok(), is_allowed, "{connected:?}");
        }
    }

    #[tokio::test]
    async fn connection_to_this_machine_does_not_use_the_proxy() {
        let refused = connect("http://192.0.2.1:1", RegistrySettings::default(), "http://localhost:1/").await;
        assert!(matches!(refused, Err(RegistryConnectError::Tcp(_))), "{refused:?}");
    }
}

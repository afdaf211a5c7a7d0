//! Connects to other managers with TCP, TLS and HTTP/2.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use hyper_util::rt::TokioIo;
use nix::sys::socket::{setsockopt, sockopt};
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use skep_proto::model::NodeId;
use skep_proto::trust_mismatch::is_trust_mismatch;
use tokio::io::AsyncBufReadExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use super::error::{DialError, NetError};
use crate::caller::{CertifiedNode, MANAGER_OU};

/// Time limit for the TCP connection and the TLS handshake together. A manager on the same
/// continent needs a tenth of this time.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(2);

/// TCP user timeout in milliseconds: the kernel closes a connection if sent data stays
/// unacknowledged for this long. The timeout also works on an otherwise idle connection, because
/// heartbeats are sent all the time.
const SILENCE_MS_MAX: u32 = 3_000;

/// A ping is sent after this time without traffic. The ping detects a manager process that hangs
/// while its kernel still acknowledges data.
const PING_AFTER: Duration = Duration::from_secs(5);

/// Connects to other managers, using this node's certificate. The certificate can be replaced.
/// Clones are cheap.
#[derive(Clone, Debug)]
pub struct Dialer(Arc<ArcSwap<ClientConfig>>);

impl Dialer {
    /// Creates a dialer with a configuration from [`super::client_config`].
    #[must_use]
    pub fn new(config: Arc<ClientConfig>) -> Self {
        Self(Arc::new(ArcSwap::new(config)))
    }

    /// Uses another configuration for all new connections.
    pub fn swap(&self, config: Arc<ClientConfig>) {
        self.0.store(config);
    }

    /// Connects to the manager at HOST:PORT. The TLS handshake proves that the server is a manager
    /// of this cluster.
    ///
    /// # Errors
    /// If the address is invalid, no server answers in time, or the server is not a manager of this
    /// cluster. Also if the server does not trust the root CA of this node's certificate.
    pub async fn dial(&self, address: &str) -> Result<Channel, NetError> {
        let wrap = |source: tonic::transport::Error| NetError::Dial { address: address.to_owned(), source };
        let (target, config) = (address.to_owned(), self.0.load_full());
        // The scheme is `http`, because this module does TLS itself.
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(wrap)?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIME_MAX)
            .http2_keep_alive_interval(PING_AFTER)
            .keep_alive_timeout(Duration::from_millis(SILENCE_MS_MAX.into()))
            .keep_alive_while_idle(true);
        let connector = service_fn(move |_| connect_tls(target.clone(), Arc::clone(&config)));
        endpoint.connect_with_connector(connector).await.map_err(wrap)
    }

    /// Connects to HOST:PORT, does the TLS handshake, and checks that the server is the expected
    /// node. This check is necessary because another machine may use the address now. Does not
    /// start HTTP/2.
    ///
    /// # Errors
    /// If the expected node does not answer in time. No request was sent in this case.
    pub async fn reach(&self, address: &str, wanted: NodeId) -> Result<TlsStream<TcpStream>, DialError> {
        let slow = |_| DialError::Slow { address: address.to_owned(), limit: CONNECT_TIME_MAX };
        let connecting = async {
            let owned = || address.to_owned();
            let tcp = connect_tcp(address).await.map_err(|source| DialError::Connect { address: owned(), source })?;
            handshake(tcp, self.0.load_full()).await.map_err(|source| DialError::Tls { address: owned(), source })
        };
        let stream = tokio::time::timeout(CONNECT_TIME_MAX, connecting).await.map_err(slow)??;
        match server_identity(&stream) {
            Some(server) if server.node == wanted => Ok(stream),
            _ => Err(DialError::Another { address: address.to_owned(), wanted }),
        }
    }
}

async fn connect_tls(address: String, config: Arc<ClientConfig>) -> std::io::Result<TokioIo<TlsStream<TcpStream>>> {
    let mut stream = handshake(connect_tcp(&address).await?, config).await?;
    // Wait for the server's first message, to find out whether it accepted our certificate. In TLS
    // 1.3, the server checks the certificate only after our side of the handshake is done. It then
    // sends its HTTP/2 settings on success, or a TLS alert on failure. The HTTP/2 library would
    // often report that alert as just a closed connection.
    let failure = stream.fill_buf().await.err();
    match failure {
        Some(error) if is_trust_mismatch(&error) => Err(error),
        // Ignore other errors here. They will show up in the first call on this connection.
        _ => Ok(TokioIo::new(stream)),
    }
}

async fn connect_tcp(address: &str) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    setsockopt(&stream, sockopt::TcpUserTimeout, &SILENCE_MS_MAX)?;
    Ok(stream)
}

async fn handshake(stream: TcpStream, config: Arc<ClientConfig>) -> std::io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(MANAGER_OU).expect("a DNS label");
    TlsConnector::from(config).connect(name, stream).await
}

fn server_identity(stream: &TlsStream<TcpStream>) -> Option<CertifiedNode> {
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first)?;
    CertifiedNode::from_certificate(certificate).ok()
}

//! Connections to managers: TCP, TLS and HTTP/2.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use async_trait::async_trait;
use hyper_util::rt::TokioIo;
use nix::sys::socket::{setsockopt, sockopt};
use rustls::{CertificateError, ClientConfig};
use rustls_pki_types::ServerName;
use skep_proto::certificate::{CertifiedNode, MANAGER_OU};
use skep_proto::tls::{client_config, renewal_config};
use skep_proto::trust_mismatch::{TrustMismatch, is_trust_mismatch};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use crate::identity::{Identity, IdentityError};

/// Timeout for opening a TCP connection. An offline manager never answers, so the agent waits for
/// the whole timeout. The timeout is short, so that the agent can try other managers before the
/// leader marks this node as down.
const TCP_MAX: Duration = Duration::from_secs(1);

/// Timeout for the TCP and TLS handshakes together. A manager on the same continent usually needs a
/// tenth of this time, but is slower when thousands of agents connect at once.
const CONNECT_MAX: Duration = Duration::from_secs(3);

/// The kernel closes the connection if sent data stays unacknowledged for this many milliseconds.
/// This TCP timeout needs outgoing data to detect a lost connection, and the agent's heartbeats
/// provide that data. The timeout is short, because a new leader marks this node as down unless the
/// node reconnects within three seconds.
const SILENCE_MS_MAX: u32 = 2_000;

/// Interval of HTTP/2 pings on an idle connection. The interval is long, to keep the load low in a
/// large swarm. A long interval is enough, because pings are needed only before a session begins.
/// During a session, heartbeats detect a hung connection sooner.
const PING_AFTER: Duration = Duration::from_secs(30);

/// Timeout for the response to a ping.
const PING_MAX: Duration = Duration::from_secs(30);

/// HTTP/2 flow control window of one call: the maximum number of unread bytes from the manager.
const CALL_WINDOW: u32 = 1 << 20;

/// HTTP/2 flow control window of the whole connection, in bytes. Unread copies of images cannot fill it, so they
/// block no message of the session.
const CONNECTION_WINDOW: u32 = 256 * CALL_WINDOW;

/// The reason why a connection to a manager failed.
pub type ConnectError = Box<dyn Error + Send + Sync>;

/// Connects to managers.
#[async_trait]
pub trait Connect: Send + Sync + 'static {
    /// Connects to HOST:PORT.
    ///
    /// # Errors
    /// If nothing answers, or if the peer is not a manager of this cluster.
    async fn connect(&self, address: &str) -> Result<Channel, ConnectError>;

    /// Like [`Connect::connect`], but waits longer for the handshake of a busy manager.
    async fn connect_with_extra_time(&self, address: &str, _extra: Duration) -> Result<Channel, ConnectError> {
        self.connect(address).await
    }

    /// Connects to HOST:PORT to renew the certificate. Both sides accept expired certificates on
    /// this connection.
    ///
    /// # Errors
    /// If nothing answers, or if the peer is not a manager of this cluster.
    async fn connect_to_renew(&self, address: &str) -> Result<Channel, ConnectError>;

    /// Uses a new certificate for all following connections.
    ///
    /// # Errors
    /// If the certificate cannot be used.
    fn renew(&self, identity: &Identity) -> Result<(), IdentityError>;
}

/// Connects with mutual TLS, using the node's identity.
#[derive(Debug)]
pub struct TlsConnect {
    configs: ArcSwap<Configs>,
}

/// The TLS configurations for normal connections and for certificate renewals.
#[derive(Debug)]
struct Configs {
    usual: Arc<ClientConfig>,
    renewal: Arc<ClientConfig>,
}

impl Configs {
    fn new(identity: &Identity) -> Result<Self, IdentityError> {
        let Identity { certificate, key, root, .. } = identity;
        Ok(Self { usual: client_config(certificate, key, root)?, renewal: renewal_config(certificate, key, root)? })
    }
}

impl TlsConnect {
    /// Creates a connector for this identity.
    ///
    /// # Errors
    /// If the key and the certificate cannot be used.
    pub fn new(identity: &Identity) -> Result<Self, IdentityError> {
        Ok(Self { configs: ArcSwap::from_pointee(Configs::new(identity)?) })
    }
}

#[async_trait]
impl Connect for TlsConnect {
    async fn connect(&self, address: &str) -> Result<Channel, ConnectError> {
        self.connect_with_extra_time(address, Duration::ZERO).await
    }

    async fn connect_with_extra_time(&self, address: &str, extra: Duration) -> Result<Channel, ConnectError> {
        connect_within(address, Arc::clone(&self.configs.load().usual), CONNECT_MAX + extra).await
    }

    async fn connect_to_renew(&self, address: &str) -> Result<Channel, ConnectError> {
        connect_with(address, Arc::clone(&self.configs.load().renewal)).await
    }

    fn renew(&self, identity: &Identity) -> Result<(), IdentityError> {
        self.configs.store(Arc::new(Configs::new(identity)?));
        Ok(())
    }
}

/// Connects with a TLS configuration. tonic gets an `http` address instead of `https`, because this
/// module does the TLS handshake itself.
///
/// # Errors
/// If nothing answers, or if the certificate of the peer is not accepted.
pub(crate) async fn connect_with(address: &str, config: Arc<ClientConfig>) -> Result<Channel, ConnectError> {
    connect_within(address, config, CONNECT_MAX).await
}

/// Returns whether a manager with the node id of `identity` listens at HOST:PORT.
pub async fn has_same_node(address: &str, identity: &Identity) -> bool {
    let Ok(configs) = Configs::new(identity) else { return false };
    let Ok(stream) = bounded(address.to_owned(), configs.renewal, CONNECT_MAX).await else { return false };
    let leaf = stream.inner().get_ref().1.peer_certificates().and_then(|chain| chain.first());
    leaf.is_some_and(|leaf| CertifiedNode::from_certificate(leaf).is_ok_and(|peer| peer.node == identity.node))
}

async fn connect_within(address: &str, config: Arc<ClientConfig>, limit: Duration) -> Result<Channel, ConnectError> {
    let target = address.to_owned();
    let connector = service_fn(move |_| bounded(target.clone(), Arc::clone(&config), limit));
    let connected = endpoint(address)?.connect_with_connector(connector).await;
    // Return only the root cause. The outer errors only repeat that the connection failed.
    connected.map_err(|error| if is_trust_mismatch(&error) { TrustMismatch::Root.into() } else { root(&error) })
}

/// Returns the root cause of an error.
fn root(error: &(dyn Error + 'static)) -> ConnectError {
    let mut cause = error;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    let tls = cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref).and_then(|inner| inner.downcast_ref());
    tls.and_then(explain_validity_error).map_or_else(|| cause.to_string(), str::to_owned).into()
}

/// Explains a certificate validity error to the operator.
fn explain_validity_error(error: &rustls::Error) -> Option<&'static str> {
    let rustls::Error::InvalidCertificate(error) = error else { return None };
    match error {
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => Some(
            "the manager's certificate is not valid yet according to this machine's clock; check the clocks of both machines",
        ),
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => Some(
            "the manager's certificate has expired according to this machine's clock; check the clocks of both machines, or the manager was off for a long time",
        ),
        _ => None,
    }
}

async fn bounded(
    address: String,
    config: Arc<ClientConfig>,
    limit: Duration,
) -> Result<TokioIo<TlsStream<TcpStream>>, ConnectError> {
    let late = || format!("no answer within {} s", limit.as_secs());
    timeout(limit, secure(address, config)).await.map_err(|_| late())?
}

fn endpoint(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    let endpoint = endpoint.initial_stream_window_size(CALL_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
    Ok(endpoint.http2_keep_alive_interval(PING_AFTER).keep_alive_timeout(PING_MAX).keep_alive_while_idle(true))
}

async fn secure(address: String, config: Arc<ClientConfig>) -> Result<TokioIo<TlsStream<TcpStream>>, ConnectError> {
    let stream = timeout(TCP_MAX, TcpStream::connect(&address)).await??;
    stream.set_nodelay(true)?;
    setsockopt(&stream, sockopt::TcpUserTimeout, &SILENCE_MS_MAX)?;
    socket2::SockRef::from(&stream).set_tcp_notsent_lowat(skep_api::node_link::UNSENT_BYTES_MAX)?;
    let name = ServerName::try_from(MANAGER_OU).expect("a DNS label");
    let secured = TlsConnector::from(config).connect(name, stream).await?;
    Ok(TokioIo::new(secured))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_message_for_an_expired_certificate_mentions_the_clock() {
        let text = |why: CertificateError| root(&io::Error::new(io::ErrorKind::InvalidData, rustls::Error::from(why)));
        assert!(text(CertificateError::NotValidYet).to_string().contains("check the clocks"));
        assert!(text(CertificateError::Expired).to_string().contains("has expired according to this machine's clock"));
        assert!(!text(CertificateError::UnknownIssuer).to_string().contains("clock"));
    }
}

//! Lets a client recognize its swarm with only a token, before it sends the token.
//!
//! The client asks for the application protocol [`ALPN`], and sends 16 bytes after the handshake.
//! They are zero if the CA that the token names has issued the server's certificate for the API.
//! Otherwise they are the id of the token. The server then answers with an HMAC of keying material
//! of this connection, keyed with the token's hash. So a relay cannot use the answer on another
//! connection. HTTP/1.1 or HTTP/2 follows. *Source*: RFC 8446, section 7.5.
//!
//! A client that logs in has no token yet, and so accepts only the certificate.

use std::io;
use std::sync::Arc;

use ring::hmac;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{AlertDescription, ClientConfig, ConnectionCommon, RootCertStore};
use skep_common::tls::AnyCertificate;
use skep_common::tls::provider;
use skep_proto::model::{BearerToken, RootDigest};
use skep_proto::tls::verifier;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client};

/// The application protocol that begins with the proof.
pub const ALPN: &[u8] = b"skep/1";

/// A name in every certificate of the API. No certificate of a node has it.
pub const API_NAME: &str = "skep-api";

const LABEL: &[u8] = b"EXPERIMENTAL skep server proof";

const NO_MANAGER: &str = "this node is no manager, or it is locked; use the address of another manager";
const OTHER_SERVER: &str = "another service answers there; use the port of `skep daemon --api-addr`";
const OTHER_CA: &str = "the server has another CA than the rule names, so no identity was sent; check the address, \
                        or ask an admin whether `skep swarm ca --rotate` has changed the rule's text";
const UNKNOWN_TOKEN: &str = "the server does not know this token, so the token was not sent; \
                             it was removed, is mistyped, or belongs to another swarm";

/// Makes the handshake with the server `name`, and checks that it is a manager of the token's swarm.
///
/// # Errors
/// If the connection fails, or if the server cannot prove its identity.
pub async fn connect(tcp: TcpStream, name: &str, token: &BearerToken) -> io::Result<client::TlsStream<TcpStream>> {
    connect_to_swarm(tcp, name, token.digest, Some(token)).await
}

/// Like [`connect`], for the swarm whose CA has this digest.
///
/// # Errors
/// If the connection fails, or if the server cannot prove its identity.
pub async fn connect_to_swarm(
    tcp: TcpStream,
    name: &str,
    digest: RootDigest,
    token: Option<&BearerToken>,
) -> io::Result<client::TlsStream<TcpStream>> {
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&rustls::version::TLS13]);
    let later = Arc::new(AnyCertificate::WithItsKey);
    let builder = builder.map_err(io::Error::other)?.dangerous().with_custom_certificate_verifier(later);
    let mut config = builder.with_no_client_auth();
    config.alpn_protocols = vec![ALPN.to_vec()];
    let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
    let mut tls = TlsConnector::from(Arc::new(config)).connect(name, tcp).await.map_err(explain)?;
    let session = tls.get_ref().1;
    if session.alpn_protocol() != Some(ALPN) {
        return Err(io::Error::other(OTHER_SERVER));
    }
    let is_certified = session.peer_certificates().and_then(|chain| verify(chain, digest)).is_some();
    let prover = if is_certified { None } else { Some(token.ok_or_else(|| io::Error::other(OTHER_CA))?) };
    let (material, mut proof) = (material(session)?, [0; 32]);
    tls.write_u128(prover.map_or(0, |token| token.id.bits())).await?;
    tls.flush().await?;
    if let Some(token) = prover {
        tls.read_exact(&mut proof).await?;
        hmac::verify(&key(&token.hash()), &material, &proof).map_err(|_| io::Error::other(UNKNOWN_TOKEN))?;
    }
    Ok(tls)
}

/// Returns the key of the proof for the hash of a token.
pub fn key(hash: &[u8; 32]) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, hash)
}

/// Returns the value that the proof signs.
///
/// # Errors
/// If the handshake is not complete.
pub fn material<Side>(session: &ConnectionCommon<Side>) -> io::Result<[u8; 32]> {
    session.export_keying_material([0; 32], LABEL, None).map_err(io::Error::other)
}

/// Checks that the root with this digest has issued the first certificate for the API.
fn verify(chain: &[CertificateDer<'static>], digest: RootDigest) -> Option<ServerCertVerified> {
    let ((own, others), mut roots) = (chain.split_first()?, RootCertStore::empty());
    roots.add(others.iter().find(|root| RootDigest::of_der(root) == digest)?.clone()).ok()?;
    verifier(roots).ok()?.verify_server_cert(own, others, &API_NAME.try_into().ok()?, &[], UnixTime::now()).ok()
}

fn explain(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::AlertReceived(AlertDescription::AccessDenied)) => io::Error::other(NO_MANAGER),
        Some(_) => io::Error::other(OTHER_SERVER),
        None => error,
    }
}

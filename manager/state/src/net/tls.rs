//! TLS configuration of servers and clients.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme};
use rustls_pki_types::{CertificateDer, UnixTime};
use skep_common::tls::provider;
use skep_proto::tls::{ALPN, TlsError, identity, nearest_valid_time, root_store};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use super::error::NetError;

/// Returns the server's configuration. Clients may connect without a certificate. If a client sends
/// a certificate, that certificate must be signed by the root.
///
/// # Errors
/// If the certificate, the key or the root cannot be read, or if the key does not belong to the
/// certificate.
pub fn server_config(certificate: &str, key: &str, root: &str) -> Result<Arc<ServerConfig>, NetError> {
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(root_store(root)?), provider());
    let verifier = verifier.allow_unauthenticated().build().map_err(TlsError::Verifier)?;
    let (chain, key) = identity(certificate, key)?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(TlsError::Identity)?
        .with_client_cert_verifier(Arc::new(ExpiredCertificateVerifier(verifier)))
        .with_single_cert(chain, key)
        .map_err(TlsError::Identity)?;
    config.alpn_protocols = vec![ALPN.to_vec()];
    Ok(Arc::new(config))
}

/// The TLS configuration for new connections. It can be replaced while the server runs.
#[derive(Clone, Debug)]
pub struct TlsSlot(watch::Sender<Arc<ServerConfig>>);

impl TlsSlot {
    /// Creates the holder with the initial TLS configuration.
    #[must_use]
    pub fn new(config: Arc<ServerConfig>) -> Self {
        Self(watch::Sender::new(config))
    }

    /// Uses another configuration for all new connections. Open connections stay unchanged.
    pub fn swap(&self, config: Arc<ServerConfig>) {
        self.0.send_replace(config);
    }

    /// Returns an acceptor with the current configuration.
    pub(super) fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(Arc::clone(&self.0.borrow()))
    }
}

/// A verifier that also accepts client certificates outside of their validity period. A client with
/// such a certificate becomes a [`crate::caller::Caller::Expired`].
#[derive(Debug)]
struct ExpiredCertificateVerifier(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for ExpiredCertificateVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.0.verify_client_cert(end_entity, intermediates, nearest_valid_time(end_entity, now))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

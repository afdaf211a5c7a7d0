//! Configures TLS for connections to managers. Agents and managers follow the same rules. Only this
//! file and the TLS files of `agent`, `engine` and `manager` refer to the cryptography library.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::VerifierBuilderError;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use skep_common::tls::provider;

use crate::certificate::{CertifiedNode, InvalidNodeCertificate, validity};
use crate::model::{ClusterId, NodeRole};
use crate::trust_mismatch::{TrustMismatch, UntrustedManager};

/// The application protocol of a connection. gRPC requires HTTP/2.
pub const ALPN: &[u8] = b"h2";

/// The reason why a key and certificates cannot be used for TLS.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A text is not valid PEM.
    #[error("read the PEM of the {what}")]
    Pem {
        /// Description of the text, such as `root certificate`.
        what: &'static str,
        /// The cause.
        #[source]
        source: pem::Error,
    },
    /// A root certificate cannot be used.
    #[error("trust the root certificate")]
    Root(#[source] rustls::Error),
    /// There is no root certificate.
    #[error("verify certificates with the root certificate")]
    Verifier(#[from] VerifierBuilderError),
    /// The certificate does not identify a node.
    #[error(transparent)]
    Node(#[from] InvalidNodeCertificate),
    /// The node's certificate and key do not match.
    #[error("use the node's certificate and key")]
    Identity(#[source] rustls::Error),
}

/// Returns the TLS configuration that a node uses to connect to managers. The node presents its
/// certificate, and accepts only managers of its own cluster. All arguments are PEM.
///
/// # Errors
/// If the certificate, the key or a root cannot be read, or if the key does not belong to the
/// certificate.
pub fn client_config(certificate: &str, key: &str, roots: &str) -> Result<Arc<ClientConfig>, TlsError> {
    node_config((certificate, key, roots), false)
}

/// Like [`client_config`], but also accepts expired manager certificates. A node that was offline
/// for a long time uses this configuration to renew its own certificate. The connection must not be
/// used for anything else.
///
/// # Errors
/// The same errors as in [`client_config`].
pub fn renewal_config(certificate: &str, key: &str, roots: &str) -> Result<Arc<ClientConfig>, TlsError> {
    node_config((certificate, key, roots), true)
}

fn node_config(
    (certificate, key, roots): (&str, &str, &str),
    accepts_expired: bool,
) -> Result<Arc<ClientConfig>, TlsError> {
    let (chain, key) = identity(certificate, key)?;
    let own = chain.first().ok_or(InvalidNodeCertificate("there is none"))?;
    let cluster = CertifiedNode::from_certificate(own)?.cluster;
    let verifier = ManagerVerifier { inner: verifier(root_store(roots)?)?, cluster, accepts_expired };
    let builder = ClientConfig::builder_with_provider(provider());
    let builder = builder.with_safe_default_protocol_versions().map_err(TlsError::Identity)?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = builder.with_client_auth_cert(chain, key).map_err(TlsError::Identity)?;
    config.alpn_protocols = vec![ALPN.to_vec()];
    Ok(Arc::new(config))
}

/// Reads the certificate chain and the key of a node.
///
/// # Errors
/// If the certificate or the key is not valid PEM.
pub fn identity(
    certificate: &str,
    key: &str,
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), TlsError> {
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes());
    let key = key.map_err(|source| TlsError::Pem { what: "node's key", source })?;
    Ok((certificates(certificate, "node's certificate")?, key))
}

/// Builds a trust store from root certificates in PEM format.
///
/// # Errors
/// If a root certificate cannot be used.
pub fn root_store(roots: &str) -> Result<RootCertStore, TlsError> {
    let mut store = RootCertStore::empty();
    for root in certificates(roots, "root certificate")? {
        store.add(root).map_err(TlsError::Root)?;
    }
    Ok(store)
}

/// Returns a verifier that accepts a server certificate if it was signed by one of the roots,
/// directly or through other certificates.
///
/// # Errors
/// If there is no root.
pub fn verifier(roots: RootCertStore) -> Result<Arc<WebPkiServerVerifier>, TlsError> {
    Ok(WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build()?)
}

/// Reads certificates from PEM. `what` describes them in the error.
pub(crate) fn certificates(pem: &str, what: &'static str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let read: Result<_, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    read.map_err(|source| TlsError::Pem { what, source })
}

/// Clamps `now` to the certificate's validity period. Verifying at the returned time lets an
/// expired certificate pass.
#[must_use]
pub fn nearest_valid_time(certificate: &CertificateDer<'_>, now: UnixTime) -> UnixTime {
    let Some((from, until)) = validity(certificate) else { return now };
    let seconds = i64::try_from(now.as_secs()).unwrap_or(i64::MAX).min(until).max(from);
    UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
}

/// A TLS verifier that accepts only the managers of one cluster. A certificate may name a manager
/// of this cluster but be signed by an unknown root. The verifier then returns an
/// [`UntrustedManager`] error that contains the certificate.
#[derive(Debug)]
struct ManagerVerifier {
    inner: Arc<WebPkiServerVerifier>,
    cluster: ClusterId,
    accepts_expired: bool,
}

impl ServerCertVerifier for ManagerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let server = CertifiedNode::from_certificate(end_entity);
        if !server.is_ok_and(|server| (server.cluster, server.role) == (self.cluster, NodeRole::Manager)) {
            return Err(TrustMismatch::Swarm.into());
        }
        let then = if self.accepts_expired { nearest_valid_time(end_entity, now) } else { now };
        let verified = self.inner.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, then);
        verified.map_err(|error| match error {
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
                UntrustedManager { certificate: end_entity.to_vec() }.into()
            }
            other => other,
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

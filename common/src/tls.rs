//! Chooses the cryptography of TLS, and lets a client connect to a server whose certificate it cannot check.

use std::sync::Arc;

use rcgen::{KeyPair, PKCS_ECDSA_P384_SHA384};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};

/// Returns the crypto provider for rustls. It prefers the post-quantum exchange X25519MLKEM768, whose
/// share browsers send in their first message.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

/// The kinds of keys that [`provider`] can sign with, for messages.
pub const KEY_KINDS: &str = "RSA with 2,048 to 8,192 bits, P-256, P-384, P-521 or Ed25519";

/// Generates the key of a root, a node or a site. The curve is named here, so that no upgrade of a
/// library changes it.
///
/// # Errors
/// If the system has no random numbers.
pub fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384)
}

/// A verifier that accepts the certificate of every server.
#[derive(Debug)]
pub enum AnyCertificate {
    /// The server must have the key of its certificate. So the caller can check the certificate later.
    WithItsKey,
    /// Nothing is checked. This also admits old certificates and short keys, which rustls cannot read.
    Unchecked,
}

fn algorithms() -> WebPkiSupportedAlgorithms {
    provider().signature_verification_algorithms
}

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self {
            Self::WithItsKey => verify_tls12_signature(message, certificate, signature, &algorithms()),
            Self::Unchecked => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self {
            Self::WithItsKey => verify_tls13_signature(message, certificate, signature, &algorithms()),
            Self::Unchecked => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}

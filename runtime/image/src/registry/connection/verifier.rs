//! Verifies the certificate of a server.
//!
//! The library `webpki` does all checks: signatures, validity, purpose, constraints and the host
//! name. It is made for the public web, and refuses two things that private registries use and that
//! Docker accepts:
//! - a server certificate that is marked as an authority, as `openssl req -x509` does by default;
//! - a server certificate that the operator has stored in place of its root certificate.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, PeerMisbehaved, RootCertStore, SignatureScheme};
use rustls_pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, ServerName, SignatureVerificationAlgorithm,
    SubjectPublicKeyInfoDer, UnixTime,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::OID_X509_EXT_BASIC_CONSTRAINTS;

use super::algorithms::PROVIDER;

/// The encoding of the value "true".
const TRUE: u8 = 0xff;

/// The certificates that a connection accepts. In both cases, the server must prove that it has the
/// key of its certificate.
#[derive(Debug)]
pub(super) enum ServerTrust {
    /// Every certificate, for insecure registries.
    Any,
    /// These certificates, and those that they have signed.
    Roots(Vec<CertificateDer<'static>>),
}

impl ServerCertVerifier for ServerTrust {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Self::Roots(trusted) = self else { return Ok(ServerCertVerified::assertion()) };
        let (_, original) =
            x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
        if matches!(original.subject_alternative_name(), Ok(None)) {
            return Err(CertificateError::NotValidForName.into());
        }
        let plain = without_authority_flag(certificate, &original);
        let signed = original.tbs_certificate.as_ref();
        let changed = &plain[offset(certificate, signed)..][..signed.len()];
        let algorithms = PROVIDER.signature_verification_algorithms.all.iter();
        let algorithms: Vec<_> =
            algorithms.map(|&algorithm| OriginalSignature { algorithm, changed, signed }).collect();
        let algorithms: Vec<_> = algorithms.iter().map(|it| it as &dyn SignatureVerificationAlgorithm).collect();
        let (parsed, mut roots) = (ParsedCertificate::try_from(&plain)?, RootCertStore::empty());
        if trusted.iter().any(|root| root == certificate) {
            // The library looks for an issuer last, after it has checked validity and purpose.
            match verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], now, &algorithms) {
                Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {}
                other => other?,
            }
        } else {
            roots.add_parsable_certificates(trusted.iter().cloned());
            verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, now, &algorithms)?;
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let known = &PROVIDER.signature_verification_algorithms;
        let offered = known.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
        let kind = offered.ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?.1[0].signature_alg_id();
        let key = public_key(certificate)?;
        let key = webpki::RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        // In TLS 1.2, the scheme does not name the curve.
        let mut algorithms = known.all.iter().filter(|algorithm| algorithm.signature_alg_id() == kind);
        if algorithms.any(|&algorithm| key.verify_signature(algorithm, message, signed.signature()).is_ok()) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let known = &PROVIDER.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &public_key(certificate)?, signed, known)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}

/// Returns the public key of a certificate, also of one in version 1 of X.509.
pub(super) fn public_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    let parsed = webpki::anchor_from_trusted_cert(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(webpki::spki_for_anchor(&parsed))
}

/// Returns a copy of a certificate in which the flag `cA` is false. All other bytes are unchanged.
///
/// *Source*: RFC 5280, section 4.2.1.9.
fn without_authority_flag(bytes: &[u8], parsed: &X509Certificate<'_>) -> CertificateDer<'static> {
    let mut copy = bytes.to_vec();
    // The value is a sequence (0x30) that begins with a boolean (1) of one byte.
    if let Ok(Some(constraints)) = parsed.get_extension_unique(&OID_X509_EXT_BASIC_CONSTRAINTS)
        && let [0x30, _, 1, 1, TRUE, ..] = constraints.value
    {
        copy[offset(bytes, &constraints.value[4..])] = 0;
    }
    copy.into()
}

/// Returns the position of `part`, which must be a slice of `whole`.
fn offset(whole: &[u8], part: &[u8]) -> usize {
    part.as_ptr().addr() - whole.as_ptr().addr()
}

/// Checks the signature of a certificate from [`without_authority_flag`] against the bytes that its
/// issuer has really signed. Checks all other signatures as usual.
#[derive(Debug)]
struct OriginalSignature<'a> {
    algorithm: &'a dyn SignatureVerificationAlgorithm,
    changed: &'a [u8],
    signed: &'a [u8],
}

impl SignatureVerificationAlgorithm for OriginalSignature<'_> {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        self.algorithm.verify_signature(key, if message == self.changed { self.signed } else { message }, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

//! Client certificates, for servers that demand one.

use std::error::Error;
use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;
use rustls::{AlertDescription, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::algorithms::PROVIDER;
use super::verifier::public_key;
use crate::registry::error::causes;

/// The client certificates of a connection, the preferred one first.
#[derive(Debug)]
pub(super) struct ClientCertificates(pub(super) Vec<Arc<CertifiedKey>>);

impl ResolvesClientCert for ClientCertificates {
    /// Returns the first certificate from an issuer that the server names, or else the first one.
    fn resolve(&self, issuers: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let is_wanted = |certificate: &CertificateDer<'_>| {
            x509_parser::parse_x509_certificate(certificate)
                .is_ok_and(|(_, it)| issuers.contains(&it.issuer().as_raw()))
        };
        let usable = self.0.iter().filter(|it| it.key.choose_scheme(schemes).is_some());
        usable.min_by_key(|it| !it.cert.iter().any(is_wanted)).cloned()
    }

    fn has_certs(&self) -> bool {
        !self.0.is_empty()
    }
}

/// Reads the certificate chain in `NAME.cert` and its key in `NAME.key`.
pub(super) fn read_pair(path: &Path) -> io::Result<Arc<CertifiedKey>> {
    let chain: Vec<_> = CertificateDer::pem_file_iter(path).and_then(Iterator::collect).map_err(io::Error::other)?;
    let first = chain.first().ok_or_else(|| io::Error::other("it contains no certificate in PEM format"))?;
    let key = PrivateKeyDer::from_pem_file(path.with_extension("key"));
    let key = key.map_err(|_| io::Error::other("its .key file contains no unencrypted key in PEM format"))?;
    let key = PROVIDER.key_provider.load_private_key(key).map_err(io::Error::other)?;
    // The same check in rustls refuses version 1 of X.509, which `openssl x509 -req` writes.
    if key.public_key() != Some(public_key(first).map_err(io::Error::other)?) {
        return Err(io::Error::other("its .key file contains the key of another certificate"));
    }
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

/// Returns whether a request has failed because the server got no acceptable client certificate.
pub(in crate::registry) fn refuses_client_certificate(error: &(dyn Error + 'static)) -> bool {
    use AlertDescription::{BadCertificate, CertificateExpired, CertificateRequired, CertificateUnknown, UnknownCA};
    let mut causes = causes(error).filter_map(|error| error.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref());
    causes.any(|error| {
        matches!(
            error,
            &rustls::Error::AlertReceived(
                CertificateRequired | BadCertificate | UnknownCA | CertificateExpired | CertificateUnknown
            )
        )
    })
}

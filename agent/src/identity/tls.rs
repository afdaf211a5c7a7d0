//! Creates the TLS configurations for a node that is joining a cluster. Also describes the
//! certificates of a node to the managers.

use std::sync::Arc;

use rustls::ClientConfig;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_common::tls::AnyCertificate;
use skep_common::tls::provider;
use skep_proto::certificate::{CertifiedNode, role_ou, validity};
use skep_proto::model::{Moment, RootDigest};
use skep_proto::pb;
use skep_proto::proof::is_signed_by;
use skep_proto::tls::{ALPN, TlsError, root_store, verifier};

use super::certificate::{Identity, first_certificate};
use super::error::IdentityError;

/// Returns the TLS configuration for a joining node that has already checked the root certificate
/// against the join token. The node presents no client certificate, and trusts only this root.
///
/// # Errors
/// If the root is not a certificate.
pub(crate) fn joiner_config(root: &str) -> Result<Arc<ClientConfig>, IdentityError> {
    let builder = ClientConfig::builder_with_provider(provider());
    let builder = builder.with_safe_default_protocol_versions().map_err(TlsError::Identity)?;
    Ok(with_h2(builder.with_webpki_verifier(verifier(root_store(root)?)?).with_no_client_auth()))
}

/// Returns the TLS configuration for a joining node that knows no root certificate yet. With this
/// configuration, the node accepts every certificate. So the node must not send a secret over the
/// connection.
///
/// # Errors
/// Never in practice: the library supports the protocol versions.
pub fn unverified_config() -> Result<Arc<ClientConfig>, IdentityError> {
    let builder = ClientConfig::builder_with_provider(provider());
    let builder = builder.with_safe_default_protocol_versions().map_err(TlsError::Identity)?;
    let verifier = Arc::new(AnyCertificate::WithItsKey);
    Ok(with_h2(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth()))
}

/// Checks new root certificates before they replace the old ones.
///
/// # Errors
/// If the text contains no certificate, or if a certificate cannot be read.
pub(crate) fn check_trust(roots: &str) -> Result<(), IdentityError> {
    verifier(root_store(roots)?)?;
    Ok(())
}

/// Returns the digests that tell the managers which certificates this node has. `root` is the
/// digest of the root certificate that directly signed the node's certificate. `trust` is one
/// digest over all trusted root certificates.
#[must_use]
pub fn credentials(identity: &Identity) -> pb::Credentials {
    let roots: Vec<CertificateDer<'_>> =
        CertificateDer::pem_slice_iter(identity.root.as_bytes()).filter_map(Result::ok).collect();
    let trust = RootDigest::of_ders(roots.iter().map(AsRef::as_ref)).to_bytes();
    let signer =
        first_certificate(&identity.certificate).ok().and_then(|leaf| roots.iter().find(|root| signed(root, &leaf)));
    pb::Credentials { root: signer.map(|root| RootDigest::of_der(root).to_bytes()).unwrap_or_default(), trust, lock: 0 }
}

/// Returns whether the root signed the certificate. An expired certificate is accepted.
fn signed(root: &CertificateDer<'_>, leaf: &CertificateDer<'_>) -> bool {
    let (Ok(node), Some((_, until))) = (CertifiedNode::from_certificate(leaf), validity(leaf)) else { return false };
    let then = Moment(u64::try_from(until).unwrap_or(0).saturating_mul(1000));
    is_signed_by(role_ou(node.role), leaf, root, then)
}

fn with_h2(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![ALPN.to_vec()];
    Arc::new(config)
}

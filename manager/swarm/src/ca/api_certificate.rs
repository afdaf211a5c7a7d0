//! Issues the certificate with which a manager serves remote users of the API.

use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyUsagePurpose};
pub use skep_api::proof::API_NAME;
use skep_common::tls::generate_key;
use skep_proto::model::{Cluster, Moment};

use super::certificate::{Root, set_validity};
use super::error::CaError;

/// Returns a certificate chain for these host names and addresses, and its new key, as PEM. The chain
/// ends with the root, because a token contains only its digest. The certificate identifies no node.
///
/// # Errors
/// If a name or the root cannot be used.
pub fn issue(cluster: &Cluster, names: &[String], now: Moment) -> Result<(String, String), CaError> {
    let (root, failed) = (Root::of(cluster), |source| CaError::Sign { name: API_NAME.to_owned(), source });
    let mut params = CertificateParams::new([&[API_NAME.to_owned()], names].concat()).map_err(failed)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, API_NAME);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    set_validity(&mut params, root.life, now);
    let issuer = root.issuer().map_err(CaError::Root)?;
    let key = generate_key().map_err(CaError::Key)?;
    let signed = params.signed_by(&key, &issuer).map_err(failed)?;
    Ok((signed.pem() + root.chain + &cluster.root_certificate, key.serialize_pem()))
}

//! Issues the certificate with which a manager serves remote users of the API.

use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair, KeyUsagePurpose};
pub use skep_api::proof::API_NAME;
use skep_proto::model::{BACKDATE, Cluster, Moment};

use super::certificate::Root;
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
    let date = |at: Moment| rcgen::date_time_ymd(1970, 1, 1) + at.since(Moment(0));
    (params.not_before, params.not_after) = (date(now - BACKDATE), date(now + root.life));
    let root_key = KeyPair::from_pem(root.key).map_err(CaError::Root)?;
    let issuer = Issuer::from_ca_cert_pem(root.certificate, root_key).map_err(CaError::Root)?;
    let key = KeyPair::generate().map_err(CaError::Key)?;
    let signed = params.signed_by(&key, &issuer).map_err(failed)?;
    Ok((signed.pem() + root.chain + &cluster.root_certificate, key.serialize_pem()))
}

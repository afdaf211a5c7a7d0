//! Creates root certificates and node certificates. Callers pass in the current time, so the output
//! is deterministic except for the signatures. No code here depends on the exact bytes of a
//! signature.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, SanType,
};
pub use skep_manager_state::root_key::Root;
use skep_proto::certificate::role_ou;
use skep_proto::model::{BACKDATE, ClusterId, Moment, NodeId, NodeRole};

use super::error::CaError;
use super::root::name_of;
use skep_manager_state::limits::SIGNING_REQUEST_BYTES_MAX;

/// Name of the root certificate. Manager certificates contain this name too, because every manager
/// can act as the CA.
pub(crate) const CA_NAME: &str = "skep-ca";

/// Lifetime of a root certificate. Docker uses the same value. Replacing the root affects every
/// node, so the root should live longer than the hardware.
pub(crate) const ROOT_LIFE: Duration = Duration::from_secs(20 * 365 * 24 * 3600);

/// The subject of a node certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subject {
    /// The node's id. The certificate contains it as CN (common name).
    pub node: NodeId,
    /// The node's role. The certificate contains it as OU (organizational unit).
    pub role: NodeRole,
    /// The cluster's id. The certificate contains it as O (organization).
    pub cluster: ClusterId,
}

/// Issues a certificate for the key in the signing request, and returns it as PEM. The subject
/// comes from the caller. The subject in the signing request is ignored.
///
/// # Errors
/// If the request or the root cannot be used.
pub fn sign_request(root: &Root<'_>, request: &str, subject: Subject, now: Moment) -> Result<String, CaError> {
    let length = request.len();
    if length > SIGNING_REQUEST_BYTES_MAX {
        return Err(CaError::RequestLength { length, max: SIGNING_REQUEST_BYTES_MAX });
    }
    let mut request = CertificateSigningRequestParams::from_pem(request).map_err(CaError::Request)?;
    request.params = node_params(subject, root.life, now);
    let issuer = root.issuer().map_err(CaError::Root)?;
    let signed = request.signed_by(&issuer);
    let signed = signed.map_err(|source| CaError::Sign { name: subject.node.to_string(), source })?;
    Ok(signed.pem() + root.chain)
}

/// Issues a new certificate for a node's existing key. This works without another manager, because
/// the caller has the root key. Do not use this if the node's key was stolen: the node then needs a
/// new key.
///
/// # Errors
/// If the key or the root cannot be used.
pub fn sign_for_key(root: &Root<'_>, key: &str, subject: Subject, now: Moment) -> Result<String, CaError> {
    let key = KeyPair::from_pem(key).map_err(CaError::Key)?;
    let request = CertificateParams::default().serialize_request(&key).and_then(|request| request.pem());
    sign_request(root, &request.map_err(CaError::Key)?, subject, now)
}

/// Creates a self-signed root certificate, and returns it as PEM.
///
/// # Errors
/// If signing fails.
pub(crate) fn sign_root(key: &KeyPair, now: Moment) -> Result<String, CaError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, CA_NAME);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, ROOT_LIFE, now);
    let signed = params.self_signed(key);
    signed.map(|c| c.pem()).map_err(|source| CaError::Sign { name: CA_NAME.to_owned(), source })
}

/// Cross-signs the new root: the old root signs the new root's name and key. Returns the
/// certificate as PEM. It lets nodes that trust only the old root verify certificates from the new
/// root.
///
/// # Errors
/// If one of the two roots cannot be used.
pub(crate) fn cross_sign(old: &Root<'_>, next: &str, next_key: &str, now: Moment) -> Result<String, CaError> {
    let issuer = old.issuer().map_err(CaError::Root)?;
    let next_key = KeyPair::from_pem(next_key).map_err(CaError::NewRoot)?;
    let mut params = CertificateParams::default();
    params.distinguished_name = name_of(next).ok_or(CaError::InvalidRoot("its name cannot be read"))?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.use_authority_key_identifier_extension = true;
    set_validity(&mut params, ROOT_LIFE, now);
    let signed = params.signed_by(&next_key, &issuer);
    signed.map(|c| c.pem()).map_err(|source| CaError::Sign { name: CA_NAME.to_owned(), source })
}

fn node_params(subject: Subject, life: Duration, now: Moment) -> CertificateParams {
    let mut params = CertificateParams::default();
    let role = role_ou(subject.role);
    let node = subject.node.to_string();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, subject.cluster.to_string());
    params.distinguished_name.push(DnType::OrganizationalUnitName, role);
    params.distinguished_name.push(DnType::CommonName, node.as_str());
    let manager = (subject.role == NodeRole::Manager).then_some(CA_NAME);
    params.subject_alt_names = [node.as_str(), role].into_iter().chain(manager).map(dns_name).collect();
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    // Every node is a client of the managers. A worker may also have to identify itself as a
    // server.
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    set_validity(&mut params, life, now);
    params
}

fn dns_name(text: &str) -> SanType {
    SanType::DnsName(text.try_into().expect("ids and role names are plain ASCII"))
}

pub(super) fn set_validity(params: &mut CertificateParams, life: Duration, now: Moment) {
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + (now - BACKDATE).since(Moment(0));
    params.not_after = epoch + (now + life).since(Moment(0));
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use rustls_pki_types::CertificateDer;
    use rustls_pki_types::pem::PemObject;
    use x509_parser::prelude::{FromDer, X509Certificate};

    use super::*;
    use skep_manager_state::caller::{CertifiedNode, MANAGER_OU};

    const NOW: Moment = Moment(1_700_000_000_000);

    fn root() -> (String, String) {
        let key = KeyPair::generate().unwrap();
        (sign_root(&key, NOW).unwrap(), key.serialize_pem())
    }

    fn request() -> String {
        let mut params = CertificateParams::new(vec!["attacker.example".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::OrganizationalUnitName, MANAGER_OU);
        params.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap()
    }

    fn subject(role: NodeRole) -> Subject {
        Subject { node: NodeId::new(7), role, cluster: ClusterId::new(9) }
    }

    fn issue(role: NodeRole) -> CertificateDer<'static> {
        let (certificate, key) = root();
        let root = Root { certificate: &certificate, key: &key, chain: "", life: Duration::from_secs(90 * 24 * 3600) };
        let pem = sign_request(&root, &request(), subject(role), NOW).unwrap();
        CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
    }

    #[test]
    fn certificate_subject_in_a_signing_request_is_ignored() {
        let der = issue(NodeRole::Worker);
        let identity = CertifiedNode::from_certificate(&der).unwrap();
        let expected = (NodeId::new(7), NodeRole::Worker, ClusterId::new(9));
        assert_eq!((identity.node, identity.role, identity.cluster), expected);
        let (_, parsed) = X509Certificate::from_der(&der).unwrap();
        let names = format!("{:?}", parsed.subject_alternative_name().unwrap().unwrap().value);
        assert!(!names.contains("attacker") && !names.contains(CA_NAME), "{names}");
        assert!(!parsed.is_ca());
    }

    #[test]
    fn manager_certificate_has_the_ca_name_as_an_alternative_name() {
        let der = issue(NodeRole::Manager);
        let (_, parsed) = X509Certificate::from_der(&der).unwrap();
        let names = format!("{:?}", parsed.subject_alternative_name().unwrap().unwrap().value);
        assert!(names.contains(CA_NAME) && names.contains(MANAGER_OU), "{names}");
    }

    #[test]
    fn certificate_expires_after_the_configured_lifetime() {
        let der = issue(NodeRole::Worker);
        let (_, parsed) = X509Certificate::from_der(&der).unwrap();
        let validity = parsed.validity();
        assert_eq!(validity.not_before.timestamp(), 1_700_000_000 - 3600);
        assert_eq!(validity.not_after.timestamp(), 1_700_000_000 + 90 * 24 * 3600);
    }

    #[test]
    fn malformed_signing_request_is_refused() {
        let (certificate, key) = root();
        let root = Root { certificate: &certificate, key: &key, chain: "", life: ROOT_LIFE };
        let sign = |request: &str| sign_request(&root, request, subject(NodeRole::Worker), NOW);
        assert_matches!(sign("nonsense"), Err(CaError::Request(_)));
        assert_matches!(sign(&certificate), Err(CaError::Request(_)));
        assert_matches!(sign(&"x".repeat(SIGNING_REQUEST_BYTES_MAX + 1)), Err(CaError::RequestLength { .. }));
    }
}

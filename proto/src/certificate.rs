//! Reads the certificates of nodes. The common name (CN) of a certificate is the node's id. The
//! organizational unit (OU) is the node's role, and the organization (O) is the id of the cluster.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::prelude::{FromDer as _, X509Certificate};
use x509_parser::x509::AttributeTypeAndValue;

use crate::model::{ClusterId, KeyFingerprint, NodeId, NodeRole};

/// OU of a manager's certificate. It is also the server name that clients expect in the
/// certificate.
pub const MANAGER_OU: &str = "swarm-manager";
/// OU of a worker's certificate.
pub const WORKER_OU: &str = "swarm-worker";

/// The identity of a node, as written in its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertifiedNode {
    /// Id of the node.
    pub node: NodeId,
    /// Role of the node.
    pub role: NodeRole,
    /// Id of the cluster.
    pub cluster: ClusterId,
    /// Fingerprint of the node's public key.
    pub key: KeyFingerprint,
}

/// The reason why a certificate does not identify a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("read the node's certificate: {0}")]
pub struct InvalidNodeCertificate(pub &'static str);

/// Returns the OU for a role.
#[must_use]
pub fn role_ou(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Manager => MANAGER_OU,
        NodeRole::Worker => WORKER_OU,
    }
}

/// Returns the role for an OU, or `None` if there is no such role.
#[must_use]
pub fn role_of_ou(ou: &str) -> Option<NodeRole> {
    [NodeRole::Manager, NodeRole::Worker].into_iter().find(|role| role_ou(*role) == ou)
}

impl CertifiedNode {
    /// Reads a certificate in DER. Does not check its signature.
    ///
    /// # Errors
    /// If the certificate does not identify exactly one node.
    pub fn from_certificate(der: &[u8]) -> Result<Self, InvalidNodeCertificate> {
        let invalid = |problem| move || InvalidNodeCertificate(problem);
        let certificate = parse(der).ok_or_else(invalid("it is not an X.509 certificate"))?;
        let subject = certificate.subject();
        let role = only(subject.iter_organizational_unit()).and_then(role_of_ou);
        let node = only(subject.iter_common_name()).and_then(|text| text.parse().ok());
        let cluster = only(subject.iter_organization()).and_then(|text| text.parse().ok());
        Ok(Self {
            node: node.ok_or_else(invalid("its CN is not the id of a node"))?,
            role: role.ok_or_else(invalid("its OU is not a role"))?,
            cluster: cluster.ok_or_else(invalid("its O is not the id of a cluster"))?,
            key: KeyFingerprint::of_spki(certificate.public_key().raw),
        })
    }
}

/// Returns the fingerprint of the certificate's key, or `None` if the text is not a certificate.
#[must_use]
pub fn key_of(pem: &str) -> Option<KeyFingerprint> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    Some(KeyFingerprint::of_spki(parse(&der)?.public_key().raw))
}

/// Returns the start and the end of the certificate's validity in Unix seconds, or `None` if the
/// data is not a certificate.
#[must_use]
pub fn validity(der: &[u8]) -> Option<(i64, i64)> {
    let certificate = parse(der)?;
    let validity = certificate.validity();
    Some((validity.not_before.timestamp(), validity.not_after.timestamp()))
}

fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate)
}

/// Returns the value if there is exactly one. Otherwise, returns `None`.
fn only<'a>(mut values: impl Iterator<Item = &'a AttributeTypeAndValue<'a>>) -> Option<&'a str> {
    let value = values.next()?.as_str().ok()?;
    values.next().is_none().then_some(value)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    fn read(subject: &[(DnType, &str)]) -> Result<CertifiedNode, InvalidNodeCertificate> {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        for (kind, value) in subject {
            params.distinguished_name.push(kind.clone(), *value);
        }
        CertifiedNode::from_certificate(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der())
    }

    #[test]
    fn certificate_subject_identifies_the_node() {
        let (node, cluster) = (NodeId::new(7), ClusterId::new(9));
        let (id, swarm) = (node.to_string(), cluster.to_string());
        let (cn, ou, o) = (DnType::CommonName, DnType::OrganizationalUnitName, DnType::OrganizationName);
        for role in [NodeRole::Manager, NodeRole::Worker] {
            let known = read(&[(cn.clone(), &id), (ou.clone(), role_ou(role)), (o.clone(), &swarm)]).unwrap();
            assert_eq!((known.node, known.role, known.cluster), (node, role, cluster));
        }
        let cases = [
            (vec![(ou.clone(), MANAGER_OU), (o.clone(), &*swarm)], "CN"),
            (vec![(cn.clone(), "example.org"), (ou.clone(), MANAGER_OU), (o.clone(), &*swarm)], "CN"),
            (vec![(cn.clone(), &*id), (ou.clone(), "admin"), (o, &*swarm)], "OU"),
            (vec![(cn, &*id), (ou, MANAGER_OU)], "its O"),
        ];
        for (subject, part) in cases {
            let InvalidNodeCertificate(problem) = read(&subject).unwrap_err();
            assert!(problem.contains(part), "{subject:?}: {problem}");
        }
        assert!(CertifiedNode::from_certificate(b"text").is_err());
    }
}

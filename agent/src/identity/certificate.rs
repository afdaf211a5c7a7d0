//! Reads the certificate of a node, and decides when to renew it.

use std::time::Duration;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_proto::certificate::{CertifiedNode, InvalidNodeCertificate, validity};
use skep_proto::model::{BACKDATE, ClusterId, Moment, NodeId, NodeRole, Seed};

use super::error::IdentityError;

/// The identity of a node in a cluster, with its key and certificate.
#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    /// Id of the node (CN).
    pub node: NodeId,
    /// Id of the cluster (O).
    pub cluster: ClusterId,
    /// Role of the node (OU).
    pub role: NodeRole,
    /// PEM of the certificate chain.
    pub certificate: String,
    /// PEM of the private key.
    pub key: String,
    /// PEM of all trusted root certificates.
    pub root: String,
}

impl std::fmt::Debug for Identity {
    /// Omits the key, because logs must not contain it.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { node, cluster, role, .. } = self;
        let mut out = f.debug_struct("Identity");
        out.field("node", node).field("cluster", cluster).field("role", role).finish_non_exhaustive()
    }
}

impl Identity {
    /// Creates an identity with the ids and the role from the certificate.
    ///
    /// # Errors
    /// If the text is not the certificate of a node.
    pub fn new(certificate: String, key: String, root: String) -> Result<Self, IdentityError> {
        let identified = CertifiedNode::from_certificate(&first_certificate(&certificate)?);
        let CertifiedNode { node, cluster, role, .. } =
            identified.map_err(|InvalidNodeCertificate(reason)| problem(reason))?;
        Ok(Self { node, cluster, role, certificate, key, root })
    }

    /// Returns the validity period of the certificate.
    ///
    /// # Errors
    /// If the certificate cannot be read.
    pub fn validity(&self) -> Result<Validity, IdentityError> {
        let period = validity(&first_certificate(&self.certificate)?);
        let (from, until) = period.ok_or(problem("it is not an X.509 certificate"))?;
        let at = |seconds: i64| Moment(u64::try_from(seconds).unwrap_or(0) * 1000);
        // Clamp `from`, so that it is never later than `until`. This is needed if another Skep
        // version issues a certificate whose lifetime is shorter than `BACKDATE`.
        Ok(Validity { from: (at(from) + BACKDATE).min(at(until)), until: at(until) })
    }
}

/// The validity period of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// Time when the certificate was issued. The start time that is written in the certificate is
    /// earlier by [`BACKDATE`].
    pub from: Moment,
    /// Time when the certificate expires.
    pub until: Moment,
}

impl Validity {
    /// Returns the time to renew the certificate: a random time between 50% and 80% of the
    /// lifetime.
    ///
    /// # Panics
    /// Never: the random number is below 301, so it fits in a `u32`.
    #[must_use]
    pub fn renew_at(&self, mut seed: Seed) -> Moment {
        let share = u32::try_from(seed.draw() % 301).expect("a remainder of 301 fits");
        let wait = self.length() / 1000 * (500 + share);
        self.from + wait
    }

    /// Returns the lifetime.
    #[must_use]
    pub fn length(&self) -> Duration {
        self.until.since(self.from)
    }
}

/// Returns the first certificate of a PEM text in DER form.
///
/// # Errors
/// If the text contains no certificate.
pub(crate) fn first_certificate(pem: &str) -> Result<CertificateDer<'static>, IdentityError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| problem("it is not in PEM"))
}

fn problem(problem: &'static str) -> IdentityError {
    IdentityError::Certificate { problem }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rcgen::{CertificateParams, DnType, KeyPair};
    use skep_proto::certificate::{MANAGER_OU, WORKER_OU};

    use super::*;

    fn identity(ou: &str, cn: &str) -> Result<Identity, IdentityError> {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, cn);
        params.distinguished_name.push(DnType::OrganizationalUnitName, ou);
        params.distinguished_name.push(DnType::OrganizationName, ClusterId::new(8).to_string());
        params.not_before = rcgen::date_time_ymd(2026, 1, 1);
        params.not_after = rcgen::date_time_ymd(2026, 1, 11);
        let certificate = params.self_signed(&key).unwrap().pem();
        Identity::new(certificate.clone(), key.serialize_pem(), certificate)
    }

    #[test]
    fn node_identity_is_read_from_the_certificate() {
        let read = identity(MANAGER_OU, &NodeId::new(7).to_string()).unwrap();
        assert_eq!((read.node, read.cluster, read.role), (NodeId::new(7), ClusterId::new(8), NodeRole::Manager));
        assert_eq!(read.validity().unwrap().length(), Duration::from_secs(10 * 24 * 3600) - BACKDATE);
        assert!(!format!("{read:?}").contains("PRIVATE"));
    }

    #[test]
    fn certificate_without_a_node_identity_is_refused() {
        assert!(identity("admin", &NodeId::new(7).to_string()).is_err());
        assert!(identity(WORKER_OU, "example.org").is_err());
        assert!(Identity::new("text".into(), String::new(), String::new()).is_err());
    }

    #[test]
    fn one_hour_certificate_is_not_renewed_in_its_first_half_hour() {
        let made = Moment(1_700_000_000_000);
        let hour = Duration::from_secs(3600);
        let validity = Validity { from: made, until: made + hour };
        for seed in 0..1_000 {
            let at = validity.renew_at(Seed::new(seed));
            assert!((hour / 2..=hour * 4 / 5).contains(&at.since(made)), "{:?}", at.since(made));
        }
    }

    proptest! {
        #[test]
        fn certificate_is_renewed_between_50_and_80_percent_of_its_lifetime(seed: u128, from in 0u64..1 << 41, validity in 0u64..1 << 40) {
            let validity = Validity { from: Moment(from), until: Moment(from + validity) };
            let at = validity.renew_at(Seed::new(seed));
            let part = |percent: u32| validity.from + validity.length() / 100 * percent;
            prop_assert!(at + Duration::from_millis(1) >= part(50) && at <= part(80) + Duration::from_millis(1));
        }
    }
}

//! The root with which a manager signs certificates and proofs.

use std::time::Duration;

use rcgen::{Issuer, KeyPair};
use skep_proto::model::Cluster;

/// The root certificate and the key with which certificates are signed.
#[derive(Clone, Copy, Debug)]
pub struct Root<'a> {
    /// PEM of the certificate.
    pub certificate: &'a str,
    /// PEM of the root's private key.
    pub key: &'a str,
    /// Cross-signed certificates (PEM) that are appended to each issued certificate. They link this
    /// root to an older root, which some nodes may still trust. Empty unless the root is being
    /// replaced.
    pub chain: &'a str,
    /// Lifetime of the certificates that this root signs.
    pub life: Duration,
}

impl<'a> Root<'a> {
    /// Returns the cluster's root certificate and its key. During a root rotation, returns the new
    /// root.
    #[must_use]
    pub fn of(cluster: &'a Cluster) -> Self {
        let life = cluster.spec.certificate_life;
        match &cluster.rotation {
            Some(next) => Self { certificate: &next.certificate, key: &next.key, chain: &next.cross_signed, life },
            None => Self { certificate: &cluster.root_certificate, key: &cluster.root_key, chain: "", life },
        }
    }

    /// Returns the root as the signer of certificates.
    ///
    /// # Errors
    /// If its certificate or its key is damaged.
    pub fn issuer(&self) -> Result<Issuer<'static, KeyPair>, rcgen::Error> {
        Issuer::from_ca_cert_pem(self.certificate, KeyPair::from_pem(self.key)?)
    }
}

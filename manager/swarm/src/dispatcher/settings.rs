//! The settings that sessions send to their agents.

use std::sync::Arc;
use std::time::Duration;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_proto::model::{Cluster, RootDigest};

use super::heartbeat::scaled_period;
use skep_manager_state::store::State;

/// The root certificates that every node must trust.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustedRoots {
    /// All root certificates, as PEM.
    pub pem: Arc<str>,
    /// The digest that a node reports if it trusts exactly these roots. Empty if there is no
    /// cluster yet.
    pub digest: Vec<u8>,
}

impl TrustedRoots {
    /// Returns the root certificates that nodes must trust now.
    #[must_use]
    pub fn of(cluster: &Cluster) -> Self {
        let pem = cluster.trust();
        let ders: Vec<CertificateDer<'_>> =
            CertificateDer::pem_slice_iter(pem.as_bytes()).filter_map(Result::ok).collect();
        let digest = RootDigest::of_ders(ders.iter().map(AsRef::as_ref)).to_bytes();
        Self { digest, pem: pem.into() }
    }
}

/// Settings that sessions send to their agents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionSettings {
    /// The heartbeat period, without jitter.
    pub period: Duration,
    /// HOST:PORT of every manager.
    pub managers: Arc<[String]>,
    /// The root certificates that the agents must trust.
    pub trust: TrustedRoots,
}

/// Reads the session settings and the number of nodes from the cluster state.
pub(super) fn read_settings(state: &State) -> (SessionSettings, usize) {
    let nodes = state.node_count();
    let mut managers = Vec::new();
    for node in state.managers() {
        managers.extend(node.manager.as_ref().map(|manager| manager.address.clone()).filter(|at| !at.is_empty()));
    }
    let wanted = state.cluster().map(|cluster| cluster.spec.heartbeat).unwrap_or_default();
    let trust = state.cluster().map(|cluster| TrustedRoots::of(cluster)).unwrap_or_default();
    (SessionSettings { managers: managers.into(), period: scaled_period(wanted, nodes), trust }, nodes)
}

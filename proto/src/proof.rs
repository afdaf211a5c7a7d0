//! Signed proofs for statements (claims) that only a manager may make. There are three claims: "the
//! cluster is in this epoch", "this node holds the cluster state", and "this node or manager was
//! removed".
//!
//! A node certificate proves only the node's identity. It does not prove cluster membership,
//! because a removed node keeps its certificate. So a message that announces a new epoch or a node
//! removal needs an additional proof.
//!
//! A proof is a certificate signed by the cluster's root key, which only managers have. The
//! certificate's DNS name encodes the whole claim, for example the cluster and the removed node. So
//! the proof cannot be replayed for another node. The proof also cannot be misused as a TLS
//! certificate. It contains the root's own public key, so a TLS handshake with the proof would
//! require the root's private key.
//!
//! The receiver checks a proof against its currently trusted roots. During a root rotation, the
//! proof's certificate chain is valid under both roots. After the rotation, all proofs and
//! certificates from the old root are invalid.

use std::time::Duration;

use rustls::RootCertStore;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use crate::model::{ClusterEpoch, ClusterId, Moment, NodeId};
use crate::tls::{certificates, root_store, verifier};

/// Name of the gRPC metadata entry that carries a proof (a certificate chain in PEM format).
pub const PROOF_HEADER: &str = "skep-proof-bin";

/// Maximum length of a proof in bytes. A chain of two certificates with 4096-bit RSA signatures
/// needs about 5,000 bytes.
const PROOF_LEN_MAX: usize = 16 * 1024;

/// Returns the DNS name that a proof certificate uses to state "the cluster is in this epoch".
#[must_use]
pub fn epoch_name(cluster: ClusterId, epoch: ClusterEpoch) -> String {
    format!("epoch-{}.cluster-{cluster}", epoch.0)
}

/// Returns the DNS name that a proof certificate uses to state "this node holds the cluster state".
#[must_use]
pub fn holder_name(cluster: ClusterId, node: NodeId) -> String {
    format!("node-{node}.cluster-{cluster}")
}

/// Returns the DNS name that a proof certificate uses to state "this node was removed".
#[must_use]
pub fn removed_name(cluster: ClusterId, node: NodeId) -> String {
    format!("removed-{node}.cluster-{cluster}")
}

/// Returns the DNS name that a proof certificate uses to state "this manager was removed from the
/// Raft group in this epoch". The name contains the manager's node id and Raft id. Raft ids are
/// never reused, so the statement stays true.
#[must_use]
pub fn removed_manager_name(cluster: ClusterId, epoch: ClusterEpoch, node: NodeId, raft_id: u64) -> String {
    format!("removed-manager-{raft_id}.node-{node}.epoch-{}.cluster-{cluster}", epoch.0)
}

/// Returns whether the certificate chain `proof` is valid for this DNS name and leads to one of the
/// `roots`. Both are in PEM format.
#[must_use]
pub fn proves(proof: &str, roots: &str, name: &str, now: Moment) -> bool {
    proof.len() <= PROOF_LEN_MAX && verify_chain(name, proof, roots, now)
}

/// Returns whether the leaf certificate of the chain is valid for this DNS name and leads to one of
/// the roots. The chain may contain intermediate certificates.
#[must_use]
pub fn verify_chain(name: &str, chain: &str, roots: &str, now: Moment) -> bool {
    let (Ok(chain), Ok(trust)) = (certificates(chain, "certificate"), root_store(roots)) else { return false };
    chain.split_first().is_some_and(|(leaf, between)| verify(name, (leaf, between), trust, now))
}

/// Returns whether the certificate (DER) is valid for this name and is signed directly by one of
/// the roots (PEM).
#[must_use]
pub fn is_signed(name: &str, certificate: &[u8], roots: &[String], now: Moment) -> bool {
    let leaf = CertificateDer::from(certificate);
    let roots = roots.iter().filter_map(|root| CertificateDer::from_pem_slice(root.as_bytes()).ok());
    roots.into_iter().any(|root| is_signed_by(name, &leaf, &root, now))
}

/// Returns whether the certificate is valid for this name and is signed directly by the root.
#[must_use]
pub fn is_signed_by(name: &str, leaf: &CertificateDer<'_>, root: &CertificateDer<'_>, now: Moment) -> bool {
    let mut trust = RootCertStore::empty();
    trust.add(root.clone().into_owned()).is_ok() && verify(name, (leaf, &[]), trust, now)
}

fn verify(
    name: &str,
    (leaf, between): (&CertificateDer<'_>, &[CertificateDer<'_>]),
    trust: RootCertStore,
    now: Moment,
) -> bool {
    let now = UnixTime::since_unix_epoch(Duration::from_millis(now.0));
    let (Ok(verifier), Ok(name)) = (verifier(trust), ServerName::try_from(name)) else { return false };
    verifier.verify_server_cert(leaf, between, &name, &[], now).is_ok()
}

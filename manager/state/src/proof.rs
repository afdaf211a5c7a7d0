//! Creates signed proofs that this manager holds the cluster state, and adds them to messages.
//! [`skep_proto::proof`] explains these proofs.
//!
//! Every manager's state contains the key of the cluster's root certificate, so a manager can
//! create a proof whenever it needs one. Proofs are not stored. Each new proof is signed with the
//! newest root key. [`Store::accept_epoch_claim`] and [`Store::accept_removal`] check proofs. Only
//! a valid proof can make a manager leave its Raft group.

use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair};
use skep_proto::model::{Cluster, NodeId};
use skep_proto::proof::{PROOF_HEADER, epoch_name, holder_name, removed_manager_name, removed_name};
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::root_key::Root;
use crate::store::Store;

/// Subject name of the certificates that serve as proofs. It only helps a person who inspects such
/// a certificate.
const SUBJECT: &str = "skep-epoch";

/// A statement that a manager can sign. The signed statement is called a proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// States that the epoch in this manager's state is the cluster's current epoch.
    ClusterEpoch,
    /// Like [`Claim::ClusterEpoch`], and also states that the given node holds the cluster state.
    Holder(NodeId),
    /// The given node was removed from the cluster.
    Removed(NodeId),
    /// Like [`Claim::ClusterEpoch`], and also states that the manager with this node id and Raft id
    /// was removed from the Raft group.
    RemovedManager(NodeId, u64),
}

/// Signs the statement `claim` and returns the result, which is called a proof. Returns an empty
/// string if this manager has no state yet.
#[must_use]
pub fn proof(store: &Store, claim: Claim) -> String {
    // Clone the cluster object first, so that the lock is not held during the slow signing.
    let cluster = store.read().cluster().cloned();
    cluster.and_then(|cluster| sign(&cluster, claim).ok()).unwrap_or_default()
}

/// Signs the statement `claim`. During a root certificate rotation, the new root signs it. The
/// certificate chain then also leads to the old root, so nodes that trust only the old root accept
/// the signature too.
///
/// # Errors
/// If the stored root is damaged.
pub fn sign(cluster: &Cluster, claim: Claim) -> Result<String, rcgen::Error> {
    let (root, epoch) = (Root::of(cluster), epoch_name(cluster.id, cluster.epoch));
    let mut params = CertificateParams::new(match claim {
        Claim::ClusterEpoch => vec![epoch],
        Claim::Holder(node) => vec![epoch, holder_name(cluster.id, node)],
        Claim::Removed(node) => vec![removed_name(cluster.id, node)],
        Claim::RemovedManager(node, raft_id) => {
            vec![epoch, removed_manager_name(cluster.id, cluster.epoch, node, raft_id)]
        }
    })?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, SUBJECT);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    Ok(params.signed_by(&KeyPair::from_pem(root.key)?, &root.issuer()?)?.pem() + root.chain)
}

/// Adds a proof (a statement signed with the root key) to the gRPC metadata of a request or
/// response.
pub fn attach(metadata: &mut MetadataMap, proof: &str) {
    if !proof.is_empty() {
        metadata.insert_bin(PROOF_HEADER, MetadataValue::from_bytes(proof.as_bytes()));
    }
}

/// Returns the signed statement that [`attach`] added to the metadata, or an empty string.
#[must_use]
pub fn attached(metadata: &MetadataMap) -> String {
    let bytes = metadata.get_bin(PROOF_HEADER).and_then(|value| value.to_bytes().ok());
    bytes.and_then(|bytes| String::from_utf8(bytes.to_vec()).ok()).unwrap_or_default()
}

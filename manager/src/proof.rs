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

use crate::ca::certificate::Root;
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
fn sign(cluster: &Cluster, claim: Claim) -> Result<String, rcgen::Error> {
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use skep_proto::model::{Autolock, Availability, ClusterEpoch, ClusterSpec, NodeDescription, Rotation};
    use skep_proto::proof::proves;

    use super::*;
    use crate::ca::certificate::cross_sign;
    use crate::ca::run::generate_root;
    use crate::ca::{ClusterOptions, InitialCluster};
    use crate::store::Change;
    use crate::sys;

    fn cluster(epoch: u64) -> Cluster {
        let options = ClusterOptions {
            spec: ClusterSpec::default(),
            description: NodeDescription::default(),
            availability: Availability::Active,
            advertise: String::new(),
            lock: Autolock::default(),
            feature_level: crate::feature::NEWEST,
        };
        let transaction = InitialCluster::generate(&options).unwrap().transaction(1);
        let Change::PutCluster(cluster) = &transaction.changes[0] else { panic!("{transaction:?}") };
        Cluster { epoch: ClusterEpoch(epoch), ..Cluster::clone(cluster) }
    }

    #[test]
    fn signed_proof_is_valid_only_for_its_own_claim() {
        let (ours, other) = (cluster(u64::MAX), cluster(7));
        let (own, another) = (NodeId::new(1), NodeId::new(2));
        let epoch = |epoch| epoch_name(ours.id, ClusterEpoch(epoch));
        let removed_manager = |epoch, node, raft_id| removed_manager_name(ours.id, ClusterEpoch(epoch), node, raft_id);
        let cases = [
            (Claim::ClusterEpoch, epoch(u64::MAX), true),
            (Claim::ClusterEpoch, epoch(u64::MAX - 1), false),
            (Claim::ClusterEpoch, holder_name(ours.id, own), false),
            (Claim::Holder(own), epoch(u64::MAX), true),
            (Claim::Holder(own), holder_name(ours.id, own), true),
            (Claim::Holder(own), holder_name(ours.id, another), false),
            (Claim::Holder(own), removed_name(ours.id, own), false),
            (Claim::Removed(own), removed_name(ours.id, own), true),
            (Claim::Removed(own), removed_name(ours.id, another), false),
            (Claim::Removed(own), epoch(u64::MAX), false),
            (Claim::RemovedManager(own, 7), removed_manager(u64::MAX, own, 7), true),
            (Claim::RemovedManager(own, 7), removed_manager(u64::MAX, own, 8), false),
            (Claim::RemovedManager(own, 7), removed_manager(u64::MAX, another, 7), false),
            (Claim::RemovedManager(own, 7), removed_manager(u64::MAX - 1, own, 7), false),
            (Claim::RemovedManager(own, 7), removed_name(ours.id, own), false),
            (Claim::RemovedManager(own, 7), epoch(u64::MAX), true),
            (Claim::ClusterEpoch, removed_manager(u64::MAX, own, 7), false),
        ];
        for (claim, name, is_good) in cases {
            let proof = sign(&ours, claim).unwrap();
            assert_eq!(proves(&proof, &ours.trust(), &name, sys::now()), is_good, "{claim:?} {name}");
            assert!(!proves(&proof, &other.trust(), &name, sys::now()), "another cluster's key has not signed it");
        }
        assert!(!proves("", &ours.trust(), &epoch(u64::MAX), sys::now()));
        assert!(!proves(&"x".repeat(1 << 20), &ours.trust(), &epoch(u64::MAX), sys::now()));
    }

    #[test]
    fn signed_proof_is_valid_under_both_root_certificates_during_rotation() {
        let before = cluster(7);
        let (certificate, key) = generate_root().unwrap();
        let cross_signed = cross_sign(&Root::of(&before), &certificate, &key, sys::now()).unwrap();
        let (started_at, abandoned) = (sys::now(), BTreeSet::new());
        let rotation = Rotation { certificate: certificate.clone(), key, cross_signed, started_at, abandoned };
        let during = Cluster { rotation: Some(Box::new(rotation)), ..before.clone() };
        let name = epoch_name(before.id, ClusterEpoch(7));
        let proof = sign(&during, Claim::ClusterEpoch).unwrap();
        for roots in [&before.trust(), &during.trust(), &certificate] {
            assert!(proves(&proof, roots, &name, sys::now()));
        }
        let old = sign(&before, Claim::ClusterEpoch).unwrap();
        assert!(!proves(&old, &certificate, &name, sys::now()), "a proof of a replaced root is invalid");
    }
}

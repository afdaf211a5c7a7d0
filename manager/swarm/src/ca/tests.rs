//! Tests the proofs that the root of a swarm signs.

use std::collections::BTreeSet;

use skep_manager_state::root_key::Root;
use skep_proto::model::{Autolock, Availability, ClusterEpoch, ClusterSpec, NodeDescription, Rotation};
use skep_proto::proof::proves;
use skep_proto::proof::{epoch_name, holder_name, removed_manager_name, removed_name};

use crate::ca::certificate::cross_sign;
use crate::ca::run::generate_root;
use crate::ca::{ClusterOptions, InitialCluster};
use skep_manager_state::proof::*;
use skep_manager_state::store::Change;
use skep_manager_state::sys;
use skep_proto::model::{Cluster, NodeId};

fn cluster(epoch: u64) -> Cluster {
    let options = ClusterOptions {
        spec: ClusterSpec::default(),
        description: NodeDescription::default(),
        availability: Availability::Active,
        advertise: String::new(),
        lock: Autolock::default(),
        feature_level: skep_manager_state::feature::NEWEST,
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

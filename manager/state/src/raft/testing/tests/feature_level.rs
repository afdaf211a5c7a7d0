//! Tests of members that are too old for the feature level of the cluster.

use std::assert_matches;

use skep_proto::model::{Cluster, Meta};

use super::*;
use crate::fixture::World;

impl Group {
    /// Commits a change, and checks that it succeeds.
    fn commit(&mut self, change: Change) {
        let leader = self.leader();
        let mut answer = self.propose_all(leader, vec![transaction(1, vec![change])], None);
        self.drive(leader, None);
        (0..20).for_each(|_| self.round());
        assert_matches!(answer.try_recv().unwrap().unwrap()[..], [Ok(_)]);
    }
}

#[test]
fn member_stops_instead_of_applying_an_unsupported_feature_level() {
    let mut group = Group::of(3, 13);
    let leader = group.leader();
    let old = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();
    let first = crate::feature::OLDEST;
    group.kill(old);
    group.old_versions.insert(old, first);
    group.start(old);
    let mut world = World::new(1);
    world.create_cluster(5);
    let cluster = Cluster::clone(world.state.cluster().unwrap());
    group.commit(Change::PutCluster(Box::new(Cluster { meta: Meta::default(), feature_level: first, ..cluster })));
    group.write(100);
    group.until_all_have(100);
    group.commit(Change::RaiseFeatureLevel(NEWEST));
    group.write(101);
    assert!(!group.members.contains_key(&old), "the old member has stopped");
    let store = group.stores[&old].clone();
    assert!(store.read().feature_level() == first && has(&store, 100) && !has(&store, 101));
    group.old_versions.clear();
    group.start(old);
    group.until_all_have(101);
    assert_eq!(group.stores[&old].read().feature_level(), NEWEST);
}

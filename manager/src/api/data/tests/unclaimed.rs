//! Tests deploys beside data that no claim describes.

use super::*;
use crate::feature;

/// Returns an upgraded swarm that has removed the service `a_db` at the last level without claims.
fn upgraded_after_removal(source: &str) -> Swarm {
    let cluster = Cluster::clone(Swarm::new().world.state.cluster().unwrap());
    let cluster = Cluster { feature_level: feature::LOCAL_DATA, meta: Meta::default(), ..cluster };
    let mut swarm = Swarm { world: World::new(3), ..Swarm::new() };
    swarm.world.apply(vec![Change::PutCluster(Box::new(cluster))]);
    let service = swarm.start(in_stack("a", "db", source));
    swarm.remove(service);
    let cluster = Cluster::clone(swarm.world.state.cluster().unwrap());
    swarm.world.apply(vec![Change::PutCluster(Box::new(Cluster { feature_level: feature::DATA_IDENTITY, ..cluster }))]);
    swarm.settle();
    swarm
}

#[test]
fn stack_that_was_removed_before_the_upgrade_needs_permission_to_start_empty_under_a_new_name() {
    let mut swarm = upgraded_after_removal("a_data");
    let next = [in_stack("b", "db", "b_data")];
    let problem = swarm.deploy(&next, pb::DeployStackRequest::default()).unwrap_err();
    assert!(problem.contains("earlier data is in volume a_data on node"), "{problem}");
    swarm.deploy(&next, pb::DeployStackRequest { allow_new_data: true, ..Default::default() }).unwrap();
    assert_eq!(swarm.copies(swarm.named("b_db")).len(), 1);
}

#[test]
fn docker_deploy_refuses_a_new_name_for_a_stack_that_was_removed_before_the_upgrade() {
    let swarm = upgraded_after_removal("a_data");
    let next = (ServiceId::new(0), &in_stack("b", "db", "b_data"));
    let refusal = admit(&swarm.world.state, next, Some(&pb::DeployedServices::default())).unwrap_err().to_string();
    assert!(refusal.contains("earlier data is in volume a_data on node"), "{refusal}");
}

#[test]
fn one_common_name_with_data_from_before_the_upgrade_causes_a_notice() {
    let table = [
        ("a_data", in_stack("b", "pg", "b_data"), true),
        ("a_data", in_stack("a", "db", "a_other"), true),
        ("/srv/db", in_stack("b", "db", "/opt/db"), true),
        ("a_data", in_stack("b", "pg", "b_other"), false),
        ("a_data", in_stack("a", "db", "a_data"), false),
        ("a_data", in_stack("b", "db", "a_data"), false),
        ("/srv/db", in_stack("b", "db", "/srv/db"), false),
    ];
    for (row, (source, next, is_noticed)) in table.into_iter().enumerate() {
        let notices = upgraded_after_removal(source).deploy(&[next], pb::DeployStackRequest::default()).unwrap();
        assert_eq!(notices.contains("earlier data may be in"), is_noticed, "row {row}: {notices}");
    }
}

#[test]
fn imported_volume_is_named_only_to_a_user_who_may_see_other_stacks() {
    for (hides_other_stacks, place) in [(false, "volume a_data on node n2"), (true, "another stack")] {
        let mut swarm = Swarm::new();
        swarm.put(2, "a_data", DataContent::Filled);
        swarm.settle();
        let flags = pb::DeployStackRequest { hides_other_stacks, ..Default::default() };
        let notices = swarm.deploy(&[in_stack("b", "db", "b_data")], flags).unwrap();
        assert!(notices.contains(&format!("earlier data may be in {place}")), "{notices}");
    }
}

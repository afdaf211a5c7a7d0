//! Tests what deploys refuse and announce.

use super::*;

#[test]
fn deploy_refuses_a_second_writer_that_is_not_in_the_files() {
    let flags = pb::DeployStackRequest::default;
    let table = [
        (vec![in_stack("a", "pg", "data")], flags(), false),
        (vec![in_stack("b", "db", "data")], flags(), false),
        (vec![in_stack("a", "pg", "data")], pb::DeployStackRequest { prune: true, ..flags() }, true),
        (vec![in_stack("a", "pg", "data")], pb::DeployStackRequest { allow_second_writer: true, ..flags() }, true),
        (vec![in_stack("a", "pg", "data"), in_stack("a", "db", "data")], flags(), true),
    ];
    for (specs, flags, is_allowed) in table {
        let (mut swarm, _, copy) = Swarm::with(in_stack("a", "db", "data"));
        match swarm.deploy(&specs, flags) {
            Ok(_) => assert!(is_allowed && swarm.copies(swarm.named("a_pg")) == [copy]),
            Err(problem) => assert!(!is_allowed && problem.contains("beside service a_db"), "{problem}"),
        }
    }
}

#[test]
fn deploy_refuses_new_data_in_place_of_old_data_until_it_is_allowed() {
    let table = [
        (in_stack("a", "db", "other"), false),
        (in_stack("a", "pg", "other"), false),
        (in_stack("a", "db", "other"), true),
        (in_stack("b", "db", "other"), true),
    ];
    for (next, is_removed) in table {
        let (mut swarm, service, copy) = Swarm::with(in_stack("a", "db", "data"));
        if is_removed {
            swarm.remove(service);
        }
        let next = [next];
        let problem = swarm.deploy(&next, pb::DeployStackRequest::default()).unwrap_err();
        assert!(problem.contains(&format!("the data is in volume data on node n{}", copy.0)), "{problem}");
        swarm.deploy(&next, pb::DeployStackRequest { allow_new_data: true, ..Default::default() }).unwrap();
        assert_eq!(swarm.copies(swarm.named(next[0].name.as_str())).len(), 1);
    }
}

#[test]
fn deploy_refuses_a_renamed_stack_while_its_disk_is_missing() {
    let (mut swarm, service, (home, _)) = Swarm::with(in_stack("a", "db", "a_data"));
    swarm.reboot(home, Disk::new());
    swarm.remove(service);
    let problem = swarm.deploy(&[in_stack("b", "db", "b_data")], pb::DeployStackRequest::default()).unwrap_err();
    assert!(problem.contains("the data is in volume a_data"), "{problem}");
}

#[test]
fn removed_stack_of_another_team_causes_only_a_notice() {
    for (tokens, is_refused) in [(&["a", "b"][..], false), (&["b"], true), (&["a", "a b"], true)] {
        let (mut swarm, service, _) = Swarm::with(in_stack("a", "db", "a_data"));
        swarm.remove(service);
        for (stacks, number) in tokens.iter().zip(1..) {
            let stacks = stacks.split(' ').map(str::to_owned).collect();
            swarm.world.apply(vec![Change::CreateApiToken(Box::new(ApiToken {
                id: ApiTokenId::new(number),
                name: format!("team{number}"),
                hash: [0; 32],
                rights: ApiRights { stacks, ..ApiRights::of(ApiRole::Deployer) },
                created_at: swarm.world.now,
                expires_at: None,
                last_used_at: None,
            }))]);
        }
        let result = swarm.deploy(&[in_stack("b", "db", "b_data")], pb::DeployStackRequest::default());
        let (Ok(text) | Err(text)) = &result;
        assert!(result.is_err() == is_refused && text.contains("a new, empty volume b_data"), "{tokens:?}: {result:?}");
    }
}

#[test]
fn files_of_a_new_replica_do_not_pass_for_the_old_data() {
    let (mut swarm, service, _) = Swarm::with(in_stack("a", "db", "data"));
    swarm.send(in_stack("a", "db", "other"), &[]);
    swarm.scale(service, 2);
    assert!(swarm.reason(service).contains("its data is in volume data"), "{}", swarm.reason(service));
}

#[test]
fn service_without_replicas_still_counts_as_a_writer() {
    let (mut swarm, service, _) = Swarm::with(in_stack("a", "db", "data"));
    swarm.scale(service, 0);
    let problem = swarm.deploy(&[in_stack("a", "pg", "data")], pb::DeployStackRequest::default()).unwrap_err();
    assert!(problem.contains("beside service a_db"), "{problem}");
}

#[test]
fn second_stack_from_the_same_files_gets_its_own_data_without_a_question() {
    let (mut swarm, ..) = Swarm::with(in_stack("a", "db", "a_data"));
    swarm.deploy(&[in_stack("b", "db", "b_data")], pb::DeployStackRequest::default()).unwrap();
    assert_eq!(swarm.copies(swarm.named("b_db")).len(), 1);
}

#[test]
fn renamed_service_of_a_docker_deploy_waits_until_its_former_self_is_gone() {
    let (mut swarm, old, copy) = Swarm::with(in_stack("a", "db", "data"));
    let new = swarm.send(in_stack("a", "pg", "data"), &[]);
    assert!(swarm.reason(new).starts_with("waits for service a_db, which still writes volume data"));
    swarm.remove(old);
    assert_eq!(swarm.copies(new), [copy]);
}

#[test]
fn data_of_a_removed_service_stays_protected_if_its_namesake_waits_for_a_rival() {
    let (mut swarm, first, (home, _)) = Swarm::with(in_stack("a", "db", "data"));
    swarm.remove(first);
    let stopped = |name| ServiceSpec { mode: replicas(0), ..in_stack("a", name, "data") };
    let is_protected = |state: &State| state.bound_copies(node_id(home)).copies.iter().any(|it| it.is_filled);
    swarm.send(stopped("pg"), &[]);
    let namesake = swarm.send(stopped("db"), &[]);
    assert!(is_protected(&swarm.world.state));
    swarm.remove(namesake);
    assert!(is_protected(&swarm.world.state));
}

#[test]
fn service_that_is_renamed_while_its_disk_is_missing_waits_for_its_former_self() {
    let (mut swarm, old, copy) = Swarm::with(in_stack("a", "db", "data"));
    let disk = swarm.reboot(copy.0, Disk::new());
    let new = swarm.send(in_stack("a", "pg", "data"), &[]);
    swarm.reboot(copy.0, disk);
    assert_eq!([old, new].map(|service| swarm.copies(service)), [vec![copy], Vec::new()]);
}

#[test]
fn removal_of_a_waiting_service_does_not_start_it_beside_its_rival() {
    let (mut swarm, ..) = Swarm::with(in_stack("a", "db", "data"));
    let service = swarm.send(in_stack("a", "pg", "data"), &[]);
    let world = &mut swarm.world;
    let (if_version, seed) = (world.state.service(service).unwrap().meta.version, world.seed());
    world.apply(vec![Change::RemoveService { service, if_version }]);
    assert_eq!(scheduler::plan(&world.state, world.now, seed).placed.len(), 0);
}

#[test]
fn services_of_one_docker_deploy_share_a_volume_in_either_order() {
    for is_old_first in [true, false] {
        let (mut swarm, _, copy) = Swarm::with(in_stack("a", "db", "data"));
        let new = swarm.send(in_stack("a", "worker", "data"), if is_old_first { &["a_db"] } else { &[] });
        if !is_old_first {
            swarm.send(in_stack("a", "db", "data"), &["a_worker"]);
        }
        assert_eq!(swarm.copies(new), [copy]);
    }
}

#[test]
fn task_of_a_docker_deploy_waits_if_its_new_source_is_empty() {
    let (mut swarm, service, _) = Swarm::with(in_stack("a", "db", "data"));
    swarm.send(in_stack("a", "db", "other"), &[]);
    assert!(swarm.reason(service).contains("volume other is new and empty"), "{}", swarm.reason(service));
    swarm.choose("a_db", DataChoice::StartEmpty, "").unwrap();
    assert_eq!(swarm.copies(service).len(), 1);
}

#[test]
fn update_that_needs_volumes_of_two_nodes_is_refused() {
    let (mut swarm, service, (home, _)) = Swarm::with(db("data"));
    swarm.put(home % 3 + 1, "uploads", DataContent::Filled);
    swarm.settle();
    let mut next = db("data");
    next.task.container.mounts.push(Mount { source: "uploads".into(), target: "/u".into(), ..Mount::default() });
    let refusal = admit(&swarm.world.state, (service, &next), None).unwrap_err().to_string();
    assert!(refusal.contains(&format!("volume uploads is on node n{}", home % 3 + 1)), "{refusal}");
}

#[test]
fn deploy_refuses_a_stack_that_is_renamed_together_with_its_service_or_its_image() {
    for (name, image) in [("pg", "postgres:17"), ("db", "b_db")] {
        let (mut swarm, service, _) = Swarm::with(in_stack("a", "db", "a_data"));
        swarm.remove(service);
        let mut next = in_stack("b", name, "b_data");
        next.task.container.image = image.into();
        let problem = swarm.deploy(&[next], pb::DeployStackRequest::default()).unwrap_err();
        assert!(problem.contains("the data is in volume a_data"), "{problem}");
    }
}

#[test]
fn second_stack_is_told_that_it_starts_without_the_data_of_the_first() {
    for (hides_other_stacks, place) in [(false, "volume a_data on node"), (true, "another stack")] {
        let (mut swarm, ..) = Swarm::with(in_stack("a", "db", "a_data"));
        let flags = pb::DeployStackRequest { hides_other_stacks, ..Default::default() };
        let notice = swarm.deploy(&[in_stack("b", "pg", "b_files")], flags).unwrap();
        assert!(notice.contains(&format!("empty volume b_files, and not with the data in {place}")), "{notice}");
    }
}

#[test]
fn service_is_a_writer_before_its_first_report() {
    for source in ["data", "/srv/db", "data-{{.Task.Slot}}"] {
        let mut swarm = Swarm::new();
        let old = swarm.world.create(in_stack("a", "db", source));
        let problem = swarm.deploy(&[in_stack("a", "pg", source)], pb::DeployStackRequest::default()).unwrap_err();
        assert!(problem.contains("beside service a_db"), "{problem}");
        let new = swarm.send(in_stack("a", "pg", source), &[]);
        let copy = swarm.copies(old)[0];
        assert_eq!(swarm.copies(new), []);
        swarm.remove(old);
        assert_eq!(swarm.copies(new), [copy]);
    }
}

#[test]
fn docker_deploy_refuses_a_second_writer_at_a_level_without_claims() {
    let cluster = Cluster::clone(Swarm::new().world.state.cluster().unwrap());
    let cluster = Cluster { feature_level: crate::feature::LOCAL_DATA, meta: Meta::default(), ..cluster };
    let mut world = World::new(1);
    world.apply(vec![Change::PutCluster(Box::new(cluster))]);
    world.create(in_stack("a", "db", "data"));
    let next = (ServiceId::new(0), &in_stack("a", "pg", "data"));
    let refusal = admit(&world.state, next, Some(&pb::DeployedServices::default())).unwrap_err().to_string();
    assert!(refusal.contains("volume data beside service a_db"), "{refusal}");
}

#[test]
fn service_that_is_renamed_back_at_once_waits_for_its_successor() {
    let (mut swarm, old, copy) = Swarm::with(in_stack("a", "db", "data"));
    let second = swarm.send(in_stack("a", "pg", "data"), &[]);
    swarm.world.remove(old);
    let third = swarm.send(in_stack("a", "db", "data"), &[]);
    assert_eq!([second, third].map(|service| swarm.copies(service)), [vec![copy], Vec::new()]);
}

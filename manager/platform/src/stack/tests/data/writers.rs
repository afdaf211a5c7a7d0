//! Tests that a copy gets no writer that the user has not declared.

use super::*;
use skep_manager_swarm::data::DataIdentities;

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
fn service_without_replicas_still_counts_as_a_writer() {
    let (mut swarm, service, _) = Swarm::with(in_stack("a", "db", "data"));
    swarm.scale(service, 0);
    let problem = swarm.deploy(&[in_stack("a", "pg", "data")], pb::DeployStackRequest::default()).unwrap_err();
    assert!(problem.contains("beside service a_db"), "{problem}");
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
fn service_that_is_renamed_back_at_once_waits_for_its_successor() {
    let (mut swarm, old, copy) = Swarm::with(in_stack("a", "db", "data"));
    let second = swarm.send(in_stack("a", "pg", "data"), &[]);
    swarm.world.remove(old);
    let third = swarm.send(in_stack("a", "db", "data"), &[]);
    assert_eq!([second, third].map(|service| swarm.copies(service)), [vec![copy], Vec::new()]);
}

#[test]
fn stack_rollback_refuses_a_database_that_has_moved_to_another_stack() {
    let (mut swarm, copy) = Swarm::with_stack(&[in_stack("a", "db", "pg"), stateless("a", "web")]);
    swarm.deploy(&[stateless("a", "web")], pruning()).unwrap();
    swarm.deploy(&[in_stack("b", "db", "pg")], pruning()).unwrap();
    let problem = swarm.roll_back("a").unwrap_err();
    assert!(problem.contains(&format!("volume pg on node n{} beside service b_db", copy.0)), "{problem}");
    swarm.remove_stack("b");
    swarm.roll_back("a").unwrap();
    assert_eq!(swarm.copies(swarm.named("a_db")), [copy]);
}

#[test]
fn second_server_waits_although_no_review_has_seen_it() {
    for source in SOURCES {
        let (mut swarm, first, copy) = Swarm::with(in_stack("b", "db", source));
        let second = swarm.start(in_stack("a", "db", source));
        assert!(
            swarm.reason(second).starts_with("waits for service b_db, which still writes"),
            "{}",
            swarm.reason(second)
        );
        swarm.reboot(copy.0, swarm.disks[&copy.0].clone());
        assert_eq!([first, second].map(|service| swarm.copies(service)), [vec![copy], Vec::new()]);
        swarm.remove(first);
        assert_eq!(swarm.copies(second), [copy]);
    }
}

#[test]
fn only_one_of_two_servers_that_are_created_at_once_starts() {
    let mut swarm = Swarm::new();
    let services = ["a", "b"].map(|stack| swarm.world.create(in_stack(stack, "db", "pg")));
    swarm.settle();
    assert_eq!(services.map(|service| swarm.copies(service).len()).iter().sum::<usize>(), 1);
}

#[test]
fn service_that_returns_to_data_which_another_has_taken_waits() {
    for (stack, registry) in [("a", ""), ("b", ""), ("b", "own/")] {
        let (mut swarm, old, copy) = Swarm::with(in_stack("a", "db", "pg"));
        swarm.world.update(old, |spec| spec.task.container.mounts.clear());
        swarm.settle();
        let mut successor = in_stack(stack, "pg", "pg");
        successor.task.container.image.insert_str(0, registry);
        let new = swarm.start(successor);
        let change = swarm.service_rollback(old);
        let refusal = admit_rollback(&swarm.world.state, swarm.world.service(old), &change).unwrap_err().to_string();
        assert!(refusal.contains(&format!("beside service {stack}_pg")), "{refusal}");
        // An automatic rollback asks nobody, and a later restart declares nothing.
        swarm.world.apply(vec![change]);
        swarm.settle();
        swarm.world.update(old, |spec| spec.task.force_update = 1);
        swarm.settle();
        assert_eq!([old, new].map(|service| swarm.copies(service)), [Vec::new(), vec![copy]]);
    }
}

#[test]
fn service_returns_to_the_writers_beside_which_it_has_run() {
    let (mut swarm, copy) = Swarm::with_stack(&[in_stack("a", "web", "media"), in_stack("a", "worker", "media")]);
    let web = swarm.named("a_web");
    swarm.world.update(web, |spec| spec.task.container.mounts.clear());
    swarm.settle();
    let change = swarm.service_rollback(web);
    admit_rollback(&swarm.world.state, swarm.world.service(web), &change).unwrap();
    swarm.world.apply(vec![change]);
    swarm.settle();
    assert_eq!(swarm.copies(web), [copy]);
}

#[test]
fn flag_declares_a_writer_of_another_stack() {
    let (mut swarm, _, copy) = Swarm::with(in_stack("a", "db", "pg"));
    swarm
        .deploy(&[in_stack("b", "db", "pg")], pb::DeployStackRequest { allow_second_writer: true, ..pruning() })
        .unwrap();
    assert_eq!(swarm.copies(swarm.named("b_db")), [copy]);
}

#[test]
fn command_declares_a_second_writer_unless_it_is_a_second_database_server() {
    for (target, count) in [("/d", 1), ("/var/lib/postgresql/data", 0)] {
        let [mut first, mut second] = [in_stack("a", "db", "pg"), db("pg")];
        [&mut first, &mut second].into_iter().for_each(|spec| spec.task.container.mounts[0].target = target.into());
        let (mut swarm, ..) = Swarm::with(first);
        let service = ServiceId::new(7);
        let (claims, warnings) = admit(&swarm.world.state, (service, &second), None).unwrap();
        swarm.world.apply([crate::fixture::service(service, second)].into_iter().chain(claims).collect());
        swarm.settle();
        assert!(swarm.copies(service).len() == count && warnings[0].contains("beside service a_db"), "{warnings:?}");
    }
}

#[test]
fn service_takes_over_a_volume_only_after_the_task_of_its_former_writer_has_ended() {
    let (mut swarm, old, copy) = Swarm::with(in_stack("a", "db", "pg"));
    swarm.world.update(old, |spec| spec.task.container.mounts.clear());
    let new = swarm.world.create(in_stack("b", "db", "pg"));
    swarm.plan();
    assert_eq!(swarm.copies(new), []);
    swarm.settle();
    assert_eq!(swarm.copies(new), [copy]);
}

#[test]
fn deploy_refuses_another_image_on_the_directory_of_a_running_database() {
    let [mut first, mut second] = ["a", "b"].map(|stack| in_stack(stack, "db", "pg"));
    for spec in [&mut first, &mut second] {
        spec.task.container.mounts[0].target = "/var/lib/postgresql/data".into();
    }
    second.task.container.image = "postgis/postgis".into();
    let problem = Swarm::with(first).0.deploy(&[second], pruning()).unwrap_err();
    assert!(problem.contains("beside service a_db"), "{problem}");
}

#[test]
fn rollback_returns_another_image_only_to_a_writer_beside_which_it_has_run() {
    for has_run_beside in [true, false] {
        let (mut swarm, _) = Swarm::with_stack(&[in_stack("a", "db", "data"), stateless("a", "web")]);
        let mut other = in_stack("b", "db", "data");
        other.task.container.image = "b_db".into();
        let mut deploys = [[stateless("a", "web")], [other]];
        if has_run_beside {
            deploys.reverse();
        }
        for specs in deploys {
            swarm.deploy(&specs, pruning()).unwrap();
        }
        let result = swarm.roll_back("a");
        assert_eq!(result.is_ok(), has_run_beside, "{result:?}");
    }
}

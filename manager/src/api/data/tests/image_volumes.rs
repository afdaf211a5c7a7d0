//! Tests the data in a `VOLUME` of an image.

use super::*;

#[test]
fn single_replica_waits_for_the_volume_of_its_image_until_it_may_start_empty() {
    let (mut swarm, service, copy) = Swarm::with(unmounted(replicas(1)));
    for count in [3, 0, 1] {
        swarm.scale(service, count);
    }
    assert_eq!(swarm.copies(service), [copy]);
    swarm.disks.iter_mut().filter(|(node, _)| **node != copy.0).for_each(|(_, disk)| disk.clear());
    swarm.lose(copy.0);
    assert!(swarm.reason(service).contains("has anonymous volume /d and is down"), "{}", swarm.reason(service));
    swarm.choose("a_db", DataChoice::StartEmpty, "").unwrap();
    assert_eq!(swarm.copies(service).len(), 1);
}

#[test]
fn several_replicas_do_not_wait_for_the_volumes_of_their_image() {
    let (mut swarm, service, (home, _)) = Swarm::with(unmounted(replicas(2)));
    swarm.lose(home);
    assert_eq!(swarm.copies(service).len(), 2);
}

#[test]
fn deploy_refuses_an_empty_volume_in_place_of_the_volume_of_the_image() {
    let (mut swarm, ..) = Swarm::with(unmounted(replicas(1)));
    let problem = swarm.deploy(&[in_stack("a", "db", "data")], pb::DeployStackRequest::default()).unwrap_err();
    assert!(problem.contains("the data is in anonymous volume /d"), "{problem}");
    assert!(problem.contains("-v VOLUME:/from --mount src=data,dst=/to"), "{problem}");
}

#[test]
fn new_service_needs_permission_to_start_without_the_volume_of_the_image() {
    let renamed = ServiceSpec { name: ServiceName::new("a_pg").unwrap(), ..unmounted(replicas(1)) };
    let table = [
        (renamed.clone(), false, true),
        (renamed.clone(), false, false),
        (renamed, true, false),
        (unmounted(Mode::Global), false, false),
        (unmounted(replicas(1)), true, false),
    ];
    for (spec, is_removed, prune) in table {
        let (mut swarm, service, _) = Swarm::with(unmounted(replicas(1)));
        if is_removed {
            swarm.remove(service);
        }
        let specs = [spec];
        let flags = |allow_new_data| pb::DeployStackRequest { prune, allow_new_data, ..Default::default() };
        for text in [swarm.deploy(&specs, flags(false)).unwrap_err(), swarm.deploy(&specs, flags(true)).unwrap()] {
            assert!(text.contains(&format!("label=skep.kept.service-id={service}")), "{text}");
        }
        swarm.deploy(&specs, flags(false)).unwrap();
    }
}

#[test]
fn docker_cannot_deploy_a_successor_without_the_volume_of_the_image() {
    let (mut swarm, service, _) = Swarm::with(unmounted(replicas(1)));
    swarm.remove(service);
    let renamed = ServiceSpec { name: ServiceName::new("a_pg").unwrap(), ..unmounted(replicas(1)) };
    let deployed = pb::DeployedServices::default();
    let error = admit(&swarm.world.state, (ServiceId::new(0), &renamed), Some(&deployed)).unwrap_err().to_string();
    assert!(error.contains("it would not get the data of a_db"), "{error}");
}

#[test]
fn deleted_volume_of_an_image_stops_no_deploy() {
    for spec in [unmounted(replicas(1)), in_stack("a", "db", "data")] {
        let (mut swarm, service, (home, _)) = Swarm::with(unmounted(replicas(1)));
        swarm.remove(service);
        swarm.disk(home).clear();
        swarm.report();
        swarm.deploy(&[spec], pb::DeployStackRequest::default()).unwrap();
    }
}

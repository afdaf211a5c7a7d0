//! Tests the files that a user has declared a cache.

use std::collections::BTreeSet;

use super::*;

/// Marks a service, or only its mount, as a cache.
fn cached(mut spec: ServiceSpec, is_whole: bool) -> ServiceSpec {
    spec.labels.insert(if is_whole { CACHE_LABEL.to_owned() } else { cache_label("/d") }, true.to_string());
    spec
}

/// Returns a single replica for each way to keep files.
fn writers() -> [ServiceSpec; 4] {
    let [named, of_slot, path] = ["data", "data-{{.Task.Slot}}", "/srv/db"].map(|source| in_stack("a", "db", source));
    [named, of_slot, path, unmounted(replicas(1))]
}

#[test]
fn mark_of_a_cache_ends_the_wait_that_names_it() {
    for (row, spec) in writers().into_iter().enumerate() {
        for is_whole in [false, true] {
            let (mut swarm, (home, _)) = Swarm::with_stack(std::slice::from_ref(&spec));
            let service = swarm.named("a_db");
            swarm.lose(home);
            assert!(swarm.reason(service).contains("x-skep: {cache: true}"), "row {row}: {}", swarm.reason(service));
            let notices = swarm.deploy(&[cached(spec.clone(), is_whole)], pruning());
            assert_eq!((notices, swarm.copies(service).len()), (Ok(String::new()), 1), "row {row}, {is_whole}");
        }
    }
}

#[test]
fn cache_gets_no_claim_and_stays_on_its_node_in_an_update() {
    for (row, spec) in writers().into_iter().enumerate() {
        let (mut swarm, service, copy) = Swarm::with(cached(spec, true));
        swarm.world.create(stateless("a", "web"));
        swarm.world.update(service, |spec| spec.task.force_update += 1);
        swarm.settle();
        assert_eq!((swarm.copies(service), swarm.world.state.claims().iter().len()), (vec![copy], 0), "row {row}");
    }
}

#[test]
fn replicas_on_a_cache_spread_without_a_notice() {
    let web = |count| cached(ServiceSpec { mode: replicas(count), ..in_stack("a", "web", "cache") }, false);
    for first in [1, 3] {
        let (mut swarm, _) = Swarm::with_stack(&[web(first)]);
        let notices = swarm.deploy(&[web(3)], pruning());
        let copies = BTreeSet::from_iter(swarm.copies(swarm.named("a_web")));
        assert_eq!((notices, copies.len()), (Ok(String::new()), 3), "after {first}");
    }
}

#[test]
fn deploy_may_exchange_a_cache_but_no_data_for_one() {
    let on = |source| in_stack("a", "db", source);
    for (first, is_refused) in [(cached(on("data"), false), false), (on("data"), true)] {
        let (mut swarm, _) = Swarm::with_stack(&[first]);
        let result = swarm.deploy(&[cached(on("other"), false)], pruning());
        assert_eq!(result.is_err(), is_refused, "{result:?}");
    }
}

#[test]
fn single_replicas_that_share_a_cache_move_together() {
    let specs = ["app", "proxy"].map(|name| cached(in_stack("a", name, "static"), false));
    let (mut swarm, (home, _)) = Swarm::with_stack(&specs);
    let copies = |swarm: &Swarm| ["a_app", "a_proxy"].map(|name| swarm.copies(swarm.named(name))[0]);
    let before = copies(&swarm);
    swarm.lose(home);
    let after = copies(&swarm);
    assert_eq!((before[0], after[0]), (before[1], after[1]));
}

#[test]
fn files_are_guarded_again_when_they_cease_to_be_a_cache() {
    let (mut swarm, (home, _)) = Swarm::with_stack(&[cached(in_stack("a", "db", "data"), false)]);
    swarm.deploy(&[in_stack("a", "db", "data")], pruning()).unwrap();
    swarm.lose(home);
    assert_eq!(swarm.copies(swarm.named("a_db")), []);
}

#[test]
fn cache_may_move_to_another_path() {
    let (mut swarm, _) = Swarm::with_stack(&[cached(in_stack("a", "db", "data"), false)]);
    let mut moved = edited(in_stack("a", "db", "data"), |spec| spec.task.container.mounts[0].target = "/e".into());
    moved.labels.insert(cache_label("/e"), true.to_string());
    swarm.deploy(&[moved], pruning()).unwrap();
    assert_eq!(swarm.world.running(swarm.named("a_db"))[0].spec_version, 2);
}

//! Tests of the pauses of routes.

use std::assert_matches;

use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{ServiceId, ServiceName, ServiceSpec};

use super::*;
use crate::fixture::{World, node_id, replicated};
use crate::routes::table::items;
use skep_manager_state::store::{StateBuilder, Store};

fn site(world: &mut World, stack: &str, routes: &str) -> ServiceId {
    let mut spec = replicated(1);
    "web".clone_into(&mut spec.task.container.image);
    world.create(ServiceSpec {
        name: ServiceName::new(format!("{stack}_web")).unwrap(),
        labels: [(NAMESPACE_LABEL.to_owned(), stack.to_owned())].into(),
        routes: routes.split(' ').map(|text| text.parse().unwrap()).collect(),
        ..spec
    })
}

fn shop_and_bank() -> (World, ServiceId) {
    let mut world = World::with_networks(1);
    let shop = site(&mut world, "shop", "a.test,redirect-from=www.test b.test");
    site(&mut world, "bank", "bank.test");
    (world, shop)
}

fn begin(world: &mut World, word: &str, message: &str) {
    let request = pb::PauseRoutesRequest { r#ref: word.to_owned(), message: message.to_owned(), page: String::new() };
    world.apply(pause(&world.state, request, Moment(1)).unwrap().changes);
}

/// Returns `HOST=MESSAGE` for each host that the edges pause.
fn served(state: &State) -> String {
    let mut found = Vec::new();
    for item in with_pauses(state, items(state, Default::default)).into_values() {
        if let Item::Pause(pause) = item {
            found.extend(pause.hosts.iter().map(|host| format!("{host}={}", pause.message)));
        }
    }
    found.sort();
    found.join(" ")
}

#[test]
fn page_of_a_host_wins_over_that_of_its_stack() {
    let (mut world, _) = shop_and_bank();
    begin(&mut world, "WWW.test.", "host");
    begin(&mut world, "Shop", "stack");
    assert_eq!(served(&world.state), "a.test=host b.test=stack");
}

#[test]
fn pause_of_a_stack_covers_the_routes_of_its_next_deploy() {
    let (mut world, shop) = shop_and_bank();
    begin(&mut world, "shop", "x");
    world.remove(shop);
    site(&mut world, "shop", "c.test");
    assert_eq!(served(&world.state), "c.test=x");
}

#[test]
fn removal_of_a_stack_ends_only_its_pauses() {
    let (mut world, _) = shop_and_bank();
    ["shop", "a.test", "bank.test"].iter().for_each(|word| begin(&mut world, word, "x"));
    let seed = world.seed();
    let name =
        world.state.services().filter_map(|it| stack_of(&it.spec.labels)).find(|it| it.eq_ignore_ascii_case("shop"));
    world.apply(crate::stack::deploy::remove(&world.state, name.unwrap(), seed).unwrap());
    assert_eq!(Vec::from_iter(world.state.pauses().map(|it| it.host.clone())), ["bank.test"]);
}

#[test]
fn pause_of_a_host_follows_its_redirect_until_either_name_is_resumed() {
    for word in ["b.test", "new.test"] {
        let (mut world, shop) = shop_and_bank();
        begin(&mut world, "b.test", "x");
        world.remove(shop);
        site(&mut world, "shop", "new.test,redirect-from=b.test");
        assert_eq!(served(&world.state), "new.test=x");
        world.apply(resume(&world.state, word).unwrap().changes);
        assert_eq!(world.state.pauses().count(), 0, "{word}");
    }
}

#[test]
fn pause_does_not_pass_to_the_next_owner_of_a_host() {
    let (mut world, shop) = shop_and_bank();
    begin(&mut world, "a.test", "x");
    world.remove(shop);
    site(&mut world, "mall", "a.test");
    assert_eq!(served(&world.state), "");
}

#[test]
fn only_the_stack_ends_the_pause_of_a_stack() {
    let (mut world, _) = shop_and_bank();
    for word in ["a.test", "shop", "bank.test"] {
        begin(&mut world, word, "x");
    }
    assert_matches!(resume(&world.state, "a.test"), Err(PauseError::WholeStack { .. }));
    let plan = resume(&world.state, "shop").unwrap();
    assert_eq!(plan.hosts, ["a.test", "b.test"]);
    world.apply(plan.changes);
    assert_eq!(served(&world.state), "bank.test=x");
}

#[test]
fn unusable_request_is_refused() {
    let (world, _) = shop_and_bank();
    let large = "x".repeat(PAUSE_PAGE_BYTES_MAX + 1);
    for (word, message, page, advice) in [
        ("", "", "", "find a host"),
        (".", "", "", "find a host"),
        ("a.test/api", "", "", "find a host"),
        ("shop", "a", "b", "either a message or a page"),
        ("shop", "", large.as_str(), "more than 128 KiB"),
    ] {
        let request = pb::PauseRoutesRequest { r#ref: word.into(), message: message.into(), page: page.into() };
        assert!(pause(&world.state, request, Moment(1)).unwrap_err().to_string().contains(advice), "{word}");
    }
}

#[test]
fn node_that_lacks_the_pause_fails_the_call() {
    let (world, _) = shop_and_bank();
    let check = |generation| {
        let reports = [(node_id(1), pb::EdgeReport { generation, ..Default::default() })].into();
        check_edges(&world.state, &[node_id(1)].into(), &reports, 2)
    };
    assert_matches!(check(1), Err(PauseError::LateNode(_)));
    assert_eq!(check(2), Ok(()));
}

#[test]
fn snapshot_keeps_a_pause() {
    let (mut world, _) = shop_and_bank();
    begin(&mut world, "bank", "x");
    let (store, _) = Store::new();
    store.install(world.state);
    let mut builder = StateBuilder::default();
    store.snapshot().for_each(|chunk| builder.add(chunk.unwrap()).unwrap());
    assert_eq!(served(&builder.finish(99)), "bank.test=x");
}

//! Tests of deploys that follow or overtake each other.

use super::*;
use crate::stack::progress::stack_progress;

fn files(image: &str) -> pb::DeployStackRequest {
    request(vec![service("web", image)])
}

fn remove_stack(world: &mut World) {
    let seed = world.seed();
    world.apply(remove(&world.state, "shop", seed).unwrap());
    world.run_stack(10);
}

#[test]
fn slow_deploy_fails_only_if_a_user_has_changed_the_stack_since_its_start() {
    type Event = fn(&mut World);
    let nothing: Event = |_| ();
    let table: [(Event, Event, &str); 9] = [
        (nothing, nothing, ""),
        (nothing, |world| _ = world.deploy(&files("newer")), "has made revision 3"),
        (nothing, |world| _ = world.deploy(&files("own")), ""),
        (nothing, |world| world.roll_stack_back(1), "has made revision 3"),
        (nothing, remove_stack, "has removed the stack"),
        (
            nothing,
            |world| world.update(world.named("web").id, |it| it.task.container.image = "fix".into()),
            "has changed service web",
        ),
        (|world| _ = world.begin_deploy(&files("bad")), |world| world.run_stack(40), ""),
        (remove_stack, nothing, ""),
        (remove_stack, |world| _ = world.deploy(&files("newer")), "has made revision 1"),
    ];
    for (row, (before, meanwhile, words)) in table.into_iter().enumerate() {
        let mut world = world();
        world.deploy(&files("v1"));
        world.deploy(&files("v2"));
        before(&mut world);
        let base = Some(stack_progress(&world.state, &LeaderState::default(), "shop").base());
        meanwhile(&mut world);
        let seed = world.seed();
        let result = deploy(&world.state, &pb::DeployStackRequest { base, ..files("own") }, world.now, seed);
        let error = result.err().map(|error| error.to_string()).unwrap_or_default();
        assert!(error.contains(words) && error.is_empty() == words.is_empty(), "row {row}: {error}");
    }
}

#[test]
fn only_the_first_unchanged_deploy_after_an_automatic_rollback_gets_a_revision() {
    let mut world = world();
    let revisions = ["v1", "bad", "v1", "v1"].map(|image| world.deploy(&files(image)).revision);
    assert_eq!(revisions, [1, 2, 4, 4]);
}

//! Tests the defaults for known databases.

use skep_proto::model::mount::VolumeOptions;
use skep_proto::model::stack::PULL_POLICY_LABEL;
use skep_proto::model::{NodeState, Task};

use super::*;

/// Returns a stack whose service has a volume at a path, and whose image has a digest of one repeated digit.
fn database(target: &str, image: &str, digit: char) -> pb::DeployStackRequest {
    request(vec![edited(service("db", image), |spec| {
        let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
        container.image_digest = format!("db@sha256:{}", digit.to_string().repeat(64));
        container.mounts =
            vec![Mount { source: "data".to_owned(), target: target.to_owned(), ..Mount::default() }.into()];
    })])
}

fn digit(world: &World) -> char {
    world.state.service_by_name("db").unwrap().spec.task.container.image_digest.chars().last().unwrap()
}

#[test]
fn only_a_database_keeps_its_digest_while_its_image_name_stays() {
    for (target, image, policy, expected) in [
        ("/var/lib/mysql", "db:8", "", 'a'),
        ("/var/lib/postgresql/data", "db:8", "", 'a'),
        ("/var/lib/mysql", "db:9", "", 'b'),
        ("/var/lib/mysql", "db:8", "always", 'b'),
        ("/var/lib/app", "db:8", "", 'b'),
    ] {
        let mut world = world();
        world.deploy(&database(target, "db:8", 'a'));
        let mut next = database(target, image, 'b');
        let spec = next.spec.as_mut().unwrap().services[0].spec.as_mut().unwrap();
        spec.labels.insert(PULL_POLICY_LABEL.to_owned(), policy.to_owned());
        let plan = world.deploy(&next);
        let is_named = plan.steps.iter().any(|it| it.notice.contains("`skep service update --image db:8 db`"));
        assert_eq!((digit(&world), is_named), (expected, expected == 'a'), "{target} {image} {policy}");
    }
}

#[test]
fn rollback_of_a_stack_keeps_the_digest_that_a_user_has_taken() {
    let mut world = world();
    world.deploy(&database("/var/lib/mysql", "db:8", 'a'));
    let id = world.state.service_by_name("db").unwrap().id;
    world.update(id, |spec| spec.task.container.image_digest = format!("db@sha256:{}", "b".repeat(64)));
    world.run_stack(40);
    world.roll_stack_back(1);
    assert_eq!(digit(&world), 'b');
}

#[test]
fn only_a_database_on_a_file_server_waits_for_its_lost_node() {
    for (target, waits) in [("/var/lib/postgresql/data", true), ("/uploads", false)] {
        let mut world = world();
        let driver_options = [("type".to_owned(), "nfs".to_owned())].into();
        let kind = MountKind::Volume(VolumeOptions { driver_options, ..Default::default() });
        let mount = Mount { kind, source: "data".to_owned(), target: target.to_owned(), ..Mount::default() };
        world.deploy(&request(vec![edited(service("db", "db"), |spec| {
            spec.task.as_mut().unwrap().container.as_mut().unwrap().mounts = vec![mount.into()];
        })]));
        let home = world.state.tasks().find_map(|task| task.node).unwrap();
        world.set_node_state(if home == crate::fixture::node_id(1) { 1 } else { 2 }, NodeState::Down);
        world.run_stack(200);
        let runs_elsewhere = |task: &Task| task.node != Some(home) && task.status.state == TaskState::Running;
        assert_eq!(!world.state.tasks().any(runs_elsewhere), waits, "{target}");
    }
}

#[test]
fn kept_digest_is_recorded_unless_the_image_is_a_published_one() {
    for (image, is_recorded) in
        [("postgres:17", false), ("pgvector/pgvector:pg17", false), ("registry.test/shop/db", true)]
    {
        let mut world = world();
        let kept = |world: &World| {
            let spec = &world.state.service_by_name("db").unwrap().spec;
            spec.settings().kept_image().map(|digest| digest.ends_with('a'))
        };
        for (digit, expected) in [('a', false), ('b', is_recorded), ('a', false)] {
            world.deploy(&database("/var/lib/mysql", image, digit));
            assert_eq!(kept(&world), expected.then_some(true), "{image} {digit}");
        }
    }
}

//! Tests of the networks, secrets and configs of a stack, and of its removal.

use std::assert_matches;

use super::*;

#[test]
fn replaced_secret_cannot_be_updated_and_is_reported_to_other_users() {
    let mut world = world();
    world.deploy(&with_secret("one", "v1"));
    let update = |world: &World, name| {
        let secret = world.state.object_by_name(ObjectKind::Secret, name).unwrap();
        plan_version(&world.state, secret, b"three").map(drop).map_err(|error| error.to_string())
    };
    assert_eq!(update(&world, "key"), Ok(()));
    world.deploy(&with_secret("two", "v1"));
    assert!(update(&world, "key").unwrap_err().ends_with("update key.v2 instead"));
    assert_eq!(update(&world, "key.v2"), Ok(()));
    let mut other = with_secret("", "v1");
    let spec = other.spec.as_mut().unwrap();
    (spec.name, spec.objects) = ("other".to_owned(), Vec::new());
    spec.services[0].spec.as_mut().unwrap().name = "api".to_owned();
    let notices = |plan: pb::StackPlan| plan.steps.into_iter().map(|step| step.notice).collect::<String>();
    assert_eq!(notices(world.begin_deploy(&other)), "secret key has old content, because stack shop now uses key.v2");
    assert!(notices(world.stack_plan(&with_secret("four", "v1")).plan).starts_with("service api is not in this stack"));
}

#[test]
fn object_that_has_become_external_outlives_the_stack() {
    let (mut world, mut files) = (world(), with_secret("one", "v1"));
    world.deploy(&files);
    files.spec.as_mut().unwrap().objects.clear();
    world.deploy(&files);
    assert!(!world.stack_plan(&files).plan.changes);
    let seed = world.seed();
    world.apply(remove(&world.state, "shop", seed).unwrap());
    world.run_stack(10);
    assert!(world.state.stack("shop").is_none());
    assert!(world.state.object_by_name(ObjectKind::Secret, "key").is_some());
    assert!(world.state.object_by_name(ObjectKind::Network, "net").is_some());
}

#[test]
fn changed_secret_gets_a_valid_and_free_name() {
    let files = |name: &str, data: &str| {
        let mut files = with_secret(data, "v1");
        let spec = files.spec.as_mut().unwrap();
        name.clone_into(&mut spec.objects[0].name);
        let container = spec.services[0].spec.as_mut().and_then(|it| it.task.as_mut()?.container.as_mut()).unwrap();
        name.clone_into(&mut container.secrets[0].name);
        files
    };
    let (mut world, long) = (world(), "k".repeat(64));
    let short = format!("{}.v3", &long[..61]);
    for (name, data) in [(long.as_str(), "a"), (&long, "b"), (&long, "c")] {
        world.deploy(&files(name, data));
    }
    assert_eq!(world.secret_of_web(), (short.as_str(), &b"c"[..]));
    for (name, data) in [("key", "a"), ("key", "b"), ("key.v2", "c")] {
        world.deploy(&files(name, data));
    }
    assert_eq!(world.secret_of_web(), ("key.v2.v2", &b"c"[..]));
}

#[test]
fn redeploying_an_unchanged_secret_causes_no_rolling_update() {
    let (mut world, mut request) = (world(), with_secret("one", "v1"));
    let web = request.spec.as_mut().unwrap().services[0].spec.as_mut().unwrap();
    web.task.as_mut().unwrap().container.as_mut().unwrap().secrets[0].roll = true;
    world.deploy(&request);
    assert_eq!(world.stack_plan(&request).changes, []);
}

#[test]
fn secret_is_removed_when_no_stored_revision_needs_it() {
    let mut world = world();
    for number in 0..REVISIONS_MAX + 3 {
        world.deploy(&with_secret(&number.to_string(), "v1"));
    }
    assert_eq!([world.stack_states().len(), world.state.objects(ObjectKind::Secret).count()], [REVISIONS_MAX; 2]);
    assert_eq!(world.secret_of_web().0, "key.v13");
}

#[test]
fn nothing_remains_after_a_stack_is_removed() {
    let mut world = world();
    let count = |world: &World| ObjectKind::ALL.into_iter().flat_map(|kind| world.state.objects(kind)).count();
    let before = count(&world);
    world.deploy(&with_secret("one", "v1"));
    let seed = world.seed();
    world.apply(remove(&world.state, "shop", seed).unwrap());
    assert_eq!(advance(&world.state, "shop", world.now, seed).changes, [], "the task still runs");
    world.run_stack(10);
    assert_eq!((count(&world), world.state.services().count()), (before, 0));
    assert!(remove(&world.state, "shop", seed).is_none());
}

#[test]
fn stack_is_deleted_after_docker_removes_its_services() {
    let mut world = world();
    world.deploy(&request(vec![service("web", "v1")]));
    assert_eq!(abandoned(&world.state), []);
    world.remove(world.named("web").id);
    world.run_stack(10);
    assert_matches!(abandoned(&world.state)[..], [Change::RemoveObject { .. }]);
}

#[test]
fn deploy_replaces_a_secret_that_was_updated_by_hand() {
    let mut world = world();
    world.deploy(&with_secret("one", "v1"));
    let secret = world.state.object_by_name(ObjectKind::Secret, "key").unwrap();
    let ObjectContent::Secret(before) = &secret.spec.content else { panic!("it is a secret") };
    let content = FileContent { data: b"two".to_vec().into(), ..before.clone() };
    world.apply(vec![Change::AddObjectVersion { id: secret.id, if_version: secret.meta.version, content }]);
    world.deploy(&with_secret("two", "v1"));
    assert_eq!(world.secret_of_web(), ("key.v2", &b"two"[..]));
    assert!(!world.stack_plan(&with_secret("two", "v1")).plan.changes);
}

#[test]
fn stack_is_not_removed_by_a_name_in_another_case() {
    let mut world = world();
    world.deploy(&request(vec![service("web", "v1")]));
    let seed = world.seed();
    assert_eq!(remove(&world.state, "SHOP", seed), None);
}

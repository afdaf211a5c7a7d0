//! Tests of automatic and requested rollbacks.

use super::*;
use crate::images::records;
use crate::releases::checked_rollback;

#[test]
fn rollback_restores_the_number_of_replicas_that_the_autoscaler_had_chosen() {
    let autoscale = pb::Autoscale { min_replicas: 1, max_replicas: 5, cpu_percent: 70, ..Default::default() };
    let replicas = Some(Mode::Replicated { replicas: 3 }.into());
    let mut world = world();
    world.deploy(&request(vec![edited(service("web", "v1"), |it| {
        (it.autoscale, it.mode) = (Some(autoscale), replicas)
    })]));
    world.deploy(&request(vec![service("web", "bad")]));
    assert_eq!(world.running_images(), ["web=v1"; 3]);
}

/// In Docker Swarm, a stack deploy is not atomic and cannot be rolled back.
#[test]
fn all_services_are_rolled_back_if_one_service_fails() {
    let mut world = world();
    world.deploy(&request(vec![service("a", "v1"), service("b", "v1"), service("old", "v1")]));
    world.deploy(&request(vec![service("a", "v2"), service("b", "bad"), service("new", "v2")]));
    assert_eq!(world.running_images(), ["a=v1", "b=v1", "old=v1"]);
    assert_eq!(world.stack_states(), [StackState::Completed, StackState::RolledBack, StackState::Completed]);
}

#[test]
fn failed_first_deploy_keeps_its_services_and_their_tasks() {
    let mut world = world();
    let files = request(vec![service("app", "bad"), service("db", "v1")]);
    world.begin_deploy(&files);
    world.run_stack(60);
    let db = world.running(world.named("db").id)[0].id;
    assert_eq!(world.stack_states(), [StackState::Deploying]);
    world.run_stack(40);
    assert_eq!(world.stack_states(), [StackState::Failed]);
    assert!(world.state.tasks_of(world.named("app").id).any(|task| task.status.state == TaskState::Failed));

    world.begin_deploy(&files);
    world.run_stack(20);
    assert_eq!(world.stack_states(), [StackState::Failed, StackState::Deploying], "the service is tried again");
    assert_eq!(world.running(world.named("db").id)[0].id, db);
}

#[test]
fn automatic_rollback_keeps_an_added_database_unless_it_was_renamed() {
    for (earlier, running) in [(None, ["db=v1", "web=v1"]), (Some("old"), ["old=v1", "web=v1"])] {
        let mut world = world();
        let old = earlier.map(|name| with_volume(service(name, "v1")));
        world.deploy(&request(old.into_iter().chain([service("web", "v1")]).collect()));
        world.deploy(&request(vec![with_volume(service("db", "v1")), service("cache", "v1"), service("web", "bad")]));
        assert_eq!(world.stack_states(), [StackState::Completed, StackState::RolledBack, StackState::Completed]);
        assert_eq!(world.running_images(), running);
    }
}

#[test]
fn automatic_rollback_must_be_enabled_and_needs_a_successful_deploy() {
    let mut world = world();
    let failing = request(vec![service("a", "v1"), service("b", "bad")]);
    world.deploy(&pb::DeployStackRequest { no_rollback: true, ..failing });
    world.deploy(&request(vec![service("a", "v1"), service("c", "bad")]));
    assert_eq!((world.stack_states(), world.running_images()), (vec![StackState::Failed; 2], vec!["a=v1".to_owned()]));
    world.deploy(&request(vec![service("a", "v1"), service("b", "v1")]));
    world.deploy(&pb::DeployStackRequest {
        no_rollback: true,
        ..request(vec![service("a", "v2"), service("b", "bad")])
    });
    assert_eq!(world.stack_states()[2..], [StackState::Completed, StackState::Failed]);
    assert_eq!(world.running_images()[0], "a=v2");
}

#[test]
fn rollback_restores_services_that_were_created_outside_a_deploy() {
    let mut world = world();
    let mut spec = replicated(1);
    spec.labels.insert(NAMESPACE_LABEL.to_owned(), "shop".to_owned());
    spec.task.container.image = "docker".to_owned();
    let id = world.create(spec);
    world.run_stack(10);
    world.deploy(&request(vec![service("web", "bad")]));
    assert_eq!(world.running_images(), ["web=docker"]);
    world.update(id, |spec| spec.task.container.image = "by-hand".to_owned());
    world.run_stack(20);
    world.deploy(&request(vec![service("web", "v2")]));
    world.roll_stack_back(0);
    assert_eq!(world.running_images(), ["web=by-hand"]);
}

#[test]
fn rollback_skips_a_failed_update_that_was_made_outside_a_deploy() {
    let mut world = world();
    let files = |image| request(vec![service("api", "v1"), service("db", "v1"), service("web", image)]);
    world.deploy(&files("v1"));
    world.update(world.named("api").id, |spec| spec.task.container.image = "bad".to_owned());
    world.update(world.named("db").id, |spec| spec.task.container.image = "by-hand".to_owned());
    world.run_stack(20);
    world.deploy(&files("bad"));
    assert_eq!(world.stack_states().last(), Some(&StackState::Completed));
    assert_eq!(world.named("api").spec.task.container.image, "v1");
    assert_eq!(world.running_images(), ["api=v1", "db=by-hand", "web=v1"]);
}

#[test]
fn service_that_a_rollback_creates_again_waits_for_its_dependency() {
    let mut world = world();
    let dependencies = vec![pb::Dependency { service: "db".to_owned(), ..Default::default() }];
    world.deploy(&request(vec![service("db", "v1"), pb::StackService { dependencies, ..service("web", "v1") }]));
    world.deploy(&request(vec![service("other", "v1")]));
    let (request, seed) = (pb::RollbackStackRequest { name: "shop".to_owned(), revision: 1 }, world.seed());
    world.apply(rollback(&world.state, &request, world.now, seed).unwrap().changes);
    assert_eq!(["db", "web"].map(|name| world.state.is_held_by_stack(world.named(name))), [false, true]);
    world.run_stack(40);
    assert_eq!(world.running_images(), ["db=v1", "web=v1"]);
}

#[test]
fn automatic_rollback_keeps_the_rotated_secret_of_an_unchanged_service() {
    let files = |image| {
        let mut request = with_secret("one", "v1");
        let services = &mut request.spec.as_mut().unwrap().services;
        services[0].spec.as_mut().unwrap().task.as_mut().unwrap().container.as_mut().unwrap().secrets[0].roll = true;
        services.push(service("api", image));
        request
    };
    let mut world = world();
    world.deploy(&files("v1"));
    world.begin_deploy(&files("bad"));
    let secret = world.state.object_by_name(ObjectKind::Secret, "key").unwrap();
    world.apply(plan_version(&world.state, secret, b"two").unwrap().0);
    world.run_stack(40);
    assert_eq!(world.stack_states(), [StackState::Completed, StackState::RolledBack, StackState::Completed]);
    assert_eq!(world.named("web").spec.task.container.secrets[0].version, Some(2));
    let undo = pb::RollbackStackRequest { name: "shop".to_owned(), revision: 0 };
    let seed = world.seed();
    let refusal = rollback(&world.state, &undo, world.now, seed).err().unwrap().to_string();
    assert!(refusal.contains("is rolled back already"), "{refusal}");
}

#[test]
fn rollback_restores_the_previous_secret() {
    let mut world = world();
    world.deploy(&with_secret("first password", "v1"));
    world.deploy(&with_secret("second password", "v1"));
    assert_eq!(world.secret_of_web(), ("key.v2", &b"second password"[..]));
    assert_eq!(world.named("web").spec.task.container.secrets[0].target, "key");
    world.roll_stack_back(1);
    assert_eq!(world.secret_of_web(), ("key", &b"first password"[..]));
    let stored = pb::Object::from(world.state.stack("shop").unwrap().0).encode_to_vec();
    assert!(!String::from_utf8_lossy(&stored).contains("password"));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    /// One deploy can interrupt another at any step. In the end, the stack must match exactly one
    /// Compose file, and all services of that file must work. The stack must never be a mixture of
    /// two files.
    #[test]
    fn overlapping_deploys_never_leave_a_mix_of_versions(
        deploys in prop::collection::vec((1..4_usize, any::<bool>(), 0..20_usize), 1..5),
    ) {
        let (mut world, mut working) = (world(), vec![vec!["s0=v".to_owned()]]);
        world.deploy(&request(vec![service("s0", "v")]));
        for (number, &(count, fails, rounds)) in deploys.iter().enumerate() {
            let image = |position| if fails && position == count - 1 { "bad".to_owned() } else { format!("v{number}") };
            world.begin_deploy(&request((0..count).map(|position| service(&format!("s{position}"), &image(position))).collect()));
            working.extend((!fails).then(|| (0..count).map(|position| format!("s{position}=v{number}")).collect::<Vec<_>>()));
            world.run_stack(rounds);
        }
        world.run_stack(160);
        prop_assert_eq!(world.stack_states().pop(), Some(StackState::Completed));
        let candidates = if deploys.last().is_some_and(|last| last.1) { &working[..] } else { &working[working.len() - 1..] };
        prop_assert!(candidates.contains(&world.running_images()), "{:?}", world.running_images());
    }
}

#[test]
fn deploy_during_a_rollback_does_not_bring_the_undone_revision_back() {
    for (added, state, running) in
        [("v1", StackState::Completed, &["new=v1", "web=v1"][..]), ("bad", StackState::RolledBack, &["web=v1"])]
    {
        let mut world = world();
        for image in ["v1", "v2"] {
            world.deploy(&request(vec![service("web", image)]));
        }
        let (undo, seed) = (pb::RollbackStackRequest { name: "shop".to_owned(), revision: 0 }, world.seed());
        world.apply(rollback(&world.state, &undo, world.now, seed).unwrap().changes);
        world.run_stack(1);
        world.deploy(&request(vec![service("web", "v1"), service("new", added)]));
        assert_eq!(world.stack_states()[2..4], [StackState::Replaced, state]);
        assert_eq!(world.running_images(), running);
    }
}

#[test]
fn rollback_to_a_lost_image_is_refused() {
    let (mut world, digest) = (world(), format!("sha256:{:064}", 1));
    for image in [&format!("web@{digest}"), "v2"] {
        world.deploy(&request(vec![service("web", image)]));
    }
    let parts = Some(pb::ImageParts { digest: digest.clone(), manifests: vec![digest], ..Default::default() });
    let nodes = world.state.nodes().map(|node| node.id.to_bytes()).collect();
    for (holders, is_lost) in [(Vec::new(), true), (nodes, false)] {
        let image = pb::ImageContent { repository: "web".into(), parts: parts.clone(), holders, ..Default::default() };
        world.apply(records::put(&world.state, image, ObjectId::new(1)));
        let (undo, seed) = (pb::RollbackStackRequest { name: "shop".to_owned(), revision: 0 }, world.seed());
        let problems = rollback(&world.state, &undo, world.now, seed).unwrap().plan.problems;
        assert_eq!(problems.iter().any(|it| it.message.contains("the earlier image web")), is_lost, "{problems:?}");
        assert_eq!(checked_rollback(&world.state, world.named("web"), &Default::default()).is_err(), is_lost);
    }
}

//! Tests the update order of services whose files set none.

use super::*;

const PLAIN: Option<pb::ImageTraits> = Some(pb::ImageTraits { has_health_check: false, has_unmounted_volume: false });
const CHECKED: Option<pb::ImageTraits> = Some(pb::ImageTraits { has_health_check: true, has_unmounted_volume: false });
const VOLUME: Option<pb::ImageTraits> = Some(pb::ImageTraits { has_health_check: true, has_unmounted_volume: true });

fn open(web: pb::StackService, image: Option<pb::ImageTraits>) -> pb::DeployStackRequest {
    let open_orders = [("web".to_owned(), pb::OpenOrder { update: true, rollback: true, image })].into();
    pb::DeployStackRequest { open_orders, ..request(vec![web]) }
}

fn orders(world: &World) -> [bool; 2] {
    let spec = &world.named("web").spec;
    [spec.update.start_first, spec.rollback.start_first]
}

fn with_check(web: pb::StackService, words: &[&str]) -> pb::StackService {
    let health = pb::HealthCheck { test: words.iter().map(ToString::to_string).collect(), ..Default::default() };
    edited(web, |spec| spec.task.as_mut().unwrap().container.as_mut().unwrap().health = Some(health))
}

fn as_database(web: pb::StackService) -> pb::StackService {
    edited(with_volume(web), |it| {
        it.task.as_mut().unwrap().container.as_mut().unwrap().mounts[0].target = "/var/lib/mysql".into();
    })
}

#[test]
fn service_starts_first_or_the_plan_says_why_not() {
    type Edit = fn(pb::StackService) -> pb::StackService;
    let table: [(Edit, _, _); 10] = [
        (|web| web, CHECKED, None),
        (|web| with_check(web, &["CMD", "true"]), PLAIN, None),
        (|web| with_port(web, 80), PLAIN, None),
        (|web| web, PLAIN, Some("add a `healthcheck`")),
        (|web| with_check(web, &["NONE"]), CHECKED, Some("add a `healthcheck`")),
        (with_volume, CHECKED, Some("it can write to /data")),
        (as_database, CHECKED, Some("because it keeps its data in /var/lib/mysql")),
        (|web| web, VOLUME, Some("has a VOLUME")),
        (|web| with_port(web, 80), None, Some("could not be checked")),
        (|web| edited(web, |it| it.ports = vec![(&port(80, 80, PublishMode::Host)).into()]), CHECKED, Some("its node")),
    ];
    for (edit, image, reason) in table {
        let mut world = world();
        world.deploy(&open(edit(service("web", "web:1")), image));
        let notice = world.begin_deploy(&open(edit(service("web", "web:2")), image)).steps.remove(0).notice;
        assert_eq!(orders(&world), [reason.is_none(); 2], "{reason:?}");
        assert_eq!(notice.contains("web will be away"), reason.is_some(), "{notice}");
        assert!(notice.contains(reason.unwrap_or_default()), "{notice}");
    }
}

#[test]
fn update_that_replaces_no_task_announces_no_outage() {
    let mut world = world();
    world.deploy(&open(service("web", "v1"), PLAIN));
    let scaled = edited(service("web", "v1"), |spec| spec.mode = Some(Mode::Replicated { replicas: 2 }.into()));
    assert_eq!(world.deploy(&open(scaled, PLAIN)).steps[0].notice, "");
}

#[test]
fn default_order_alone_changes_nothing() {
    let mut world = world();
    world.deploy(&request(vec![service("web", "v1")]));
    assert!(!world.deploy(&open(service("web", "v1"), CHECKED)).changes);
}

#[test]
fn unreadable_image_keeps_the_order() {
    let mut world = world();
    world.deploy(&open(service("web", "v1"), CHECKED));
    assert!(!world.deploy(&open(service("web", "v1"), None)).changes);
}

#[test]
fn written_stop_first_also_applies_to_rollbacks() {
    let mut world = world();
    let mut files = open(service("web", "v1"), CHECKED);
    files.open_orders.get_mut("web").unwrap().update = false;
    world.deploy(&files);
    assert_eq!(orders(&world), [false; 2]);
}

#[test]
fn rollback_to_a_revision_without_the_default_starts_first() {
    let mut world = world();
    world.deploy(&request(vec![service("web", "v1")]));
    world.deploy(&open(service("web", "v2"), CHECKED));
    for _ in 0..2 {
        world.roll_stack_back(1);
        assert_eq!(world.running_images(), ["web=v1"]);
        assert_eq!(orders(&world), [true; 2]);
    }
}

#[test]
fn server_that_exits_with_zero_fails_its_release() {
    let files = |image| {
        let web = edited(service("web", image), |spec| {
            spec.task.as_mut().unwrap().restart.as_mut().unwrap().set_condition(pb::RestartCondition::OnFailure);
        });
        open(web, CHECKED)
    };
    let mut world = world();
    world.deploy(&files("v1"));
    let old = world.running(world.named("web").id)[0].id;
    world.deploy(&files("slow"));
    let new = world.state.tasks().find(|task| task.id != old).unwrap().id;
    world.report(new, TaskState::Complete);
    world.run_stack(40);
    assert_eq!(world.stack_states()[1], StackState::RolledBack);
    assert_eq!(world.running(world.named("web").id)[0].id, old);
}

#[test]
fn rollback_announces_an_outage_only_if_it_stops_first() {
    for image in [PLAIN, CHECKED] {
        let mut world = world();
        world.deploy(&open(service("web", "v1"), image));
        world.deploy(&open(service("web", "v2"), image));
        let undo = pb::RollbackStackRequest { name: "shop".to_owned(), revision: 0 };
        let seed = world.seed();
        let notice = rollback(&world.state, &undo, world.now, seed).unwrap().plan.steps.remove(0).notice;
        assert_eq!(notice.contains("web will be away"), image == PLAIN, "{notice}");
    }
}

#[test]
fn rename_announces_that_its_port_closes() {
    let mut world = world();
    world.deploy(&request(vec![with_port(service("web", "v1"), 80)]));
    let steps = world.stack_plan(&request(vec![with_port(service("app", "v1"), 80)])).plan.steps;
    assert!(steps.iter().any(|step| step.notice.contains("web gives up a port")), "{steps:?}");
}

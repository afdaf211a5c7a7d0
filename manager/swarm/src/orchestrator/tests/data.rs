//! Tests of tasks with local data, on nodes that report their volumes and paths.

use std::time::Duration;

use skep_proto::model::DataKind::{Created, Empty, Local, Missing, Old, Shared};
use skep_proto::model::mount::BindOptions;
use skep_proto::model::stack::{IMAGE_LABEL, NAMESPACE_LABEL};
use skep_proto::model::{
    Availability, DataKind, Mode, Mount, MountKind, NodeState, ServiceId, ServiceName, ServiceSpec, TaskState,
};

use crate::fixture::{World, replicated};
use crate::requests::service_progress::{placement_reason, service_warnings};

const NODES: u32 = 9;

/// Returns a cluster in which the listed nodes have a source, and all other nodes lack it.
fn cluster(source: &str, holders: &[(u32, DataKind)]) -> World {
    let mut world = World::new(NODES);
    world.create_cluster(5);
    for number in 1..=NODES {
        let kind = holders.iter().find(|(node, _)| *node == number).map_or(Missing, |(_, kind)| *kind);
        world.report_data(number, &[(source, kind)]);
    }
    world
}

/// Returns a spec with mounts in the short syntax of Compose, such as `data` or `/srv/www:ro`.
fn service(name: &str, replicas: u32, mounts: &[&str]) -> ServiceSpec {
    let mount = |text: &&str| Mount {
        kind: match text.starts_with('/') {
            true => MountKind::Bind(BindOptions { create_source: true, ..BindOptions::default() }),
            false => MountKind::default(),
        },
        source: text.trim_end_matches(":ro").to_owned(),
        read_only: text.ends_with(":ro"),
        ..Mount::default()
    };
    let mut spec = ServiceSpec { name: ServiceName::new(name).unwrap(), ..replicated(replicas) };
    spec.task.container.mounts = mounts.iter().map(mount).collect();
    spec
}

fn on_node(number: u32, mut spec: ServiceSpec) -> ServiceSpec {
    spec.task.placement.constraints = vec![format!("node.hostname==n{number}").parse().unwrap()];
    spec
}

impl World {
    fn start(&mut self, spec: ServiceSpec) -> ServiceId {
        let service = self.create(spec);
        self.settle_with_scheduler(service);
        service
    }

    /// Returns the numbers of the nodes on which a service should run and runs, without duplicates.
    fn nodes_of(&self, service: ServiceId) -> Vec<u128> {
        let running = self.running(service).into_iter().filter(|task| task.desired.is_live());
        let reachable = running.filter_map(|task| self.state.node(task.node?)).filter(|node| node.has_contact());
        let nodes: std::collections::BTreeSet<u128> = reachable.map(|node| node.id.bits()).collect();
        nodes.into_iter().collect()
    }

    fn lose_node(&mut self, number: u32, service: ServiceId) {
        self.set_node_state(number, NodeState::Down);
        self.wait(Duration::from_secs(3_600));
        self.settle_with_scheduler(service);
    }

    fn warnings_of(&self, service: ServiceId) -> String {
        service_warnings(&self.state, self.service(service)).join("\n")
    }
}

#[test]
fn single_replica_waits_for_the_node_with_its_data_and_names_the_ways_out() {
    for (source, text) in [("data", "volume data"), ("/srv/db", "path /srv/db")] {
        let mut world = cluster(source, &[]);
        let db = world.start(service("db", 1, &[source]));
        let home = world.first_node(db);
        world.report_data(home, &[(source, Local)]);
        world.lose_node(home, db);
        assert_eq!(world.nodes_of_slots(db), [None]);
        let reason = placement_reason(&world.state, world.head(db, 1)).unwrap();
        assert!(
            reason.starts_with(&format!("waits for node n{home}, which has {text} and is down; start")),
            "{reason}"
        );
        assert!(
            reason.contains("`skep service start-empty db`") && reason.ends_with("skep.cache=true db`"),
            "{reason}"
        );
        assert_eq!(world.warnings_of(db), format!("service db {reason}"));
        world.update(db, |spec| spec.task.placement.volume_move_after = Some(Duration::ZERO));
        world.plan_all(db);
        world.wait(Duration::from_secs(1));
        world.settle_with_scheduler(db);
        assert_ne!(world.first_node(db), home);
    }
}

#[test]
fn task_that_fails_before_it_is_healthy_keeps_its_node() {
    let mut world = cluster("data", &[]);
    let db = world.create(service("db", 1, &["data"]));
    let mut next_node = || {
        world.wait(Duration::from_secs(600));
        world.plan_all(db);
        world.schedule_once();
        let node = world.first_node(db);
        world.report(world.head(db, 1).id, TaskState::Failed);
        node
    };
    let home = next_node();
    assert_eq!([(); 6].map(|()| next_node()), [home; 6]);
}

#[test]
fn task_on_shared_storage_moves_but_only_to_a_node_that_has_it_mounted() {
    for source in ["data", "/mnt/nfs/db"] {
        let mut world =
            cluster(source, &[(3, Shared), (5, Shared), (7, if source == "data" { Missing } else { Empty })]);
        let db = world.start(service("db", 1, &[source]));
        let first = world.first_node(db);
        world.lose_node(first, db);
        assert_eq!(first + world.first_node(db), 3 + 5);
    }
}

#[test]
fn new_service_goes_to_the_best_existing_copy() {
    let table: [(&str, &[(u32, DataKind)]); 6] = [
        ("data", &[(4, Local)]),
        ("data:ro", &[(4, Local)]),
        ("data", &[(2, Old), (4, Local)]),
        ("/srv/db", &[(4, Empty)]),
        ("/srv/db", &[(2, Empty), (4, Created), (6, Empty)]),
        ("/srv/db:ro", &[(2, Empty), (4, Local), (6, Empty)]),
    ];
    for (mount, holders) in table {
        let mut world = cluster(mount.trim_end_matches(":ro"), holders);
        let db = world.start(service("db", 1, &[mount]));
        assert_eq!((world.nodes_of(db), world.warnings_of(db)), (vec![4], String::new()), "{mount}");
    }
    let mut world = cluster("data-2", &[(4, Local)]);
    let db = world.start(service("db", 2, &["data-{{.Task.Slot}}"]));
    assert_eq!(world.head(db, 2).node.unwrap().bits(), 4);
}

#[test]
fn replicas_get_an_empty_source_only_if_no_user_has_provided_it() {
    let table =
        [("/www:ro", Local, 1), ("/www", Local, 1), ("/www", Created, 3), ("data:ro", Local, 1), ("data", Local, 3)];
    for (mount, kind, count) in table {
        let mut world = cluster(mount.trim_end_matches(":ro"), &[(4, kind)]);
        let web = world.start(service("web", 3, &[mount]));
        let nodes = world.nodes_of(web);
        assert!(nodes.len() == count && nodes.contains(&4), "{mount} {kind:?}: {nodes:?}");
    }
    let (mut world, mut spec) = (cluster("data", &[(4, Local)]), service("web", 3, &["data"]));
    spec.labels.extend([NAMESPACE_LABEL, IMAGE_LABEL].map(|label| (label.to_owned(), "shop".to_owned())));
    let web = world.start(spec);
    assert_eq!(world.nodes_of(web), [4], "the volume is external");
}

#[test]
fn task_waits_until_the_nodes_have_reported_on_its_path() {
    let mut world = cluster("data", &[]);
    let web = world.start(service("web", 1, &["/www:ro"]));
    for number in 1..=NODES {
        assert_eq!(world.nodes_of_slots(web), [None]);
        world.report_data(number, &[("/www", if number == NODES { Local } else { Missing })]);
        world.settle_with_scheduler(web);
    }
    assert_eq!(world.first_node(web), NODES);
}

#[test]
fn services_that_are_linked_by_volumes_run_on_a_node_that_suits_all() {
    for at_once in [true, false] {
        let mut world = cluster("a", &[]);
        let specs = [
            service("init", 1, &["a"]),
            service("web", 3, &["b:ro"]),
            service("far", 1, &["b"]),
            on_node(6, service("app", 1, &["a", "b"])),
        ];
        let services = specs.map(|spec| world.create(spec));
        services.iter().filter(|_| at_once).for_each(|service| drop(world.plan_all(*service)));
        services.iter().for_each(|service| world.settle_with_scheduler(*service));
        assert_eq!(services.map(|service| world.nodes_of(service)), [[6]; 4]);
    }
    let mut world = cluster("a", &[]);
    let services = ["x", "y", "z"].map(|name| world.create(service(name, 1, &["a"])));
    services.iter().for_each(|service| drop(world.plan_all(*service)));
    world.settle_with_scheduler(services[0]);
    assert_eq!(services.map(|service| world.first_node(service)), [world.first_node(services[0]); 3]);
}

#[test]
fn services_that_may_leave_their_data_leave_it_together() {
    let mut world = cluster("data", &[]);
    let services = ["x", "y", "z"].map(|name| {
        let mut spec = service(name, 1, &["data"]);
        spec.task.placement.volume_move_after = Some(Duration::ZERO);
        world.start(spec)
    });
    let home = world.first_node(services[0]);
    world.report_data(home, &[("data", Local)]);
    world.set_node_state(home, NodeState::Down);
    services.iter().for_each(|service| drop(world.plan_all(*service)));
    world.lose_node(home, services[0]);
    let nodes = services.map(|service| world.first_node(service));
    assert!(nodes == [nodes[0]; 3] && nodes[0] != home, "{nodes:?}");
}

#[test]
fn replicas_keep_their_own_copies_when_a_job_begins_to_share_the_volume() {
    let mut world = cluster("data", &[]);
    let web = world.start(service("web", 3, &["data"]));
    let nodes = world.nodes_of(web);
    nodes.iter().for_each(|node| world.report_data(u32::try_from(*node).unwrap(), &[("data", Local)]));
    let backup = world.start(service("backup", 1, &["data:ro"]));
    assert!(nodes.contains(&world.nodes_of(backup)[0]));
    world.update(web, |spec| spec.task.force_update += 1);
    world.settle_with_scheduler(web);
    assert_eq!(world.nodes_of(web), nodes);
}

#[test]
fn scaling_down_to_one_keeps_the_task_on_the_original_data() {
    let mut world = cluster("data", &[]);
    let db = world.start(service("db", 1, &["data"]));
    let home = world.first_node(db);
    world.report_data(home, &[("data", Local)]);
    // Slot 1 ends up on another node, and a later slot on the original data.
    world.update(db, |spec| spec.mode = Mode::Replicated { replicas: 2 });
    world.settle_with_scheduler(db);
    for availability in [Availability::Drain, Availability::Active] {
        world.set_availability(home, availability);
        world.settle_with_scheduler(db);
    }
    for replicas in [3, 1, 0, 1] {
        world.update(db, |spec| spec.mode = Mode::Replicated { replicas });
        world.settle_with_scheduler(db);
        assert_eq!(world.nodes_of(db).contains(&home.into()), replicas > 0, "{replicas}");
    }
}

#[test]
fn slot_follows_its_volume_to_a_machine_that_has_joined_again_but_not_to_an_outdated_copy() {
    let mut world = cluster("data", &[(4, Local)]);
    let db = world.start(service("db", 1, &["data"]));
    world.report_data(2, &[("data", Local)]);
    world.wait(Duration::from_secs(60));
    world.remove_node(4);
    world.wait(Duration::from_secs(60));
    world.settle_with_scheduler(db);
    assert_eq!(world.nodes_of_slots(db), [None]);
    world.apply(crate::fixture::nodes(NODES + 1).split_off(NODES as usize));
    world.report_data(NODES + 1, &[("data", Local)]);
    world.settle_with_scheduler(db);
    assert_eq!(world.first_node(db), NODES + 1);
}

#[test]
fn users_are_warned_if_a_service_does_not_get_one_copy_of_its_data() {
    let mut start_first = service("db", 1, &["data"]);
    start_first.update.start_first = true;
    let table = [
        (vec![service("web", 2, &["data"])], "each node has its own copy of volume data"),
        (vec![service("db", 1, &["data"])], "nodes n4, n5 each have a copy of volume data"),
        (vec![on_node(1, service("db", 1, &["data"]))], "keep service db away from volume data on nodes n4, n5"),
        (vec![start_first], "runs two tasks on volume data at the same time"),
        (vec![on_node(4, service("a", 1, &["data"])), on_node(5, service("b", 1, &["data"]))], "constraints differ"),
        (vec![service("a", 2, &["data"]), service("b", 2, &["data:ro"])], "both have several replicas"),
    ];
    for (specs, words) in table {
        let mut world = cluster("data", &[(4, Local), (5, Local)]);
        let services: Vec<ServiceId> = specs.into_iter().map(|spec| world.create(spec)).collect();
        let found = world.warnings_of(services[0]);
        assert!(found.contains(words), "{words}: {found}");
    }
}

#[test]
fn reader_does_not_start_on_a_copy_that_the_writer_has_left() {
    let mut world = cluster("data", &[(4, Local)]);
    let [db, backup] =
        [service("db", 1, &["data"]), service("backup", 1, &["data:ro", "own"])].map(|it| world.start(it));
    world.report_data(4, &[("data", Local), ("own", Local)]);
    world.update(db, |spec| spec.task.placement.volume_move_after = Some(Duration::ZERO));
    world.lose_node(4, db);
    world.wait(Duration::from_secs(1));
    world.settle_with_scheduler(db);
    world.report_data(world.first_node(db), &[("data", Local)]);
    world.set_node_state(4, NodeState::Ready);
    world.update(backup, |spec| spec.task.force_update += 1);
    [db, backup].into_iter().for_each(|service| world.settle_with_scheduler(service));
    assert_eq!(world.nodes_of_slots(backup), [None]);
    let reasons = crate::scheduler::plan(&world.state, world.now, world.seed).waiting;
    assert!(reasons[0].1.text().contains("n4 does not have the current copy of volume data"), "{reasons:?}");
}

#[test]
fn user_is_warned_if_another_node_has_data_under_the_name_of_a_bound_volume() {
    let mut world = cluster("data", &[(4, Local)]);
    let db = world.start(service("db", 1, &["data"]));
    world.report_data(2, &[("data", Local)]);
    let warning = "service db uses volume data on node n4, and not the other data with this name on node n2";
    assert_eq!(world.warnings_of(db), warning);
}

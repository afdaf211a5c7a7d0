//! Tests of the filters that decide whether a node is suitable, and of the explanations for waiting
//! tasks.

use skep_proto::model::{Availability, Constraint, Mode, Node, NodeRole, NodeState, PublishMode, ServiceSpec};

use super::super::filter::{Rejection, TaskRequirements};
use super::super::node_set::NodeSet;
use crate::fit::NodeFit;
use crate::fixture::{World, node_id, port, replicated, spec};
use skep_manager_state::feature::{NEWEST, OLDEST};

fn cpus(count: u64) -> ServiceSpec {
    let mut spec = replicated(1);
    spec.task.reservations.nano_cpus = count * 1_000_000_000;
    spec
}

fn constrained(key: &str, value: &str) -> ServiceSpec {
    let mut spec = replicated(1);
    spec.task.placement.constraints = vec![Constraint::new(key, true, value)];
    spec
}

fn explanation(mut world: World, spec: ServiceSpec) -> String {
    let service = world.create(spec);
    world.add_tasks(service, 1);
    let plan = world.schedule();
    assert!(plan.placed.is_empty() && plan.complete);
    plan.waiting.into_iter().next().unwrap().1.to_string()
}

#[test]
fn pending_task_shows_why_each_node_is_unsuitable() {
    let mut paused = World::new(1);
    paused.set_availability(1, Availability::Pause);
    let mut full = World::new(1);
    full.edit_node(1, |node| node.description.trouble = "its disk is full".into());
    let mut memory = replicated(1);
    memory.task.reservations.memory_bytes = 9 << 30;
    let mut host = replicated(1);
    host.ports = vec![port(80, 80, PublishMode::Host)];
    host.task.placement.max_replicas_per_node = Some(0);
    let table = [
        (World::new(0), replicated(1), "no suitable node (there are no nodes)"),
        (
            paused,
            replicated(1),
            "no suitable node (1 node not available for new tasks): n1 is paused; run `skep node update --availability active n1`",
        ),
        (
            full,
            replicated(1),
            "no suitable node (1 node not available for new tasks): n1 cannot start tasks: its disk is full; make a node available",
        ),
        (
            World::new(2),
            cpus(5),
            "no suitable node (insufficient resources on 2 nodes): n1 has 4 CPUs free, 5 needed; n2 has 4 CPUs free, 5 needed; reserve less or free resources",
        ),
        (
            World::new(1),
            memory,
            "no suitable node (insufficient resources on 1 node): n1 has 8192 MiB free, 9216 needed; reserve less or free resources",
        ),
        (
            World::new(1),
            constrained("node.hostname", "n9"),
            "no suitable node (scheduling constraints not satisfied on 1 node): n1 does not satisfy node.hostname==n9; change the constraints or the labels of a node",
        ),
        (
            World::new(1),
            host,
            "no suitable node (max replicas per node limit reached on 1 node): n1 has 0 already; raise the limit or add a node",
        ),
    ];
    for (world, spec, expected) in table {
        assert_eq!(explanation(world, spec), expected);
    }
}

/// Docker Swarm only counts unsuitable nodes and does not name them.
#[test]
fn most_common_scheduling_failure_is_listed_first() {
    let mut world = World::new(6);
    world.set_node_state(1, NodeState::Down);
    let mut spec = constrained("node.labels.disk", "ssd");
    spec.task.reservations.nano_cpus = 1;
    let text = explanation(world, spec);
    assert_eq!(
        text,
        "no suitable node (scheduling constraints not satisfied on 5 nodes; 1 node not available for new tasks): n2 \
         does not satisfy node.labels.disk==ssd; n3 does not satisfy node.labels.disk==ssd; n4 does not satisfy \
         node.labels.disk==ssd; 2 more; n1 is down; change the constraints or the labels of a node, or make a node available"
    );
}

#[test]
fn scheduler_does_not_reserve_a_resource_twice() {
    let mut world = World::new(2);
    let service = world.create(cpus(3));
    world.add_tasks(service, 3);
    let plan = world.schedule();
    assert_eq!((plan.placed.len(), plan.waiting.len()), (2, 1));
    assert!(world.schedule().placed.is_empty());
}

#[test]
fn tasks_with_the_same_host_port_run_on_different_nodes() {
    let mut world = World::new(2);
    for (name, tasks) in [("a", 1), ("b", 2)] {
        let mut spec = replicated(tasks);
        spec.name = skep_proto::model::ServiceName::new(name).unwrap();
        spec.ports = vec![port(80, 80, PublishMode::Host)];
        let service = world.create(spec);
        world.add_tasks(service, tasks);
    }
    let plan = world.schedule();
    assert_eq!((plan.placed.len(), plan.waiting.len()), (2, 1));
    assert!(plan.waiting[0].1.text().contains("host-mode port already in use on 2 nodes"), "{}", plan.waiting[0].1);
}

#[test]
fn max_replicas_per_node_includes_existing_tasks() {
    let mut world = World::new(2);
    let mut spec = replicated(5);
    spec.task.placement.max_replicas_per_node = Some(2);
    let service = world.create(spec);
    world.add_tasks(service, 3);
    assert_eq!(world.schedule().placed.len(), 3);
    world.add_tasks(service, 2);
    assert_eq!(world.schedule().placed.len(), 1);
}

#[test]
fn global_task_waits_if_its_node_is_full() {
    let mut world = World::new(3);
    let mut spec = spec(Mode::Global);
    spec.task.reservations.nano_cpus = 3_000_000_000;
    let service = world.create(spec);
    world.edit_node(2, |node| node.description.resources.nano_cpus = 1);
    world.add_global_tasks(service, 3);
    let plan = world.schedule();
    assert_eq!(world.tasks_per_node(service).into_keys().collect::<Vec<_>>(), [1, 3]);
    assert!(plan.waiting[0].1.text().contains("insufficient resources on 1 node"), "{}", plan.waiting[0].1);
}

/// The nodes begin in one class. The scheduler must see the one node that differs from the others.
#[test]
fn scheduler_finds_the_only_node_that_satisfies_a_constraint() {
    type Edit = fn(&mut Node);
    let table: [(&str, &str, Edit); 7] = [
        ("node.hostname", "bee", |node| node.description.hostname = "bee".into()),
        ("node.ip", "192.0.2.9", |node| node.status.address = "192.0.2.9".into()),
        ("node.id", &node_id(2).to_string(), |_| ()),
        ("node.role", "manager", |node| node.role = NodeRole::Manager),
        ("node.platform.arch", "riscv64", |node| node.description.platform.architecture = "riscv64".into()),
        ("node.labels.a", "b", |node| node.spec.labels.extend([("a".into(), "b".into())])),
        ("engine.labels.a", "b", |node| node.description.engine_labels.extend([("a".into(), "b".into())])),
    ];
    for (key, value, edit) in table {
        let mut world = World::new(3);
        world.edit_node(2, edit);
        let service = world.create(constrained(key, value));
        world.add_tasks(service, 3);
        world.schedule();
        assert_eq!(world.tasks_per_node(service), [(2, 3)].into(), "{key}");
    }
}

#[test]
fn confined_tasks_go_to_the_nodes_that_confine_best() {
    let label = skep_proto::model::confine::CONFINE_LABEL;
    // An older node has no label.
    for (abilities, expected) in
        [(["", "old kernel", "full"], vec![3]), (["", "old kernel", "old kernel"], vec![2, 3]), ([""; 3], vec![])]
    {
        let mut world = World::new(3);
        for (number, ability) in (1..).zip(abilities).filter(|(_, ability)| !ability.is_empty()) {
            world.edit_node(number, |node| node.description.engine_labels = [(label.into(), ability.into())].into());
        }
        let mut confined = replicated(6);
        confined.task.container.labels.insert(label.into(), "true".into());
        let service = world.create(confined);
        world.add_tasks(service, 6);
        world.schedule();
        assert_eq!(Vec::from_iter(world.tasks_per_node(service).into_keys()), expected, "{abilities:?}");
    }
}

#[test]
fn only_a_drain_or_its_data_lets_a_confined_task_keep_the_ids_of_a_node() {
    let label = skep_proto::model::confine::CONFINE_LABEL;
    let prepare = |mut spec: ServiceSpec| {
        let mut world = World::new(3);
        for (number, ability) in [(2, "old kernel"), (3, "full")] {
            world.edit_node(number, |node| node.description.engine_labels = [(label.into(), ability.into())].into());
        }
        spec.task.container.labels.insert(label.into(), "true".into());
        let service = world.create(spec);
        (world, service)
    };
    let (mut world, service) = prepare(constrained("node.hostname", "n2"));
    world.add_tasks(service, 1);
    world.schedule();
    assert!(world.tasks_per_node(service).is_empty());
    world.set_availability(3, Availability::Drain);
    world.schedule();
    assert_eq!(world.tasks_per_node(service), [(2, 1)].into());
    world.set_availability(3, Availability::Active);
    let at_home = world.state.confinement(&world.service(service).spec.task, Some(node_id(2))).unwrap();
    assert!(at_home.holds(world.state.node(node_id(2)).unwrap()));

    let (world, service) = prepare(spec(Mode::Global));
    let has_task =
        |number| world.state.needs_global_task(world.service(service), world.state.node(node_id(number)).unwrap());
    assert_eq!([1, 2, 3].map(has_task), [false, false, true]);
}

/// Returns nodes that run 0.4.0, the last release and this version.
fn three_versions() -> World {
    let mut world = World::new(3);
    world.create_cluster(5);
    for (number, (protocol, version)) in (1..).zip([(0, "0.4.0"), (OLDEST.0, "last"), (NEWEST.0, "this")]) {
        world.edit_node(number, |node| {
            (node.description.reported_protocol.0, node.description.engine_version) = (protocol, version.to_owned());
        });
    }
    world
}

#[test]
fn task_goes_only_to_nodes_that_know_all_its_settings() {
    let mut world = three_versions();
    let id = world.create(replicated(1));
    let service = world.state.service(id).unwrap();
    let revision = service.revisions.values().next().unwrap();
    let nodes = NodeSet::new(&world.state);
    for (has_new_fields, expected) in [(false, [false, true, true]), (true, [false, false, true])] {
        let need = TaskRequirements::new(&world.state, service, revision, Default::default(), &nodes);
        need.has_new_fields.set(has_new_fields).unwrap();
        let is_understood = |number| need.room(&nodes, nodes.find(node_id(number)).unwrap()) != Err(Rejection::Version);
        assert_eq!([1, 2, 3].map(is_understood), expected, "{has_new_fields}");
    }
}

#[test]
fn pending_task_names_the_version_of_a_node_that_is_too_old() {
    let mut world = three_versions();
    for number in [2, 3] {
        world.edit_node(number, |node| node.spec.availability = Availability::Pause);
    }
    let text = explanation(world, replicated(1));
    assert!(text.contains("runs 0.4.0"), "{text}");
}

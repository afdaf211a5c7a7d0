//! Tests of scores, soft constraints, affinities, platforms, generic resources and priorities.

use std::collections::BTreeMap;

use proptest::prelude::*;
use skep_proto::model::{
    Affinity, DesiredState, GenericResource, MinAvailable, Mode, Mount, MountKind, MoveStatus, PublishMode, ServiceId,
    ServiceName, ServiceSpec, Slot, Task, TaskState,
};

use super::super::preempt::SEARCHED_TASKS_MAX;
use crate::fixture::{World, node_id, pending, port, replicated};
use crate::scheduler::PLACED_MAX;
use skep_manager_state::store::Change;

const CPU: u64 = 1_000_000_000;

fn cluster(nodes: u32) -> World {
    let mut world = World::new(nodes);
    world.create_cluster(5);
    world
}

impl World {
    /// Creates a service with waiting tasks.
    fn add(&mut self, name: &str, tasks: u32, edit: impl FnOnce(&mut ServiceSpec)) -> ServiceId {
        let mut spec = ServiceSpec { name: ServiceName::new(name).unwrap(), ..replicated(tasks) };
        edit(&mut spec);
        let service = self.create(spec);
        self.add_tasks(service, tasks);
        service
    }

    /// Creates a service with running tasks on one node.
    fn add_on(&mut self, node: u32, name: &str, tasks: u32, edit: impl FnOnce(&mut ServiceSpec)) -> ServiceId {
        let service = self.add(name, tasks, edit);
        self.place_all_on(service, node);
        self.run_agents();
        service
    }

    fn preempted(&self, service: ServiceId) -> usize {
        self.state.tasks_of(service).filter(|task| task.is_preempted).count()
    }
}

fn sized(cpus: u64, priority: u32) -> impl FnOnce(&mut ServiceSpec) {
    move |spec| (spec.task.reservations.nano_cpus, spec.task.placement.priority) = (cpus * CPU, priority)
}

fn related(service: &str, is_anti: bool, is_soft: bool) -> impl FnOnce(&mut ServiceSpec) {
    move |spec| spec.task.placement.affinities = vec![Affinity { service: service.to_owned(), is_anti, is_soft }]
}

#[test]
fn task_that_must_run_alone_waits_until_another_replica_has_released_the_volume() {
    let mut world = cluster(1);
    let db = world.add_on(1, "db", 1, |spec| {
        spec.mode = Mode::Replicated { replicas: 2 };
        spec.task.placement.max_replicas_per_node = Some(1);
        spec.task.container.mounts = vec![Mount {
            kind: MountKind::Volume(Default::default()),
            source: "data".to_owned(),
            target: "/data".to_owned(),
            read_only: false,
            subpath: String::new(),
        }];
    });
    let first = world.running(db)[0].id;
    world.add_tasks(db, 1);
    world.set_desired(first, DesiredState::Remove);
    assert!(world.schedule().placed.is_empty());
    world.report(first, TaskState::Shutdown);
    assert_eq!(world.schedule().placed.len(), 1);
}

/// Docker Swarm ranks nodes by task count, ignoring CPU and memory.
#[test]
fn task_that_reserves_cpu_goes_to_the_node_with_the_most_free_cpu() {
    let mut world = cluster(2);
    world.add_on(1, "large", 1, sized(2, 0));
    world.add_on(2, "small", 5, |_| {});
    let (reserving, plain) = (world.add("reserving", 1, sized(1, 0)), world.add("plain", 1, |_| {}));
    world.schedule();
    assert_eq!([reserving, plain].map(|it| world.tasks_per_node(it)), [[(2, 1)].into(), [(1, 1)].into()]);
}

/// Docker Swarm has no bin-packing strategy.
#[test]
fn binpack_strategy_fills_the_fullest_node_first() {
    let mut world = cluster(3);
    world.add_on(2, "first", 1, sized(1, 0));
    let service = world.add("packed", 5, |spec| {
        sized(1, 0)(spec);
        spec.task.placement.strategy = skep_proto::model::Strategy::Binpack;
    });
    world.schedule();
    let counts = world.tasks_per_node(service);
    assert_eq!((counts[&2], counts.len()), (3, 2));
}

/// Docker Swarm has no soft constraints.
#[test]
fn soft_constraint_is_ignored_when_the_preferred_node_is_full() {
    let mut world = cluster(2);
    let service = world.add("web", 5, |spec| {
        sized(1, 0)(spec);
        spec.task.placement.preferred = vec!["node.hostname==n2".parse().unwrap()];
    });
    world.schedule();
    assert_eq!(world.tasks_per_node(service), BTreeMap::from([(1, 1), (2, 4)]));
}

/// Docker Swarm has no affinities between services.
#[test]
fn each_kind_of_affinity_selects_the_right_node() {
    for (is_anti, is_soft, node) in [(false, false, 1), (false, true, 1), (true, false, 2), (true, true, 2)] {
        let mut world = cluster(2);
        world.add_on(1, "db", 1, |_| {});
        let service = world.add("web", 3, related("DB", is_anti, is_soft));
        world.schedule();
        assert_eq!(world.tasks_per_node(service), BTreeMap::from([(node, 3)]), "{is_anti} {is_soft}");
    }
}

#[test]
fn anti_affinity_applies_regardless_of_placement_order() {
    for first in [0, 1] {
        let mut world = cluster(1);
        world.add("db", 1, sized(0, first));
        world.add("web", 1, |spec| {
            sized(0, 1 - first)(spec);
            related("db", true, false)(spec);
        });
        let plan = world.schedule();
        assert_eq!(plan.placed.len(), 1);
        assert!(
            plan.waiting[0].1.text().contains(["n1 has a task of web", "n1 has a task of db"][usize::from(first == 1)]),
            "{plan:?}"
        );
    }
}

#[test]
fn task_is_scheduled_right_after_its_affinity_target() {
    let mut world = cluster(2);
    let db = world.add("db", 1, |_| {});
    let web = world.add("web", 1, |spec| {
        sized(0, 1)(spec);
        related("db", false, false)(spec);
    });
    assert_eq!(world.schedule().wake_at, Some(world.now));
    assert_eq!((world.schedule().wake_at, world.tasks_per_node(web)), (None, world.tasks_per_node(db)));
}

#[test]
fn task_is_placed_only_on_a_supported_platform() {
    let mut world = cluster(2);
    world.edit_node(2, |node| node.description.platform.architecture = "aarch64".into());
    let on =
        |text: &'static str| move |spec: &mut ServiceSpec| spec.task.placement.platforms = vec![text.parse().unwrap()];
    let arm = world.add("arm", 2, on("linux/arm64"));
    world.add("other", 1, on("linux/s390x"));
    let reason = world.schedule().waiting.remove(0).1;
    assert_eq!(world.tasks_per_node(arm), BTreeMap::from([(2, 2)]));
    assert!(
        reason.text().contains("(unsupported platform on 2 nodes): n1 is linux/x86_64; n2 is linux/aarch64"),
        "{reason}"
    );
}

/// Docker Swarm accepts a node even if only one of the requested volumes fits. Swarm also has no
/// flags for devices or GPUs.
#[test]
fn generic_resources_stay_reserved_until_the_task_ends() {
    let mut world = cluster(2);
    let units = |gpus| vec![GenericResource::counted("GPU", gpus), GenericResource::counted("fpga", 1)];
    world.edit_node(1, |node| node.description.generic_resources = vec![GenericResource::counted("gpu", 9)]);
    world.edit_node(2, |node| node.description.generic_resources = units(3));
    let service = world.add("train", 2, |spec| spec.task.generic_reservations = units(2));
    let plan = world.schedule();
    assert!(plan.waiting[0].1.text().contains("n1 has 0 fpga free, 1 needed; n2 has 1 GPU free, 2 needed"), "{plan:?}");
    world.set_desired(plan.placed[0].task, DesiredState::Shutdown);
    assert_eq!((world.schedule().placed.len(), world.state.usage(node_id(2)).active), (0, 0));
    world.report(plan.placed[0].task, TaskState::Shutdown);
    world.schedule();
    assert_eq!(world.tasks_per_node(service), BTreeMap::from([(2, 1)]));
}

/// Docker Swarm has no preemption. When it evicts tasks from a node, it ignores their size and
/// priority.
#[test]
fn preemption_stops_as_few_low_priority_tasks_as_necessary() {
    let mut world = cluster(2);
    let middle = world.add_on(1, "middle", 1, sized(4, 5));
    let tiny = world.add_on(2, "tiny", 1, sized(1, 0));
    let low = world.add_on(2, "low", 1, sized(3, 1));
    let high = world.add("high", 1, sized(3, 9));
    assert_eq!(world.schedule().waiting[0].1.text(), "waits for other tasks to stop and free their resources");
    assert!(world.schedule().preempted.is_empty(), "the room is already being made");
    assert_eq!([middle, tiny, low].map(|service| world.preempted(service)), [0, 0, 1]);
    world.run_agents();
    world.schedule();
    assert_eq!(world.tasks_per_node(high), BTreeMap::from([(2, 1)]));
}

#[test]
fn low_priority_task_cannot_take_resources_freed_by_preemption() {
    let mut world = cluster(1);
    let low = world.add_on(1, "low", 4, sized(1, 0));
    world.add("high", 1, sized(2, 1));
    world.schedule();
    let first = world.state.tasks_of(low).find(|task| task.is_preempted).unwrap().id;
    world.report(first, TaskState::Shutdown);
    world.add_tasks(low, 1);
    let plan = world.schedule();
    assert_eq!((plan.placed.len(), plan.preempted.len()), (0, 0));
}

#[test]
fn avoided_service_cannot_take_the_node_of_a_preemption() {
    let mut world = cluster(1);
    world.add_on(1, "low", 1, sized(4, 0));
    world.add("high", 1, |spec| {
        sized(4, 1)(spec);
        related("other", true, false)(spec);
    });
    world.add("other", 1, |_| {});
    let plan = world.schedule();
    assert_eq!((plan.placed.len(), plan.preempted.len()), (0, 1));
}

#[test]
fn only_a_required_affinity_protects_its_service_from_preemption() {
    for (is_soft, stopped) in [(false, 0), (true, 1)] {
        let mut world = cluster(1);
        let low = world.add_on(1, "low", 1, sized(4, 0));
        world.add("high", 1, |spec| {
            sized(4, 1)(spec);
            related("low", false, is_soft)(spec);
        });
        world.schedule();
        assert_eq!(world.preempted(low), stopped);
    }
}

#[test]
fn preemption_does_not_stop_protected_tasks() {
    for (priority, minimum, stopped) in [(1, 0, 0), (0, 3, 0), (0, 2, 2)] {
        let mut world = cluster(1);
        let other = world.add_on(1, "other", 4, |spec| {
            sized(1, priority)(spec);
            spec.min_available = MinAvailable::Tasks(minimum);
        });
        world.add("high", 2, sized(2, 1));
        world.schedule();
        assert_eq!(world.preempted(other), stopped, "{priority} {minimum}");
    }
}

#[test]
fn scheduler_examines_a_limited_number_of_tasks_for_preemption() {
    let (mut world, count) = (cluster(2), SEARCHED_TASKS_MAX / 2);
    let tiny = |spec: &mut ServiceSpec| spec.task.reservations.nano_cpus = 4 * CPU / u64::from(count);
    world.add_on(1, "first", count, tiny);
    world.add_on(2, "second", count, tiny);
    let high = world.add("high", 0, |spec| {
        tiny(spec);
        (spec.mode, spec.task.placement.priority) = (Mode::Global, 1);
    });
    world.add_global_tasks(high, 2);
    assert_eq!([(); 3].map(|()| world.schedule().preempted.len()), [1, 1, 0]);
}

#[test]
fn scheduler_postpones_a_move_after_reaching_its_task_limit() {
    let mut world = cluster(1);
    let count = u32::try_from(PLACED_MAX).unwrap();
    let service = world.add("web", count, |_| {});
    let last = Task { is_move: true, node: Some(node_id(1)), ..pending(u128::MAX, service, Slot::Replica(count + 1)) };
    let (id, status) = (last.id, MoveStatus { at: world.now, error: String::new() });
    world.apply(vec![Change::SetMoveStatus { service, if_version: 0, status }, Change::CreateTask(Box::new(last))]);
    assert!(world.schedule().placed.iter().all(|placed| placed.task != id));
    assert_eq!(world.schedule().placed.iter().map(|placed| placed.task).collect::<Vec<_>>(), [id]);
}

/// Docker Swarm frees a host port even if a second task still uses it.
#[test]
fn host_port_stays_reserved_while_any_task_uses_it() {
    let mut world = cluster(1);
    let service = world.add_on(1, "web", 2, |spec| spec.ports = vec![port(80, 80, PublishMode::Host)]);
    let holders: Vec<_> = world.state.tasks_of(service).map(|task| task.id).collect();
    world.add_tasks(service, 1);
    for (holder, placed) in holders.into_iter().zip([0, 1]) {
        world.report(holder, TaskState::Shutdown);
        assert_eq!(world.schedule().placed.len(), placed);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn preemption_never_overcommits_a_node(
        services in prop::collection::vec((1_u32..5, 1_u64..5, 0_u32..3), 1..7),
    ) {
        let mut world = cluster(3);
        for (index, (tasks, cpus, priority)) in services.into_iter().enumerate() {
            world.add(&format!("s{index}"), tasks, sized(cpus, priority));
            for passes in 0.. {
                let plan = world.schedule();
                if plan.placed.is_empty() && plan.preempted.is_empty() {
                    break;
                }
                prop_assert!(passes < 30, "the preemptions do not come to an end");
                prop_assert!((1..=3).all(|node| world.state.usage(node_id(node)).nano_cpus <= 4 * CPU));
                world.run_agents();
            }
        }
        for ((waiting, _), _) in world.state.unassigned() {
            let wanted = &world.service(waiting).spec.task;
            for node in 1..=3 {
                let specs = world.state.tasks_on(node_id(node)).filter(|task| task.holds_resources());
                let specs = specs.map(|task| &world.service(task.service).spec.task);
                let kept = specs.filter(|spec| spec.placement.priority >= wanted.placement.priority);
                let used: u64 = kept.map(|spec| spec.reservations.nano_cpus).sum();
                prop_assert!(used + wanted.reservations.nano_cpus > 4 * CPU);
            }
        }
    }
}

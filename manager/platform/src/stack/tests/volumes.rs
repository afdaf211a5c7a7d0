//! Tests of slots that keep their volumes when a stack creates their service again.

use skep_proto::model::{NodeId, ServiceId};

use super::*;

impl World {
    /// Runs the orchestrator, the real scheduler and the agents.
    fn settle_with_scheduler(&mut self) {
        for _ in 0..8 {
            self.run_orchestrator();
            let seed = self.seed();
            let pass = scheduler::Scheduler::default().run_pass(&self.state, self.now, seed);
            self.commit(pass.transaction.as_slice());
            self.run_agents();
        }
    }

    fn nodes_of_slots(&self, service: ServiceId) -> Vec<Option<NodeId>> {
        let heads = self.state.slots(service).filter_map(|(_, tasks)| tasks.into_iter().rfind(|task| task.is_live()));
        heads.map(|task| task.node).collect()
    }
}

fn with_slot_volumes(name: &str, mode: Mode) -> pb::StackService {
    let mut spec = replicated(1);
    (spec.name, spec.mode, spec.task.container.image) = (ServiceName::new(name).unwrap(), mode, "v1".to_owned());
    spec.task.container.mounts = vec![Mount {
        kind: MountKind::Volume(Default::default()),
        source: "data-{{.Task.Slot}}".to_owned(),
        target: "/data".to_owned(),
        read_only: false,
        subpath: Default::default(),
    }];
    pb::StackService { spec: Some((&spec).into()), dependencies: Vec::new() }
}

#[test]
fn slots_return_to_their_volumes_when_a_rollback_creates_the_service_again() {
    let (db, web) = (with_slot_volumes("db", Mode::Replicated { replicas: 12 }), service("web", "v1"));
    let nodes = |world: &World| world.nodes_of_slots(world.named("db").id);
    for failing in [vec![service("web", "bad")], vec![with_slot_volumes("db", Mode::Global), service("web", "bad")]] {
        let mut world = world();
        world.deploy(&request(vec![db.clone(), web.clone()]));
        world.settle_with_scheduler();
        let (first, before) = (world.named("db").id, nodes(&world));
        world.begin_deploy(&request(failing));
        for _ in 0..40 {
            if world.stack_states().contains(&StackState::RolledBack) {
                break;
            }
            world.run_stack(1);
        }
        assert_ne!(world.named("db").id, first);
        world.settle_with_scheduler();
        assert_eq!((before.iter().flatten().count(), nodes(&world)), (12, before));
    }
}

#[test]
fn slot_waits_until_the_task_of_the_removed_service_has_ended() {
    let (mut world, db) = (world(), with_slot_volumes("db", Mode::Replicated { replicas: 2 }));
    let (whole, pruned) = (request(vec![db, service("web", "v1")]), request(vec![service("web", "v1")]));
    world.deploy(&whole);
    let old: Vec<_> = world.state.tasks_of(world.named("db").id).map(|task| (task.id, task.node)).collect();
    world.begin_deploy(&pruned);
    world.begin_deploy(&whole);
    let (new, seed) = (world.named("db").id, world.seed());
    world.commit(&orchestrator::plan(&world.state, new, (world.now, world.led_since), seed).transactions);
    let schedule = |world: &World| scheduler::plan(&world.state, world.now, world.seed);
    assert!(schedule(&world).placed.is_empty() && schedule(&world).waiting[0].1.text().contains("release the volumes"));
    world.report(old[0].0, TaskState::Shutdown);
    assert_eq!(schedule(&world).placed.iter().map(|placed| Some(placed.node)).collect::<Vec<_>>(), [old[0].1]);
}

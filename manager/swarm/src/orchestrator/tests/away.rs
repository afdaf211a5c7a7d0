//! Tests that replacements wait for a node whose daemon is away.

use skep_proto::model::{Availability, DesiredState, NodeState, ServiceId, Slot, Task, TaskState};

use crate::fixture::{World, replicated};
use crate::requests::service_progress::service_progress;
use skep_manager_state::store::LeaderState;

const SERVES: (DesiredState, TaskState) = (DesiredState::Running, TaskState::Running);

fn force(world: &mut World, service: ServiceId) {
    world.update(service, |spec| spec.task.force_update += 1);
}

#[test]
fn task_is_replaced_only_when_its_node_is_back_or_down() {
    let changes: [fn(&mut World, ServiceId); 2] = [force, |world, _| world.set_availability(1, Availability::Drain)];
    for change in changes {
        for end in [NodeState::Ready, NodeState::Down] {
            let (mut world, service) = World::up(2, replicated(1));
            let old = world.head(service, 1).id;
            world.set_node_state(1, NodeState::Disconnected);
            change(&mut world, service);
            world.settle(service);
            assert_eq!(world.slot_states(service, 1), [SERVES]);
            world.set_node_state(1, end);
            world.settle(service);
            assert_ne!(world.head(service, 1).id, old, "{end:?}");
        }
    }
}

#[test]
fn update_goes_on_in_other_slots_and_names_the_node() {
    let (mut world, service) = World::up(2, replicated(2));
    world.set_node_state(1, NodeState::Disconnected);
    force(&mut world, service);
    world.settle(service);
    let progress = service_progress(&world.state, &LeaderState::default(), service);
    assert_eq!((progress.running, progress.converged), (1, false));
    assert!(progress.slots.iter().any(|slot| slot.error == "waits for node n1, whose daemon is away"), "{progress:?}");
}

#[test]
fn old_task_stays_while_a_node_on_its_network_cannot_learn_of_the_new_one() {
    for (away, has_begun, expected) in [(2, false, (1, true)), (2, true, (2, true)), (3, false, (1, false))] {
        let mut world = World::with_networks(3);
        let network = world.network("back", &[]);
        let [web, proxy] = ["web", "proxy"].map(|name| world.service_on(name, &[network]));
        world.task_on(web, 1, 1);
        world.task_on(proxy, 1, 2);
        world.settle(web);
        let old = world.head(web, 1).id;
        world.update(web, |spec| spec.update.start_first = true);
        force(&mut world, web);
        if has_begun {
            world.plan_all(web);
        }
        world.set_node_state(away, NodeState::Disconnected);
        let settle = |world: &mut World| {
            world.settle(web);
            let tasks = world.state.slot(web, Slot::Replica(1)).filter(|task| task.is_live()).count();
            (tasks, world.state.task(old).is_some_and(Task::is_live))
        };
        assert_eq!(settle(&mut world), expected);
        world.set_node_state(away, NodeState::Ready);
        assert_eq!(settle(&mut world), (1, false));
    }
}

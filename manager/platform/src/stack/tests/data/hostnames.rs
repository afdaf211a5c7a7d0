//! Tests that the claims carry the hostname of a replica.

use super::*;
use skep_manager_swarm::data::KeptHostnames;

const FIRST: TaskId = TaskId::new(77);

/// Something that happens to the service, which returns the service to look at.
type Event = fn(&mut Swarm, ServiceId, u32) -> ServiceId;

fn mq(name: &str) -> ServiceSpec {
    edited(in_stack("a", name, "data"), |spec| spec.task.container.image = "queue".into())
}

fn update(swarm: &mut Swarm, service: ServiceId, edit: fn(&mut ServiceSpec)) -> ServiceId {
    swarm.world.update(service, edit);
    swarm.settle();
    service
}

fn replace(swarm: &mut Swarm, service: ServiceId, spec: ServiceSpec) -> ServiceId {
    swarm.remove(service);
    swarm.start(spec)
}

/// Returns the kept hostname of each live task, after the node that had reported it has forgotten it.
fn named_after(event: Event) -> Vec<Option<TaskId>> {
    let (mut swarm, service, (node, _)) = Swarm::with(mq("mq"));
    swarm.named_after.insert(node_id(node), [("a_mq.1".to_owned(), FIRST)].into());
    swarm.settle();
    swarm.named_after.clear();
    let service = event(&mut swarm, service, node);
    let state = &swarm.world.state;
    let live = state.tasks_of(service).filter(|task| task.is_live());
    let by_slot: BTreeMap<Slot, _> = live.map(|task| (task.slot, state.task_named_after(task))).collect();
    by_slot.into_values().collect()
}

#[test]
fn replica_with_data_keeps_its_hostname() {
    let events: [(&str, Event); 5] = [
        ("update", |swarm, id, _| update(swarm, id, |spec| spec.task.container.image = "queue:2".into())),
        ("same service again", |swarm, id, _| replace(swarm, id, mq("mq"))),
        ("renamed service", |swarm, id, _| replace(swarm, id, mq("broker"))),
        ("copy on another node", |swarm, id, node| {
            let other = node % 3 + 1;
            swarm.put(other, "data", DataContent::Filled);
            swarm.lose(node);
            swarm.choose("a_mq", DataChoice::UseCopy, &node_id(other).to_string()).unwrap();
            id
        }),
        ("other report", |swarm, id, node| {
            swarm.named_after.insert(node_id(node), [("a_mq.1".to_owned(), TaskId::new(78))].into());
            swarm.settle();
            id
        }),
    ];
    for (name, event) in events {
        assert_eq!(named_after(event), [Some(FIRST)], "{name}");
    }
}

#[test]
fn no_other_task_gets_the_hostname() {
    let events: [(&str, Event); 6] = [
        ("written hostname", |swarm, id, _| update(swarm, id, |spec| spec.task.container.hostname = "mq".into())),
        ("cache", |swarm, id, _| update(swarm, id, |spec| drop(spec.labels.insert(CACHE_LABEL.into(), "true".into())))),
        ("no data", |swarm, id, _| update(swarm, id, |spec| *spec = stateless("a", "mq"))),
        ("neighbor", |swarm, _, _| swarm.start(edited(mq("backup"), |spec| drop(spec.labels.remove(NAMESPACE_LABEL))))),
        ("other image", |swarm, id, _| replace(swarm, id, in_stack("a", "tool", "data"))),
        ("other path", |swarm, id, _| {
            replace(swarm, id, edited(mq("tool"), |spec| spec.task.container.mounts[0].target = "/other".into()))
        }),
    ];
    for (name, event) in events {
        assert_eq!(named_after(event), [None], "{name}");
    }
    assert_eq!(named_after(|swarm, id, _| update(swarm, id, |spec| spec.mode = replicas(2))), [Some(FIRST), None]);
}

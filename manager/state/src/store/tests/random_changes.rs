//! Applies random changes and checks the invariants of the state:
//!
//! - All indexes are equal to indexes that are rebuilt from the objects.
//! - A refused transaction changes nothing.
//! - Versions increase.
//! - The codec and a snapshot preserve all data.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use skep_proto::model::stack::stack_of;
use skep_proto::model::{
    DesiredState, NodeId, Protocol, PublishMode, Revision, ServiceId, Slot, Task, TaskId, TaskState,
};

use super::super::chunk::{HeadChunks, StateBuilder, tasks};
use super::super::freeze::FrozenId;
use super::super::{ChangedObjects, NodeUsage, State, Transaction, codec};
use crate::fixture::random::{RandomChange, random_change};
use crate::fixture::records::transaction;

/// The contents of a state in a form that can be compared: all objects and the results of all
/// queries.
#[derive(Debug, PartialEq)]
struct StateContents {
    objects: (Vec<String>, Vec<String>, Vec<Task>),
    slots: BTreeMap<(ServiceId, Slot), Vec<TaskId>>,
    on: BTreeMap<NodeId, BTreeSet<TaskId>>,
    stopping: BTreeSet<TaskId>,
    starting: BTreeSet<TaskId>,
    waiting: BTreeMap<(ServiceId, u64), BTreeSet<TaskId>>,
    usage: BTreeMap<NodeId, NodeUsage>,
    by_state: [usize; TaskState::ALL.len()],
    running: BTreeMap<ServiceId, u32>,
    names: BTreeMap<String, ServiceId>,
    ports: BTreeSet<(Protocol, u16, ServiceId)>,
    host_ports: BTreeSet<(Protocol, u16, ServiceId)>,
    unavailable: BTreeSet<NodeId>,
    managers: BTreeSet<NodeId>,
    changing_roles: BTreeSet<NodeId>,
    node_count: usize,
    stack_services: BTreeSet<(String, ServiceId)>,
}

fn objects(state: &State) -> (Vec<String>, Vec<String>, Vec<Task>) {
    let nodes = state.nodes().map(|node| format!("{node:?}")).collect();
    let services = state.services().map(|service| format!("{service:?}")).collect();
    (nodes, services, state.tasks().cloned().collect())
}

/// Returns the contents of a state according to its indexes.
fn contents(state: &State) -> StateContents {
    let slots = |service: ServiceId| {
        let slots = state.slots(service);
        slots.map(move |(slot, tasks)| ((service, slot), tasks.iter().map(|task| task.id).collect()))
    };
    let nodes = || state.nodes().map(|node| node.id);
    StateContents {
        objects: objects(state),
        slots: state.services().flat_map(|service| slots(service.id)).collect(),
        on: nodes().map(|id| (id, state.tasks_on(id).map(|task| task.id).collect())).collect(),
        starting: nodes().flat_map(|id| state.starting_on(id)).map(|task| task.id).collect(),
        stopping: nodes().flat_map(|id| state.stopping_on(id)).map(|task| task.id).collect(),
        waiting: state.unassigned().map(|(group, tasks)| (group, tasks.map(|task| task.id).collect())).collect(),
        usage: nodes().map(|id| (id, state.usage(id).clone())).collect(),
        by_state: TaskState::ALL.map(|wanted| state.tasks_in(wanted) as usize),
        running: state.running_replicas(),
        names: state.names.clone().into_iter().collect(),
        ports: state.ports.clone(),
        host_ports: state.host_ports.clone(),
        unavailable: state.unavailable.clone(),
        managers: state.managers.clone(),
        changing_roles: state.changing_roles.clone(),
        node_count: state.node_count(),
        stack_services: state.stack_services.clone(),
    }
}

/// Computes the contents of a state without using its indexes. The result must be equal to
/// [`contents`].
fn recounted(state: &State) -> StateContents {
    let mut slots: BTreeMap<_, Vec<&Task>> = BTreeMap::new();
    let mut waiting: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for task in state.tasks() {
        slots.entry((task.service, task.slot)).or_default().push(task);
        if task.status.state == TaskState::Pending && task.desired <= DesiredState::Running {
            waiting.entry((task.service, task.spec_version)).or_default().insert(task.id);
        }
    }
    slots.values_mut().for_each(|tasks| tasks.sort_by_key(|task| (task.meta.created_at, task.id)));
    let ids = |tasks: Vec<&Task>| tasks.into_iter().map(|task| task.id).collect();
    let on = |id: NodeId| state.tasks().filter(move |task| task.node == Some(id));
    let is_stopping = |task: &&Task| (task.holds_resources() && !task.desired.is_live()) || awaits_restart(task);
    let is_starting = |task: &&Task| task.holds_resources() && task.status.running_since.is_none();
    let listed = || state.services().filter(|service| !service.removing);
    let published = |service: &skep_proto::model::Service| {
        let ports = service.spec.ports.iter().chain(&service.ports).copied();
        let ports: Vec<_> = ports.filter(|port| port.mode == PublishMode::Ingress && port.published != 0).collect();
        let id = service.id;
        ports.into_iter().map(move |port| (port.protocol, port.published, id))
    };
    let on_nodes = |service: &skep_proto::model::Service| {
        let (ports, id) = (State::host_ports(&service.spec.ports), service.id);
        ports.into_iter().map(move |(protocol, port)| (protocol, port, id))
    };
    let known = state.nodes().map(|node| node.id).chain(state.tasks().filter_map(|task| task.node));
    let stack = |service: &skep_proto::model::Service| stack_of(&service.spec.labels).map(str::to_ascii_lowercase);
    StateContents {
        unavailable: known.filter(|id| !state.node(*id).is_some_and(|node| node.accepts_tasks())).collect(),
        managers: state.nodes().filter(|node| node.manager.is_some()).map(|node| node.id).collect(),
        changing_roles: state.nodes().filter(|node| node.role != node.spec.role).map(|node| node.id).collect(),
        node_count: state.nodes().count(),
        stack_services: state.services().filter_map(|service| Some((stack(service)?, service.id))).collect(),
        objects: objects(state),
        slots: slots.into_iter().map(|(key, tasks)| (key, ids(tasks))).collect(),
        on: state.nodes().map(|node| (node.id, on(node.id).map(|task| task.id).collect())).collect(),
        starting: state.nodes().flat_map(|node| on(node.id)).filter(is_starting).map(|task| task.id).collect(),
        stopping: state.nodes().flat_map(|node| on(node.id)).filter(is_stopping).map(|task| task.id).collect(),
        waiting,
        usage: state.nodes().map(|node| (node.id, used(state, on(node.id)))).collect(),
        by_state: TaskState::ALL.map(|wanted| state.tasks().filter(|task| task.status.state == wanted).count()),
        running: state.services().map(|it| (it.id, running_slots(state, it.id))).filter(|it| it.1 > 0).collect(),
        names: listed().map(|service| (service.spec.name.folded(), service.id)).collect(),
        ports: listed().flat_map(|service| published(service)).collect(),
        host_ports: listed().flat_map(|service| on_nodes(service)).collect(),
    }
}

fn running_slots(state: &State, service: ServiceId) -> u32 {
    let has_contact = |task: &Task| task.node.and_then(|id| state.node(id)).is_some_and(|node| node.has_contact());
    let runs = |task: &&Task| task.desired.is_live() && task.status.state == TaskState::Running && has_contact(task);
    state.slots(service).filter(|(_, tasks)| tasks.iter().any(runs)).count().try_into().unwrap()
}

fn awaits_restart(task: &Task) -> bool {
    let has_exited =
        matches!(task.status.state, TaskState::Failed | TaskState::Complete) && task.status.running_since.is_some();
    has_exited && task.desired == DesiredState::Running && task.job_iteration == 0
}

fn used<'a>(state: &State, tasks: impl Iterator<Item = &'a Task>) -> NodeUsage {
    let mut usage = NodeUsage::default();
    let is_there = |task: &Task| (TaskState::Assigned..=TaskState::Running).contains(&task.status.state);
    for task in tasks.filter(|task| is_there(task) || awaits_restart(task)) {
        let revision: &Revision = &state.service(task.service).unwrap().revisions[&task.spec_version];
        usage.holding += 1;
        usage.nano_cpus += revision.task.reservations.nano_cpus;
        usage.memory_bytes += revision.task.reservations.memory_bytes;
        State::host_ports(&revision.ports).into_iter().for_each(|port| *usage.host_ports.entry(port).or_default() += 1);
        if task.is_live() {
            usage.active += 1;
            *usage.by_service.entry(task.service).or_default() += 1;
        }
    }
    usage
}

fn versions(state: &State) -> BTreeMap<String, u64> {
    let nodes = state.nodes().map(|it| (format!("n{}", it.id), it.meta.version));
    let services = state.services().map(|it| (format!("s{}", it.id), it.meta.version));
    nodes.chain(services).chain(state.tasks().map(|it| (format!("t{}", it.id), it.meta.version))).collect()
}

/// Encodes a transaction and decodes it again.
fn recoded(transaction: &Transaction) -> Transaction {
    codec::decode(&codec::encode(std::slice::from_ref(transaction))).unwrap().remove(0).unwrap()
}

fn frozen_copy(state: &State, id: &FrozenId, (index, head): (u64, HeadChunks)) -> State {
    let mut builder = StateBuilder::default();
    head.for_each(|chunk| builder.add(chunk).unwrap());
    let mut next = Some(0);
    while let Some(from) = next {
        let (some, then) = state.frozen_tasks(id, from, 2).unwrap();
        builder.add(tasks(&some)).unwrap();
        next = then;
    }
    builder.finish(index)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn incremental_indexes_match_rebuilt_indexes(
        random_changes in proptest::collection::vec(proptest::collection::vec(random_change(), 1..4), 1..60),
    ) {
        let mut state = State::default();
        for (index, random_changes) in (1..).zip(&random_changes) {
            let before = (contents(&state), versions(&state));
            let changes = random_changes.iter().map(|random_change| random_change.change(&state)).collect();
            let made = transaction(index, changes);
            prop_assert_eq!(&recoded(&made), &made);
            let mut changed = ChangedObjects::default();
            let result = state.apply(index, vec![made], &mut changed).remove(0);
            prop_assert_eq!(state.index(), index);
            prop_assert_eq!(contents(&state), recounted(&state));
            if result.is_err() {
                prop_assert_eq!(&contents(&state), &before.0);
                prop_assert!(changed.is_empty());
            }
            for (object, version) in versions(&state) {
                let was = before.1.get(&object).copied().unwrap_or(0);
                prop_assert!(version == index || version == was, "{object}: {was} to {version}");
            }
        }
    }

    #[test]
    fn snapshot_is_not_affected_by_later_changes_to_the_store(
        first in proptest::collection::vec(random_change(), 1..60),
        then in proptest::collection::vec(random_change(), 1..60),
        last in proptest::collection::vec(random_change(), 1..30),
    ) {
        let mut state = State::default();
        let mut index = 0;
        let mut apply = |state: &mut State, random_changes: &[RandomChange]| for random_change in random_changes {
            index += 1;
            let change = random_change.change(state);
            drop(state.apply(index, vec![transaction(index, vec![change])], &mut ChangedObjects::default()));
        };
        apply(&mut state, &first);
        let (at_first, first) = (contents(&state), state.freeze());
        let first_head = (state.index(), HeadChunks::new(&state));
        apply(&mut state, &then);
        let (at_second, second) = (contents(&state), state.freeze());
        let second_head = (state.index(), HeadChunks::new(&state));
        apply(&mut state, &last);
        prop_assert_eq!(contents(&frozen_copy(&state, &first, first_head)), at_first);
        drop(state.thaw(&first));
        apply(&mut state, &then);
        prop_assert_eq!(contents(&frozen_copy(&state, &second, second_head)), at_second);
        drop(state.thaw(&second));
        prop_assert!(state.frozen_tasks(&second, 0, 2).is_none());
        prop_assert_eq!(contents(&state), recounted(&state));
    }
}

//! Tests of the rules of `apply`.

mod objects;
mod random_changes;

use std::assert_matches;

use skep_proto::model::{
    Cluster, ClusterEpoch, ClusterId, ClusterSpec, DesiredState, Grant, GrantError, Meta, Mode, Moment, Node, NodeRole,
    NodeSpec, NodeState, PublishMode, ServiceSpec, Slot, Task, TaskState, TaskStatus, TokenText, UpdateState,
    UpdateStatus,
};

use super::{Change, ChangedObjects, ObservedStatus, Refusal, State, TaskPlacement};
use crate::fixture::records::{
    create, node, node_id, port, service, service_id, spec, status, task, task_id, transaction,
};

/// A state and the index of its last entry.
#[derive(Default)]
struct TestStore {
    state: State,
    index: u64,
}

impl TestStore {
    fn try_apply(&mut self, changes: Vec<Change>) -> (Result<u64, Refusal>, ChangedObjects) {
        self.index += 1;
        let mut changed = ChangedObjects::default();
        let mut outcomes = self.state.apply(self.index, vec![transaction(self.index * 10, changes)], &mut changed);
        (outcomes.remove(0), changed)
    }

    fn apply(&mut self, changes: Vec<Change>) -> ChangedObjects {
        let (outcome, changed) = self.try_apply(changes);
        outcome.unwrap();
        changed
    }

    fn apply_refused(&mut self, changes: Vec<Change>) -> Refusal {
        let (outcome, changed) = self.try_apply(changes);
        assert!(changed.is_empty(), "a refused transaction changes nothing");
        outcome.unwrap_err()
    }

    fn version(&self, task: u128) -> u64 {
        self.state.task(task_id(task)).unwrap().meta.version
    }

    fn service_version(&self, service: u128) -> u64 {
        self.state.service(service_id(service)).unwrap().meta.version
    }

    fn task_state(&self, task: u128) -> TaskState {
        self.state.task(task_id(task)).unwrap().status.state
    }

    fn set_desired(&self, task: u128, desired: DesiredState) -> Change {
        Change::SetDesired { task: task_id(task), if_version: self.version(task), desired }
    }

    fn remove_task(&self, task: u128) -> Change {
        Change::RemoveTask { task: task_id(task), if_version: self.version(task) }
    }

    fn place(&self, task: u128, node: u128) -> Change {
        Change::Assign(vec![TaskPlacement { task: task_id(task), if_version: self.version(task), node: node_id(node) }])
    }

    /// Returns a store with two nodes, and one service with two tasks. The first task runs on the
    /// first node.
    fn with_running_task() -> Self {
        let mut store = Self::default();
        let nodes = [1, 2].map(|number| Change::PutNode(Box::new(node(number))));
        store.apply(nodes.into());
        store.apply(vec![create(service(1, "web"))]);
        let tasks = [1, 2].map(|number| Change::CreateTask(Box::new(task(number, 1, u32::try_from(number).unwrap()))));
        store.apply(tasks.into());
        store.apply(vec![store.place(1, 1)]);
        store.apply(vec![report(1, Some(1), TaskState::Running)]);
        store
    }
}

fn report(task: u128, node: Option<u128>, state: TaskState) -> Change {
    let status = TaskStatus::new(state, Moment(1), "seen");
    Change::Report(vec![ObservedStatus { task: task_id(task), node: node.map(node_id), status }])
}

fn update(store: &TestStore, change: impl FnOnce(&mut ServiceSpec)) -> Change {
    let service = store.state.service(service_id(1)).unwrap();
    let mut spec = service.spec.clone();
    change(&mut spec);
    Change::UpdateService { service: service.id, if_version: service.meta.version, spec: Box::new(spec) }
}

#[test]
fn change_based_on_a_stale_version_is_refused() {
    let mut store = TestStore::with_running_task();
    let node_status = Change::SetNodeStatus { node: node_id(1), status: status(NodeState::Down), description: None };
    let stale = [
        Change::RemoveNode { node: node_id(1), if_version: 99 },
        Change::SetNodeSpec { node: node_id(1), if_version: 0, spec: node(1).spec },
        Change::PutNode(Box::new(Node { meta: Meta { version: 7, ..Meta::default() }, ..node(1) })),
        Change::RemoveService { service: service_id(1), if_version: 1 },
        Change::SetUpdateStatus { service: service_id(1), if_version: 1, status: None },
        Change::SetServicePorts { service: service_id(1), if_version: 1, ports: vec![] },
        Change::SetDesired { task: task_id(1), if_version: 3, desired: DesiredState::Shutdown },
        Change::RemoveTask { task: task_id(1), if_version: 3 },
        Change::CreateTask(Box::new(Task { spec_version: 9, ..task(9, 1, 9) })),
    ];
    for change in stale {
        let refusal = store.apply_refused(vec![node_status.clone(), change.clone()]);
        assert!(matches!(refusal, Refusal::Stale { .. }), "{change:?}: {refusal:?}");
    }
    assert_eq!(store.state.node(node_id(1)).unwrap().status.state, NodeState::Ready, "the earlier change was undone");
}

#[test]
fn changes_with_invalid_ids_or_names_are_refused() {
    let mut store = TestStore::with_running_task();
    let cases = [
        (Change::RemoveNode { node: node_id(9), if_version: 1 }, Refusal::NoNode(node_id(9))),
        (Change::RemoveService { service: service_id(9), if_version: 1 }, Refusal::NoService(service_id(9))),
        (Change::RemoveTask { task: task_id(9), if_version: 1 }, Refusal::NoTask(task_id(9))),
        (Change::PutNode(Box::new(node(1))), Refusal::Exists(format!("node {}", node_id(1)))),
        (Change::CreateTask(Box::new(task(1, 1, 1))), Refusal::Exists(format!("task {}", task_id(1)))),
        (Change::CreateTask(Box::new(task(9, 9, 1))), Refusal::NoService(service_id(9))),
        (Change::CreateTask(Box::new(Task { node: Some(node_id(9)), ..task(9, 1, 1) })), Refusal::NoNode(node_id(9))),
        (create(service(2, "WEB")), Refusal::NameTaken { name: "WEB".into(), by: service_id(1) }),
    ];
    for (change, refusal) in cases {
        assert_eq!(store.apply_refused(vec![change]), refusal);
    }
}

fn cluster(version: u64) -> Cluster {
    Cluster {
        id: ClusterId::new(1),
        meta: Meta { version, ..Meta::default() },
        spec: ClusterSpec::default(),
        root_certificate: String::new(),
        root_key: String::new(),
        worker_token: String::new(),
        manager_token: String::new(),
        grants: Vec::new(),
        rotation: None,
        lock: skep_proto::model::Autolock::default(),
        epoch: ClusterEpoch::default(),
        former_managers: Vec::new(),
        edge: Default::default(),
        past_roots: Vec::new(),
        feature_level: crate::feature::NEWEST,
    }
}

#[test]
fn cluster_cannot_be_created_twice() {
    let mut store = TestStore::default();
    assert_matches!(store.apply_refused(vec![Change::PutCluster(Box::new(cluster(1)))]), Refusal::Cluster(_));
    assert!(store.apply(vec![Change::PutCluster(Box::new(cluster(0)))]).cluster);
    assert_matches!(store.apply_refused(vec![Change::PutCluster(Box::new(cluster(0)))]), Refusal::Cluster(_));
    assert_matches!(store.apply_refused(vec![Change::PutCluster(Box::new(cluster(1)))]), Refusal::Stale { .. });
    store.apply(vec![Change::PutCluster(Box::new(cluster(2)))]);
    let meta = store.state.cluster().unwrap().meta;
    assert_eq!((meta.version, meta.created_at, meta.updated_at), (5, Moment(20), Moment(50)));
}

#[test]
fn token_is_not_used_up_if_the_join_is_refused() {
    let mut store = TestStore::default();
    let grant = |token: &str, uses| Grant {
        token: token.into(),
        role: NodeRole::Worker,
        expires_at: Some(Moment(90)),
        uses,
        used: 0,
        is_rotated: false,
    };
    let cluster = Cluster {
        worker_token: "standing".into(),
        grants: vec![grant("two", Some(2)), grant("timed", None)],
        ..cluster(0)
    };
    store.apply(vec![Change::PutCluster(Box::new(cluster))]);
    let join = |token: &str, id| vec![Change::UseToken(TokenText(token.into())), Change::PutNode(Box::new(node(id)))];
    store.apply(join("two", 1));
    assert_matches!(store.apply_refused(join("two", 1)), Refusal::Exists(_));
    assert_eq!(
        store.state.cluster().unwrap().grants[0].used,
        1,
        "the use is not counted, because the node was refused"
    );
    store.apply(join("two", 2));
    let spent = GrantError::UsedUp { role: NodeRole::Worker, uses: 2 };
    assert_eq!(store.apply_refused(join("two", 3)), Refusal::Token(spent));
    let version = store.state.cluster().unwrap().meta.version;
    store.apply(join("timed", 3));
    store.apply(join("standing", 4));
    assert_eq!(store.state.cluster().unwrap().meta.version, version, "an unlimited token needs no write");
    assert_eq!(store.apply_refused(join("other", 5)), Refusal::NoToken);
    assert_matches!(store.apply_refused(join("timed", 5)), Refusal::Token(GrantError::Expired { .. }));
}

#[test]
fn service_name_and_mode_cannot_change() {
    let mut store = TestStore::with_running_task();
    let renamed = update(&store, |it| it.name = skep_proto::model::ServiceName::new("other").unwrap());
    let global = update(&store, |it| it.mode = Mode::Global);
    for (change, field) in [(renamed, "name"), (global, "mode")] {
        assert_eq!(store.apply_refused(vec![change]), Refusal::Immutable { name: "web".into(), field });
    }
}

#[test]
fn last_manager_cannot_be_demoted() {
    let mut store = TestStore::default();
    let manager = |number| Node { spec: NodeSpec { role: NodeRole::Manager, ..node(number).spec }, ..node(number) };
    store.apply([1, 2].map(|number| Change::PutNode(Box::new(manager(number)))).into());
    let demote = |store: &TestStore, number| {
        let if_version = store.state.node(node_id(number)).unwrap().meta.version;
        Change::SetNodeSpec { node: node_id(number), if_version, spec: node(number).spec }
    };
    store.apply(vec![demote(&store, 1)]);
    assert_eq!(store.apply_refused(vec![demote(&store, 2)]), Refusal::LastManager(node_id(2)));
    assert_eq!(store.state.node(node_id(2)).unwrap().spec.role, NodeRole::Manager);
}

/// In Docker Swarm, two concurrent requests can both pass the port conflict check.
#[test]
fn two_services_cannot_have_the_same_ingress_port() {
    let mut store = TestStore::with_running_task();
    store.apply(vec![update(&store, |it| it.ports = vec![port(80, 8080, PublishMode::Ingress)])]);
    let mut other = service(2, "other");
    other.spec.ports = vec![port(90, 8080, PublishMode::Ingress)];
    let port_taken = Refusal::PortTaken { port: 8080, protocol: skep_proto::model::Protocol::Tcp, by: "web".into() };
    assert_eq!(store.apply_refused(vec![create(other.clone())]), port_taken);
    other.spec.ports = vec![port(90, 8080, PublishMode::Host)];
    assert_eq!(store.apply_refused(vec![create(other.clone())]), port_taken);
    other.spec.ports = vec![port(90, 8081, PublishMode::Host), port(91, 0, PublishMode::Ingress)];
    store.apply(vec![create(other.clone())]);
    assert!(!store.state.service(service_id(2)).unwrap().ports_allocated());
    let choose = |ports, if_version| Change::SetServicePorts { service: service_id(2), if_version, ports };
    let ports = |chosen| vec![port(90, 8081, PublishMode::Host), port(91, chosen, PublishMode::Ingress)];
    assert_eq!(store.apply_refused(vec![choose(ports(8080), store.service_version(2))]), port_taken);
    store.apply(vec![choose(ports(30_000), store.service_version(2))]);
    assert_eq!(store.state.service(service_id(2)).unwrap().current().ports, ports(30_000));
    assert_eq!(store.state.published_by(skep_proto::model::Protocol::Tcp, 30_000), Some(service_id(2)));
}

#[test]
fn ingress_port_cannot_be_the_host_port_of_another_service() {
    let mut store = TestStore::with_running_task();
    let (tcp, host) = (skep_proto::model::Protocol::Tcp, port(90, 8080, PublishMode::Host));
    for number in [2, 3] {
        let mut other = service(number, &format!("other{number}"));
        other.spec.ports = vec![host];
        store.apply(vec![create(other)]);
    }
    assert_eq!(store.state.port_taken_by(tcp, 8080, service_id(2)), Some(service_id(3)));
    let ingress = update(&store, |it| it.ports = vec![port(80, 8080, PublishMode::Ingress)]);
    assert_eq!(
        store.apply_refused(vec![ingress]),
        Refusal::PortTaken { port: 8080, protocol: tcp, by: "other2".into() }
    );
    for number in [2, 3] {
        let (service, if_version) = (service_id(number), store.service_version(number));
        store.apply(vec![Change::RemoveService { service, if_version }]);
    }
    assert_eq!(store.state.port_taken_by(tcp, 8080, service_id(1)), None);
    store.apply(vec![update(&store, |it| it.ports = vec![port(80, 8080, PublishMode::Ingress)])]);
}

#[test]
fn name_of_a_removed_service_can_be_reused_immediately() {
    let mut store = TestStore::with_running_task();
    store.apply(vec![update(&store, |it| it.ports = vec![port(80, 8080, PublishMode::Ingress)])]);
    store.apply(vec![Change::RemoveService { service: service_id(1), if_version: store.service_version(1) }]);
    assert!(store.state.service(service_id(1)).unwrap().removing);
    let mut again = service(2, "web");
    again.spec.ports = vec![port(80, 8080, PublishMode::Ingress)];
    store.apply(vec![create(again)]);
    assert_eq!(store.state.service_by_name("Web").unwrap().id, service_id(2));
    assert_eq!(
        store.apply_refused(vec![Change::CreateTask(Box::new(task(5, 1, 5)))]),
        Refusal::NoService(service_id(1))
    );
    store.apply(vec![store.remove_task(1)]);
    assert!(store.state.service(service_id(1)).is_some());
    store.apply(vec![store.remove_task(2)]);
    assert!(store.state.service(service_id(1)).is_none());
}

#[test]
fn service_revision_is_kept_while_in_use() {
    let mut store = TestStore::with_running_task();
    let status = UpdateStatus { state: UpdateState::Completed, ..UpdateStatus::begun(true, 1, Moment(1)) };
    let if_version = store.service_version(1);
    store.apply(vec![Change::SetUpdateStatus { service: service_id(1), if_version, status: Some(status) }]);
    store.apply(vec![update(&store, |it| it.task.force_update = 1)]);
    store.apply(vec![update(&store, |it| it.task.force_update = 2)]);
    let versions = |store: &TestStore| -> Vec<u64> {
        store.state.service(service_id(1)).unwrap().revisions.keys().copied().collect()
    };
    assert_eq!(versions(&store), [1, 3], "no task ever used revision 2");
    assert_eq!(store.state.service(service_id(1)).unwrap().update_status, None);
    store.apply(vec![store.remove_task(1)]);
    assert_eq!(versions(&store), [1, 3]);
    store.apply(vec![store.remove_task(2)]);
    assert_eq!(versions(&store), [3]);
}

#[test]
fn tasks_of_a_removed_node_become_orphaned() {
    let mut store = TestStore::with_running_task();
    store.apply(vec![store.place(2, 1)]);
    store.apply(vec![report(2, Some(1), TaskState::Complete)]);
    let waiting = Task { node: Some(node_id(1)), slot: Slot::Node(node_id(1)), ..task(3, 1, 1) };
    store.apply(vec![Change::CreateTask(Box::new(waiting))]);
    let if_version = store.state.node(node_id(1)).unwrap().meta.version;
    let changed = store.apply(vec![Change::RemoveNode { node: node_id(1), if_version }]);
    assert!(changed.services.contains(&service_id(1)) && changed.nodes.contains(&node_id(1)));
    let states = [1, 2, 3].map(|number| store.task_state(number));
    assert_eq!(states, [TaskState::Orphaned, TaskState::Complete, TaskState::Orphaned]);
    assert_eq!((store.state.tasks_on(node_id(1)).count(), store.state.unassigned().count()), (0, 0));
    assert_eq!(store.state.usage(node_id(1)).active, 0);
}

#[test]
fn desired_task_state_never_moves_backwards() {
    let mut store = TestStore::with_running_task();
    store.apply(vec![store.set_desired(1, DesiredState::Shutdown)]);
    let version = store.version(1);
    store.apply(vec![store.set_desired(1, DesiredState::Shutdown)]);
    assert_eq!(store.version(1), version, "the same state is no change");
    assert_eq!(store.apply_refused(vec![store.set_desired(1, DesiredState::Running)]), Refusal::Backward(task_id(1)));
}

/// A function that builds a placement for task 2, and then changes the store so that the placement
/// is stale.
type Prepare = fn(&mut TestStore) -> Change;

#[test]
fn outdated_placement_of_a_task_is_ignored() {
    let cases: [(&str, bool, Prepare); 5] = [
        ("another version", true, |_| {
            Change::Assign(vec![TaskPlacement { task: task_id(2), if_version: 1, node: node_id(2) }])
        }),
        ("no such node", true, |store| store.place(2, 9)),
        ("a node that is down", true, |store| {
            let down = Change::SetNodeStatus { node: node_id(2), status: status(NodeState::Down), description: None };
            store.apply(vec![down]);
            store.place(2, 2)
        }),
        ("should no longer run", false, |store| {
            store.apply(vec![store.set_desired(2, DesiredState::Remove)]);
            store.place(2, 2)
        }),
        ("ended", false, |store| {
            store.apply(vec![report(2, None, TaskState::Shutdown)]);
            store.place(2, 2)
        }),
    ];
    for (why, scheduling, prepare) in cases {
        let mut store = TestStore::with_running_task();
        let change = prepare(&mut store);
        assert_eq!(store.apply(vec![change]), ChangedObjects { scheduling, ..ChangedObjects::default() }, "{why}");
        assert_eq!(store.state.task(task_id(2)).unwrap().node, None, "{why}");
    }
}

#[test]
fn observed_task_state_never_moves_backwards() {
    let cases = [
        (1, Some(1), TaskState::Failed, true),
        (1, Some(1), TaskState::Running, false),
        (1, Some(1), TaskState::Starting, false),
        (1, Some(2), TaskState::Failed, false),
        (1, None, TaskState::Orphaned, true),
        (2, None, TaskState::Shutdown, true),
        (2, None, TaskState::Running, false),
        (2, Some(1), TaskState::Failed, false),
        (9, None, TaskState::Shutdown, false),
    ];
    for (number, node, state, accepted) in cases {
        let mut store = TestStore::with_running_task();
        let same = TaskStatus { applied_at: Moment(0), ..TaskStatus::new(TaskState::Running, Moment(1), "seen") };
        let mut changed = store.apply(vec![report(number, node, state)]);
        assert_eq!(!changed.is_empty(), accepted, "{number} {node:?} {state:?}");
        let again = ObservedStatus { task: task_id(1), node: Some(node_id(1)), status: same };
        changed = TestStore::with_running_task().apply(vec![Change::Report(vec![again])]);
        assert!(changed.is_empty(), "a repeated report writes nothing");
    }
}

#[test]
fn unaffected_objects_are_not_marked_as_changed() {
    let mut store = TestStore::with_running_task();
    let changed = store.apply(vec![report(1, Some(1), TaskState::Failed)]);
    assert_eq!(
        (changed.assignments.len(), changed.scheduling),
        (0, true),
        "the agent knows its own report, and another task waits for resources"
    );
    let changed = store.apply(vec![store.place(2, 1)]);
    assert_eq!((changed.assignments.contains(&node_id(1)), changed.scheduling), (true, false));
    let changed = store.apply(vec![report(2, Some(1), TaskState::Running)]);
    assert_eq!((changed.assignments.len(), changed.services.len(), changed.scheduling), (0, 1, false));
    let changed = store.apply(vec![report(2, None, TaskState::Rejected)]);
    assert!(changed.assignments.contains(&node_id(1)), "the agent must learn what the managers decided");
    assert!(!changed.scheduling, "no task waits for resources");
}

#[test]
fn node_address_change_does_not_mark_services_as_changed() {
    let mut store = TestStore::with_running_task();
    let mut global = service(2, "global");
    global.spec = spec("global", Mode::Global);
    store.apply(vec![create(global)]);
    let moved = skep_proto::model::NodeStatus { address: "10.0.0.1:7".into(), ..status(NodeState::Ready) };
    let set = |status| Change::SetNodeStatus { node: node_id(1), status, description: None };
    let changed = store.apply(vec![set(moved.clone())]);
    assert_eq!((changed.nodes.len(), changed.services.len(), changed.scheduling), (1, 0, false));
    assert!(store.apply(vec![set(moved)]).is_empty(), "the status is unchanged");
    let changed = store.apply(vec![set(status(NodeState::Down))]);
    assert_eq!((changed.services.len(), changed.scheduling), (2, false));
    let changed = store.apply(vec![set(status(NodeState::Ready))]);
    assert_eq!(
        (changed.services.len(), changed.scheduling),
        (2, true),
        "a task waits, and the node has resources again"
    );
}

#[test]
fn node_status_timestamp_changes_only_with_the_node_state() {
    let mut store = TestStore::with_running_task();
    let set = |status| Change::SetNodeStatus { node: node_id(1), status, description: None };
    store.apply(vec![set(status(NodeState::Down))]);
    let since = store.state.node(node_id(1)).unwrap().status.since;
    assert!(since > Moment(0));
    let same_state = skep_proto::model::NodeStatus { message: "still".into(), ..status(NodeState::Down) };
    store.apply(vec![set(same_state)]);
    let is = store.state.node(node_id(1)).unwrap().status.clone();
    assert_eq!((is.since, is.message.as_str()), (since, "still"));
    store.apply(vec![set(status(NodeState::Ready))]);
    assert!(store.state.node(node_id(1)).unwrap().status.since > since);
}

#[test]
fn oldest_task_of_a_slot_is_listed_first() {
    let mut store = TestStore::with_running_task();
    store.apply(vec![Change::CreateTask(Box::new(task(7, 1, 1))), Change::CreateTask(Box::new(task(4, 1, 1)))]);
    let tasks_of_slot = |store: &TestStore| -> Vec<u128> {
        store.state.slot(service_id(1), Slot::Replica(1)).map(|task| task.id.bits()).collect()
    };
    assert_eq!(tasks_of_slot(&store), [1, 4, 7], "tasks of the same age are ordered by id");
    store.apply(vec![store.remove_task(4)]);
    assert_eq!(tasks_of_slot(&store), [1, 7]);
    let slots: Vec<_> = store.state.slots(service_id(1)).map(|(slot, tasks)| (slot, tasks.len())).collect();
    assert_eq!(slots, [(Slot::Replica(1), 2), (Slot::Replica(2), 1)]);
}

#[test]
fn task_holds_node_resources_until_it_ends() {
    let mut store = TestStore::with_running_task();
    store.apply(vec![update(&store, |it| {
        it.task.reservations.nano_cpus = 5;
        it.ports = vec![port(80, 8080, PublishMode::Host)];
    })]);
    store.apply(vec![Change::CreateTask(Box::new(Task { spec_version: 2, ..task(3, 1, 3) }))]);
    store.apply(vec![store.place(3, 1)]);
    let usage = store.state.usage(node_id(1)).clone();
    assert_eq!((usage.nano_cpus, usage.active, usage.by_service[&service_id(1)], usage.host_ports.len()), (5, 2, 2, 1));
    store.apply(vec![store.set_desired(3, DesiredState::Shutdown)]);
    let usage = store.state.usage(node_id(1)).clone();
    assert_eq!(
        (usage.nano_cpus, usage.active, usage.host_ports.len()),
        (5, 1, 1),
        "resources are used until the task has stopped"
    );
    store.apply(vec![report(3, Some(1), TaskState::Shutdown)]);
    let usage = store.state.usage(node_id(1)).clone();
    assert_eq!((usage.nano_cpus, usage.active, usage.host_ports.len()), (0, 1, 0));
}

impl crate::fixture::World {
    /// The store alone records no claims on data.
    pub(crate) fn commit(&mut self, transactions: &[super::Transaction]) {
        self.commit_only(transactions);
    }
}

//! Functions that create small objects for tests. A field has its default value unless a test sets
//! it.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::model::{
    Availability, DesiredState, Meta, MinAvailable, Mode, Moment, Node, NodeDescription, NodeId, NodeRole, NodeSpec,
    NodeState, NodeStatus, PortConfig, Protocol, PublishMode, Revision, Service, ServiceId, ServiceName, ServiceSpec,
    Slot, Task, TaskId, TaskSpec, TaskState, TaskStatus, UpdateConfig,
};

use super::{Change, Transaction};

pub(crate) fn node_id(number: u128) -> NodeId {
    NodeId::new(number)
}

pub(crate) fn service_id(number: u128) -> ServiceId {
    ServiceId::new(number)
}

pub(crate) fn task_id(number: u128) -> TaskId {
    TaskId::new(number)
}

/// Returns a worker that is ready and active.
pub(crate) fn node(number: u128) -> Node {
    let spec = NodeSpec {
        name: String::new(),
        labels: BTreeMap::new(),
        availability: Availability::Active,
        role: NodeRole::Worker,
    };
    Node {
        id: node_id(number),
        meta: Meta::default(),
        spec,
        description: NodeDescription::default(),
        status: status(NodeState::Ready),
        role: NodeRole::Worker,
        manager: None,
        certificate: String::new(),
        proven_key: None,
    }
}

pub(crate) fn status(state: NodeState) -> NodeStatus {
    NodeStatus::new(state, "", "")
}

pub(crate) fn spec(name: &str, mode: Mode) -> ServiceSpec {
    let name = ServiceName::new(name).unwrap();
    let (mut task, update) = (TaskSpec::default(), UpdateConfig::default());
    task.container.image = "skep/hello".into();
    ServiceSpec {
        name,
        labels: BTreeMap::new(),
        task: task.into(),
        mode,
        job: skep_proto::model::JobSettings::default(),
        ports: vec![],
        endpoint_mode: Default::default(),
        update,
        rollback: UpdateConfig::default(),
        autoscale: None,
        routes: Vec::new(),
        min_available: MinAvailable::default(),
    }
}

/// Returns a replicated service with one replica.
pub(crate) fn service(number: u128, name: &str) -> Service {
    let spec = spec(name, Mode::Replicated { replicas: 1 });
    let revision = Revision { task: spec.task.clone(), ports: vec![] };
    Service {
        id: service_id(number),
        meta: Meta::default(),
        spec,
        spec_version: 1,
        previous_spec: None,
        history: Default::default(),
        last_scale: None,
        logins: Default::default(),
        ports: vec![],
        revisions: BTreeMap::from([(1, Arc::new(revision))]),
        virtual_addresses: Vec::new(),
        removing: false,
        job_status: None,
        placement_status: skep_proto::model::PlacementStatus::default(),
        update_status: None,
    }
}

/// Returns the change that creates the service.
pub(crate) fn create(service: Service) -> Change {
    Change::CreateService { service: service.id, spec: Box::new(service.spec) }
}

/// Returns a pending task of the first revision.
pub(crate) fn task(number: u128, service: u128, slot: u32) -> Task {
    Task {
        id: task_id(number),
        meta: Meta::default(),
        service: service_id(service),
        slot: Slot::Replica(slot),
        spec_version: 1,
        job_iteration: 0,
        is_move: false,
        is_preempted: false,
        node: None,
        desired: DesiredState::Running,
        status: TaskStatus::new(TaskState::Pending, Moment(0), "pending"),
        addresses: Box::default(),
        start_after: None,
        replaces: None,
        restarts: vec![],
        failures: Default::default(),
    }
}

pub(crate) fn port(target: u16, published: u16, mode: PublishMode) -> PortConfig {
    PortConfig::new(Protocol::Tcp, target, published, mode)
}

pub(crate) fn transaction(at: u64, changes: Vec<Change>) -> Transaction {
    Transaction { changes, at: Moment(at) }
}

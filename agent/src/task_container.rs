//! The id, the labels and the ports by which the executor and the network know a task's container.

use skep_proto::model::{PortConfig, Protocol, PublishMode, ServiceId, TaskId};
use skep_runtime::{ContainerId, ContainerInfo, PublishedPort, Runtime};

/// Prefix of the labels that Docker adds to the containers of tasks.
pub(crate) const LABEL_PREFIX: &str = "com.docker.swarm.";

/// The container label that contains a task's ingress ports, such as `8080:80/tcp,53:53/udp`. A
/// service update can change the target ports, but old tasks still listen on the old ports. The
/// label preserves the old ports across a daemon restart.
pub const PORTS_LABEL: &str = "skep.ingress-ports";

/// Returns the id of a task's container. An existing container can have the id format of an earlier
/// Skep version.
#[must_use]
pub fn container_id(runtime: &Runtime, task: TaskId) -> ContainerId {
    existing_or_first(runtime, task.container_ids())
}

/// Returns the first of these ids that a container has, or else the first id.
pub(crate) fn existing_or_first<const N: usize>(runtime: &Runtime, ids: [String; N]) -> ContainerId {
    let ids = ids.map(|text| ContainerId::new(text).expect("the id has at most 64 characters of a-z, 0-9 and '-'"));
    ids.iter().find(|id| runtime.inspect(id).is_ok()).unwrap_or(&ids[0]).clone()
}

/// Returns the id of the task to which a container belongs. Returns `None` for all other
/// containers. The agent must not touch those containers.
#[must_use]
pub fn task_id(info: &ContainerInfo) -> Option<TaskId> {
    let task: TaskId = info.spec.labels.get(&format!("{LABEL_PREFIX}task.id"))?.parse().ok()?;
    // Check the id as well as the label. A user can forge the label on a standalone container, but
    // cannot choose the container id.
    task.container_ids().iter().any(|id| id == info.id.as_str()).then_some(task)
}

/// Returns the service of a task's container.
pub(crate) fn service_id(info: &ContainerInfo) -> Option<ServiceId> {
    info.spec.labels.get(&format!("{LABEL_PREFIX}service.id"))?.parse().ok()
}

pub(crate) fn runtime_protocol(protocol: Protocol) -> skep_runtime::Protocol {
    match protocol {
        Protocol::Tcp => skep_runtime::Protocol::Tcp,
        Protocol::Udp => skep_runtime::Protocol::Udp,
        Protocol::Sctp => skep_runtime::Protocol::Sctp,
    }
}

pub(crate) fn published(port: &PortConfig) -> PublishedPort {
    let protocol = runtime_protocol(port.protocol);
    let PortConfig { published, target, bind_address: address, is_private, .. } = *port;
    PublishedPort { published, target, protocol, address, is_private, ..PublishedPort::default() }
}

/// Converts a published port that this node has allocated. The result is always a host-mode port,
/// because the managers allocate all other ports.
pub(crate) fn host_port(port: &PublishedPort) -> PortConfig {
    let protocol = match port.protocol {
        skep_runtime::Protocol::Tcp => Protocol::Tcp,
        skep_runtime::Protocol::Udp => Protocol::Udp,
        skep_runtime::Protocol::Sctp => Protocol::Sctp,
    };
    PortConfig {
        is_private: port.is_private,
        ..PortConfig::new(protocol, port.target, port.published, PublishMode::Host)
    }
}

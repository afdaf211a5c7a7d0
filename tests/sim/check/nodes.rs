//! Checks that no resource or port is given to too many tasks.

use std::collections::{BTreeMap, BTreeSet};

use skep_manager::store::{ChangedObjects, State};
use skep_proto::model::{DesiredState, NodeId, Protocol, PublishMode, Revision, Task, TaskState};

use super::{Verdict, violated};

/// Returns the tasks that hold resources on a node, together with their revisions.
fn running_revisions(state: &State, node: NodeId) -> impl Iterator<Item = (&Task, &Revision)> {
    state.tasks_on(node).filter(|task| task.holds_resources()).filter_map(|task| {
        let revision = state.service(task.service)?.revisions.get(&task.spec_version)?;
        Some((task, revision.as_ref()))
    })
}

fn host_ports(revision: &Revision) -> impl Iterator<Item = (Protocol, u16)> {
    let fixed = revision.ports.iter().filter(|port| port.mode == PublishMode::Host && port.published != 0);
    fixed.map(|port| (port.protocol, port.published))
}

/// The memory and CPU reservations on a node must not exceed its capacity. Otherwise a task can be
/// killed because another task uses too much memory.
pub(super) fn invariant_reservations_are_never_overcommitted(state: &State, node: NodeId) -> Verdict {
    let Some(record) = state.node(node) else { return Ok(()) };
    let (has, mut cpus, mut memory) = (record.description.resources, 0u64, 0u64);
    for (_, revision) in running_revisions(state, node) {
        cpus += revision.task.reservations.nano_cpus;
        memory += revision.task.reservations.memory_bytes;
    }
    if cpus > has.nano_cpus || memory > has.memory_bytes {
        let details = format!("node {node}: {cpus} of {} CPUs, {memory} of {} bytes", has.nano_cpus, has.memory_bytes);
        return violated("reservations_are_never_overcommitted", details);
    }
    Ok(())
}

/// Two tasks on one node must not listen on the same port. The second task would fail again and
/// again.
pub(super) fn invariant_host_port_is_used_once_per_node(state: &State, node: NodeId) -> Verdict {
    let mut taken = BTreeMap::new();
    for (task, revision) in running_revisions(state, node) {
        for port in host_ports(revision) {
            if let Some(by) = taken.insert(port, task.id) {
                let details = format!("node {node}: {port:?} is used by {by} and {}", task.id);
                return violated("host_port_is_used_once_per_node", details);
            }
        }
    }
    Ok(())
}

/// The store's usage counters for a node must match the node's tasks. With wrong counters, the
/// scheduler would overload the node or leave it unused.
pub(super) fn invariant_node_usage_matches_its_tasks(state: &State, node: NodeId) -> Verdict {
    if state.node(node).is_none() {
        return Ok(());
    }
    let usage = state.usage(node);
    let (mut memory, mut active, mut ports) = (0, 0, BTreeMap::<_, u32>::new());
    // A task whose program has exited keeps its resources until the orchestrator has reacted.
    let exited = state.tasks_on(node).filter(|task| {
        let has_exited =
            matches!(task.status.state, TaskState::Failed | TaskState::Complete) && task.status.running_since.is_some();
        has_exited && task.desired == DesiredState::Running && task.job_iteration == 0
    });
    let exited =
        exited.filter_map(|task| Some((task, &**state.service(task.service)?.revisions.get(&task.spec_version)?)));
    for (task, revision) in running_revisions(state, node).chain(exited) {
        memory += revision.task.reservations.memory_bytes;
        active += u32::from(task.is_live());
        host_ports(revision).for_each(|port| *ports.entry(port).or_default() += 1);
    }
    if (memory, active, &ports) != (usage.memory_bytes, usage.active, &usage.host_ports) {
        let details = format!("node {node}: counted {memory} bytes, {active} tasks, {ports:?}; stored {usage:?}");
        return violated("node_usage_matches_its_tasks", details);
    }
    Ok(())
}

/// A published port must belong to one service. Otherwise its connections could reach the wrong
/// service.
pub(super) fn invariant_published_ports_are_unique(state: &State, changes: &ChangedObjects) -> Verdict {
    let with_ports = |id| state.service(id).is_some_and(|service| !service.ports.is_empty());
    if !changes.services.iter().any(|id| with_ports(*id)) {
        return Ok(());
    }
    let mut taken = BTreeSet::new();
    for service in state.services().filter(|service| !service.removing) {
        for port in service.ports.iter().filter(|port| port.mode == PublishMode::Ingress) {
            if !taken.insert((port.protocol, port.published)) {
                let details =
                    format!("port {} of service {} is also published by another service", port.published, service.id);
                return violated("published_ports_are_unique", details);
            }
        }
    }
    Ok(())
}

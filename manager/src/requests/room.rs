//! Checks that the tasks which a move or a restore would stop can run on the node that gets their data.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::{Node, ServiceId, Task};

use crate::store::State;

/// Checks that the slots of these tasks fit on a node together, beside the tasks that it has.
/// `companions` are the services that use the same data. The affinities between them stay as they are.
///
/// # Errors
/// If a slot does not fit. The text is the reason.
pub(crate) fn check_room(
    state: &State,
    target: &Node,
    tasks: &[&Task],
    companions: &BTreeSet<ServiceId>,
) -> Result<(), String> {
    let host = &target.description.hostname;
    let total = target.description.resources;
    let mut used = state.usage(target.id).clone();
    let slots: BTreeMap<_, _> = tasks.iter().map(|task| ((task.service, task.slot), task.service)).collect();
    for service in slots.into_values().filter_map(|id| state.service(id)) {
        let name = &service.spec.name;
        let revision = service.current();
        used.nano_cpus = used.nano_cpus.saturating_add(revision.task.reservations.nano_cpus);
        used.memory_bytes = used.memory_bytes.saturating_add(revision.task.reservations.memory_bytes);
        if used.nano_cpus > total.nano_cpus
            || used.memory_bytes > total.memory_bytes
            || state.room_for_units(target, revision, None) == 0
        {
            return Err(format!("node {host} has too few free resources for the reservations of service {name}"));
        }
        let replicas = used.by_service.entry(service.id).or_default();
        *replicas += 1;
        if let Some(max) = revision.task.placement.max_replicas_per_node.filter(|max| *replicas > *max) {
            return Err(format!(
                "node {host} has no room for another replica of service {name}, which allows {max} for each node; \
                 choose another node, or raise --replicas-max-per-node"
            ));
        }
        for port in State::host_ports(&revision.ports) {
            if used.host_ports.insert(port, 1).is_some_and(|users| users > 0) {
                return Err(format!("port {} of service {name} is in use on node {host}; choose another node", port.1));
            }
        }
        let rules = state.neighbors(service, &revision.task.placement);
        let mut foreign = rules.iter().filter(|it| it.service.is_none_or(|id| !companions.contains(&id)));
        if let Some(rule) = foreign.find(|it| !it.is_soft && !state.satisfies(target.id, it)) {
            return Err(format!("the affinity between the services {name} and {} excludes node {host}", rule.name));
        }
    }
    Ok(())
}

//! Tells the node's history which containers belong to tasks, and what they use.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_history::{NodeHistory, ServiceUse};
use skep_proto::model::ServiceId;
use skep_proto::model::stack::stack_of;
use skep_proto::pb;
use skep_runtime::container::LogTarget;
use skep_runtime::{ContainerId, ContainerStatus, Runtime};

use super::describe::describe_machine;
use crate::order::TaskOrder;
use crate::task_container::{service_id, task_id};

/// The removal of a container waits so long for the links to its logs.
pub(super) const HOLD_TIME_MAX: Duration = Duration::from_secs(2);

/// Lets the history read the logs of these containers of a task.
pub(super) fn follow(history: &NodeHistory, runtime: &Runtime, order: &TaskOrder, containers: &[ContainerId]) {
    let source = pb::LineSource {
        // The labels of a container would let any stack write into the history of another.
        stack: stack_of(&order.template.service_labels).unwrap_or_default().to_owned(),
        service: order.template.service_name.clone(),
        service_id: order.template.service.to_string(),
        task: order.task.to_string(),
        slot: order.slot,
        spec_version: order.template.spec_version,
        ..Default::default()
    };
    for id in containers {
        let is_unlogged = runtime.inspect(id).is_ok_and(|info| info.spec.log == LogTarget::None);
        history.follow(id.as_str(), pb::LineSource { is_unlogged, ..source.clone() }, &runtime.log_dirs(id));
    }
}

/// Returns the hours that the history holds, if they are fewer than three days. A short flood does not fill half of it.
pub(super) fn short_hours(history: &NodeHistory) -> Option<u32> {
    let usage = history.usage();
    u32::try_from(usage.hours_that_fit()?).ok().filter(|hours| *hours < 72 && usage.bytes > usage.bytes_max / 2)
}

/// Passes a report to the history, with the limits of the running tasks.
pub(super) fn note_load(history: &NodeHistory, runtime: &Runtime, report: &pb::LoadReport) {
    let mut limits = BTreeMap::<ServiceId, [Option<u64>; 2]>::new();
    for info in runtime.list().iter().filter(|info| info.status == ContainerStatus::Running) {
        let Some(service) = task_id(info).and(service_id(info)) else { continue };
        let own = [info.spec.resources.nano_cpus, info.spec.resources.memory_bytes];
        for (sum, limit) in limits.entry(service).or_insert([Some(0); 2]).iter_mut().zip(own) {
            *sum = sum.filter(|_| limit > 0).map(|sum| sum.saturating_add(limit));
        }
    }
    let service_use = |load: &pb::ServiceLoad| {
        let id = ServiceId::from_bytes(&load.service).ok()?;
        let [limit_nano_cpus, limit_memory_bytes] = limits.get(&id)?.map(Option::unwrap_or_default);
        let pb::ServiceLoad { nano_cpus, memory_bytes, .. } = *load;
        Some((id.to_string(), ServiceUse { nano_cpus, memory_bytes, limit_nano_cpus, limit_memory_bytes }))
    };
    let size = describe_machine().ok().map(|machine| machine.resources);
    let machine = report.machine.zip(size).map(|(load, size)| ServiceUse {
        nano_cpus: size.nano_cpus / 100 * u64::from(load.cpu_percent),
        memory_bytes: load.memory_bytes,
        limit_nano_cpus: size.nano_cpus,
        limit_memory_bytes: size.memory_bytes,
    });
    history.add_use(report.services.iter().filter_map(service_use).collect(), machine.zip(report.disk));
}

//! Gives containers the hostnames that their replicas keep. `../hostnames.rs` has the rule.

use std::collections::BTreeMap;

use skep_proto::model::TaskId;
use skep_runtime::ContainerSpec;
use skep_runtime::container::{NamespaceMode, NetworkMode, default_hostname};

use super::RuntimeExecutor;
use crate::executor::container::container_id;
use crate::executor::hostnames::{named_after, remember, remembered, replica_of};
use crate::order::TaskOrder;

impl RuntimeExecutor {
    /// Gives the container of a new task the hostname of its replica, unless its spec leads to another one.
    pub(super) fn keep_hostname(&self, order: &TaskOrder, spec: &mut ContainerSpec) {
        let has_foreign_name = spec.namespaces.uts != NamespaceMode::Own
            || matches!(spec.namespaces.network, NetworkMode::Host | NetworkMode::Container(_));
        if spec.hostname.is_some() || has_foreign_name {
            return;
        }
        let first = named_after(order, &self.containers.volumes().bindings());
        if first != order.task {
            spec.hostname = Some(default_hostname(&first.container_id()).to_owned());
        }
        self.record_hostname(order, first);
    }

    /// Records the hostnames of the tasks of an earlier daemon, which may not have done so.
    pub(super) fn record_earlier_hostnames(&self, executed: &[TaskOrder]) {
        let unnamed = executed.iter().filter(|order| order.template.spec.container.hostname.is_empty());
        let last: BTreeMap<String, &TaskOrder> = unnamed.map(|order| (replica_of(order), order)).collect();
        for order in last.into_values() {
            let container = self.runtime.inspect(&container_id(&self.runtime, order.task));
            let has_own_name = container.is_ok_and(|info| info.spec.hostname.is_none());
            let kept = order.named_after.or_else(|| remembered(order, &self.containers.volumes().bindings()));
            self.record_hostname(order, if has_own_name { order.task } else { kept.unwrap_or(order.task) });
        }
    }

    /// Records the hostname of a task whose files may become data while it runs.
    fn record_hostname(&self, order: &TaskOrder, first: TaskId) {
        let volumes = self.containers.volumes();
        let has_files = first != order.task
            || order.template.spec.data_mounts().any(|mount| mount.is_written)
            || !self.anonymous_paths(order).is_empty();
        if has_files && remembered(order, &volumes.bindings()) != Some(first) {
            volumes.edit_bindings(|bindings| remember(bindings, order, first));
            // No start waits for the disk, because the next daemon finds the same name in the list of tasks.
            self.inventory.store_bindings();
        }
    }
}

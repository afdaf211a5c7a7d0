//! The functions that write objects into the state. No other code writes objects. Each function
//! writes one object and updates all indexes.
//!
//! The functions in this file do not check whether a change is allowed. To undo a change,
//! `apply.rs` calls these functions with the old objects.

use std::sync::Arc;

use skep_proto::model::stack::stack_of;
use skep_proto::model::{Cluster, Node, NodeClass, NodeId, Service, ServiceId, Slot, Task};

use super::files::referenced_files;
use super::index::{Footprint, NodeEntry, ServiceEntry, count_down, set};
use super::network_index::TaskTraffic;
use super::port::{fixed_host_ports, ingress_ports};
use super::state::State;
use super::task_counts::CountedState;
use super::task_table::Handle;

impl State {
    /// Replaces or removes the cluster object. Returns the old object.
    pub(super) fn set_cluster(&mut self, cluster: Option<Arc<Cluster>>) -> Option<Arc<Cluster>> {
        let settings =
            |cluster: &Option<Arc<Cluster>>| cluster.as_ref().map(|it| (it.spec.encryption, it.feature_level));
        if settings(&self.cluster) != settings(&cluster) {
            self.networks.record_data_path();
        }
        std::mem::replace(&mut self.cluster, cluster)
    }

    /// Adds, replaces or removes a node. Returns the old node.
    pub(super) fn set_node(&mut self, id: NodeId, node: Option<Arc<Node>>) -> Option<Arc<Node>> {
        if node.as_ref().is_some_and(|node| node.manager.is_some()) {
            self.managers.insert(id);
        } else {
            self.managers.remove(&id);
        }
        set(&mut self.changing_roles, id, node.as_ref().is_some_and(|node| node.role != node.spec.role));
        if node.iter().flat_map(|node| &node.status.volume_moves).any(|it| !it.is_settled()) {
            self.move_targets.insert(id);
        } else {
            self.move_targets.remove(&id);
        }
        let entry = self.nodes.entry(id).or_default();
        entry.accepts_tasks = node.as_ref().is_some_and(|node| node.accepts_tasks());
        entry.resources = node.as_ref().map(|node| node.description.task_resources()).unwrap_or_default();
        entry.class = node.as_deref().map(NodeClass::of).unwrap_or_default();
        if entry.accepts_tasks {
            self.unavailable.remove(&id);
        } else {
            self.unavailable.insert(id);
        }
        self.networks.update_node(entry.node.as_deref(), node.as_deref());
        self.data.update_node(id, entry.node.as_deref(), node.as_deref());
        let before = std::mem::replace(&mut entry.node, node);
        self.drop_unused_entry(id);
        before
    }

    /// Adds, replaces or removes a service. Returns the old service. A service that has tasks must
    /// not be removed.
    pub(super) fn set_service(&mut self, id: ServiceId, service: Option<Arc<Service>>) -> Option<Arc<Service>> {
        let before = self.services.get(&id).map(|entry| Arc::clone(&entry.service));
        let mut networks = std::mem::take(&mut self.networks);
        let tasks = || self.tasks_of(id).filter_map(TaskTraffic::of).collect();
        networks.update_service(id, [before.as_deref(), service.as_deref()], tasks);
        self.networks = networks;
        self.data.update_service(id, [before.as_deref(), service.as_deref()]);
        if let Some(before) = &before {
            self.remove_from_indexes(before);
        }
        match service {
            Some(service) => self.add_to_indexes(service, before.as_deref()),
            None => drop(self.services.remove(&id)),
        }
        self.update_exposure(id, before.as_deref());
        before
    }

    /// Removes the name and ports of a service from the indexes.
    fn remove_from_indexes(&mut self, service: &Service) {
        for (protocol, port) in ingress_ports(service) {
            self.ports.remove(&(protocol, port, service.id));
        }
        for (protocol, port) in fixed_host_ports(service) {
            self.host_ports.remove(&(protocol, port, service.id));
        }
        for file in referenced_files(service) {
            self.files.remove(&(file, service.id));
        }
        self.globals.remove(&service.id);
        self.routed.remove(&service.id);
        self.removing.remove(&service.id);
        if let Some(stack) = stack_of(&service.spec.labels) {
            self.stack_services.remove(&(stack.to_ascii_lowercase(), service.id));
        }
        for name in service.spec.task.placement.avoided_services() {
            self.avoided.remove(&(name.to_ascii_lowercase(), service.id));
        }
        if !service.removing {
            self.names.remove(&service.spec.name.folded());
        }
    }

    fn add_to_indexes(&mut self, service: Arc<Service>, before: Option<&Service>) {
        let id = service.id;
        self.ports.extend(ingress_ports(&service).into_iter().map(|(protocol, port)| (protocol, port, id)));
        self.host_ports.extend(fixed_host_ports(&service).into_iter().map(|(protocol, port)| (protocol, port, id)));
        self.avoided.extend(service.spec.task.placement.avoided_services().map(|name| (name.to_ascii_lowercase(), id)));
        self.files.extend(referenced_files(&service).map(|file| (file, id)));
        self.stack_services.extend(stack_of(&service.spec.labels).map(|stack| (stack.to_ascii_lowercase(), id)));
        if !service.removing && !service.spec.routes.is_empty() {
            self.routed.insert(id);
        }
        if service.spec.mode.is_global() {
            self.globals.insert(id);
        }
        if service.removing {
            self.removing.insert(id);
        } else {
            self.names.insert(service.spec.name.folded(), id);
        }
        match before {
            None => drop(self.services.insert(id, ServiceEntry::new(service))),
            Some(before) if changes_usage(before, &service) => self.replace_and_recount(&service),
            Some(_) => self.services.get_mut(&id).expect("just found").service = service,
        }
    }

    /// Replaces a service whose tasks now use different resources or ports. Updates each node's
    /// usage by subtracting the old values and adding the new ones.
    fn replace_and_recount(&mut self, service: &Arc<Service>) {
        let handles: Vec<Handle> = self.tasks_of(service.id).filter_map(|task| self.tasks.find(task.id)).collect();
        let nothing = |at: Footprint| Footprint { holds: false, active: false, ..at };
        let footprints: Vec<_> = handles.iter().map(|&handle| Footprint::of(self.tasks.get(handle))).collect();
        for (&handle, &footprint) in handles.iter().zip(&footprints) {
            self.update_indexes(handle, footprint, nothing(footprint));
        }
        self.services.get_mut(&service.id).expect("a service exists while it has tasks").service = Arc::clone(service);
        for (&handle, &footprint) in handles.iter().zip(&footprints) {
            self.update_indexes(handle, nothing(footprint), footprint);
        }
    }

    /// Adds a new task. The task's service must exist.
    pub(super) fn insert_task(&mut self, task: Task) -> Handle {
        self.preserve(self.tasks.next_handle());
        self.update_host(task.service, None, task.node);
        let handle = self.tasks.insert(task);
        let task = self.tasks.get(handle);
        self.networks.update_task(None, TaskTraffic::of(task).as_ref());
        let (after, version) = (Footprint::of(task), task.spec_version);
        let entry = self.services.get_mut(&task.service).expect("a service exists while it has tasks");
        *entry.tasks_by_version.entry(version).or_default() += 1;
        entry.link(&mut self.tasks, handle);
        self.update_indexes(handle, Footprint::NONE, after);
        self.update_counts(handle, None, Some(CountedState::of(self.tasks.get(handle))));
        self.update_job_index(job_slot(self.tasks.get(handle)));
        handle
    }

    /// Removes a task.
    pub(super) fn remove_task(&mut self, handle: Handle) -> Task {
        self.preserve(handle);
        let before = Footprint::of(self.tasks.get(handle));
        self.update_indexes(handle, before, Footprint::NONE);
        self.update_counts(handle, Some(CountedState::of(self.tasks.get(handle))), None);
        let task = self.tasks.get(handle);
        self.networks.update_task(TaskTraffic::of(task).as_ref(), None);
        let (service, version) = (task.service, task.spec_version);
        let entry = self.services.get_mut(&service).expect("a service exists while it has tasks");
        count_down(&mut entry.tasks_by_version, version);
        entry.unlink(&mut self.tasks, handle);
        let removed = self.tasks.remove(handle);
        self.update_job_index(job_slot(&removed));
        self.update_host(service, removed.node, None);
        removed
    }

    /// Changes a task and returns its old and new `Footprint` (the properties that the indexes
    /// track). `edit` must not change the task's id, service, slot, spec version or creation time,
    /// because the indexes on these fields are not updated.
    pub(super) fn edit_task(&mut self, handle: Handle, edit: impl FnOnce(&mut Task)) -> (Footprint, Footprint) {
        self.preserve(handle);
        let task = self.tasks.get_mut(handle);
        let before = Footprint::of(task);
        let traffic = TaskTraffic::of(task);
        let counted = CountedState::of(task);
        let old_node = task.node;
        edit(task);
        self.networks.update_task(traffic.as_ref(), TaskTraffic::of(task).as_ref());
        let (after, slot) = (Footprint::of(task), job_slot(task));
        let service = task.service;
        let new_node = task.node;
        self.update_host(service, old_node, new_node);
        self.update_indexes(handle, before, after);
        self.update_counts(handle, Some(counted), Some(CountedState::of(self.tasks.get(handle))));
        self.update_job_index(slot);
        (before, after)
    }

    fn update_job_index(&mut self, changed: Option<(ServiceId, Slot)>) {
        let Some((service, slot)) = changed else { return };
        let entry = self.services.get_mut(&service).expect("a service exists while it has tasks");
        entry.update_job(&self.tasks, slot);
    }

    /// Updates the indexes after a task's [`Footprint`] has changed.
    fn update_indexes(&mut self, handle: Handle, before: Footprint, after: Footprint) {
        if before.waits != after.waits {
            self.update_waiting(handle, after.waits);
        }
        if before.node == after.node {
            let same = (before.holds, before.active, before.starts) == (after.holds, after.active, after.starts);
            if let Some(node) = after.node.filter(|_| !same) {
                self.update_node_entry(handle, node, before, after);
            }
            return;
        }
        if let Some(node) = before.node {
            self.update_node_entry(handle, node, before, Footprint::NONE);
            self.drop_unused_entry(node);
        }
        if let Some(node) = after.node {
            self.update_node_entry(handle, node, Footprint::NONE, after);
        }
    }

    /// Updates one node's index entry after a task's [`Footprint`] has changed.
    fn update_node_entry(&mut self, handle: Handle, node: NodeId, before: Footprint, after: Footprint) {
        let entry = self.nodes.entry(node).or_default();
        if entry.node.is_none() {
            self.unavailable.insert(node);
        }
        match (before.node, after.node) {
            (None, Some(_)) => {
                entry.tasks.insert(handle);
            }
            (Some(_), None) => {
                entry.tasks.remove(&handle);
            }
            _ => {}
        }
        if after.holds && !after.active {
            entry.stopping.insert(handle);
        } else if before.holds && !before.active {
            entry.stopping.remove(&handle);
        }
        if before.starts != after.starts {
            set(&mut entry.starting, handle, after.starts);
        }
        if (before.holds, before.active) != (after.holds, after.active) {
            let task = self.tasks.get(handle);
            let service = self.services.get(&task.service).expect("a service exists while it has tasks");
            let revision = service.revision(task.spec_version);
            entry.usage.sub(task.service, before, revision);
            entry.usage.add(task.service, after, revision);
        }
    }

    fn update_waiting(&mut self, handle: Handle, waits: bool) {
        let task = self.tasks.get(handle);
        let (group, id) = ((task.service, task.spec_version), task.id);
        let tasks = self.waiting.entry(group).or_default();
        if waits {
            tasks.insert(id, handle);
        } else {
            tasks.remove(&id);
        }
        if tasks.is_empty() {
            self.waiting.remove(&group);
        }
    }

    fn drop_unused_entry(&mut self, id: NodeId) {
        let entry: Option<&NodeEntry> = self.nodes.get(&id);
        if entry.is_some_and(|entry| entry.node.is_none() && entry.tasks.is_empty()) {
            self.nodes.remove(&id);
            self.unavailable.remove(&id);
        }
    }
}

/// Returns the service and the slot of a task that belongs to a job.
fn job_slot(task: &Task) -> Option<(ServiceId, Slot)> {
    (task.job_iteration != 0).then_some((task.service, task.slot))
}

/// Returns whether a revision's resources or ports differ between `before` and `after`. An existing
/// revision changes in only one case: when the allocator chooses its ports.
fn changes_usage(before: &Service, after: &Service) -> bool {
    let differs = |(version, old): (&u64, &Arc<skep_proto::model::Revision>)| {
        after.revisions.get(version).is_some_and(|new| !Arc::ptr_eq(old, new) && old != new)
    };
    before.revisions.iter().any(differs)
}

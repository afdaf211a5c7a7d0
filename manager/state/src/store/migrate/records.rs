//! The records of the nodes on which slots have their data. `apply` has kept them from level 3 to level 7.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::model::{Node, Service, ServiceId, TaskId, VolumeMove, VolumeNode};
use skep_proto::pb;

use super::OldRule;
use super::data::{is_tied_to_data, prefers_last_node};
use crate::store::apply::ApplyContext;
use crate::store::task_table::Handle;

/// Maximum number of removed services whose volumes a node remembers. It forgets the oldest first.
const KEPT_VOLUMES_MAX: usize = 128;

impl ApplyContext<'_> {
    fn keeps_records(&self) -> bool {
        self.state.follows(OldRule::NodeRecords) && !self.state.follows(OldRule::NoPlacementRecords)
    }

    /// Records the node of a task that has begun to run, if later tasks should prefer this node. The
    /// service version does not change.
    pub(in crate::store) fn record_last_node(&mut self, started: Handle) {
        let task = self.state.tasks.get(started);
        let Some(service) = self.state.service(task.service) else { return };
        let is_new = task.desired.is_live() && service.placement_status.last_node != task.node;
        if is_new
            && service.revision_of(task).is_some_and(|revision| prefers_last_node(service, revision))
            && self.keeps_records()
        {
            let mut after = Service::clone(service);
            after.placement_status.last_node = task.node;
            self.write_service(after.id, Some(after));
        }
    }

    /// Lets the nodes remember the volumes of a service that is removed. Their versions do not change.
    pub(in crate::store) fn record_kept_volumes(&mut self, removed: &Service) {
        if !self.keeps_records() {
            return;
        }
        for (id, record) in self.state.volumes_to_keep(removed) {
            let Some(mut node) = self.state.node(id).map(|node| Node::clone(node)) else { continue };
            let kept = &mut node.status.kept_volumes;
            kept.retain(|old| {
                (&old.service, &old.names, &old.slots) != (&record.service, &record.names, &record.slots)
            });
            kept.push(record);
            kept.drain(..kept.len().saturating_sub(KEPT_VOLUMES_MAX));
            self.write_node(id, Some(node));
        }
    }

    /// For each newly assigned task whose slot owns data, records which node has the data. The
    /// service version does not change, so a placement cannot cause a version conflict for a user's
    /// update.
    pub(in crate::store) fn record_volume_nodes(&mut self, assigned: &[Handle]) {
        if !self.keeps_records() {
            return;
        }
        let state = &*self.state;
        let mut changed: BTreeMap<ServiceId, Service> = BTreeMap::new();
        let group = |handle: &Handle| (state.tasks.get(*handle).service, state.tasks.get(*handle).spec_version);
        for handles in assigned.chunk_by(|a, b| group(a) == group(b)) {
            let (id, version) = group(&handles[0]);
            let has_volumes = |service: &&Arc<Service>| {
                service.revisions.get(&version).is_some_and(|it| state.earlier_records_data_of(service, it))
            };
            let Some(service) = state.service(id).filter(has_volumes) else { continue };
            for task in handles.iter().map(|handle| state.tasks.get(*handle)) {
                let Some((number, node)) = state.earlier_volume_key(service, task.slot).zip(task.node) else {
                    continue;
                };
                if state.earlier_volume_node_without(service, task.slot, Some(task.id)) != Some(node) {
                    let after = changed.entry(id).or_insert_with(|| Service::clone(service));
                    after.placement_status.volume_nodes.insert(number, VolumeNode { node, first_task: task.id });
                }
            }
        }
        changed.into_iter().for_each(|(id, service)| self.write_service(id, Some(service)));
    }

    /// Completes the records of a service before its update, which can delete the tasks that show where the data is.
    pub(in crate::store) fn record_missing_node(&self, before: &Service, after: &mut Service) {
        if self.state.follows(OldRule::NodeRecords) {
            after.placement_status.volume_nodes.extend(self.state.missing_record(before).map(|record| (1, record)));
        }
    }

    /// Lets the records follow the volumes of a committed move.
    pub(in crate::store) fn move_records(&mut self, it: &VolumeMove) {
        if !self.keeps_records() {
            return;
        }
        let users =
            self.state.node(it.source).map(|source| self.state.earlier_volume_users(source)).unwrap_or_default();
        let slots: Vec<_> =
            users.iter().filter(|user| user.uses(it)).map(|user| (user.service.id, user.slot)).collect();
        for (id, slot) in slots {
            let Some(service) = self.state.service(id) else { continue };
            let key =
                self.state.earlier_volume_key(service, slot).filter(|_| is_tied_to_data(service, service.current()));
            let mut after = Service::clone(service);
            let status = &mut after.placement_status;
            // No task has this id, so the slot always counts as having data on the target.
            let binding = VolumeNode { node: it.target, first_task: TaskId::new(it.id.bits()) };
            status.volume_nodes.extend(key.map(|key| (key, binding)));
            status.last_node = status.last_node.map(|node| if node == it.source { it.target } else { node });
            self.write_service(id, Some(after));
        }
    }

    /// Gives a new service the volume nodes of its predecessor. Ignores an invalid entry.
    pub(in crate::store) fn restore_volume_nodes(&mut self, volumes: pb::ServiceVolumes) {
        if !self.state.follows(OldRule::NodeRecords) {
            return;
        }
        let status = pb::PlacementStatus { volume_nodes: volumes.nodes, ..Default::default() }.try_into();
        if let (Some(service), Ok(placement_status)) = (self.state.service_by_name(&volumes.service), status) {
            let after = Service { placement_status, ..Service::clone(service) };
            self.write_service(after.id, Some(after));
        }
    }
}

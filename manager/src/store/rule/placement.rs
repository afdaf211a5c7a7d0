//! Validates and applies changes for jobs, task moves, preemption and the nodes of data.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::model::{DesiredState, JobStatus, MoveStatus, Node, Service, ServiceId, TaskId, VolumeNode};

use super::super::apply::ApplyContext;
use super::super::earlier::prefers_last_node;
use super::super::error::Refusal;
use super::super::task_table::Handle;
use crate::feature;

/// Maximum number of removed services whose volumes a node remembers. It forgets the oldest first.
const KEPT_VOLUMES_MAX: usize = 128;

impl ApplyContext<'_> {
    pub(in super::super) fn set_job_status(
        &mut self,
        id: ServiceId,
        was: u64,
        mut status: JobStatus,
    ) -> Result<(), Refusal> {
        let before = self.service(id, was)?;
        if self.state.feature_level() >= feature::LOCAL_DATA {
            status.succeeded_at =
                status.last_success().max(before.job_status.as_ref().and_then(JobStatus::last_success));
        }
        let meta = self.new_meta(Some(&before.meta));
        self.write_service(id, Some(Service { meta, job_status: Some(status), ..Service::clone(&before) }));
        Ok(())
    }

    /// Stores the status of the service's latest task move. `was` is the service version that the
    /// caller expects. If `was` is 0, the service version is neither checked nor increased.
    pub(in super::super) fn set_move_status(
        &mut self,
        id: ServiceId,
        was: u64,
        status: MoveStatus,
    ) -> Result<(), Refusal> {
        let mut after = Service::clone(self.state.service(id).ok_or(Refusal::NoService(id))?);
        if was != 0 {
            after.meta = self.new_meta(Some(&self.service(id, was)?.meta));
        }
        after.placement_status.last_move = Some(status);
        self.write_service(id, Some(after));
        Ok(())
    }

    /// Stops a task to make room for a higher-priority task. Does nothing if the task's version is
    /// no longer `was`, and the scheduler then plans again. A version mismatch is not an error
    /// here, because an error would also undo the placements in the same transaction.
    pub(in super::super) fn preempt_task(&mut self, id: TaskId, was: u64) -> Result<(), Refusal> {
        self.effects.changed.scheduling = true;
        if let Ok(handle) = self.task(id, was) {
            self.edit_task(handle, |task| {
                (task.desired, task.is_preempted) = (task.desired.max(DesiredState::Shutdown), true)
            });
            self.notify_node(handle);
        }
        Ok(())
    }

    /// Records the node of a task that has begun to run, if later tasks should prefer this node. The
    /// service version does not change.
    pub(super) fn record_last_node(&mut self, started: Handle) {
        let task = self.state.tasks.get(started);
        let Some(service) = self.state.service(task.service) else { return };
        let is_new = task.desired.is_live() && service.placement_status.last_node != task.node;
        if is_new
            && service.revision_of(task).is_some_and(|revision| prefers_last_node(service, revision))
            && self.state.feature_level() >= feature::WORKLOADS
        {
            let mut after = Service::clone(service);
            after.placement_status.last_node = task.node;
            self.write_service(after.id, Some(after));
        }
    }

    /// Lets the nodes remember the volumes of a service that is removed. Their versions do not change.
    pub(super) fn record_kept_volumes(&mut self, removed: &Service) {
        if self.state.feature_level() < feature::WORKLOADS {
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
    pub(super) fn record_volume_nodes(&mut self, assigned: &[Handle]) {
        if self.state.feature_level() < feature::WORKLOADS {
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
}

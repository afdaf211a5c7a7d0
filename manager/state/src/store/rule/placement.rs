//! Validates and applies changes for jobs, task moves and preemption.

use skep_proto::model::{DesiredState, JobStatus, MoveStatus, Service, ServiceId, TaskId};

use super::super::apply::ApplyContext;
use super::super::error::Refusal;
use super::super::migrate::OldRule;

impl ApplyContext<'_> {
    pub(in super::super) fn set_job_status(
        &mut self,
        id: ServiceId,
        was: u64,
        mut status: JobStatus,
    ) -> Result<(), Refusal> {
        let before = self.service(id, was)?;
        if !self.state.follows(OldRule::NoLocalData) {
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
}

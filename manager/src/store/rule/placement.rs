//! The conditions and effects of the changes for jobs, moves and preemption.

use skep_proto::model::{DesiredState, JobStatus, MoveStatus, Service, ServiceId, TaskId};

use super::super::apply::ApplyContext;
use super::super::error::Refusal;

impl ApplyContext<'_> {
    pub(in super::super) fn set_job_status(
        &mut self,
        id: ServiceId,
        was: u64,
        status: JobStatus,
    ) -> Result<(), Refusal> {
        let before = self.service(id, was)?;
        let meta = self.new_meta(Some(&before.meta));
        self.write_service(id, Some(Service { meta, job_status: Some(status), ..Service::clone(&before) }));
        Ok(())
    }

    pub(in super::super) fn set_move_status(
        &mut self,
        id: ServiceId,
        was: u64,
        status: MoveStatus,
    ) -> Result<(), Refusal> {
        let mut after = Service::clone(&*self.service(id, was)?);
        after.meta = self.new_meta(Some(&after.meta));
        after.placement_status.last_move = Some(status);
        self.write_service(id, Some(after));
        Ok(())
    }

    pub(in super::super) fn preempt_task(&mut self, id: TaskId, was: u64) -> Result<(), Refusal> {
        let handle = self.task(id, was)?;
        self.edit_task(handle, |task| {
            (task.desired, task.is_preempted) = (task.desired.max(DesiredState::Shutdown), true)
        });
        self.notify_node(handle);
        Ok(())
    }
}

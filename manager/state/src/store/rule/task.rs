//! Validates and applies changes to single tasks, and bulk placements and status reports.

use skep_proto::model::{DesiredState, Task, TaskId, TaskState, TaskStatus};

use super::super::apply::ApplyContext;
use super::super::change::{ObservedStatus, TaskPlacement};
use super::super::error::Refusal;
use super::super::index::waits;
use super::super::task_table::Handle;
use super::check_version;

impl ApplyContext<'_> {
    pub(in super::super) fn create_task(&mut self, given: Task) -> Result<(), Refusal> {
        self.check_new_task(&given)?;
        if self.state.is_restart(&given) {
            self.effects.restarts.push((given.service, self.at));
        }
        let handle = self.write_task(Task { meta: self.new_meta(None), ..given });
        self.notify_node(handle);
        self.inherit_claims(handle);
        Ok(())
    }

    fn check_new_task(&self, task: &Task) -> Result<(), Refusal> {
        if self.state.tasks.find(task.id).is_some() {
            return Err(Refusal::Exists(format!("task {}", task.id)));
        }
        let service = self.state.service(task.service).filter(|service| !service.removing);
        let service = service.ok_or(Refusal::NoService(task.service))?;
        if !service.revisions.contains_key(&task.spec_version) {
            let what = format!("spec of service {}", service.id);
            return Err(Refusal::Stale { what, is: service.spec_version, was: task.spec_version });
        }
        match task.node.filter(|node| self.state.node(*node).is_none()) {
            Some(node) => Err(Refusal::NoNode(node)),
            None => Ok(()),
        }
    }

    pub(in super::super) fn set_desired(&mut self, id: TaskId, was: u64, desired: DesiredState) -> Result<(), Refusal> {
        let handle = self.task(id, was)?;
        let is = self.state.tasks.get(handle).desired;
        if desired < is {
            return Err(Refusal::Backward(id));
        }
        if desired > is {
            self.edit_task(handle, |task| task.desired = desired);
            self.notify_node(handle);
            self.record_data_of_predecessor(handle);
            self.ask_for_claims_of(handle);
        }
        Ok(())
    }

    pub(in super::super) fn remove_task(&mut self, id: TaskId, was: u64) -> Result<(), Refusal> {
        let handle = self.task(id, was)?;
        self.notify_node(handle);
        let service = self.delete_task(handle);
        self.remove_unused(service);
        Ok(())
    }

    /// Marks the task's node for notification. Does nothing if the task is still waiting for free
    /// resources, because it has not been sent to the node yet.
    pub(super) fn notify_node(&mut self, handle: Handle) {
        let task = self.state.tasks.get(handle);
        let id = task.id;
        if let Some(node) = task.node.filter(|_| task.status.state >= TaskState::Assigned) {
            self.effects.changed.add_assignment(node, id);
        }
    }

    pub(super) fn task(&self, id: TaskId, was: u64) -> Result<Handle, Refusal> {
        let handle = self.state.tasks.find(id).ok_or(Refusal::NoTask(id))?;
        check_version("task", &id, self.state.tasks.get(handle).meta.version, was)?;
        Ok(handle)
    }

    /// Assigns pending tasks to nodes. Outdated items are skipped.
    pub(in super::super) fn assign(&mut self, placed: &[TaskPlacement]) {
        let (mut assigned, mut handles) = (Vec::with_capacity(placed.len()), Vec::with_capacity(placed.len()));
        let mut group = None;
        for item in placed {
            // Consecutive tasks usually belong to one group, whose index is much smaller than the
            // index of all tasks.
            let in_group = group.and_then(|group| self.state.waiting.get(&group)?.get(&item.task).copied());
            let Some(handle) = in_group.or_else(|| self.state.tasks.find(item.task)) else { continue };
            let accepts_tasks = self.state.nodes.get(&item.node).is_some_and(|entry| entry.accepts_tasks);
            let task = self.state.tasks.get(handle);
            group = Some((task.service, task.spec_version));
            let is_taken = accepts_tasks || self.state.paused_home(task) == Some(item.node);
            if !is_taken || !may_assign(task, item) || self.state.waits_for_move(task, Some(item.node)) {
                // Wake the scheduler, so that it plans this task again. The task or node changed
                // after the scheduler made its plan. That change did not wake the scheduler,
                // because the task was already waiting.
                self.effects.changed.scheduling |= waits(task);
                continue;
            }
            let Some(addresses) = self.connect_task(handle) else {
                // A network is full: a service took the free address after the scheduler made its
                // plan. Wake the scheduler to plan again.
                self.effects.changed.scheduling = true;
                continue;
            };
            let status = TaskStatus::new(TaskState::Assigned, self.at, "assigned");
            self.edit_task(handle, |task| {
                task.node = Some(item.node);
                task.addresses = addresses;
                task.status = status;
            });
            assigned.push((item.node, item.task));
            handles.push(handle);
        }
        self.effects.changed.add_assignments(assigned);
        self.record_volume_nodes(&handles);
    }

    /// Stores observed states. Outdated items are skipped.
    pub(in super::super) fn report(&mut self, reported: Vec<ObservedStatus>) {
        for item in reported {
            let Some(handle) = self.state.tasks.find(item.task) else { continue };
            if !may_report(self.state.tasks.get(handle), &item) {
                continue;
            }
            // A manager set this state, so the agent does not know it yet and must be notified.
            if item.node.is_none() {
                self.notify_node(handle);
            }
            let before = self.state.tasks.get(handle).status.running_since;
            let has_started = item.status.state == TaskState::Running && before.is_none();
            let running_since = if has_started { Some(self.at) } else { before };
            let status = TaskStatus { applied_at: self.at, running_since, ..item.status };
            self.edit_task(handle, |task| task.status = status);
            self.effects.advanced.push(item.task);
            if has_started {
                self.record_last_node(handle);
            }
            if has_started || (before.is_none() && item.node.is_some()) {
                self.record_data_of_task(handle);
                self.ask_for_claims_of(handle);
            }
        }
    }
}

fn may_assign(task: &Task, placed: &TaskPlacement) -> bool {
    task.meta.version == placed.if_version && waits(task) && task.node.is_none_or(|node| node == placed.node)
}

/// Returns whether a reported status may be stored. A task's state never moves backward. A report
/// with the current state is stored only if it has new details, such as another port, and the task
/// has not ended.
fn may_report(task: &Task, reported: &ObservedStatus) -> bool {
    let (is, says) = (&task.status, &reported.status);
    let is_from_node = reported.node.is_none_or(|node| task.node == Some(node) && is.state >= TaskState::Assigned);
    let is_new = if says.state == is.state {
        let says = TaskStatus { applied_at: is.applied_at, running_since: is.running_since, ..says.clone() };
        !is.state.is_terminal() && says != *is
    } else {
        says.state > is.state && is_allowed_change(is.state, says.state)
    };
    is_from_node && is_new
}

/// Returns whether a status report may move a task from the state `is` to the state `next`. An
/// unassigned task can only be reported as PENDING or as ended. Only the scheduler can make it
/// ASSIGNED, because that requires choosing a node.
fn is_allowed_change(is: TaskState, next: TaskState) -> bool {
    is >= TaskState::Assigned || next <= TaskState::Pending || next.is_terminal()
}

//! Converts tasks and their statuses between messages and validated values.

use super::error::ConvertError;
use super::fields::{each, meta, meta_out, moment, moment_ms, required, unknown};
use crate::model::{DesiredState, Moment, NodeId, ServiceId, Slot, SlotFailures, Task, TaskId, TaskState, TaskStatus};
use crate::pb;

impl TryFrom<pb::TaskState> for TaskState {
    type Error = ConvertError;

    fn try_from(state: pb::TaskState) -> Result<Self, ConvertError> {
        let number = i32::from(state);
        let found = Self::ALL.into_iter().find(|s| i32::from(*s as u16) == number);
        found.ok_or_else(|| unknown("task status", "state", number))
    }
}

impl From<TaskState> for pb::TaskState {
    fn from(state: TaskState) -> Self {
        Self::try_from(i32::from(state as u16)).expect("both enums have the same numbers, and a test compares them")
    }
}

impl TryFrom<pb::DesiredState> for DesiredState {
    type Error = ConvertError;

    fn try_from(state: pb::DesiredState) -> Result<Self, ConvertError> {
        match state {
            pb::DesiredState::Ready => Ok(Self::Ready),
            pb::DesiredState::Running => Ok(Self::Running),
            pb::DesiredState::Shutdown => Ok(Self::Shutdown),
            pb::DesiredState::Remove => Ok(Self::Remove),
            pb::DesiredState::Unspecified => Err(unknown("task", "desired state", state.into())),
        }
    }
}

impl From<DesiredState> for pb::DesiredState {
    fn from(state: DesiredState) -> Self {
        match state {
            DesiredState::Ready => Self::Ready,
            DesiredState::Running => Self::Running,
            DesiredState::Shutdown => Self::Shutdown,
            DesiredState::Remove => Self::Remove,
        }
    }
}

impl TryFrom<pb::TaskStatus> for TaskStatus {
    type Error = ConvertError;

    fn try_from(status: pb::TaskStatus) -> Result<Self, ConvertError> {
        let state = pb::TaskState::try_from(status.state).map_err(|_| unknown("task status", "state", status.state))?;
        Ok(Self {
            state: state.try_into()?,
            at: Moment(status.at),
            cause: status.cause(),
            message: status.message.into(),
            error: status.error.into(),
            exit_code: status.exit_code,
            pid: status.pid,
            container_id: status.container_id.into(),
            applied_at: Moment(status.applied_at),
            ports: each(status.ports)?,
            running_since: moment(status.running_since),
        })
    }
}

impl From<&TaskStatus> for pb::TaskStatus {
    fn from(status: &TaskStatus) -> Self {
        // Skip the copy for empty strings, which are common here and slow to copy. An empty string
        // points to unmapped memory. On CPUs with AVX-512, copying from such an address is slower
        // than copying a short string, even though no bytes are copied.
        let copy = |text: &str| if text.is_empty() { String::new() } else { text.to_owned() };
        Self {
            state: pb::TaskState::from(status.state).into(),
            at: status.at.0,
            message: copy(&status.message),
            error: copy(&status.error),
            cause: status.cause.into(),
            exit_code: status.exit_code,
            pid: status.pid,
            container_id: copy(&status.container_id),
            applied_at: status.applied_at.0,
            ports: status.ports.iter().map(Into::into).collect(),
            running_since: moment_ms(status.running_since),
        }
    }
}

impl TryFrom<pb::Task> for Task {
    type Error = ConvertError;

    fn try_from(task: pb::Task) -> Result<Self, ConvertError> {
        let desired = task.desired().try_into()?;
        let slot = slot(task.slot, &task.slot_node)?;
        let (id, meta) = meta(task.meta, "task")?;
        Ok(Self {
            id: TaskId::from_bytes(&id)?,
            meta,
            service: ServiceId::from_bytes(&task.service_id)?,
            slot,
            spec_version: task.spec_version,
            job_iteration: task.job_iteration,
            is_move: task.is_move,
            is_preempted: task.is_preempted,
            node: optional(&task.node_id, NodeId::from_bytes)?,
            addresses: each(task.addresses)?.into(),
            desired,
            status: required(task.status, "task", "status")?.try_into()?,
            start_after: moment(task.start_after),
            replaces: optional(&task.replaces, TaskId::from_bytes)?,
            restarts: task.restarts.into_iter().map(Moment).collect(),
            failures: SlotFailures { in_a_row: task.failures_in_a_row, in_update: Moment(task.failed_in_update) },
        })
    }
}

impl From<&Task> for pb::Task {
    fn from(task: &Task) -> Self {
        let (slot, slot_node) = match task.slot {
            Slot::Replica(number) => (number, Vec::new()),
            Slot::Node(node) => (0, node.to_bytes()),
        };
        Self {
            meta: meta_out(task.id.to_bytes(), &task.meta),
            service_id: task.service.to_bytes(),
            slot,
            slot_node,
            spec_version: task.spec_version,
            job_iteration: task.job_iteration,
            is_move: task.is_move,
            is_preempted: task.is_preempted,
            node_id: task.node.map(NodeId::to_bytes).unwrap_or_default(),
            addresses: task.addresses.iter().map(Into::into).collect(),
            desired: pb::DesiredState::from(task.desired).into(),
            status: Some((&task.status).into()),
            start_after: moment_ms(task.start_after),
            replaces: task.replaces.map(TaskId::to_bytes).unwrap_or_default(),
            restarts: task.restarts.iter().map(|m| m.0).collect(),
            failures_in_a_row: task.failures.in_a_row,
            failed_in_update: task.failures.in_update.0,
        }
    }
}

fn slot(number: u32, node: &[u8]) -> Result<Slot, ConvertError> {
    match (number, node) {
        (0, []) => Err(ConvertError::Missing { message: "task", field: "slot" }),
        (0, node) => Ok(Slot::Node(NodeId::from_bytes(node)?)),
        (number, _) => Ok(Slot::Replica(number)),
    }
}

fn optional<T, E>(bytes: &[u8], read: impl Fn(&[u8]) -> Result<T, E>) -> Result<Option<T>, ConvertError>
where
    ConvertError: From<E>,
{
    if bytes.is_empty() { Ok(None) } else { Ok(Some(read(bytes)?)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_state_survives_a_round_trip_through_protobuf() {
        for state in TaskState::ALL {
            assert_eq!(TaskState::try_from(pb::TaskState::from(state)), Ok(state));
        }
    }

    #[test]
    fn task_survives_a_round_trip_through_protobuf() {
        let task = Task {
            id: TaskId::new(1),
            meta: crate::model::Meta { version: 9, created_at: Moment(1), updated_at: Moment(2) },
            service: ServiceId::new(2),
            slot: Slot::Node(NodeId::new(3)),
            spec_version: 4,
            job_iteration: 0,
            is_move: false,
            is_preempted: false,
            node: Some(NodeId::new(3)),
            desired: DesiredState::Ready,
            status: TaskStatus { exit_code: Some(0), ..TaskStatus::new(TaskState::Failed, Moment(5), "ended") },
            start_after: Some(Moment(6)),
            replaces: Some(TaskId::new(7)),
            addresses: Box::default(),
            restarts: vec![Moment(8)],
            failures: SlotFailures { in_a_row: 2, in_update: Moment(3) },
        };
        assert_eq!(Task::try_from(pb::Task::from(&task)), Ok(task));
    }

    #[test]
    fn task_without_a_slot_is_refused() {
        let mut wire = pb::Task::from(&Task {
            id: TaskId::new(1),
            meta: crate::model::Meta::default(),
            service: ServiceId::new(2),
            slot: Slot::Replica(1),
            spec_version: 1,
            job_iteration: 0,
            is_move: false,
            is_preempted: false,
            node: None,
            desired: DesiredState::Running,
            status: TaskStatus::new(TaskState::Pending, Moment(0), ""),
            start_after: None,
            replaces: None,
            addresses: Box::default(),
            restarts: Vec::new(),
            failures: SlotFailures::default(),
        });
        wire.slot = 0;
        assert!(Task::try_from(wire).is_err());
    }
}

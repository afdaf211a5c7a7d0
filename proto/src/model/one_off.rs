//! The marks of a one-off container, which runs one command with the settings of a service.
//!
//! It has a task id, so that it gets images, secrets and tunnels in the same way as a task. It is no
//! task of the service, and only its addresses are stored in Raft.

use std::collections::BTreeMap;

use super::TaskId;

/// The container label with the task id.
pub const ONE_OFF_LABEL: &str = "skep.one-off";

const ATTACHMENT_PREFIX: &str = "one-off-";

/// Returns the task id of a one-off container. A user can set the label, but cannot choose the id.
#[must_use]
pub fn of_container(id: &str, labels: &BTreeMap<String, String>) -> Option<TaskId> {
    let task: TaskId = labels.get(ONE_OFF_LABEL)?.parse().ok()?;
    (task.container_id() == id).then_some(task)
}

/// Returns the id under which the managers store the addresses of a one-off container.
#[must_use]
pub fn attachment_id(task: TaskId) -> String {
    format!("{ATTACHMENT_PREFIX}{task}")
}

/// Returns the task id in an [`attachment_id`], or `None` for the id of another container.
#[must_use]
pub fn of_attachment(id: &str) -> Option<TaskId> {
    id.strip_prefix(ATTACHMENT_PREFIX)?.parse().ok()
}

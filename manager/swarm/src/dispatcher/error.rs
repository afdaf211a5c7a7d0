//! Errors of agent sessions.

use skep_proto::convert::ConvertError;
use skep_proto::model::{NodeId, TaskId};

use skep_manager_state::caller::CallerError;

/// The reason why the manager refused or ended a session.
#[derive(Debug, thiserror::Error)]
pub enum DispatchError {
    /// The caller is not allowed to open a session.
    #[error(transparent)]
    Caller(#[from] CallerError),
    /// The first message was not a `Hello`, or a later message was a `Hello`.
    #[error("open the session: the first message must be a hello, and a later one must not")]
    Hello,
    /// The agent opened the stream, but did not send its `Hello` message in time.
    #[error("open the session: the agent did not send its first message in time")]
    Silent,
    /// A message is malformed.
    #[error("read the agent's message")]
    Message(#[from] ConvertError),
    /// A node sent a report about a task that belongs to another node.
    #[error("accept the report on task {task}: it is not a task of node {node}")]
    ForeignTask {
        /// The task.
        task: TaskId,
        /// The node that sent the report.
        node: NodeId,
    },
    /// A field in a task report exceeds its size limit.
    #[error("accept the report on task {task}: it has {size} {what}, and at most {max} are allowed")]
    TooLarge {
        /// The task.
        task: TaskId,
        /// The unit and the name of the field, as they appear in the error message.
        what: &'static str,
        /// Size of the field.
        size: usize,
        /// Maximum size of the field.
        max: usize,
    },
    /// The stream broke before the agent's `Hello` message arrived.
    #[error("open the session: the stream broke")]
    Broken,
}

//! Errors of the log broker.

use skep_proto::model::{ParseIdError, TaskId};

use crate::caller::CallerError;

/// The reason why the broker rejected or ended a log stream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// The caller may not use this service.
    #[error(transparent)]
    Caller(#[from] CallerError),
    /// A task id in the agent's message is malformed.
    #[error("read the published lines")]
    Message(#[source] ParseIdError),
    /// The first message of a `Publish` stream contains no subscription id.
    #[error("accept the published lines: the first message must name the subscription")]
    NoSubscription,
    /// The reader has disconnected, or the subscription belongs to another node.
    #[error("accept the published lines: this node has no such subscription, or the reader has disconnected")]
    UnknownSubscription,
    /// The node sent a log line from a task that is not in the subscription.
    #[error("accept the lines of task {task}: it is not in the subscription")]
    ForeignTask {
        /// The task.
        task: TaskId,
    },
    /// Too many users are reading logs at the moment.
    #[error("read logs: {max} users are already reading logs; try again later")]
    Full {
        /// Maximum number of users that read logs at the same time.
        max: usize,
    },
}

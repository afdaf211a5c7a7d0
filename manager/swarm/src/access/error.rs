//! Errors of the RPCs for task data and for tunnels.

use skep_proto::model::object::ObjectError;
use skep_proto::model::{ParseIdError, TaskId};

use skep_manager_state::caller::CallerError;
use skep_manager_state::net::NodeFailure;
use skep_manager_state::store::FileError;

/// The reason why a call was refused or a tunnel has ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// The caller may not use this service.
    #[error(transparent)]
    Caller(#[from] CallerError),
    /// The id of the task is malformed.
    #[error(transparent)]
    Id(#[from] ParseIdError),
    /// A secret or config of the task is missing or cannot be expanded.
    #[error(transparent)]
    File(#[from] FileError),
    /// The task does not exist, belongs to another node, or should not run any more.
    #[error("get the data of task {task}: it should not run on this node")]
    NotOnNode {
        /// The task.
        task: TaskId,
    },
    /// No service or task has the requested name.
    #[error("find task {word:?}: there is no such task")]
    NoTask {
        /// The name or id that the user gave.
        word: String,
    },
    /// The service exists, but the requested slot or node has no assigned task.
    #[error("find task {word:?}: no node has a container for it; see `skep service ps {service}`")]
    NoContainer {
        /// The name or id that the user gave.
        word: String,
        /// Name of the service.
        service: String,
    },
    /// The first message of a tunnel is missing.
    #[error("open the tunnel: the first message must name a task")]
    NoStart,
    /// No network has the requested name or id.
    #[error("find the network: there is none with this name or id")]
    NoNetwork,
    /// The request for an attachment is malformed or too large.
    #[error("connect the container: it can have 64 names (253 bytes each, 1024 in all) and one address of each family")]
    Attachment,
    /// The node has exceeded its rate limit for attaching and detaching containers.
    #[error("connect the container: this node has changed too many connections just now; try again in a few seconds")]
    TooFrequent,
    /// No permit lets this node create the secret.
    #[error("import the secret: this node has no permit for it; run `skep migrate import` on a manager first")]
    NoPermit,
    /// The secret of an import is not valid.
    #[error(transparent)]
    Secret(#[from] ObjectError),
    /// The attachment or the secret was not stored.
    #[error(transparent)]
    Write(#[from] skep_manager_state::store::ProposeError),
    /// Too many tunnels are open.
    #[error("open the tunnel: {max} connections to tasks are already open; try again later")]
    Full {
        /// Maximum number of tunnels.
        max: usize,
    },
    /// The requested image digest does not match the task's image.
    #[error("copy an image for task {task}: the task has no image with this digest")]
    OtherImage {
        /// The task.
        task: TaskId,
    },
    /// Too many images are being copied, or the node has asked too often.
    #[error("copy the image: there are too many copies just now; try again in a few seconds")]
    TooManyCopies,
    /// One end of a tunnel disconnected before all data was sent, or this manager is stopping.
    #[error("keep the tunnel open: it broke before all data had arrived")]
    Broken,
    /// A call to a node has failed.
    #[error("reach node {node}: it {failure}")]
    Node {
        /// Hostname of the node.
        node: String,
        /// The cause.
        failure: NodeFailure,
    },
}

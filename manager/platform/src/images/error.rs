//! The errors of calls about the images of the cluster.

use skep_image_reference::InvalidReference;
use skep_proto::model::id::ParseIdError;

use skep_manager_state::store::ProposeError;

/// A failed call about an image of the cluster.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ClusterImageError {
    #[error("read the name of the image")]
    Name(#[from] InvalidReference),
    #[error(transparent)]
    Id(#[from] ParseIdError),
    #[error("find {name}: the cluster does not store it; see `skep registry ls`")]
    NotFound { name: String },
    #[error("remove {name}: a revision of {user} uses it; remove only its tag, or remove {user} first")]
    InUse { name: String, user: String },
    #[error("store the image: its list of blobs is invalid or has more than {max} entries")]
    Parts { max: usize },
    #[error("store {name} on two nodes: {reason}")]
    Copies { name: String, reason: String },
    #[error("get the image from {node}: {reason}")]
    Node { node: String, reason: String },
    #[error("send the image: the node has no task and no order that needs it")]
    Claim,
    #[error("send the image: too many copies are under way; try again in a moment")]
    Busy,
    #[error(transparent)]
    Write(#[from] ProposeError),
}

//! Errors of the certificate authority.

use skep_proto::convert::ConvertError;
use skep_proto::model::{ATTEMPT_LEN, GrantError, NodeId, TokenError};

use skep_manager_state::caller::CallerError;
use skep_manager_state::store::ProposeError;

/// The reason why a certificate could not be issued, or the root certificate could not be changed.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// This manager has no cluster state yet.
    #[error("sign: this manager has no cluster yet")]
    NoCluster,
    /// The text is not a join token.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// The join token has the correct format, but belongs to a swarm with another root certificate.
    #[error(
        "join: the token is for another swarm; check the address, or get the token of this swarm with `swarm join-token`"
    )]
    OtherSwarm,
    /// The id of the join attempt has the wrong length.
    #[error("join: the id of the join attempt does not have {ATTEMPT_LEN} bytes")]
    Attempt,
    /// The request resumes an earlier join attempt, but that attempt created no node.
    #[error("join: the interrupted join had not created a node yet; run the join command again")]
    UnknownAttempt,
    /// The request resumes an earlier join attempt, but the node that it created has already
    /// connected.
    #[error(
        "join: node {node} of this join attempt has already connected; leave the swarm on this machine and join again"
    )]
    AlreadyConnected {
        /// The node.
        node: NodeId,
    },
    /// The secret in the token is wrong, or the token was replaced.
    #[error("join: the token is not valid (any more); get the current one with `swarm join-token`")]
    WrongSecret,
    /// The token has expired or was used too often.
    #[error(transparent)]
    Grant(#[from] GrantError),
    /// The signing request is malformed, or its signature does not match the key in the request.
    #[error("read the certificate signing request")]
    Request(#[source] rcgen::Error),
    /// The signing request is too long.
    #[error("read the certificate signing request: it has {length} bytes, more than {max}")]
    RequestLength {
        /// Length of the request in bytes.
        length: usize,
        /// Maximum length in bytes.
        max: usize,
    },
    /// The cluster's root certificate or its key cannot be used.
    #[error("use the key of the root certificate")]
    Root(#[source] rcgen::Error),
    /// The key of a new root certificate cannot be used.
    #[error("use the key of the new root; it must be in PEM and PKCS 8, as `openssl pkcs8 -topk8 -nocrypt` makes it")]
    NewRoot(#[source] rcgen::Error),
    /// The new root certificate is not suitable.
    #[error("use the new root certificate: {0}")]
    InvalidRoot(&'static str),
    /// The request for a new root contains only the certificate or only the key.
    #[error("use the new root: give its certificate and its key, both or neither")]
    IncompleteRoot,
    /// The root rotation cannot skip (abandon) this node, because the node does not exist, is
    /// connected, or is a manager.
    #[error("abandon node {node}: {why}")]
    CannotAbandon {
        /// The node.
        node: NodeId,
        /// The reason.
        why: &'static str,
    },
    /// The request tells the root rotation to skip (abandon) nodes, but no rotation is running.
    #[error("abandon nodes: the root certificate is not being replaced; see `swarm ca --rotate`")]
    NoRotation,
    /// The certificate could not be signed.
    #[error("sign the certificate of {name}")]
    Sign {
        /// The common name (CN) of the certificate.
        name: String,
        /// The cause.
        #[source]
        source: rcgen::Error,
    },
    /// A key could not be generated.
    #[error("generate a key")]
    Key(#[source] rcgen::Error),
    /// A value in the request is malformed.
    #[error(transparent)]
    Convert(#[from] ConvertError),
    /// The caller is not allowed to make this request.
    #[error(transparent)]
    Caller(#[from] CallerError),
    /// The node object could not be written.
    #[error("store the node object")]
    Write(#[source] ProposeError),
}

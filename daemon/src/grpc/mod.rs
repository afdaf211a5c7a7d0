//! The gRPC service on the local socket, for commands about this machine. Each call converts its
//! request, makes one call to the runtime or to the [`membership`](super::membership), and converts
//! the result.
//!
//! [`local`] implements the generated trait and delegates to [`swarm`], [`container`], [`image`],
//! [`network`] and [`registry`]. [`status`] is the only place that chooses gRPC codes for errors.
//! [`connection`] serves the socket, and [`router`] chooses the service of each call. [`node`] answers the leader.

pub(crate) mod authority;
pub(crate) mod connection;
pub(crate) mod container;
pub(crate) mod edge_report;
pub(crate) mod image;
pub(crate) mod local;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod port_test;
pub(crate) mod public;
pub(crate) mod registry;
pub(crate) mod router;
pub(crate) mod secret_import;
pub(crate) mod status;
pub(crate) mod swarm;

/// The reply to one request.
pub(crate) type Reply<T> = Result<tonic::Response<T>, tonic::Status>;

/// Stream of replies to one request.
type ReplyStream<T> = futures_util::stream::BoxStream<'static, Result<T, tonic::Status>>;

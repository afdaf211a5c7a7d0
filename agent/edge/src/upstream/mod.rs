//! Delivers requests to tasks.
//!
//! - **Owns** the connections to tasks and to other edges, and the number of open requests of each
//!   local task.
//! - **Two hops.** A request for a task on another node goes through the edge of that node. So only
//!   one edge talks to a task, and knows exactly when the task can stop.
//! - **Large bodies** between two edges get connections of their own, so that no small response waits for them.
//! - **Invariant.** A request that may have reached a task is repeated only if it is idempotent.
//! - **Stale configuration.** An edge without a task answers "not delivered", and names the nodes that
//!   it knows. If that leads nowhere, the first edge asks other nodes, and holds the request.
//! - **Two versions.** During a release, each version of a route has its own group (`versions.rs`).
//! - **Why not hyper's pool?** It cannot close the connections of one task.
//!
//! Read next: `deliver.rs` (the first edge), `hop.rs` (the second edge), `group.rs` (the choice).

mod deliver;
mod directory;
mod group;
mod health;
mod hop;
mod link;
mod message;
mod pool;
mod probe;
mod spelling;
mod task;
mod trace;
mod upload;
mod versions;
mod visits;

pub(crate) use deliver::Delivery;
pub(crate) use directory::UpstreamDirectory;
pub(crate) use group::{Affinity, TaskGroup, tag};
pub(crate) use link::{ByteStream, HEAD_BYTES_MAX, PEER_STREAMS_MAX, STREAM_WINDOW, WINDOW_MAX};
pub(crate) use message::{HOP_RETIRED, ReplyBody, RequestHead, TaskReply, list_items};
pub use probe::{ProbeFailure, TaskProbe};
pub(crate) use spelling::websocket_spelling;
pub(crate) use trace::DeliveryTrace;
pub(crate) use upload::Upload;
pub(crate) use versions::{RouteVersions, VersionReply};
pub(crate) use visits::Visit;

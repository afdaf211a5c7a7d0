//! The HTTP proxy of a node, and its process.
//!
//! **Input**: an [`EdgeConfig`] with routes, tasks and certificates. **Output**: [`EdgeCounters`] and
//! [`AccessRecord`]s. The crate knows nothing about clusters. The daemon uses [`Edge`], which starts
//! a process that runs [`main`].
//!
//! Life of a request: `server` accepts the connection. `site` finds the route and applies its rules.
//! `upstream` delivers the request to a task, on this node or through the edge of another node.
//! `process` keeps all this running through crashes and upgrades.

mod clock;
mod config;
mod error;
mod options;
mod process;
mod refusal;
mod report;
mod server;
mod site;
mod tls;
mod upstream;

pub use config::{
    AuthService, ChallengeAnswer, EdgeConfig, EdgeRoute, PEER_NAME, PeerTls, PemIdentity, PortRole, SecretText,
    Upstream, UpstreamTask,
};
pub use error::EdgeError;
pub use options::{AccessRules, CompressionScope, EdgeOptions, EdgePause, RouteOptions, RouteVersion};
pub use process::{EDGE_WORD, Edge, check_port, halt, kill, main};
pub use report::NotedRecord;
pub use report::{AccessQuery, AccessRecord, EdgeCounters, LATENCY_BOUNDS, OpenRequests, RouteCounts, ServiceCounters};
pub use server::serve_in_process;
pub use site::PING_PATH;
pub use upstream::{ProbeFailure, TaskProbe};

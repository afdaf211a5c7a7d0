//! Tells the edge of each node which tasks answer for which host, and reports on the routes.
//!
//! - **Owns** the route table, which exists only in the leader's memory. The routes themselves are in
//!   the specs of services, and the store decides who may have a host (`state/src/store/rule/route.rs`).
//! - **Input and output.** [`run`] computes one table from the state. The stream of each node sends the
//!   difference to the table that it has sent last. Nodes report which table is in force, and their faults.
//! - **Invariants.** An update is applied as a whole, so a route never lacks its secret. Only nodes that
//!   accept clients get the keys and passwords of sites.
//! - **Pauses** are stored apart from the specs, by stack and host. `pause.rs` adds them to the table.
//! - **Health.** `judge` decides on releases, and `run/watch.rs` watches the routes between them. Both use `probes.rs`.
//! - **Crash and leader change.** The edges keep serving their last table. A node tells a new leader
//!   the digests of its items, and gets only the others.
//! - **Why not the stream of assignments?** Thousands of certificates would delay its heartbeats, and
//!   agents store its network updates in a file. It only says which services have routes.
//! - **A route is failing** if one in eight of its requests, and at least five, has failed or hung
//!   for half a minute. That ends after 40 requests or five minutes without a failure.
//!
//! Read next: `table.rs`, `versions.rs`, `listing.rs`, then `service/feed.rs`.

mod judge;
mod listing;
mod pause;
mod probes;
mod proxies;
pub mod rules;
mod run;
mod service;
pub(crate) mod table;
mod versions;

pub use listing::{RouteListing, UnknownRoute};
pub(crate) use pause::{PauseError, PauseTarget, end_pauses};
pub use run::edges::EdgeAccess;
pub use run::edges::rule_changes;
pub use run::edges::{EdgeBoard, EdgeReports, OpenQuestion, RouteTable};
pub use run::run;
pub use service::RouteService;

//! Metrics for Prometheus.
//!
//! - **Owns** only the histograms of calls (`calls.rs`). A scrape reads all other values from the
//!   runtime, the agent and the manager, so a removed service leaves no series behind.
//! - **Cost.** The store counts tasks while they change, and the nodes add up their CPU and memory.
//!   So a scrape visits the services and the nodes, but not the tasks that run.
//! - **Leader change.** Each manager shows its own copy of the state, also without a quorum. Only
//!   the leader has the reports of the nodes.
//!
//! `server.rs` answers scrapes, and `page.rs` hands values to the encoder. The other files list the
//! metrics. `docs/reference/metrics.md` is generated from their names and help texts.

mod calls;
mod cluster;
mod edge;
mod leader;
mod node;
mod page;
mod server;

pub(crate) use calls::timed;
pub(crate) use server::serve;

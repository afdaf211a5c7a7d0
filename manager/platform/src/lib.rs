//! What Skep adds to a swarm: stacks, releases, routes, certificates, backups and deploys from git.
//!
//! The components are layers, and each may import those before it:
//! - [`images`] keeps the images of the cluster.
//! - [`routes`] tells the edges which tasks answer for which host, and judges releases by their requests.
//! - [`guard`] checks the rights of users, and keeps the audit log.
//! - [`history`] searches the past of all nodes.
//! - [`backups`] schedules the snapshots of volumes, and restores them.
//! - [`volumes`] moves volumes between nodes.
//! - [`stack`] plans and finishes deploys, which change groups of services together.
//! - [`follow`] decides which commits the followers of branches deploy.
//!
//! [`certificates`] orders and renews the certificates of routes. Every component may use the rules in [`releases`]
//! and [`sleep`], and the memory in [`client`]. [`answers`] tells the orchestrator what all this means for its tasks.

pub mod answers;
pub mod backups;
pub mod certificates;
pub mod client;
pub mod edge_identity;
pub mod follow;
pub mod guard;
pub mod history;
pub mod images;
pub mod releases;
pub mod routes;
pub mod site_certificate;
pub mod sleep;
pub mod stack;
mod status;
pub mod volumes;

#[cfg(test)]
#[path = "../../fixture/mod.rs"]
mod fixture;
#[cfg(test)]
#[path = "../../fixture/claims.rs"]
mod fixture_claims;
#[cfg(test)]
#[path = "../../fixture/database.rs"]
mod fixture_database;

//! A manager keeps the cluster's state in a Raft log and decides which node runs which task.
//!
//! # Life of a request
//! 1. [`forward`] sends the request to the leader, unless this manager is the leader.
//! 2. [`api`] checks the request and proposes a transaction to the [`store`].
//! 3. [`raft`] writes the transaction to disk, in one batch with other waiting transactions. As
//!    soon as the transaction is committed, it is applied to the state.
//! 4. The store notifies the components that watch the changed objects.
//!
//! [`leader`] starts loops that run only on the leader. Each loop waits for a change, reads the
//! state and proposes new transactions:
//! - [`orchestrator`] creates and removes tasks.
//! - [`autoscaler`] chooses the number of replicas, based on the load.
//! - [`allocator`] assigns published ports.
//! - [`scheduler`] assigns tasks to nodes.
//! - [`dispatcher`] sends each agent its tasks and receives its reports.
//! - `routes` tells the edges which tasks answer for which host.
//! - `certificates` orders and renews the certificates of routes.
//! - [`stack`] finishes deploys, which change groups of services together.
//! - [`volumes`] moves volumes between nodes.
//! - `backups` schedules the snapshots of volumes, and restores them.
//! - `follow` decides which commits the followers of branches deploy.
//!
//! [`ca`] issues the certificates that identify nodes. [`access`] gives nodes the secrets of their
//! tasks, and connects users with tasks. [`guard`] checks the rights of users, and keeps the audit
//! log. [`images`] keeps the images of the cluster.
//!
//! # Dependencies
//! Each component makes its decisions in files without I/O. The I/O is in `run.rs` or `service.rs`.
//! A component may import [`store`] and the model, but no other component. Only [`run`] and
//! [`leader`] import all components. The components that answer users are layers, and each may import
//! those before it: [`images`], `requests`, `routes`, [`guard`], `history`, `backups`, [`volumes`], [`stack`],
//! `follow`, [`api`].
//! Every component may use these modules:
//! - [`caller`]: the caller of a request, and its permissions.
//! - [`net`]: the listener on the manager's TCP port. It identifies callers by their certificates, and
//!   has the links through which the leader calls nodes.
//! - [`status`]: the gRPC code of each error.
//! - [`group`]: the members of the Raft group.
//! - [`feature`]: feature levels. They let managers of two versions work together.
//! - `data`: all decisions about the data of tasks.
//! - `policy`: the rules for releases and for sleep.
//! - [`balance`]: chooses which tasks to move to rebalance a service.
//! - [`limits`]: limits on input from outside.
//! - [`rate_limit`]: limits on how often each caller may cause work.
//! - [`proof`]: lets a manager prove that it holds the cluster state.
//! - [`edge_identity`]: the keys for traffic between the edges.
//! - `site_certificate`: reads and checks the certificate of a site.
//! - [`sys`]: the clock and random numbers, for the files that do I/O.
//!
//! The daemon uses [`Manager`].

pub mod access;
pub mod allocator;
pub mod answers;
pub mod api;
pub mod autoscaler;
pub mod backups;
pub mod balance;
pub mod ca;
pub mod caller;
mod certificates;
pub mod client;
pub mod data;
pub mod dispatcher;
pub mod edge_identity;
pub mod feature;
pub mod fit;
#[cfg(test)]
mod fixture;
pub mod follow;
pub mod forward;
pub mod group;
pub mod guard;
pub mod history;
pub mod images;
pub mod leader;
pub mod limits;
pub mod membership;
pub mod net;
pub mod orchestrator;
pub mod platform;
mod platform_status;
pub mod proof;
pub mod raft;
pub mod rate_limit;
pub mod releases;
mod requests;
pub mod root_key;
mod routes;
pub mod run;
pub mod scheduler;
pub mod siblings;
mod site_certificate;
pub mod sleep;
pub mod stack;
pub mod status;
pub mod store;
mod swarm_status;
pub mod sys;
pub mod updates;
pub mod volumes;
pub mod waits;

pub use answers::stored_rules;
pub use ca::NodeIdentity;
pub use guard::ApiTokens;
pub use run::{ClusterSummary, LocalApi, Manager, ManagerConfig, ManagerError, NewCluster};

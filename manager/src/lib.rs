//! A manager keeps the cluster's state in a Raft log, and decides which node runs which task.
//!
//! This crate only connects three floors. Each uses only those before it:
//! 1. `state/`: the store, its migrations, and Raft.
//! 2. `swarm/`: the orchestrator, the scheduler, the dispatcher, and the rules for data.
//! 3. `platform/`: stacks, releases, routes, certificates, backups and deploys from git.
//!
//! [`run`] starts a manager and its gRPC server, [`leader`] starts the loops of a leader, and [`api`] has the calls
//! of the service Control. The daemon uses [`Manager`].
//!
//! # Life of a request
//! 1. [`forward`] sends the request to the leader, unless this manager is the leader.
//! 2. [`guard`] checks the rights of its user.
//! 3. [`api`] checks the request, and proposes a transaction to the [`store`].
//! 4. [`raft`] writes the transaction to disk, in one batch with other waiting transactions. As
//!    soon as the transaction is committed, it is applied to the state.
//! 5. The store notifies the loops that watch the changed objects.

pub mod api;
pub mod leader;
pub mod run;

#[cfg(test)]
#[path = "../fixture/mod.rs"]
mod fixture;
#[cfg(test)]
#[path = "../fixture/claims.rs"]
mod fixture_claims;
#[cfg(test)]
#[path = "../fixture/database.rs"]
mod fixture_database;

pub use run::{ClusterSummary, LocalApi, Manager, ManagerConfig, ManagerError, NewCluster};
pub use skep_manager_platform::answers::stored_rules;
pub use skep_manager_platform::guard::ApiTokens;
pub use skep_manager_platform::{
    backups, client, edge_identity, follow, guard, history, images, sleep, stack, volumes,
};
pub use skep_manager_state::{caller, feature, group, limits, net, proof, raft, rate_limit, store, sys};
pub use skep_manager_swarm::ca::NodeIdentity;
pub use skep_manager_swarm::{
    access, allocator, autoscaler, balance, ca, data, dispatcher, fit, forward, membership, orchestrator, scheduler,
};

//! Chooses the resources that must be unique in the cluster. At present these are the published
//! ports.
//!
//! **Owns** `Service::ports`. The allocator reads the services and their ports, and proposes one
//! change for each service. The orchestrator creates tasks only after their service has all its
//! ports. So a task waits only for a node, never for a port.
//!
//! **Invariants.** Two services never have the same ingress port, unless one of them is being
//! removed. Concurrent proposals are safe, because the store refuses to assign a port that is
//! already taken. An update changes a service's port number only if it requests another number.
//!
//! **Crash and leader change.** The allocator has no stored data of its own. The state shows which
//! ports are taken and which services need a port.
//!
//! **Why does the API not choose the port when a user creates a service?** Another change can take
//! the port between the API's check and the commit. So two concurrent requests could choose the
//! same port, and one of them would fail although its user made no mistake.
//!
//! **Read next**: [`port`].

mod plan;
pub mod port;
mod run;

pub use plan::{AllocatorPass, FULL_SCAN_EVERY, PortPlan, RETRY_AFTER, plan, services_without_ports};
pub use run::{TOPICS, run};

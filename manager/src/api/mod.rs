//! The API for users of the cluster.
//!
//! - **No data of its own.** The API checks each call, proposes at most one transaction for it, and
//!   answers from the state of the store.
//! - **Input and output.** The API receives Control RPCs from the local socket or from another
//!   manager. It proposes transactions and sends replies. It sends each list as a stream of small
//!   messages, because gRPC limits the size of a message.
//! - **Invariants.** If a spec passes [`validate`], each of its tasks can run, or tells the user
//!   why it is waiting. An update must contain the object version that the user has read. A client
//!   that watches an object can miss intermediate states, but always gets the newest state.
//! - **Crash and leader change.** An unfinished call fails with `Unavailable`. The client must read
//!   the object to find out whether the change was committed. The API does not retry the call,
//!   because only the client knows whether a retry is safe.
//!
//! Files: [`validate`] checks specs, [`tokens`] creates join tokens, and [`lookup`] finds objects
//! by name. [`service_progress`] and [`node_progress`] report whether a service or a node has
//! reached its requested state. [`single_writer`] has the rules for services that must never have
//! two running tasks in one slot. [`service`] implements the RPCs.
//! `data` passes specs and choices to the rules for data.

mod defaults;
mod late_verdict;
pub mod node_progress;
pub mod service;
pub mod service_progress;
pub mod tokens;
pub mod validate;
pub mod webhook;

pub use error::ApiError;
pub use service::{ControlService, PeerStatus};
pub use skep_manager_platform::routes::rules as routes;
pub use skep_manager_swarm::requests::data;
#[doc(inline)]
pub use skep_manager_swarm::requests::{error, lookup, network, node_removal, rollout, single_writer};

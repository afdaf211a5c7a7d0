//! The RPCs of the Control service. Each RPC checks its caller and its arguments, proposes at most
//! one transaction, and builds its reply from the cluster state. The decision logic is in the
//! parent folder and does no I/O.
//!
//! [`control`] has the service and the list of its RPCs. Each RPC calls a plain function in the
//! file for its kind of object.

mod changes;
mod cluster;
pub mod control;
mod heartbeat;
mod node;
mod notify;
mod object;
mod scale;
#[expect(clippy::module_inception, reason = "the folder of the RPCs and the object have the same name")]
mod service;
mod specs;
mod stack;
mod task;
mod verdict;

pub use control::{ControlService, PeerStatus};
pub use notify::post_message;

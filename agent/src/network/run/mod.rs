//! Applies the network view to the runtime, stores the view, connects containers and tasks, and
//! drains tasks.

mod apply;
mod containers;
mod edge;
mod listeners;
mod lost;
mod probe;
mod tasks;

pub use apply::NodeNetworks;
pub use edge::ServiceRequests;
pub use tasks::ConnectTaskError;

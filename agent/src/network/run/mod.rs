//! Gives the view to the runtime, stores it, connects containers and tasks, and drains tasks.

mod apply;
mod containers;
mod probe;
mod tasks;

pub use apply::NodeNetworks;
pub use tasks::ConnectTaskError;

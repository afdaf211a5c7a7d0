//! Gives the view to the runtime, stores it, and connects and drains tasks.

mod apply;
mod probe;
mod tasks;

pub use apply::NodeNetworks;
pub use tasks::ConnectTaskError;

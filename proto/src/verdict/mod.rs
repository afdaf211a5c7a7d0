//! Decides from a progress message whether a wait is over. The command line and the gRPC calls
//! that wait share these rules.

pub mod routes;
pub mod service;
pub mod stack;

/// The state of the change for which a client waits.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The change can still converge.
    Waiting,
    /// The change has converged.
    Done,
    /// The change has failed, and the previous state was not restored.
    Failed(String),
    /// The change has failed, and was rolled back.
    RolledBack(String),
}

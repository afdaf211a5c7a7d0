//! Inputs and effects of a session.

use std::time::Duration;

/// An event that the session must handle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AgentSessionInput {
    /// A timer has expired.
    Tick,
    /// The connection failed or was closed.
    Lost,
    /// The manager accepts this node.
    Welcome {
        /// Maximum time between two heartbeats.
        heartbeat: Duration,
        /// Addresses of all managers.
        managers: Vec<String>,
    },
    /// The manager requests a different heartbeat interval.
    Heartbeat(Duration),
    /// The list of manager addresses has changed.
    Managers(Vec<String>),
    /// The manager ends the session, or refuses to begin one.
    EndSession {
        /// Whether the node was removed from the cluster. In this case, no manager accepts the node
        /// any more.
        removed: bool,
        /// Address of the leader. Empty if unknown.
        leader: String,
    },
    /// The agent needs a complete set of assignments. The manager sends such a set only in a new
    /// session.
    Resync,
    /// An operator has given the address of a manager.
    AddManager(String),
}

/// An action for the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AgentSessionEffect {
    /// Connect to this address and send the hello message.
    Connect(String),
    /// Send a heartbeat.
    Heartbeat,
    /// Send all statuses, because a session has begun.
    Opened,
    /// Store the addresses of the managers.
    StoreManagers(Vec<String>),
    /// Close the connection.
    Disconnect,
    /// The node was removed from the cluster. The session no longer connects to any manager.
    Removed,
}

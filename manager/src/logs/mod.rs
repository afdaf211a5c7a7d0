//! Sends log lines from the agents to the users who read them.
//!
//! - **Owns** the subscriptions of all readers. A reader is one request in which a user asks for
//!   logs. The managers store no log lines. The lines stay on the nodes.
//! - **Input and output.** A reader selects services and tasks. Each agent opens one permanent
//!   `Listen` stream to receive subscriptions. For each subscription, the agent opens a `Publish`
//!   stream to send the lines. The reader gets the lines, the names of their tasks and nodes, and
//!   warnings.
//! - **Subscriptions.** A subscription asks one node for the logs of some tasks. A reader with the
//!   option `follow` also wants all future lines. So the broker adds subscriptions when the
//!   selected services get new tasks.
//! - **Invariants.** A node can publish lines only for the tasks in its subscriptions. The node's
//!   certificate proves that the lines come from this node. Every queue is bounded, and a slow
//!   reader slows down only the agents from which it reads. If a node is down or does not answer,
//!   the reader gets a warning and the lines of the other nodes.
//! - **Reconnects.** If a node's stream breaks, a reader with `follow` continues as soon as the
//!   node answers again. No line is lost or repeated, because the broker remembers its position in
//!   each task's log. The position is the timestamp of the last line, and the number of received
//!   lines with this timestamp.
//! - **Order.** Agents send their lines sorted by timestamp. The reader gets the lines of all nodes
//!   merged in the same order. A reader with `follow` gets all existing lines first, then a marker,
//!   and then new lines. The reader's stream ends when the services are removed. A silent node
//!   delays the lines of other nodes by a few seconds at most.
//! - **Crash and leader change.** All readers get an error, and the users must send their requests
//!   again.
//! - **Why do agents not send all logs to the managers?** Most lines are never read.
//!
//! Read next: [`progress`] (decides which lines a reader still needs), [`run`] (serves one reader),
//! [`service`] (the RPCs for agents).

pub mod broker;
pub mod error;
pub mod progress;
pub mod run;
pub mod service;

pub use broker::LogBroker;
pub use error::LogError;

//! Sends each node's tasks to its agent, and collects the agents' reports.
//!
//! - **Owns** the sessions of the nodes. The dispatcher decides which nodes are alive, and writes
//!   the agents' reports into the Raft log.
//! - **Input and output.** The dispatcher reads one stream from each node ([`service`]), and
//!   watches the store for changes. It sends changed assignments to the agents. It writes task
//!   reports and node statuses to the Raft log in batches ([`batch`]). Each batch contains
//!   everything that arrived while the previous batch was being committed.
//! - **Sessions.** A node has at most one session. If it opens a new session, the old one ends. A
//!   session first sends the complete set of assignments, and later only differences
//!   ([`assignments`]).
//! - **Copies of a disk.** A second machine with the key of a node gets no session while the first
//!   one goes on sending (`machine.rs`). It then calls only to keep the problem visible.
//! - **Networks.** The assignments also carry the changes of the node's overlay networks and of the
//!   ingress ports ([`networks`]), and the peers that the node needs (`peers.rs`).
//! - **Reports.** A node may report only on its own tasks. The leader acknowledges a report only
//!   after the report is committed. Until then, the agent repeats the report in each new session.
//!   The task state RUNNING and the final states are committed through Raft. The states before
//!   RUNNING stay in the leader's memory.
//! - **Heartbeats.** A heartbeat costs one write to an atomic variable and an empty answer. Nodes
//!   do not have their own timers ([`heartbeat`]). In a large cluster, the heartbeat period is
//!   longer.
//! - **A daemon that is away.** The keeper of its node then reports that the machine still runs.
//!   The node is disconnected instead of down, and keeps its tasks ([`absence`]).
//! - **Busy machines.** If the leader gets too little CPU time, heartbeats wait unread in its
//!   sockets, and healthy nodes look silent. So the leader reads all waiting messages before it
//!   checks for silent nodes. If this check is late by more than a second, the leader marks no node
//!   as down ([`clock_lag`]). Agents also tolerate a busy leader: they reconnect only after several
//!   unanswered heartbeats. Otherwise all agents of a large cluster would reconnect at once
//!   whenever the leader is busy for a second.
//! - **Many agents.** Sessions compute their updates in turn, so that a change for all nodes does not
//!   delay their heartbeats (`state/src/store/run/turns.rs`).
//! - **Slow agents.** A session computes new differences only after it has sent the previous ones.
//!   So a slow agent gets fewer and larger messages, and no queue grows. If the Raft log is slow,
//!   sessions stop reading from their nodes (backpressure). These nodes do not count as silent
//!   during that time.
//! - **Broken agents.** A worker can send anything, and this must not harm other nodes. So the
//!   dispatcher limits the length of a worker's strings ([`intake`]) and the work that its messages
//!   cause ([`rate_limiter`]). An item that is too large for the Raft log is dropped ([`batch`]).
//! - **Tasks that stop when their node loses contact.** A node with such tasks asks the leader to
//!   confirm its heartbeats. The leader first checks that it is still the leader, then sends all
//!   earlier decisions to the node, and then confirms the heartbeat.
//!   [`skep_proto::model::disconnect`] and [`fence`] explain why such a task never runs at the same
//!   time as its replacement.
//! - **Followers** serve no agent. They redirect agents to the leader ([`admission`]). While there
//!   is no leader, they keep an agent's stream open for a few seconds and wait for the election.
//! - **Crash and leader change.** The dispatcher has no persistent state of its own. Agents find
//!   the new leader, send their node descriptions and report every task again. They also say which
//!   specs and networks they have, and the leader omits those. Until then, the new
//!   leader keeps the stored node states, so that nodes do not switch to "down" and back. All
//!   agents connect at once, which can mean thousands of TLS handshakes. The leader allows time for
//!   these handshakes before it marks a node as down.
//! - **Why a session does not send one message per change:** an agent needs only the current state.
//!   When a session wakes up, it compares its node's tasks with the assignments that it has already
//!   sent. So startup, normal operation and recovery use the same code. To save time, the session
//!   compares only the tasks that have changed ([`skep_manager_state::store::ChangedTasks`]). If the session has
//!   missed too many changes, it compares all tasks.
//!
//! Read next: [`session`] (the state machine of one session), [`node_monitor`] (which nodes are
//! alive), [`run`] (the leader's loops).

pub mod absence;
pub mod admission;
pub mod assignments;
pub mod batch;
mod borrowed_images;
pub mod clock_lag;
pub mod clock_skew;
mod closed_nodes;
pub mod error;
pub mod fence;
pub mod heartbeat;
pub mod intake;
mod machine;
pub mod networks;
pub mod node_monitor;
mod paths;
mod peers;
pub mod rate_limiter;
pub mod registry;
pub mod run;
pub mod service;
pub mod session;
pub mod settings;
mod tunnel;

pub use error::DispatchError;
pub use service::Dispatcher;

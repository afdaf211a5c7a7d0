//! The read-only API sockets of tasks, on workers and on managers.
//!
//! - **Owns** one listening socket for each task that asks for it (`listeners.rs`), and one connection
//!   to the leader while there is such a task (`leader.rs`).
//! - **Rights.** Each call uses the node's certificate and names the task (`clients.rs`). The leader
//!   then grants only the right to read, and only if the task's spec asks for the socket.
//! - **Restart of the daemon.** The keeper holds the sockets, and the next daemon takes them over.
//! - **Leader change.** The connections of the clients end, and new ones wait for the next leader.
//! - **Why not the agent's connection?** A busy task could use up its streams, and delay heartbeats.

mod clients;
mod leader;
mod listeners;

pub(crate) use listeners::TaskSockets;

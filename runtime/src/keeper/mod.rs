//! The keeper: one small process for each node. It outlives the daemon, and does the daemon's work
//! that running containers cannot wait for.
//!
//! - **Owns** no decisions. It has a copy of the DNS records, the DNS sockets of all containers, the
//!   listening API sockets, and the daemon's instructions for an absence (`state.rs`).
//! - **Input and output.** The daemon sends every change on one stream ([`Keeper`]). The keeper
//!   answers all DNS queries, also while the daemon runs. Without a daemon, it refuses the clients of
//!   the API sockets. If the daemon's pulses stop, it carries out the instructions ([`main`]).
//! - **Invariant.** The keeper reads all waiting changes before it answers a query. So the next query
//!   sees a change, although the daemon waits for no acknowledgement.
//! - **Start and end.** The keeper starts with the first container. It exits when there is neither a
//!   daemon nor a running container.
//! - **Restart of the daemon.** The new daemon copies the state and the descriptors from the old
//!   keeper, adopts the containers, and starts a keeper of its own version. The new keeper tells the
//!   old one to retire. Both read the same sockets for a moment, so no query is lost. An upgrade is
//!   no special case.
//! - **Crash.** The daemon has the whole state too, and replaces a keeper that ends or hangs.
//!   Queries wait in their sockets meanwhile.
//! - **Why not in the shims?** Each shim would need all records, and shims are never upgraded.
//!
//! Read next: `state.rs` (the messages), `link.rs` (the daemon's side), `process.rs`.
//!
//! `process.rs` and `api_socket.rs` run the keeper, and `link.rs` is the daemon's side of it. Both
//! use `stream.rs` for their messages, and `containers.rs` to see which containers run.

mod api_socket;
mod containers;
mod link;
mod process;
mod state;
mod stream;

pub use containers::container_exit;
pub use link::{Keeper, kill};
pub use process::main;
pub use state::Pulse;

/// The keeper's socket in the run directory. A client sends one of the two bytes below.
const SOCKET: &str = "keeper.sock";

/// Asks for a copy of the state. The client then counts as a daemon until it disconnects.
const SEND_STATE: u8 = b'S';

/// Tells the keeper that another one has taken over.
const RETIRE: u8 = b'R';

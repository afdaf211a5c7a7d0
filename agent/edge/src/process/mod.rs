//! The processes of the edge, and the daemon's handle of them.
//!
//! - **Two processes.** `skep:edge` is the proxy. Its parent `skep:edge-watch` has a copy of the
//!   configuration and of the listening sockets. Both outlive the daemon, and have no privileges.
//! - **Input and output.** The daemon binds the ports. It sends commands and descriptors to the socket
//!   `RUN/edge/NUMBER`, and gets one reply for each command. No key is written to a file.
//! - **Invariant.** The watcher has a change before the daemon gets the reply.
//! - **Crash.** The watcher replaces a proxy that ends or hangs. New connections wait in the sockets
//!   meanwhile. A proxy without its watcher continues until the daemon replaces it.
//! - **Upgrade.** A daemon with another binary starts a pair with the next number, and passes the
//!   sockets on. The old proxy retires: it accepts nothing, but still gets each configuration.
//! - **Why not `SO_REUSEPORT`?** Closing one of two listeners resets the connections in its queue.
//!
//! Read next: `wire.rs` (the commands), `handle.rs` (the daemon's side), `watcher.rs`, `worker.rs`.

mod generation;
mod handle;
mod ports;
mod sandbox;
mod sys;
mod watcher;
mod wire;
mod worker;

pub use handle::{Edge, halt, kill};
pub use ports::check_port;
pub use watcher::{EDGE_WORD, main};

//! Runs the keeper (`process.rs`, `api_socket.rs`) and the daemon's side of it (`link.rs`). Both use
//! `stream.rs` for their messages, and `containers.rs` to see which containers run.

mod api_socket;
mod containers;
mod link;
mod process;
mod stream;

pub use containers::container_exit;
pub use link::{Keeper, kill};
pub use process::main;

/// The keeper's socket in the run directory. A client sends one of the two bytes below.
const SOCKET: &str = "keeper.sock";

/// Asks for a copy of the state. The client then counts as a daemon until it disconnects.
const SEND_STATE: u8 = b'S';

/// Tells the keeper that another one has taken over.
const RETIRE: u8 = b'R';

//! Lets the node's [keeper](skep_runtime::keeper) show the managers that the machine lives while
//! the daemon is away.
//!
//! - **In the daemon,** [`inform`] gives the keeper the node's certificate and key and the managers'
//!   addresses, and sends it a pulse three times in each heartbeat period. The pulses begin with the
//!   first session, so the keeper also covers a daemon that is starting or locked.
//! - **In the keeper,** the reports begin when the pulses stop. They go to all managers at once,
//!   because the missing daemon may have been the leader. The leader answers with the node's running
//!   tasks, and the next report says which of them have ended.
//! - **Keys** pass only through memory, so autolock still protects the disk.
//! - **Why the pulses continue without a session:** after the loss of a leader, all agents are
//!   looking for the next one. The keepers would only add their handshakes.

mod run;

pub use run::{inform, main};

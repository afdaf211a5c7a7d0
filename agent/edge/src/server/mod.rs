//! The connections of clients and of other edges.
//!
//! - **Owns** the accepted connections, and the limits on their number and their silence.
//! - **Input and output.** Each request goes to `site`, or to `upstream` if it comes from an edge.
//! - **Invariant.** Time limits count silence, never the duration of a transfer.
//! - **Retirement.** A connection learns of it with its next response. Closing a connection that has
//!   just been used could lose a request that is on its way.
//!
//! Read next: `connection.rs`, then `registry.rs` for the limits.

mod body;
mod connection;
mod linger;
mod proxy_header;
mod registry;

pub(crate) use connection::EdgeServer;
pub use connection::serve_in_process;

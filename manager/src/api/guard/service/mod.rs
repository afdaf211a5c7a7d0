//! The I/O of the guard. `calls` stands in front of all services, and filters streams with `body`.
//! `rights` has the RPCs for tokens and the audit log. `tokens` serves the daemon's listener.

mod body;
mod calls;
mod rights;
mod tokens;

pub(crate) use calls::Guard;
pub use tokens::ApiTokens;

//! The I/O of the guard. `calls` stands in front of all services, and filters streams with `body`.
//! `rights` has the RPCs for tokens and the audit log. `tokens` serves the daemon's listener.
//! `orders` checks and records the calls that change a node without a transaction.
//! `logins` creates rules and their logins, and `issuers` makes the requests that they need.

mod body;
mod calls;
mod issuers;
mod logins;
mod orders;
mod rights;
mod subject;
mod tokens;

pub use calls::{Guard, UserCall};
pub use subject::named_object;
pub use tokens::ApiTokens;

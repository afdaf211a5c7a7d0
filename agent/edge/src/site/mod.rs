//! The rules for the requests of clients.
//!
//! - **Owns** the table of routes, the cache of passwords, the counters and the access log.
//! - **Input and output.** A request becomes a response, from a task or from the edge itself.
//! - **Invariants.** The `Host` header chooses the route, and not the name in the TLS handshake. The
//!   task gets the path as the client wrote it. A route with invalid settings serves nothing.
//! - **New configuration.** The table is replaced as a whole. Open requests keep their route.
//! - **Compression** needs the status 200 and a `Content-Length`, and skips encoded responses,
//!   ranges, digests, event streams and `no-transform`. It weakens the `ETag`. At most 64 responses
//!   are compressed at once, and further ones pass unchanged.
//! - **A maintenance page** needs no password, but `allow` applies. Challenges and redirects still
//!   work. Its requests are logged but not counted, so they raise no problem.
//!
//! Read next: `answer.rs`, which has the order of the rules.

mod answer;
mod compress;
mod forward_auth;
mod forwarded;
mod habits;
mod journal;
mod pages;
mod passwords;
mod path;
mod sticky;
mod table;
mod tally;

pub use answer::PING_PATH;
pub(crate) use answer::{SiteResponse, Sites};
pub(crate) use compress::GzipStream;
pub(crate) use forwarded::{ClientSocket, ProxyDuty};
pub(crate) use journal::JournalEntry;

//! Decides what each user may do, and records what users have done.
//!
//! - **Owns** the API tokens, the rules for logins and the audit log. They are part of the state.
//! - **Input and output.** The guard sees each call after `forward` has brought it to the leader. A
//!   call with a token, or for the API socket of a task, passes three checks: the role for its RPC
//!   (`rules`), the objects that its messages name or show (`scope`), and each transaction that it
//!   proposes (`changes`). The default is no.
//! - **Why check transactions, and not requests?** Many requests lead to a new spec: updates,
//!   rollbacks, deploys, new versions of secrets. All of them end as the same few changes.
//! - **No handler can skip the check.** The guard puts a reviewer into each request that has a rule,
//!   and a handler needs it to propose (`state/src/store/run/review.rs`). A call without one is refused.
//! - **Invariant.** A change and its audit record are one transaction. The record of an order to a
//!   node is stored before the order is sent.
//! - **Leader change.** Other records and the uses of tokens wait in memory for a common write
//!   (`backlog`). A leader that fails loses them.
//!
//! On a shared network, a new alias, hostname or service name is refused if another stack answers
//! to it, or if it begins with that stack's name and `_`. A wildcard domain excludes the names
//! under another stack's wildcard. Each kind of audit record has its own room, so refusals displace
//! no changes.
//!
//! `identity` finds the caller, and `login` has the rules of OpenID Connect.
//! `names` looks up what a viewer or an operator names, within its stacks.
//! `needs` lists what a spec uses outside of its stack, and `neighbors`
//! what it would take from other stacks. `hide` removes confidential values from specs, and `reports`
//! from messages. `describe` writes the record of a transaction. `service` connects them.

mod backlog;
mod backups;
mod changes;
mod describe;
mod error;
mod hide;
mod history;
mod identity;
mod images;
mod login;
mod names;
mod needs;
mod neighbors;
mod reports;
mod routes;
mod rules;
mod scope;
mod service;
mod short_ids;
mod site_secrets;
#[cfg(test)]
mod tests;

pub(crate) use describe::{leader_note, leader_record};
pub(crate) use error::GuardError;
pub(crate) use login::LoginError;
pub use reports::hide_values;
pub use service::{ApiTokens, named_object};
pub use service::{Guard, UserCall};

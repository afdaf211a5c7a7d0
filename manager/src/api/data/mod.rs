//! Tells users what keeps a slot from its data, and lets them decide what happens then.
//!
//! - **No data of its own.** The rule is in `store/data`. This component turns its ties into sentences
//!   and refusals, and the choices of users into claims.
//! - **Ask before, not after.** [`conflicts`] finds what a new spec would do to data. A deploy of a whole
//!   stack refuses it. A client that sends one service at a time has no flags, so the task waits instead.
//! - **A choice holds once,** because it only replaces a claim. The next loss makes the slot wait again.
//!
//! Read next: [`explain`], then [`rebind`](mod@rebind).

pub(crate) mod anonymous;
pub(crate) mod conflicts;
pub(crate) mod explain;
pub(crate) mod overlap;
mod rebind;
#[cfg(test)]
mod tests;

pub use conflicts::admit;
pub use rebind::rebind;

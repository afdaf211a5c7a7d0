//! Reaches a daemon through SSH, or over TLS with a token ([`tcp`]).
//!
//! Each SSH connection is a process, which runs `system dial-stdio` on the node. Docker's client
//! does the same, so both clients share the node's side. The user's `ssh` is used instead of a
//! library, because it knows the user's keys, agent and jump hosts.
//!
//! *Files*: [`ssh`] is the client's side, and [`dial_stdio`] is the node's side. [`cleaner`] ends
//! the processes after the command.

pub(crate) mod cleaner;
pub(crate) mod dial_stdio;
pub(crate) mod ssh;
mod sys;
pub(crate) mod tcp;

pub(crate) use sys::ignore_interrupt;

//! Encodes requests for nftables, and reads tables from the kernel. This module knows the kernel's
//! format, but none of Skep's tables. `tables`, `mesh/tables`, `port_alias` and `firewall` describe
//! those.
//!
//! [`rule`] starts a rule. A [`Chain`] holds rules, and a [`SetSpec`] describes a set or a map. The
//! methods of [`TableId`] return the requests that change a table, and list its rules and elements.
//! `Socket::batch` sends a list of requests, which the kernel applies atomically.
//!
//! **Comments identify rules.** The callers give each rule a comment by which they recognise it.
//! The kernel cannot edit a rule in place. So a rule with the expected comment also has the
//! expected content, and the callers do not need to decode its expressions.

mod chain;
mod expressions;
mod listing;
mod requests;
mod set;
mod wire;

pub(crate) use chain::*;
pub(crate) use expressions::*;
pub(crate) use listing::{ListedChain, ListedRule, read_chains, read_generation};
pub(crate) use requests::{TableFamily, TableId};
pub(crate) use set::{Bytes, DataType, SetSpec, port_bytes, socket_bytes};

//! Describes the nftables tables of the mesh, and encodes their changes.
//!
//! A table has two parts. Its [`layout`] is small: the sets, and the chains with their rules. Its
//! [`content`] can be large, and records its own changes: the elements of the sets, and one chain
//! for each published port. [`batch`] encodes changes of both parts, and [`listing`] compares them
//! with the kernel. [`rule`] builds rules.
//!
//! [`guard`], [`ingress`] and [`balancer`] define the tables themselves.

pub(super) mod balancer;
pub(super) mod batch;
pub(super) mod content;
pub(super) mod guard;
pub(super) mod ingress;
pub(super) mod layout;
pub(super) mod listing;
mod rule;

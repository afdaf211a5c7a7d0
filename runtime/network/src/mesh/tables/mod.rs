//! Describes the nftables tables of the mesh, and computes their changes.
//!
//! A table has two parts. The [`layout`] is small and consists of the sets and the chains with
//! their rules. The [`content`] can be large and consists of the set elements and one chain for
//! each published port. The content records its own changes. [`batch`] orders the changes of both
//! parts, and [`listing`] compares both parts with the kernel.
//!
//! [`guard`], [`ingress`] and [`balancer`] define the tables themselves.

pub(super) mod balancer;
pub(super) mod batch;
pub(super) mod content;
pub(super) mod guard;
pub(super) mod ingress;
pub(super) mod layout;
pub(super) mod listing;
pub(super) mod set_sizes;

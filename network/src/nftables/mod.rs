//! Manages the nftables table of one daemon. Compares the desired state of the table with the state
//! in the kernel, and computes the necessary changes.
//!
//! [`ruleset`] computes chains of [`rule`]s from the published ports. [`snapshot`] holds the state in
//! the kernel. [`change`] computes the differences, which are sent as one atomic batch.
//!
//! The example below shows the table for the bridge `skep0`, partly in pseudocode. Two containers
//! publish port 8080. A third container publishes port 8081, but only on 127.0.0.1.
//! ```text
//! table ip skep {
//!   map ports         { tcp . 8080 : goto tcp-8080 }
//!   map address_ports { 127.0.0.1 . tcp . 8081 : goto tcp-127.0.0.1-8081 }
//!   chain guard (hook prerouting, priority raw) {
//!     accept packets from interfaces that do not belong to Skep
//!     drop packets to 127.0.0.0/8
//!     accept packets from skep0 whose source is the address of a container
//!     drop packets from skep0 if a reply would not return to skep0
//!   }
//!   chain prerouting (hook prerouting, priority dstnat) {
//!     accept packets to 127.0.0.0/8
//!     for packets to this machine, look up address, protocol and port in @address_ports
//!     for packets to this machine, look up protocol and port in @ports
//!   }
//!   chain output (hook output, priority dstnat) { the two lookups of the chain prerouting }
//!   chain postrouting (hook postrouting, priority srcnat) {
//!     masquerade packets that leave the bridge
//!     masquerade packets that return to the bridge through a published port
//!     masquerade packets from 127.0.0.1
//!   }
//!   chain to-skep0 {
//!     accept packets within the bridge, replies, and packets to a published port
//!     drop all other packets
//!   }
//!   chain forward (hook forward, priority filter) {
//!     for packets from or to an internal network, jump as in the rules below
//!     accept the later packets of connections to published ports
//!     for packets from an overlay network, jump to from-BRIDGE, which only drops
//!     for packets to a bridge, jump to to-BRIDGE
//!     accept packets within another bridge
//!     drop packets between other interfaces, unless the machine is a router
//!   }
//!   chain tcp-8080 {
//!     meta l4proto tcp dnat ip to numgen inc mod 2 map { 0 : 10.9.0.2 . 80, 1 : 10.9.0.3 . 80 }
//!   }
//!   chain tcp-127.0.0.1-8081 { … }
//! }
//! ```
//! The kernel needs only two hash lookups to find the chain for a new connection, even with
//! thousands of published ports. A port's chain has one rule, in which `numgen` selects the
//! backends in turn. This rule contains both the backends and their count. So a change of the
//! backends replaces only one rule, and the count is always correct.
//!
//! [`anti_spoofing`] computes the second table, which prevents containers from using each other's
//! addresses.
//!
//! **Comments identify rules.** Each nftables rule has a comment that is a digest of the rule's
//! content. The kernel cannot edit a rule in place. So a rule with the expected comment also has
//! the expected content, and this code does not need to decode the rule's expressions.
//!
//! **IPv6** has its own table with the same chains for the networks, but without published ports.
//! Published ports lead to IPv4 addresses, and the kernel cannot translate from IPv6 to IPv4. So
//! the relay (`relay.rs`) serves the IPv6 addresses of the machine.

pub(crate) mod anti_spoofing;
mod chain;
pub(crate) mod change;
mod expressions;
mod listing;
mod requests;
pub(crate) mod rule;
pub(crate) mod ruleset;
mod set;
pub(crate) mod snapshot;
mod wire;

pub(crate) use chain::*;
pub(crate) use expressions::*;
pub(crate) use listing::{ListedChain, ListedRule, read_chains, read_generation};
pub(crate) use requests::{TableFamily, TableId};
pub(crate) use set::{Bytes, DataType, SetSpec, port_bytes, socket_bytes};

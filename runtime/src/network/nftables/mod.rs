//! Manages the nftables table of one daemon. Compares the desired state of the table with the state
//! in the kernel, and computes the necessary changes.
//!
//! [`ruleset`] computes chains of [`rule`]s from the published ports. [`snapshot`] parses the
//! kernel's lists. [`change`] computes the differences and encodes them as one atomic batch. These
//! modules do no I/O. `network/net.rs` sends the messages.
//!
//! This example shows the table for the bridge `skep0`. Two containers publish port 8080. Another
//! container publishes port 8081, but only on 127.0.0.1:
//! ```text
//! table ip skep {
//!   map ports { type inet_proto . inet_service : verdict; elements = { tcp . 8080 : goto tcp-8080 } }
//!   map address_ports { type ipv4_addr . inet_proto . inet_service : verdict;
//!                       elements = { 127.0.0.1 . tcp . 8081 : goto tcp-127.0.0.1-8081 } }
//!   chain guard       { hook prerouting, raw:    iifname skep0 ip daddr 127.0.0.0/8 drop
//!                                                iifname skep0, from the address of a container: accept
//!                                                iifname skep0, and a reply to the source would not return to skep0: drop }
//!   chain prerouting  { hook prerouting, dstnat: ip daddr 127.0.0.0/8 accept
//!                                                fib daddr type local  ip daddr . meta l4proto . th dport vmap @address_ports
//!                                                fib daddr type local  meta l4proto . th dport vmap @ports }
//!   chain output      { hook output, dstnat:     the same without the first rule }
//!   chain postrouting { hook postrouting, srcnat: masquerade packets that leave the bridge, that return to it through a
//!                                                published port, or that come from 127.0.0.1 }
//!   chain to-skep0    { within the bridge, a reply, or to a published port: accept; other packets: drop }
//!   chain forward     { hook forward, filter:    from an internal or overlay network: jump from-BRIDGE, which only drops;
//!                                                to a bridge: jump to-BRIDGE;
//!                                                within another bridge: accept;
//!                                                between other interfaces: drop, unless the machine is a router }
//!   chain tcp-8080    { meta l4proto tcp dnat ip to numgen inc mod 2 map { 0 : 10.9.0.2 . 80, 1 : 10.9.0.3 . 80 } }
//!   chain tcp-127.0.0.1-8081 { … }
//! }
//! ```
//! The kernel finds the chain for a new connection with two hash lookups, even if thousands of ports
//! are published. If the containers of a port change, one rule is replaced. The map of backends is
//! part of this rule, so the number of backends is always equal to the modulus of `numgen`.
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
//! the relay (`run/relay.rs`) serves the IPv6 addresses of the machine.

pub(crate) mod anti_spoofing;
pub(crate) mod change;
pub(crate) mod rule;
pub(crate) mod ruleset;
pub(crate) mod snapshot;
pub(crate) mod wire;

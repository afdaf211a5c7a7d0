//! The name server that containers reach at 127.0.0.11.
//!
//! **State.** The server owns the names of each network, in memory (`records.rs`). Each name has an
//! owner, such as a container, and a caller replaces all records of one owner at once. The next
//! query sees the change.
//!
//! **Input and output.** [`NameServer::serve`] opens a UDP and a TCP socket inside the network
//! namespace of a container. So the socket identifies the container, and a packet cannot pretend to
//! come from another container. `answer.rs` answers queries for names on the networks of this
//! container. All other queries go unchanged to the upstream servers (`run/upstream.rs`).
//!
//! **Invariants**
//! - A container can resolve the names of its own networks, but not the names of other networks.
//! - A query for a known name never leaves the machine, even if the name has no address of the
//!   requested type.
//! - Each container has its own limits for connections and forwarded queries. So a slow or dead
//!   upstream server delays neither known names nor other containers.
//! - There is also a total limit for the forwarded queries of all containers. Each container has a
//!   small reserve outside this limit, so other containers cannot block all its queries.
//! - A container can use port 53 itself. The server's sockets use another port, and two firewall
//!   rules in the namespace redirect the queries to that port (`network/port_alias.rs`).
//!
//! **Crash and restart.** The sockets close with the daemon. A container on a network with names then
//! gets no error for a UDP query, so it waits and repeats the query. Other containers get an error,
//! so they ask the next server in their `resolv.conf` immediately. The next daemon opens the sockets
//! again, and the owners set their records again.
//!
//! **Why not `/etc/hosts`?** A change of one name would have to write a file in every container of
//! the network, and many programs read this file only once.

mod answer;
mod records;
mod run;

pub use answer::{QueryTransport, Resolution, resolve};
pub use records::{DnsNetwork, NameRecord, Records};
pub use run::{DNS_ADDRESS, DnsError, DnsListener, DnsView, NameServer, Upstreams};

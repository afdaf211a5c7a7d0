//! The name server that containers reach at 127.0.0.11.
//!
//! **State.** The server keeps the names of each network in memory (`records.rs`). Each name has an
//! owner, such as a container. A caller replaces all records of one owner at once, and the next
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
//!   upstream server does not delay queries for known names, or queries from other containers.
//! - A total limit applies to the forwarded queries of all containers. Each container also has a
//!   small reserve of its own, so it can still forward queries when other containers have used up
//!   the total.
//! - A container can use port 53 itself. The server's sockets use another port, and two firewall
//!   rules in the namespace redirect the queries to that port (`network/port_alias.rs`).
//!
//! **Crash and restart.** The sockets close when the daemon exits. What happens to queries then
//! depends on the container. If it is on a network with DNS names, UDP queries are dropped
//! silently, so the client times out and retries. Otherwise, the client gets an error and
//! immediately asks the next server in its `resolv.conf`. After the restart, the daemon reopens the
//! sockets and the records are registered again.
//!
//! **Why not `/etc/hosts`?** Each name change would require a file write in every container on the
//! network, and many programs read this file only once.

mod answer;
mod records;
mod run;

pub use answer::{QueryTransport, Resolution, resolve};
pub use records::{DnsNetwork, NameRecord, Records};
pub use run::{DNS_ADDRESS, DnsError, DnsListener, DnsView, NameServer, Upstreams};

//! The name server that containers reach at 127.0.0.11.
//!
//! **State.** The server keeps the names of each network in memory (`records.rs`). Each name has an
//! owner, such as a container. A caller replaces all records of one owner at once, and the next
//! query sees the change.
//!
//! **Input and output.** [`NameServer::serve`] opens a UDP and a TCP socket inside the network
//! namespace of each container. So the receiving socket shows which container sent a query, and a
//! container cannot pretend to be another one. `answer.rs` answers queries for names on the
//! sender's networks. All other queries go unchanged to the upstream servers
//! (`server/upstream.rs`).
//!
//! **Invariants**
//! - A container can resolve the names of its own networks, but not the names of other networks.
//! - A query for a known name never leaves the machine, even if the name has no address of the
//!   requested type.
//! - A container on an overlay network is not denied a name before the names of the overlays are
//!   loaded. Its query waits, and fails if they do not arrive.
//! - Each container has its own limits for connections and forwarded queries. So a slow or dead
//!   upstream server does not delay queries for known names, or queries from other containers.
//! - All containers share one more limit for forwarded queries. Each container also has a small
//!   reserve, so it can still forward queries when other containers have used up the shared limit.
//! - A program in a container can listen on port 53, because the server's sockets use another port.
//!   Firewall rules in the container's namespace redirect queries for this server to that other
//!   port (`port_alias.rs`).
//!
//! **Crash and restart.** On a node, the server runs in the keeper process, so it does not
//! need the daemon. If both processes are gone, the sockets are closed. UDP queries from a container
//! on a network with DNS names are then dropped silently, so the client times out and retries. In all
//! other containers, the client gets an error and immediately asks the next server in its
//! `resolv.conf`.
//!
//! **Why not `/etc/hosts`?** Each name change would require a file write in every container on the
//! network, and many programs read this file only once.

mod answer;
mod records;
mod resolv_conf;
mod scope;
mod server;

pub use answer::{QueryTransport, Resolution, resolve};
pub use records::{DnsNetwork, NameRecord, Records};
pub use resolv_conf::listed_servers;
pub(crate) use resolv_conf::machine_name_servers;
pub use scope::{NameScope, full_names_on, with_scopes};
pub use server::{
    DNS_ADDRESS, DnsError, DnsListener, DnsView, NameServer, RecordKeeper, ServerParts, Upstreams, open_sockets,
    restore_alias,
};

//! The fast path moves IPv4 packets between the ports of a bridge, without the bridge itself.
//!
//! A bridge and its netfilter hooks cost about a quarter of the throughput of a veth pair. So each
//! bridge port gets an eBPF filter ([`program`]), which sends a packet directly into the namespace
//! of the receiving container. On an overlay, the filter sends packets for other machines directly
//! to the VXLAN device, which is the *uplink* of the bridge.
//!
//! **Input and output.** The input is the list of bridge ports ([`FastPort`]). The output is one
//! eBPF map with two entries for each port, and one filter on each port (`filters.rs`).
//!
//! **Invariants**
//! - The fast path delivers only packets that the bridge would also deliver. Both ports belong to
//!   the same bridge, and the packet has the sender's own hardware address and IP address. Bridges
//!   that isolate their containers have no fast path.
//! - While the chain DOCKER-USER has rules, only overlays have a fast path. Docker's overlays do not
//!   pass these rules either.
//! - All other frames take the bridge. So the network also works on a kernel without eBPF filters.
//! - Both directions of a connection take the same path. Otherwise, the machine's connection
//!   tracking would see only one direction, and a firewall could drop those packets as invalid.
//!
//! **New ports begin on the bridge.** Each port gets its queueing discipline when it is created,
//! and its filter in the second reconcile after that. The kernel would wait for an RCU grace period
//! (about 20 ms) if the filter came immediately, and this would delay the start of the container.
//!
//! **Restart.** The filters keep working without the daemon. A new daemon removes them before it
//! connects a new container, because their map does not contain that container. Then it adds its
//! own filters, as for new ports.

pub(crate) mod filters;
mod port;
pub(crate) mod program;
pub(crate) mod requests;

pub(crate) use port::{FastPort, MapKey, MapValue};

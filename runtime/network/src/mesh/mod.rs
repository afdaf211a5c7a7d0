//! Connects the containers of several machines (peers): overlay networks, virtual addresses, and
//! ports that answer on every peer (ingress).
//!
//! **Input.** The caller describes the desired state with the `set_*` methods of [`Mesh`]. These
//! methods only store values. [`Mesh::apply`] sends the differences to the kernel. The cost of a
//! change depends on the size of the change, and not on the size of the whole state.
//!
//! **Overlays.** An overlay is a bridge (created by the parent module `network`) with one more
//! port, a VXLAN device. The device neither learns addresses nor floods frames. It has one
//! forwarding entry for each remote container, and answers ARP and neighbour discovery from its own
//! entries. A machine without peers has no VXLAN device and no open port.
//!
//! **Virtual addresses** are implemented by NAT rules in the network namespace of each client
//! container (`tables/balancer.rs`). So the server sees the client's real address, and the bridge
//! sees no virtual addresses. If the rules were in the machine's namespace, they would need source
//! NAT, because replies go directly over the bridge and would bypass the rules.
//!
//! **A container has all virtual addresses of its overlays** (`virtual_addresses.rs`), so it needs
//! no process to use them. A change costs one small nftables batch for each container on the
//! overlay. [`Mesh::apply`] sends new addresses itself, so that the caller can announce them
//! afterwards. If many containers need a change of backends, the mesh's background thread sends the
//! batches, and merges the changes that arrive in the meantime.
//!
//! **Ingress** (`tables/ingress.rs`). When a connection arrives, a peer with local backends chooses
//! one of these backends. A peer without local backends forwards the connection over the ingress
//! device to a peer that has backends. Forwarding uses no source NAT, so the backend sees the
//! client's address. Replies must return through the forwarding peer. So the receiving peer records
//! the forwarding peer's number as the connection's conntrack zone, and routes the replies by this
//! zone.
//!
//! **IPv6 clients** (`ingress_ipv6.rs`) take the same path as IPv4 clients if both peers have IPv6.
//! If the backends do not listen on IPv6, or if their peer has no IPv6, the daemon relays the
//! connection over IPv4. This relay is needed because the kernel cannot translate between IP
//! versions. Each peer checks whether its own backends listen on IPv6. The other peers do not need
//! the result. SCTP has no relay and no such check.
//!
//! **Host ports** ([`HostPort`]) use only the IPv6 table of the ingress, and need no device. The
//! caller must remove such a port when its containers stop, because the mesh does not reserve it.
//!
//! **Encryption.** The ingress network can be encrypted like an overlay. The VXLAN devices of all
//! encrypted networks send their packets through one WireGuard tunnel (`tunnel.rs`), using
//! link-local IPv6 addresses. Such a device can send and receive only through the tunnel, and the
//! kernel removes the device together with the tunnel. So unencrypted packets can neither leave nor
//! arrive, even without firewall rules. IPsec would need firewall rules for the same guarantee.
//!
//! **Invariants**
//! - VXLAN packets are accepted only from a peer's kernel, and not from the peer's users or
//!   containers. The guard table (`tables/guard.rs`) checks this, and is created before the first
//!   VXLAN device.
//! - Packets from the ingress device reach only published ports. They are never forwarded to a
//!   third peer.
//! - An ingress port has rules only while this process has reserved the port. So it never takes the
//!   connections of another program.
//! - A change of a table is one atomic batch.
//!
//! **Repairs.** Four times a second, a thread checks whether the kernel still has the desired
//! state. If nothing has changed, the check only reads an empty notification queue. Since Linux
//! 6.9, the sockets of this process own the tables, so other programs cannot change or flush them.
//! On older kernels, the thread checks a table whenever the kernel's change counter has increased.
//!
//! **Restart.** The objects in the kernel keep working without this process. Only the relay for
//! IPv6 clients and the user-space tunnel (`user_tunnel.rs`) stop. A new process changes
//! nothing until [`Mesh::set_complete`]. Then it replaces each table atomically, keeps the devices
//! and entries that are correct, and removes the others.
//!
//! To learn more, read `model.rs` for the values, then `handle.rs` for the calls.
//!
//! - `handle` contains the public calls and the repair thread.
//! - `state` holds all parts, and updates them in the right order. One such update is a `pass`.
//! - `underlay` finds the interface towards the peers. `notices` reads the kernel's notifications.
//! - `table` and `vxlan` keep one nftables table or one VXLAN device in its desired state.
//! - `overlays` manages the devices of overlays.
//! - `balancers` manages the virtual addresses in containers.
//! - `ingress` manages the ingress device and its tables. `ports` reserves the published ports.
//! - `tunnel` manages the encrypted tunnel, and `key` manages the private key. `user_tunnel` is
//!   used if the kernel has no WireGuard.
//! - `probe` sends test packets to the peers.
//! - `features` finds out what the kernel can do. `answer_filter` replaces a table on older kernels.

mod answer_filter;
mod balancers;
mod claims;
mod datagrams;
mod device;
pub(crate) mod entry;
mod error;
mod features;
mod flows;
mod handle;
mod ingress;
mod ingress_ipv6;
mod key;
mod model;
mod notices;
mod overlays;
mod pass;
mod ports;
mod probe;
mod report;
mod routes;
pub(crate) mod routing;
mod state;
mod sys;
mod table;
mod tables;
mod tunnel;
mod underlay;
mod user_tunnel;
mod virtual_addresses;
mod vxlan;
mod wireguard;

pub use error::MeshError;
pub use features::KernelFeatures;
pub use flows::forget_connections;
pub use handle::Mesh;
pub use model::{
    Balancer, DEFAULT_PORT, HostPort, INGRESS_VNI, IngressNetwork, IngressPort, LocalPeer, Overlay, OverlayEndpoint,
    Peer,
};
pub use report::{MeshPart, MeshRepair, MeshReport, PeerPath, PortSample};

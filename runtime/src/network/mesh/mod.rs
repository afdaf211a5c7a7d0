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
//! **Virtual addresses** are rules in the network namespace of each client container
//! (`tables/balancer.rs`). So the server sees the real client, and the bridge sees only real
//! addresses. If the rules were in the machine's namespace, they would need source NAT, because
//! answers go directly over the bridge and bypass the machine's IP layer. The price is one small
//! batch for each local container when an address changes. If there are many containers, the thread
//! of the mesh sends these batches, so no caller waits for them.
//!
//! **Ingress** (`tables/ingress.rs`). When a connection arrives, a peer with local backends chooses
//! one of these backends. A peer without local backends chooses another peer that has backends, and
//! forwards the packet over the ingress device without source NAT. The receiving peer stores the
//! sender in the conntrack zone of the connection, and routes the answers back to that sender. So
//! the backend sees the address of the client.
//!
//! **IPv6 clients** (`run/ipv6.rs`) take the same path between peers that have IPv6. The kernel
//! cannot translate between IP versions. So the daemon relays a client to IPv4 if the backends do
//! not listen on IPv6, or if their peer has no IPv6. Only the peer that runs the backends checks
//! whether they listen on IPv6, so the other peers do not need this information.
//!
//! **Encryption.** The ingress network can be encrypted like an overlay. The devices of encrypted
//! networks send their packets through one WireGuard tunnel (`run/tunnel.rs`), between link-local
//! IPv6 addresses. The kernel binds such a device to the tunnel in both directions, and removes the
//! device together with the tunnel. So unencrypted packets can neither leave nor arrive, even
//! without firewall rules. IPsec would depend on such rules.
//!
//! **Invariants**
//! - VXLAN packets are accepted only from the kernel of a peer, and not from the peer's users or
//!   containers. The guard table (`tables/guard.rs`) checks this, and is created before the first
//!   device.
//! - Packets from the ingress device reach only published ports, and never a third peer.
//! - A port has rules only while this process has reserved the port. So the mesh never takes the
//!   connections of another program.
//! - A change of a table is one atomic batch.
//!
//! **Repairs.** A thread compares the kernel with the desired state four times a second. While
//! nothing changes, it only reads an empty queue of notifications. Since Linux 6.9, the tables
//! belong to the sockets of this process, so other programs cannot change or flush them. On older
//! kernels, the thread compares a table when the kernel's change counter has increased.
//!
//! **Restart.** The objects in the kernel keep working without this process. Only the relay for
//! IPv6 clients and the user-space tunnel (`run/user_tunnel.rs`) stop. A new process changes
//! nothing until [`Mesh::set_complete`]. Then it replaces each table atomically, keeps the devices
//! and entries that are correct, and removes the others.
//!
//! To learn more, read `model.rs` for the values, then `run/mesh.rs` for the calls.

mod claims;
mod device;
mod entry;
mod error;
mod flows;
mod model;
mod report;
mod routing;
mod run;
mod sys;
mod tables;
mod wireguard;

pub use error::MeshError;
pub use model::{
    Balancer, DEFAULT_PORT, INGRESS_VNI, IngressNetwork, IngressPort, LocalPeer, Overlay, OverlayEndpoint, Peer,
};
pub use report::{MeshPart, MeshRepair, MeshReport, PeerPath};
pub use run::Mesh;

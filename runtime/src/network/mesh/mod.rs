//! Connects the containers of several machines (peers): overlay networks, virtual addresses, and
//! ports that answer on every peer (ingress).
//!
//! **Input.** The caller describes the desired state with the `set_*` calls of [`Mesh`]. They only
//! store values. [`Mesh::apply`] sends the differences to the kernel. The cost of a change depends
//! on its size, and not on the size of the whole state.
//!
//! **Overlays.** An overlay is a bridge of the parent component with one more port, a VXLAN device.
//! The device neither learns nor floods. It has one forwarding entry for each remote container, and
//! answers ARP and neighbour discovery from its own entries. A machine without peers has no VXLAN
//! device and no open port.
//!
//! **Virtual addresses** are rules in the network namespace of each client container
//! (`tables/balancer.rs`). So the server sees the real client, and the bridge sees only real
//! addresses. Rules on the machine would need source NAT, because answers do not pass its IP layer.
//!
//! **Ingress** (`tables/ingress.rs`). A peer with backends of its own chooses one of them. Any
//! other peer chooses a peer with backends, and forwards the packet over the ingress device without
//! source NAT. The receiving peer stores the sender in the conntrack zone of the connection, and
//! routes the answers back to it. So the backend sees the address of the client.
//!
//! **Encryption.** The devices of encrypted overlays send their packets through one WireGuard tunnel
//! (`run/tunnel.rs`), between link-local IPv6 addresses. The kernel binds such a device to the tunnel
//! in both directions, and removes it together with the tunnel. So no firewall rule is needed to
//! keep packets from leaving or arriving in clear. IPsec would depend on such rules.
//!
//! **Invariants**
//! - VXLAN packets are accepted only from the kernel of a peer (`tables/guard.rs`). The guard exists
//!   before the first device.
//! - Packets from the ingress device reach only published ports, and never a third peer.
//! - A port gets rules only while this process has reserved it. So the mesh never takes the
//!   connections of another program.
//! - A change of a table is one atomic batch.
//!
//! **Repairs.** A thread compares the kernel with the desired state four times a second. While
//! nothing changes, it only reads an empty queue of notifications. Since Linux 6.9, the tables
//! belong to the sockets of this process, so other programs cannot change or flush them. On older
//! kernels, the thread compares a table when the kernel's change counter has increased.
//!
//! **Restart.** The objects in the kernel work without this process. The relay for IPv6 clients and
//! the tunnel of `run/user_tunnel.rs` end with it. A new process changes nothing until
//! [`Mesh::set_complete`]. Then it replaces each table atomically, keeps the devices and entries
//! that are correct, and removes the others.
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
pub use model::{Balancer, DEFAULT_PORT, INGRESS_VNI, IngressPort, LocalPeer, Overlay, OverlayEndpoint, Peer};
pub use report::{MeshPart, MeshRepair, MeshReport, PeerPath};
pub use run::Mesh;

//! Applies the desired state of the mesh to the kernel.
//!
//! - `mesh` contains the public calls and the repair thread.
//! - `state` holds all parts, and updates them in the right order. One such update is a `pass`.
//! - `underlay` finds the interface towards the peers. `notices` reads the kernel's notifications.
//! - `table` and `device` keep one nftables table or one VXLAN device in its desired state.
//! - `overlays` manages the devices of overlays.
//! - `balancers` manages the virtual addresses in containers.
//! - `ingress` manages the ingress device and its tables. `ports` reserves the published ports.
//! - `tunnel` manages the encrypted tunnel, and `key` manages the private key. `user_tunnel` is
//!   used if the kernel has no WireGuard.
//! - `probe` sends test packets to the peers.

mod balancers;
mod device;
mod ingress;
mod ipv6;
mod key;
mod mesh;
mod notices;
mod overlays;
mod pass;
mod ports;
mod probe;
mod routes;
mod state;
mod table;
mod tunnel;
mod underlay;
mod user_tunnel;

pub use balancers::MeshMember;
pub use mesh::Mesh;

//! Applies the desired state of the network to the kernel.
//!
//! - `network` contains the public calls. `state` decides the order of the changes.
//! - `bridges` manages the bridges, and `forwarding_switch` the machine's forwarding settings.
//! - `links` manages the host ends of interface pairs, and `link_remover` removes them in the
//!   background. Both use `machine_links`.
//! - `inside` configures the network namespace of a container. `spare_pairs` creates interface
//!   pairs in advance.
//! - `table` manages the nftables tables, and the rules in tables of other programs. It uses
//!   `firewalld` for the zones of that firewall.
//! - `fast_path` manages the filters that move packets between containers without the bridge.
//! - `reserved_ports` holds the sockets that reserve published ports. `relay` serves the ports on
//!   IPv6 addresses.
//! - `pair_repair` repairs the interface pairs of running containers. `repair_log` remembers all
//!   repairs.
//!
//! One lock protects the whole state of the network. The kernel has one lock for all changes of
//! links and another one for all changes of tables, so several locks here would not be faster.

mod bridges;
mod fast_path;
mod firewalld;
mod forwarding_switch;
mod inside;
mod link_remover;
mod links;
mod machine_links;
mod network;
mod pair_repair;
pub(super) mod relay;
mod repair_log;
mod reserved_ports;
mod spare_pairs;
mod state;
mod table;

pub(crate) use inside::{SpareNetwork, create_namespace};
pub use network::{Network, NetworkConfig};
pub(crate) use spare_pairs::can_use_spare_pairs;

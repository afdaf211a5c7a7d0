//! Manages the networks of one node: bridges, the endpoints of containers, and published ports.
//!
//! **Networks and endpoints.** A container has any number of endpoints, each on a different
//! network. This component stores nothing on disk, because each endpoint contains the whole
//! description of its network ([`EndpointSpec`]). A network exists while it has an endpoint, or
//! while a caller keeps it with [`Network::add_network`]. Two networks are built in. The default
//! network is for containers whose spec lists no network. The gateway network gives a default route
//! and published ports to containers on overlay networks. Containers cannot reach each other on the
//! gateway network.
//!
//! **Kernel objects.** This component creates and removes these objects in the network namespace of
//! the daemon:
//! - one bridge for each network (except macvlan and ipvlan networks), and the veth pairs on each
//!   bridge,
//! - an eBPF filter on each veth pair, which lets most packets bypass the bridge (see `fast_path`),
//! - up to three nftables tables: one for IPv4, one for frames on bridges, and one for IPv6 if a
//!   network uses IPv6,
//! - two rules for each bridge in the FORWARD chain of the machine's own firewall, and the jumps to
//!   its chain DOCKER-USER,
//! - one or two bound sockets for each published port, for IPv4 and IPv6,
//! - the `forwarding` setting of each interface, unless the machine is already a router (see
//!   `forwarding`). IPv6 forwarding is on for the whole machine while a network has IPv6.
//!
//! **Calls.** Each call is for one container: lease, attach, publish, unpublish, detach and
//! release. `endpoints` stores the networks and the endpoints, and `ports` stores the published
//! ports. From this data, `tables` computes the desired tables, and `bridge` and `veth` compute
//! the desired links. The component compares this desired state with the state of the kernel and
//! sends only the differences. [`Network::reconcile`] and the calls that add or remove a network
//! compare everything. The other calls compare only the objects that they change.
//!
//! **Invariants**
//! - An address belongs to one container. The same IP address always gets the same hardware
//!   address, unless the user chooses a hardware address. A released address is reused as late as
//!   possible.
//! - Two networks reach each other only through published ports. The machine forwards nothing to or
//!   from an internal network, and exchanges no packets at all with an overlay network.
//! - One atomic batch applies all changes to a published port. So a packet goes either to the
//!   port's old backends (containers) or to its new ones. The batch size does not depend on the
//!   number of other ports. But each batch takes about 0.6 us longer for every published port,
//!   because the kernel checks all jumps in the table.
//! - New connections are distributed over the backends by round robin, and never go to an
//!   unpublished container. Existing TCP connections continue until the container ends. UDP has no
//!   explicit close, so this component deletes UDP connections when their port is unpublished.
//! - After a failed call, the published ports are as before: the kernel rejects a batch as a whole,
//!   and the state in memory is restored.
//! - Packets from outside reach a container only through a published port, or as replies. A rule
//!   blocks packets from containers to the machine's 127.0.0.1, which the `route_localnet` setting
//!   would otherwise allow.
//! - A container can send packets and frames only with its own addresses. The machine accepts no
//!   routes, redirects or IPv6 addresses from a container.
//! - The machine forwards packets between non-Skep interfaces only if it did so before Skep
//!   started, or if the operator enables forwarding. Frames within other bridges are always
//!   allowed.
//!
//! **Crash and restart.** The network continues to work without the daemon. A new daemon calls
//! [`Network::restore_endpoints`] for each container that it finds, then [`Network::publish_at`].
//! Until the first [`Network::reconcile`], `publish_at` only stores the ports and does not change
//! the tables. Otherwise, the ports of containers that were not restored yet would be removed. The
//! new daemon recognises bridges and interface pairs by their alias text, and rules by their comments.
//!
//! **Periodic checks are fast.** The kernel reports link and address changes on a socket, and
//! counts table changes. So if nothing has changed, a reconcile only makes four short system calls
//! and reads a few settings. If containers have changed, a reconcile reads only the interfaces of
//! these containers.
//!
//! **Published ports are reserved** by a socket that is bound but does not listen. So a server that
//! is started later on the same port gets "address already in use", as Docker users expect. Without
//! this socket, the server would start but never receive a connection. A port that another process
//! already uses cannot be published. While the daemon is stopped, the ports are not reserved, but
//! the rules still work.
//!
//! **Addresses.** A port answers on all addresses of the machine, or only on one. Two containers
//! can have the same port number on different addresses. Most containers have no IPv6 address, and
//! the kernel cannot translate between IPv4 and IPv6. So the daemon itself accepts the IPv6
//! connections and copies their data (`relay.rs`). These connections end when the daemon stops.
//!
//! **IPv6 on the built-in networks** is enabled on first use ([`Network::use_ipv6`]), and stays on
//! until the daemon stops. Only endpoints that request an IPv6 address get one. So IPv6 does not
//! slow down the start of other containers, and a machine without IPv6 never forwards IPv6 packets.
//!
//! **Firewalls that drop by default.** The machine's FORWARD chain can drop container traffic. With
//! `bridge-nf-call-iptables`, even frames between two ports of one bridge pass through this chain.
//! Skep's own table cannot override a drop in another table. So Skep adds two accept rules per
//! bridge to the FORWARD chain (see `firewall`), after a jump to the administrator's rules. If
//! firewalld runs, Skep adds the bridges to a firewalld zone (see `firewalld`). An administrator
//! who drops packets in another table must allow the bridges there.
//!
//! **Why not a proxy process for each port?** Such a process needs memory, copies all data, and
//! hides the client's address. In Skep, only the relay for IPv6 connections has these drawbacks.
//! **Why not IPVS?** Many kernels lack this module, and it needs separate tools. **Why not the
//! programs `ip`, `nft` and `iptables`?** They may not be installed, and each call takes 9 ms
//! instead of 0.1 ms with netlink. There are two exceptions: Skep runs `iptables-legacy` for legacy
//! iptables rules, and `firewall-cmd` for firewalld zones.
//!
//! [`mesh`] connects the networks and ports of several machines. [`dns`] is the name server.
//!
//! To learn more, read `spec.rs`, then `network.rs` for the calls, then `tables.rs`
//! for the table as text, then `veth.rs`.
//!
//! - `network` contains the public calls. `state` decides the order of the changes.
//! - `bridges` manages the bridges, and `forwarding_switch` the machine's forwarding settings.
//! - `links` manages the host ends of interface pairs, and `link_remover` removes them in the
//!   background. Both use `machine_links`.
//! - `machine_network` finds the addresses that the machine uses without Skep. `settings` holds the
//!   operator's choices.
//! - `namespace` configures the network namespace of a container.
//! - `tables` manages the nftables tables, and the rules in tables of other programs. It uses
//!   `firewall_cmd` for the zones of firewalld. `nftables` encodes all requests for tables.
//! - `reserved_ports` holds the sockets that reserve published ports. `relay` serves the ports on
//!   IPv6 addresses.
//! - `pair_repair` repairs the interface pairs of running containers. `repair_log` remembers all
//!   repairs.
//!
//! One lock protects the whole state of the network. The kernel has one lock for all changes of
//! links and another one for all changes of tables, so several locks here would not be faster.

mod address;
mod bridge;
mod bridges;
mod changed_links;
mod conntrack;
pub mod dns;
mod endpoints;
mod error;
mod fast_path;
mod fingerprint;
mod firewall;
mod firewall_cmd;
mod firewalld;
mod forwarding;
mod forwarding_switch;
mod ipv6;
mod kernel_settings;
mod legacy_iptables;
mod link;
mod link_remover;
mod links;
mod machine_links;
mod machine_network;
pub mod mesh;
mod namespace;
mod netlink;
mod netlink_socket;
mod network;
mod nftables;
mod pair_repair;
mod port_alias;
mod ports;
mod relay;
mod repair_log;
mod reserved_ports;
mod settings;
mod spec;
mod state;
mod subnet_text;
mod sys;
mod sysctl;
mod tables;
mod veth;

pub use address::Lease;
pub use bridge::hardware_address;
pub use error::NetworkError;
pub use machine_network::{MachineNetwork, overlap};
pub use netlink_socket::switch_on_loopback;
pub use network::{Network, NetworkConfig};
pub(crate) use port_alias::{AliasChain, PortAlias, add_port_alias};
pub use settings::{NetworkSettings, SubnetPool, parse_bridge_address};
pub use spec::{
    DEFAULT_NETWORK, Endpoint, EndpointSpec, GATEWAY_NETWORK, MacvlanMode, NameLink, NetworkDriver, NetworkSpec,
    Protocol, PublishedPort, Subnet, needs_gateway, port_address,
};
pub(crate) use sys::in_namespace;
pub use tables::confined::ClosedNodes;

//! Errors of the network, with one variant for each operation.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::{fmt, io};

use skep_common::ContainerId;

use super::Protocol;

/// A network operation failed.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// All addresses of a network are leased.
    #[error(
        "lease an address on network {network}: all its addresses are taken; stop a container or use a larger subnet"
    )]
    Exhausted {
        /// Name of the network.
        network: String,
    },
    /// The spec of a network or an endpoint is invalid.
    #[error("use network {network}: {reason}")]
    Invalid {
        /// Name of the network.
        network: String,
        /// What is wrong, and what the user can do.
        reason: String,
    },
    /// Another endpoint has the requested address.
    #[error("connect to network {network}: the address {address} is already in use; use another one")]
    AddressInUse {
        /// Name of the network.
        network: String,
        /// The address.
        address: IpAddr,
    },
    /// An endpoint conflicts with another endpoint in another way.
    #[error("connect to network {network}: {reason}")]
    Conflict {
        /// Name of the network.
        network: String,
        /// What is in use, and what the user can do.
        reason: String,
    },
    /// The kernel has no IPv6.
    #[error("use IPv6: the kernel of this machine runs without it; use a network without IPv6")]
    NoIpv6,
    /// The interfaces, addresses or routes of the machine could not be read.
    #[error("read the network interfaces of this machine")]
    ReadLinks(#[source] io::Error),
    /// Another process uses the port, or a container has published the port on other addresses.
    #[error(
        "publish port {}: a process of this machine already uses it, or a container publishes it on another address; \
         stop it or choose another port",
        PortText(*address, *port, *protocol)
    )]
    PortInUse {
        /// The requested address.
        address: IpAddr,
        /// The requested port.
        port: u16,
        /// Transport protocol of the port.
        protocol: Protocol,
    },
    /// The machine does not have the requested address.
    #[error("publish port {}: this machine does not have this address", PortText(*address, *port, *protocol))]
    NoAddress {
        /// The requested address.
        address: IpAddr,
        /// The requested port.
        port: u16,
        /// Transport protocol of the port.
        protocol: Protocol,
    },
    /// SCTP ports cannot be published on IPv6 addresses.
    #[error("publish port {}: SCTP ports can only have an IPv4 address", PortText(*address, *port, Protocol::Sctp))]
    NoSctp {
        /// The requested address.
        address: IpAddr,
        /// The requested port.
        port: u16,
    },
    /// The port could not be reserved, for a reason other than "address in use".
    #[error("reserve port {}", PortText(*address, *port, *protocol))]
    Reserve {
        /// The requested address.
        address: IpAddr,
        /// The requested port.
        port: u16,
        /// Transport protocol of the port.
        protocol: Protocol,
        /// The error of the kernel.
        #[source]
        source: io::Error,
    },
    /// The thread that serves IPv6 connections could not be started.
    #[error("start the relay for IPv6 connections")]
    Relay(#[source] io::Error),
    /// A netlink socket could not be opened.
    #[error("open a netlink socket")]
    Socket(#[source] io::Error),
    /// The name of our bridge is already used by an interface of another program.
    #[error("create bridge {bridge}: another interface has that name; rename it or configure another name")]
    NameTaken {
        /// Name of the bridge.
        bridge: String,
    },
    /// The bridge or its address could not be read or changed.
    #[error("{action} bridge {bridge}")]
    Bridge {
        /// The failed operation, for example "create".
        action: &'static str,
        /// Name of the bridge.
        bridge: String,
        /// The error of the kernel.
        #[source]
        source: io::Error,
    },
    /// The interface pair of a container could not be created, configured or removed.
    #[error("{action} of container {id}")]
    Veth {
        /// The failed operation, for example "create the interfaces".
        action: &'static str,
        /// Id of the container.
        id: ContainerId,
        /// The error of the kernel.
        #[source]
        source: io::Error,
    },
    /// The nftables table could not be read.
    #[error("read nftables table {table}")]
    ReadTable {
        /// Name of the table.
        table: String,
        /// The error of the kernel.
        #[source]
        source: io::Error,
    },
    /// The kernel rejected a batch of changes. No change of the batch was applied.
    #[error("{change} in nftables table {table}")]
    ChangeTable {
        /// The first change that the kernel rejected.
        change: String,
        /// Name of the table.
        table: String,
        /// The error of the kernel.
        #[source]
        source: io::Error,
    },
    /// A kernel setting could not be read or written.
    #[error("change the kernel setting {}", path.display())]
    Setting {
        /// The file in `/proc/sys`.
        path: PathBuf,
        /// The error of the kernel.
        #[source]
        source: io::Error,
    },
    /// The firewall rules for the bridge's traffic could not be added or removed.
    #[error("allow the traffic of bridge {bridge} in the FORWARD chain of the machine's firewall")]
    Firewall {
        /// Name of the bridge.
        bridge: String,
        /// The error of the kernel or of `iptables-legacy`.
        #[source]
        source: io::Error,
    },
    /// Stale connections could not be deleted.
    #[error("delete stale connections of published UDP ports")]
    Conntrack(#[source] io::Error),
}

/// Returns the name of the protocol, for example `tcp` as in `8080/tcp`.
pub(crate) const fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        Protocol::Sctp => "sctp",
    }
}

/// Formats a port the way users write it, for example `8080/tcp` or `127.0.0.1:8080/tcp`.
struct PortText(IpAddr, u16, Protocol);

impl fmt::Display for PortText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(address, port, protocol) = *self;
        match address.is_unspecified() {
            true => write!(f, "{port}/{}", protocol_name(protocol)),
            false => write!(f, "{}/{}", SocketAddr::new(address, port), protocol_name(protocol)),
        }
    }
}

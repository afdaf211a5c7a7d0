//! Opens the DNS sockets inside the network namespace of a container.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{BorrowedFd, OwnedFd};

use super::{DNS_ADDRESS, DNS_PORT, DnsView};
use crate::{AliasChain, PortAlias, add_port_alias, in_namespace};

/// Redirects the standard DNS port to the port of the sockets. That port is above the kernel's
/// range of ephemeral ports.
const ALIAS: PortAlias = PortAlias { address: DNS_ADDRESS, alias: DNS_PORT, port: 61_053 };

/// Opens the sockets in the thread's network namespace, and redirects the DNS port to them.
fn open() -> io::Result<(UdpSocket, TcpListener)> {
    let address = SocketAddr::from((DNS_ADDRESS, ALIAS.port));
    let (udp, tcp) = (UdpSocket::bind(address)?, TcpListener::bind(address)?);
    udp.set_nonblocking(true)?;
    tcp.set_nonblocking(true)?;
    add_port_alias(ALIAS, AliasChain::Ports)?;
    Ok((udp, tcp))
}

/// Redirects the DNS port again, in case the container has flushed its firewall.
///
/// # Errors
/// If the firewall rules cannot be created.
pub fn restore_alias(netns: BorrowedFd<'_>) -> io::Result<()> {
    in_namespace(netns, || add_port_alias(ALIAS, AliasChain::Ports))
}

/// Opens the sockets. Returns the container's network namespace, its UDP socket and its TCP
/// socket.
///
/// # Errors
/// If the sockets or their firewall rules cannot be created.
pub fn open_sockets(netns: BorrowedFd<'_>, view: &DnsView) -> io::Result<[OwnedFd; 3]> {
    let (udp, tcp) = in_namespace(netns, open)?;
    // While the sockets are closed, queries are normally dropped, so that clients retry. But a
    // container without DNS names has fallback name servers. Its queries are refused, so that
    // it asks these servers at once.
    if view.networks.is_empty() {
        in_namespace(netns, || add_port_alias(ALIAS, AliasChain::Refusals))?;
    }
    Ok([netns.try_clone_to_owned()?, udp.into(), tcp.into()])
}

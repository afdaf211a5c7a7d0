//! Binds the listening sockets.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

use crate::EdgeError;

/// So many connections can wait for a proxy that restarts. The kernel may have a lower limit.
const BACKLOG: i32 = 16_384;

/// The kernel probes a silent connection at this interval, and so ends those of vanished clients.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// Checks that an edge could listen on an address.
///
/// # Errors
/// If the port is in use, also by a running edge.
pub fn check_port(address: SocketAddr) -> Result<(), EdgeError> {
    bind(address).map(drop).map_err(|error| refusal(address, error))
}

pub(super) fn listen(address: SocketAddr) -> Result<OwnedFd, EdgeError> {
    let socket = bind(address).and_then(|socket| rustix::net::listen(&socket, BACKLOG).map(|()| socket));
    socket.map_err(|error| refusal(address, error))
}

fn refusal(address: SocketAddr, error: Errno) -> EdgeError {
    match error {
        Errno::ADDRINUSE => EdgeError::PortTaken { address },
        _ => EdgeError::Listen { address, reason: io::Error::from(error).to_string() },
    }
}

/// Accepted connections inherit the options.
fn bind(address: SocketAddr) -> Result<OwnedFd, Errno> {
    let family = if address.is_ipv6() { AddressFamily::INET6 } else { AddressFamily::INET };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = match rustix::net::socket_with(family, SocketType::STREAM, flags, None) {
        Err(Errno::AFNOSUPPORT) if address.is_ipv6() && address.ip().is_unspecified() => {
            return bind((Ipv4Addr::UNSPECIFIED, address.port()).into());
        }
        result => result?,
    };
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_ip_freebind(&socket, true)?;
    sockopt::set_tcp_nodelay(&socket, true)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, PROBE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(&socket, PROBE_INTERVAL)?;
    rustix::net::bind(&socket, &address)?;
    Ok(socket)
}

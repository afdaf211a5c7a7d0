//! Reserves the published ports, so that no other process of this machine can use them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use super::relay::{Relay, RelayedPort};
use crate::ports::{ANY, PortBackend, PortKey, Ports};
use crate::{NetworkError, Protocol, PublishedPort, sys};

/// Maximum number of attempts to find a port number that is free for both IPv4 and IPv6. After
/// that, the caller gets a "port in use" error for the last port that was tried.
const CHOICE_ATTEMPTS: u32 = 16;

/// The reservation of one port.
#[derive(Debug)]
enum Reservation {
    /// A bound socket. For an IPv4 port, no data arrives at this socket, because the kernel sends
    /// the packets to a container.
    Socket(OwnedFd),
    /// The relay serves the port.
    Relayed(RelayedPort),
    /// The kernel does not support sockets of this kind, so no other process can use the port.
    Unneeded,
}

/// One reservation for each published port.
#[derive(Debug, Default)]
pub(crate) struct ReservedPorts {
    by_key: BTreeMap<PortKey, Reservation>,
    relay: Relay,
}

impl ReservedPorts {
    /// Reserves all ports, and returns them. For port 0 or a port range, picks a free port. If any
    /// port cannot be reserved, no port is reserved.
    pub(crate) fn reserve(&mut self, ports: &[PublishedPort]) -> Result<Vec<PublishedPort>, NetworkError> {
        let mut new = BTreeMap::new();
        let mut reserved = Vec::new();
        for port in ports {
            reserved.push(if port.last_choice > port.published {
                self.reserve_in_range(*port, ports, &mut new)?
            } else {
                self.reserve_one(*port, &mut new)?
            });
        }
        if new.keys().any(|key| key.address.is_ipv6()) {
            self.relay.start().map_err(NetworkError::Relay)?;
        }
        self.by_key.extend(new);
        Ok(reserved)
    }

    /// Reserves the first free host port in the range that `port` specifies. `all` lists all
    /// published ports of the container. Skips each number that an entry in `all` requests as a
    /// fixed port.
    fn reserve_in_range(
        &self,
        port: PublishedPort,
        all: &[PublishedPort],
        new: &mut BTreeMap<PortKey, Reservation>,
    ) -> Result<PublishedPort, NetworkError> {
        for published in port.published..=port.last_choice {
            let choice = PublishedPort { published, last_choice: 0, ..port };
            let is_fixed = all
                .iter()
                .any(|other| (other.published, other.protocol, other.last_choice) == (published, port.protocol, 0));
            if is_fixed || has_number(&self.by_key, &choice) || has_number(new, &choice) {
                continue;
            }
            match self.try_reserve(choice, new) {
                Err(NetworkError::PortInUse { .. }) => {}
                reserved => return reserved,
            }
        }
        Err(NetworkError::PortInUse {
            address: port.address.unwrap_or(ANY),
            port: port.last_choice,
            protocol: port.protocol,
        })
    }

    fn reserve_one(
        &self,
        port: PublishedPort,
        new: &mut BTreeMap<PortKey, Reservation>,
    ) -> Result<PublishedPort, NetworkError> {
        for _ in 1..CHOICE_ATTEMPTS {
            match self.try_reserve(port, new) {
                Err(NetworkError::PortInUse { .. }) if port.published == 0 => {}
                reserved => return reserved,
            }
        }
        self.try_reserve(port, new)
    }

    /// Reserves a published port with one socket for each of its [`PortKey`]s. After an error, the
    /// map `new` is unchanged.
    fn try_reserve(
        &self,
        mut port: PublishedPort,
        new: &mut BTreeMap<PortKey, Reservation>,
    ) -> Result<PublishedPort, NetworkError> {
        let mut sockets = Vec::new();
        for key in PortKey::of(&port) {
            let key = PortKey { port: port.published, ..key };
            if self.by_key.contains_key(&key) || new.contains_key(&key) {
                continue;
            }
            let reservation = open(key, port.address.is_some())?;
            if port.published == 0 {
                port.published = reservation.chosen_port().map_err(|source| reserve_error(key, source))?;
            }
            sockets.push((PortKey { port: port.published, ..key }, reservation));
        }
        new.extend(sockets);
        Ok(port)
    }

    /// Frees the ports in `keys` that no container publishes any more. For the remaining ports in
    /// `keys`, updates the backends in the relay.
    pub(crate) fn settle(&mut self, keys: &BTreeSet<PortKey>, ports: &Ports) {
        for key in keys {
            if ports.backend_count(*key) == 0 {
                self.by_key.remove(key);
            } else if key.address.is_ipv6() {
                self.serve(*key, ports.backends(*key));
            }
        }
    }

    fn serve(&mut self, key: PortKey, backends: Vec<PortBackend>) {
        let reservation = match self.by_key.remove(&key) {
            Some(Reservation::Socket(socket)) => {
                match socket.try_clone().and_then(|copy| self.relay.serve(key.protocol, copy, backends)) {
                    Ok(port) => Reservation::Relayed(port),
                    Err(error) => {
                        tracing::warn!(port = key.port, %error, "a published port does not answer over IPv6");
                        // The port stays reserved. The relay tries again when the backends of the
                        // port change.
                        Reservation::Socket(socket)
                    }
                }
            }
            Some(Reservation::Relayed(port)) => {
                port.set_backends(backends);
                Reservation::Relayed(port)
            }
            Some(Reservation::Unneeded) => Reservation::Unneeded,
            None => return,
        };
        self.by_key.insert(key, reservation);
    }
}

impl Reservation {
    /// Returns the port number that the kernel has chosen for the socket.
    fn chosen_port(&self) -> io::Result<u16> {
        match self {
            Self::Socket(socket) => sys::bound_port(socket),
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }
}

/// Returns whether the number and the protocol of `port` are reserved on any address.
fn has_number(reservations: &BTreeMap<PortKey, Reservation>, port: &PublishedPort) -> bool {
    let first = PortKey { protocol: port.protocol, port: port.published, address: ANY };
    reservations.range(first..).next().is_some_and(|(key, _)| (key.protocol, key.port) == (first.protocol, first.port))
}

/// Reserves a port. `is_explicit` is true if the user has asked for this address. If it is false,
/// missing IPv6 support is not an error.
fn open(key: PortKey, is_explicit: bool) -> Result<Reservation, NetworkError> {
    let PortKey { protocol, port, address } = key;
    if protocol == Protocol::Sctp && address.is_ipv6() {
        return Err(NetworkError::NoSctp { address, port });
    }
    match sys::reserve(protocol, SocketAddr::new(address, port)) {
        Ok(socket) => Ok(Reservation::Socket(socket)),
        Err(e) if is_unsupported(&e) && (protocol == Protocol::Sctp || !is_explicit) => Ok(Reservation::Unneeded),
        Err(e) => Err(reserve_error(key, e)),
    }
}

/// Returns whether the error means that the kernel does not support this protocol or address
/// family.
pub(crate) fn is_unsupported(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EAFNOSUPPORT | libc::EPROTONOSUPPORT | libc::ESOCKTNOSUPPORT))
}

pub(crate) fn reserve_error(key: PortKey, source: io::Error) -> NetworkError {
    let PortKey { protocol, port, address } = key;
    match source.kind() {
        io::ErrorKind::AddrInUse => NetworkError::PortInUse { address, port, protocol },
        io::ErrorKind::AddrNotAvailable => NetworkError::NoAddress { address, port, protocol },
        _ => NetworkError::Reserve { address, port, protocol, source },
    }
}

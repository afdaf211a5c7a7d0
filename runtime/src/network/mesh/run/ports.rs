//! Reserves the ingress ports, relays connections from IPv6 clients, and computes the rules for the
//! ports.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::os::fd::OwnedFd;

use rustix::net::Shutdown;

use super::super::model::{IngressPort, PortId};
use super::super::tables::content::TableContent;
use super::super::tables::ingress::{self, PortRules};
use super::super::tables::listing::Tally;
use super::super::{MeshError, MeshPart};
use super::pass::{PartStatus, Pass};
use crate::container::Protocol;
use crate::network::error::protocol_name;
use crate::network::ports::PortBackend;
use crate::network::run::relay::{Relay, RelayedPort};
use crate::network::{NetworkError, sys};

/// The reservation of a port for one address family.
#[derive(Debug, Default)]
enum Held {
    /// The port is not reserved, and does not answer.
    #[default]
    No,
    /// A bound socket that accepts no connections. The socket is `None` if the kernel does not
    /// support sockets of this kind. In that case no other program can use the port either.
    Closed {
        _socket: Option<OwnedFd>,
    },
    Relayed(RelayedPort),
}

#[derive(Debug, Default)]
struct PortState {
    wanted: Option<IngressPort>,
    /// The address to which the reservations `ipv4` and `ipv6` apply.
    address: Option<IpAddr>,
    ipv4: Held,
    ipv6: Held,
    rules: Option<PortRules>,
    status: PartStatus,
}

/// All ingress ports.
#[derive(Debug, Default)]
pub(super) struct IngressPorts {
    by_id: BTreeMap<PortId, PortState>,
    /// The ports that have changed, or whose reservation must be tried again.
    changed: BTreeSet<PortId>,
    relay: Relay,
}

impl IngressPorts {
    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(super) fn set(&mut self, id: PortId, port: Option<IngressPort>) {
        if self.by_id.get(&id).and_then(|state| state.wanted.as_ref()) != port.as_ref() {
            self.by_id.entry(id).or_default().wanted = port;
            self.changed.insert(id);
        }
    }

    /// Makes the next update compute the rules of all ports again.
    pub(super) fn touch_all(&mut self) {
        self.changed.extend(self.by_id.keys());
    }

    pub(super) fn problem(&self, id: PortId) -> Option<&String> {
        self.by_id.get(&id)?.status.problem.as_ref()
    }

    pub(super) fn report(&self) -> impl Iterator<Item = MeshPart> {
        self.by_id.iter().filter_map(|(id, state)| state.status.report(part(*id), None))
    }

    /// Returns the destinations for new flows to a UDP port.
    pub(super) fn udp_targets(&self, port: u16) -> &[SocketAddrV4] {
        let rules = self.by_id.get(&(Protocol::Udp, port)).and_then(|state| state.rules.as_ref());
        rules.map_or(&[], |rules| &rules.targets)
    }

    /// Reserves the changed ports, and writes their rules to `content`. Returns the UDP ports whose
    /// rules have changed.
    pub(super) fn update(
        &mut self,
        content: &mut TableContent,
        locate: impl Fn(u16) -> Option<Ipv4Addr>,
        pass: &mut Pass<'_>,
    ) -> BTreeSet<u16> {
        let mut udp = BTreeSet::new();
        for id in std::mem::take(&mut self.changed) {
            let mut state = self.by_id.remove(&id).unwrap_or_default();
            let rules = state.wanted.clone().map(|port| {
                let targets = ingress::targets(id.1, &port, &locate);
                let reserved = state.reserve(id, port.address, &targets, &mut self.relay);
                if reserved.is_err() {
                    self.changed.insert(id);
                    pass.needs_retry = true;
                }
                // A missing address is not an error. The address may belong to another peer, or
                // this machine may get the address later.
                let is_elsewhere = matches!(reserved, Err(NetworkError::NoAddress { .. }));
                state.status.tally =
                    Tally { wanted: usize::from(!is_elsewhere), found: reserved.is_ok().into(), foreign: 0 };
                pass.finish(
                    &part(id),
                    &mut state.status,
                    if is_elsewhere { Ok(()) } else { reserved.map_err(MeshError::from) },
                );
                let address = ipv4_address(port.address).filter(|_| !matches!(state.ipv4, Held::No));
                PortRules { address, is_served: !port.is_local_only && !port.backends.is_empty(), targets }
            });
            if rules != state.rules {
                ingress::set_port(content, id, state.rules.as_ref(), rules.as_ref());
                udp.extend((id.0 == Protocol::Udp).then_some(id.1));
            }
            if rules.is_some() {
                self.by_id.insert(id, PortState { rules, ..state });
            }
        }
        udp
    }
}

impl PortState {
    fn reserve(
        &mut self,
        id: PortId,
        address: Option<IpAddr>,
        targets: &[SocketAddrV4],
        relay: &mut Relay,
    ) -> Result<(), NetworkError> {
        if std::mem::replace(&mut self.address, address) != address {
            (self.ipv4, self.ipv6) = (Held::No, Held::No);
        }
        if let (Some(address), Held::No) = (ipv4_address(address), &self.ipv4) {
            self.ipv4 = Held::Closed { _socket: open(id, address.into())? };
        }
        match (address.unwrap_or(Ipv6Addr::UNSPECIFIED.into()), id.0) {
            (IpAddr::V4(_), _) => Ok(()),
            (_, Protocol::Sctp) => address.map_or(Ok(()), |address| Err(NetworkError::NoSctp { address, port: id.1 })),
            (address, _) => self.relay(id, address, targets, relay),
        }
    }

    /// Relays connections from IPv6 clients to the targets. Without a target, connections are
    /// refused.
    fn relay(
        &mut self,
        id: PortId,
        address: IpAddr,
        targets: &[SocketAddrV4],
        relay: &mut Relay,
    ) -> Result<(), NetworkError> {
        let backends: Vec<_> =
            targets.iter().map(|target| PortBackend { address: *target.ip(), port: target.port() }).collect();
        match &self.ipv6 {
            Held::Relayed(port) if !backends.is_empty() => port.set_backends(backends),
            Held::Closed { .. } if backends.is_empty() => {}
            _ => {
                self.ipv6 = Held::No;
                self.ipv6 = match open(id, address)? {
                    Some(socket) if !backends.is_empty() => {
                        let served = relay.start().and_then(|()| relay.serve(id.0, socket, backends));
                        Held::Relayed(served.map_err(|source| NetworkError::Relay { source })?)
                    }
                    socket => {
                        // After the shutdown, a TCP socket stops listening but keeps its port. For
                        // a UDP socket, the call returns an error, which is ignored.
                        let _ = socket.as_ref().map(|socket| rustix::net::shutdown(socket, Shutdown::Read));
                        Held::Closed { _socket: socket }
                    }
                };
            }
        }
        Ok(())
    }
}

fn part((protocol, port): PortId) -> String {
    format!("port {port}/{}", protocol_name(protocol))
}

const fn ipv4_address(address: Option<IpAddr>) -> Option<Ipv4Addr> {
    match address {
        None => Some(Ipv4Addr::UNSPECIFIED),
        Some(IpAddr::V4(address)) => Some(address),
        Some(IpAddr::V6(_)) => None,
    }
}

/// Binds a socket. Returns `None` if the kernel does not support this protocol or address family.
fn open((protocol, port): PortId, address: IpAddr) -> Result<Option<OwnedFd>, NetworkError> {
    let source = match sys::reserve(protocol, SocketAddr::new(address, port)) {
        Ok(socket) => return Ok(Some(socket)),
        Err(error) => error,
    };
    match (source.kind(), source.raw_os_error()) {
        (_, Some(libc::EAFNOSUPPORT | libc::EPROTONOSUPPORT | libc::ESOCKTNOSUPPORT)) => Ok(None),
        (io::ErrorKind::AddrInUse, _) => Err(NetworkError::PortInUse { address, port, protocol }),
        (io::ErrorKind::AddrNotAvailable, _) => Err(NetworkError::NoAddress { address, port, protocol }),
        _ => Err(NetworkError::Reserve { address, port, protocol, source }),
    }
}

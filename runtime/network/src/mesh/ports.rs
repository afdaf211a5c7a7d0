//! Reserves the ingress ports, relays connections from IPv6 clients, and computes the rules for the
//! ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::net::Shutdown;

use super::flows::Flow;
use super::model::{HostPort, IngressPort, PortId};
use super::pass::{PartStatus, Pass};
use super::tables::content::TableContent;
use super::tables::ingress;
use super::tables::ingress::PortRules;
use super::tables::listing::Tally;
use super::{MeshError, MeshPart};
use crate::error::protocol_name;
use crate::nftables::IpVersion;
use crate::ports::{PortBackend, PortKey};
use crate::relay::{Relay, RelayedPort};
use crate::reserved_ports::{is_unsupported, reserve_error};
use crate::{NetworkError, Protocol, sys};

/// The reservation of a port for one address family.
#[derive(Debug, Default)]
enum HeldPort {
    /// The port is not reserved, and accepts no connections.
    #[default]
    No,
    /// A bound socket that reserves the port but accepts no connections. The socket is `None` if
    /// the kernel does not support this socket type. In that case the port needs no reservation,
    /// because other programs cannot open such a socket either.
    Closed {
        _socket: Option<OwnedFd>,
    },
    Relayed(RelayedPort),
}

#[derive(Debug, Default)]
struct PortState {
    wanted: Option<IngressPort>,
    /// The addresses to which the reservations `ipv4` and `ipv6` apply.
    addresses: [Option<IpAddr>; 2],
    ipv4: HeldPort,
    ipv6: HeldPort,
    /// The reservations for [`IngressPort::further_addresses`].
    further: BTreeMap<IpAddr, HeldPort>,
    /// The relay for connections from other peers, used if the port is published on a single IPv6
    /// address. This machine usually does not have that address, so the relay listens on the
    /// machine's ingress address instead.
    for_peers: HeldPort,
    /// The rules for IPv4 and for IPv6.
    rules: [Option<PortRules>; 2],
    status: PartStatus,
}

/// Describes how this machine reaches its peers over the ingress device.
pub(super) struct IngressPeers<'a> {
    /// Returns the ingress address of a peer, or `None` if the peer cannot get connections.
    pub(super) locate: &'a dyn Fn(IpVersion, u16) -> Option<IpAddr>,
    /// The IPv6 address of the device, if the device has one.
    pub(super) own_ipv6: Option<Ipv6Addr>,
}

/// All ingress ports.
#[derive(Debug, Default)]
pub(super) struct IngressPorts {
    by_id: BTreeMap<PortId, PortState>,
    /// The desired IPv6 rules of the host ports. Their current rules are in `by_id`.
    host: BTreeMap<PortId, PortRules>,
    /// The ports that have changed, or whose reservation must be tried again.
    changed: BTreeSet<PortId>,
    relay: Relay,
}

impl IngressPorts {
    /// Returns whether there is no ingress port. Host ports do not count.
    pub(super) fn is_empty(&self) -> bool {
        self.by_id.values().all(|state| state.wanted.is_none())
    }

    pub(super) fn has_host_ports(&self) -> bool {
        !self.host.is_empty()
    }

    pub(super) fn set_host(&mut self, id: PortId, port: Option<HostPort>) {
        self.host.remove(&id);
        if let Some(HostPort { address, backends }) = port {
            let (addresses, targets) = (vec![IpAddr::V6(address)], backends.into_iter().map(SocketAddr::V6).collect());
            self.host.insert(id, PortRules { addresses, is_served: false, is_relayed: false, targets });
        }
        self.changed.insert(id);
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

    /// Returns whether a UDP flow still goes to one of the port's targets. If the port has no IPv6
    /// targets, an IPv6 flow is valid if it goes to the relay.
    pub(super) fn is_current(&self, flow: Flow) -> bool {
        let state = self.by_id.get(&(Protocol::Udp, flow.called.port()));
        let rules = state.and_then(|state| state.rules[usize::from(flow.called.is_ipv6())].as_ref());
        let targets: &[SocketAddr] = rules.map_or(&[], |rules| &rules.targets);
        targets.contains(&flow.reached) || (flow.called.is_ipv6() && targets.is_empty() && flow.reached == flow.called)
    }

    /// Reserves the changed ports, and writes their rules to `contents` (one for IPv4, one for
    /// IPv6). Returns the UDP ports whose rules have changed, each with the IP version of the rules.
    pub(super) fn update(
        &mut self,
        contents: [&mut TableContent; 2],
        peers: &IngressPeers<'_>,
        pass: &mut Pass<'_>,
    ) -> BTreeSet<(u16, IpVersion)> {
        let mut udp = BTreeSet::new();
        for id in std::mem::take(&mut self.changed) {
            let mut state = self.by_id.remove(&id).unwrap_or_default();
            let rules = match state.wanted.clone() {
                Some(port) => self.reserve(&mut state, (id, &port), peers, pass),
                None => [None, self.host.get(&id).cloned()],
            };
            for (place, version) in [IpVersion::V4, IpVersion::V6].into_iter().enumerate() {
                let (old, new) = (state.rules[place].as_ref(), rules[place].as_ref());
                if old != new {
                    ingress::set_port(&mut *contents[place], version, id, old, new);
                    udp.extend((id.0 == Protocol::Udp).then_some((id.1, version)));
                }
            }
            if state.wanted.is_some() {
                self.by_id.insert(id, PortState { rules, ..state });
            } else if self.host.contains_key(&id) {
                self.by_id.insert(id, PortState { rules, ..PortState::default() });
            }
        }
        udp
    }

    /// Reserves a port, and returns its rules for IPv4 and IPv6.
    fn reserve(
        &mut self,
        state: &mut PortState,
        (id, port): (PortId, &IngressPort),
        peers: &IngressPeers<'_>,
        pass: &mut Pass<'_>,
    ) -> [Option<PortRules>; 2] {
        let [ipv4, ipv6] = [IpVersion::V4, IpVersion::V6]
            .map(|version| ingress::targets(version, id.1, port, |peer| (peers.locate)(version, peer)));
        let is_served = !port.is_local_only && !port.backends.is_empty();
        let for_ipv6 = port.ipv6_address.map(IpAddr::V6).or(port.address);
        let has_ipv6 = for_ipv6.is_none_or(|address| address.is_ipv6());
        let has_one_address = for_ipv6.is_some_and(|address| !address.is_unspecified());
        let inner = peers.own_ipv6.filter(|_| id.0 != Protocol::Sctp && has_ipv6 && has_one_address && is_served);
        // Release the `for_peers` socket first, because it would prevent binding the port on all
        // addresses.
        if inner.is_none() {
            state.for_peers = HeldPort::No;
        }
        state.further.retain(|address, _| port.further_addresses.contains(address));
        let first = state.reserve(id, [port.address, for_ipv6], &ipv4, &mut self.relay);
        let further = state.reserve_further(id, &port.further_addresses, &ipv4, &mut self.relay);
        let reserved = more_serious(first, further);
        let relayed = inner.map_or(Ok(()), |own| state.for_peers.relay(id, own.into(), &ipv4, &mut self.relay));
        if reserved.is_err() || relayed.is_err() {
            self.changed.insert(id);
            pass.needs_retry = true;
        }
        // A missing address is not an error. The address may belong to another peer, or this
        // machine may get the address later.
        let is_elsewhere = matches!(reserved, Err(NetworkError::NoAddress { .. }));
        state.status.tally = Tally { wanted: usize::from(!is_elsewhere), found: reserved.is_ok().into(), foreign: 0 };
        let result = if is_elsewhere { relayed } else { reserved.and(relayed) };
        pass.finish(&part(id), &mut state.status, result.map_err(MeshError::from));

        let address = ipv4_address(port.address).filter(|_| !matches!(state.ipv4, HeldPort::No)).map(IpAddr::V4);
        let ipv4 = PortRules {
            addresses: state.addresses_with(address, IpVersion::V4),
            is_served,
            is_relayed: false,
            targets: ipv4,
        };
        let address = Some(for_ipv6.unwrap_or(Ipv6Addr::UNSPECIFIED.into()));
        let addresses = state.addresses_with(address.filter(|_| !matches!(state.ipv6, HeldPort::No)), IpVersion::V6);
        let relay = if has_one_address { &state.for_peers } else { &state.ipv6 };
        let is_relayed = is_served && matches!(relay, HeldPort::Relayed(_));
        [Some(ipv4), has_ipv6.then_some(PortRules { addresses, is_served, is_relayed, targets: ipv6 })]
    }
}

impl PortState {
    /// Reserves the port for IPv4 and for IPv6. The IPv6 port is reserved even if this machine does
    /// not have the IPv4 address in `addresses`, because the IPv4 and IPv6 addresses can belong to
    /// different peers.
    fn reserve(
        &mut self,
        id: PortId,
        addresses: [Option<IpAddr>; 2],
        targets: &[SocketAddr],
        relay: &mut Relay,
    ) -> Result<(), NetworkError> {
        if std::mem::replace(&mut self.addresses, addresses) != addresses {
            (self.ipv4, self.ipv6) = (HeldPort::No, HeldPort::No);
        }
        let [for_ipv4, for_ipv6] = addresses;
        let mut missing = Ok(());
        if let (Some(address), HeldPort::No) = (ipv4_address(for_ipv4), &self.ipv4) {
            match open(id, address.into()) {
                Err(error @ NetworkError::NoAddress { .. }) => missing = Err(error),
                opened => self.ipv4 = HeldPort::Closed { _socket: opened? },
            }
        }
        let reserved = match (for_ipv6.unwrap_or(Ipv6Addr::UNSPECIFIED.into()), id.0) {
            (IpAddr::V4(_), _) => Ok(()),
            // The relay does not support SCTP. Without targets, the call only reserves the port.
            (address, Protocol::Sctp) => self.ipv6.relay(id, address, &[], relay),
            (address, _) => self.ipv6.relay(id, address, targets, relay),
        };
        reserved.and(missing)
    }

    /// Reserves the port on each of these addresses that this machine has.
    fn reserve_further(
        &mut self,
        id: PortId,
        addresses: &[IpAddr],
        targets: &[SocketAddr],
        relay: &mut Relay,
    ) -> Result<(), NetworkError> {
        let mut result = Ok(());
        for address in addresses {
            let held = self.further.entry(*address).or_default();
            let reserved = match (address, &*held) {
                (IpAddr::V6(_), _) => {
                    held.relay(id, *address, if id.0 == Protocol::Sctp { &[] } else { targets }, relay)
                }
                (_, HeldPort::No) => open(id, *address).map(|socket| *held = HeldPort::Closed { _socket: socket }),
                _ => Ok(()),
            };
            result = more_serious(result, reserved);
        }
        result
    }

    /// Returns `first`, and the further addresses of this IP version on which the port is reserved.
    fn addresses_with(&self, first: Option<IpAddr>, version: IpVersion) -> Vec<IpAddr> {
        let held = self.further.iter().filter(|(_, held)| !matches!(held, HeldPort::No)).map(|(address, _)| *address);
        first.into_iter().chain(held.filter(|address| IpVersion::of(*address) == version)).collect()
    }
}

/// Combines the results of two reservations. A missing address must not hide another error.
fn more_serious(first: Result<(), NetworkError>, second: Result<(), NetworkError>) -> Result<(), NetworkError> {
    if matches!(first, Err(NetworkError::NoAddress { .. })) { second.and(first) } else { first.and(second) }
}

impl HeldPort {
    /// Relays connections from IPv6 clients to the IPv4 targets. Without a target, connections are
    /// refused.
    fn relay(
        &mut self,
        id: PortId,
        address: IpAddr,
        targets: &[SocketAddr],
        relay: &mut Relay,
    ) -> Result<(), NetworkError> {
        let backend =
            |target: &SocketAddr| Some(PortBackend { address: ipv4_address(Some(target.ip()))?, port: target.port() });
        let backends: Vec<_> = targets.iter().filter_map(backend).collect();
        match &*self {
            Self::Relayed(port) if !backends.is_empty() => port.set_backends(backends),
            Self::Closed { .. } if backends.is_empty() => {}
            _ => {
                *self = Self::No;
                *self = match open(id, address)? {
                    Some(socket) if !backends.is_empty() => {
                        let served = relay.start().and_then(|()| relay.serve(id.0, socket, backends));
                        Self::Relayed(served.map_err(NetworkError::Relay)?)
                    }
                    socket => {
                        // After the shutdown, a TCP socket stops listening but keeps its port. For
                        // a UDP socket, the call returns an error, which is ignored.
                        let _ = socket.as_ref().map(|socket| rustix::net::shutdown(socket, Shutdown::Read));
                        Self::Closed { _socket: socket }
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
    match sys::reserve(protocol, SocketAddr::new(address, port)) {
        Ok(socket) => Ok(Some(socket)),
        Err(error) if is_unsupported(&error) => Ok(None),
        Err(error) => Err(reserve_error(PortKey { protocol, port, address }, error)),
    }
}

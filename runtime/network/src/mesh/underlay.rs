//! Finds the interface through which this machine reaches its peers.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::device::Transport;
use super::model::{LocalPeer, vxlan_overhead};
use super::routing;
use crate::ipv6::IPV6_MTU_MIN;
use crate::netlink_socket::Socket;
use crate::{bridge, link};

/// The MTU of Ethernet. This value is used if no interface leads to other machines.
const USUAL_MTU: u32 = 1500;

/// Name of the loopback interface. Its MTU is ignored, because it does not apply to packets for
/// other machines.
const LOOPBACK: &str = "lo";

/// The properties of the network between the peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Underlay {
    pub(super) local: LocalPeer,
    /// Whether this machine's mesh address is assigned to one of its interfaces. If not, the
    /// machine is behind NAT.
    pub(super) is_own_address: bool,
    /// Name of the interface, or an empty string.
    pub(super) interface: String,
    pub(super) mtu: u32,
}

impl Underlay {
    /// Returns default properties, used when the kernel provides no information.
    pub(super) const fn assumed(local: LocalPeer) -> Self {
        Self { local, is_own_address: false, interface: String::new(), mtu: USUAL_MTU }
    }

    /// Reads the properties of the interface that has the local address. If there is no such
    /// interface, uses the interface of the default route.
    pub(super) fn read(socket: &mut Socket, local: LocalPeer) -> io::Result<Self> {
        let addresses = socket.list(&bridge::list_all_addresses(), bridge::parse_any_address)?;
        let own = addresses.iter().find(|(_, address)| *address == local.address).map(|(index, _)| *index);
        // The request fails if the machine has no default route.
        let default = socket.get(&routing::default_route(local.address), bridge::parse_route).unwrap_or_default();
        let assumed = Self { is_own_address: own.is_some(), ..Self::assumed(local) };
        for index in own.into_iter().chain(default) {
            if let Some(link) = socket.get(&link::get_index(index), link::parse)?.filter(|link| link.name != LOOPBACK) {
                return Ok(Self { interface: link.name, mtu: link.mtu, ..assumed });
            }
        }
        Ok(assumed)
    }

    /// Keeps the `previous` MTU if no interface was found. A machine can lose its address for a moment,
    /// and this must not change the MTU of all containers.
    pub(super) fn or_mtu_of(self, previous: Option<&Self>) -> Self {
        let mtu = previous.filter(|_| self.interface.is_empty()).map_or(self.mtu, |previous| previous.mtu);
        Self { mtu, ..self }
    }

    /// Returns the transport for unencrypted devices.
    pub(super) fn transport(&self) -> Transport {
        let source = match self.local.address {
            address if self.is_own_address => address,
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        Transport { source, port: self.local.port, tunnel: None }
    }

    /// Returns the MTU of the encrypted tunnel: the underlay MTU minus WireGuard's overhead (32
    /// bytes, a UDP header and an IP header). The result is never below the IPv6 minimum. If the
    /// underlay MTU is too small for that minimum, the encrypted packets are fragmented.
    pub(super) fn tunnel_mtu(&self) -> u32 {
        self.mtu.saturating_sub(if self.local.address.is_ipv4() { 60 } else { 80 }).max(IPV6_MTU_MIN)
    }

    /// Returns the MTU for encrypted devices. These devices use IPv6 inside the tunnel.
    pub(super) fn encrypted_mtu(&self) -> u32 {
        self.tunnel_mtu().saturating_sub(vxlan_overhead(IpAddr::V6(Ipv6Addr::UNSPECIFIED)))
    }

    /// Returns the MTU of the ingress device.
    pub(super) fn ingress_mtu(&self) -> u32 {
        self.device_mtu(self.local.ingress.is_encrypted, self.local.ingress.mtu)
    }

    /// Returns the largest device MTU that fits the underlay, capped at `limit`.
    pub(super) fn device_mtu(&self, is_encrypted: bool, limit: Option<u32>) -> u32 {
        let largest = if is_encrypted { self.encrypted_mtu() } else { self.unencrypted_mtu() };
        largest.min(limit.unwrap_or(u32::MAX))
    }

    /// Returns the MTU for unencrypted devices.
    pub(super) const fn unencrypted_mtu(&self) -> u32 {
        self.mtu.saturating_sub(vxlan_overhead(self.local.address))
    }
}

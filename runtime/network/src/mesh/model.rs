//! Defines the values that describe the desired state of the mesh. Also computes names and
//! addresses from these values.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::ops::Range;

use ipnet::Ipv4Net;

use crate::ipv6::own_address;
use crate::{NetworkConfig, Protocol};

/// The standard UDP port of VXLAN. *Source:* RFC 7348.
pub const DEFAULT_PORT: u16 = 4789;

/// The default VXLAN network identifier of the ingress device. Overlays must use other numbers.
pub const INGRESS_VNI: u32 = 4096;

/// Source ports of our VXLAN packets. Only root can bind these ports, so the receiver can detect
/// packets forged by an unprivileged user on a peer.
pub(super) const SOURCE_PORTS: Range<u16> = 512..1024;

/// Placeholder IP and hardware addresses, used as the next hop for all replies to other peers. When
/// a reply leaves the machine, an nftables rule fills in the hardware address of the real peer.
pub(super) const ANSWER_HOP: (Ipv4Addr, MacAddress) = (Ipv4Addr::new(247, 91, 0, 1), [2, 0x5b, 0, 1, 0, 1]);

/// The packet mark and its mask for reply packets to other peers. The low 16 bits of the mark are
/// the peer's number.
pub(super) const ANSWER_MARK: (u32, u32) = (0x5b5b_0000, 0xffff_0000);

/// Network of the addresses inside the encrypted tunnel. The last 16 bits are the peer's number.
const TUNNEL_NETWORK: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0x5b, 0);

/// A public key of WireGuard.
pub(super) type PublicKey = [u8; 32];

/// An Ethernet address.
pub(super) type MacAddress = [u8; 6];

/// The protocol and number of a published port.
pub(super) type PortId = (Protocol, u16);

/// The identity and the network settings of this machine in the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalPeer {
    /// Number of this machine, at least 1. No other peer may have the same number.
    pub number: u16,
    /// The address at which the other peers reach this machine.
    pub address: IpAddr,
    /// UDP port for VXLAN. All peers must use the same port. Encrypted packets use `port + 1`.
    pub port: u16,
    /// The network between the ingress devices. All peers must use the same values.
    pub ingress: IngressNetwork,
    /// Whether the encrypted tunnel runs and gets test packets, although no network may use it.
    pub tests_tunnel: bool,
}

/// The network over which peers forward the connections to ingress ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IngressNetwork {
    /// The subnet for the peers' ingress addresses. It must have room for the highest peer number.
    pub subnet: Ipv4Net,
    /// The gateway address of the subnet. It is skipped when addresses are assigned to peers.
    pub gateway: Ipv4Addr,
    /// Upper limit for the MTU in bytes. The actual MTU is lower if the underlay network requires
    /// it.
    pub mtu: Option<u32>,
    /// Whether the packets use the encrypted tunnel.
    pub is_encrypted: bool,
}

impl IngressNetwork {
    /// The default ingress network. Its subnet is in the reserved range 240.0.0.0/4, so it does not
    /// overlap the operator's networks. Linux routes this range like any other range.
    pub const RESERVED: Self = Self {
        subnet: Ipv4Net::new_assert(Ipv4Addr::new(247, 90, 0, 0), 15),
        gateway: ANSWER_HOP.0,
        mtu: None,
        is_encrypted: false,
    };

    /// Returns the address of a peer on the ingress device. Peer N has the Nth address of the
    /// subnet, not counting the gateway.
    #[must_use]
    pub fn address(self, peer: u16) -> Ipv4Addr {
        let first = self.subnet.network().to_bits();
        let plain = first.saturating_add(peer.into());
        let is_after_gateway = first < self.gateway.to_bits() && self.gateway.to_bits() <= plain;
        Ipv4Addr::from_bits(plain.saturating_add(is_after_gateway.into()))
    }
}

impl LocalPeer {
    /// Returns the UDP port of the encrypted tunnel.
    pub(super) fn tunnel_port(self) -> u16 {
        self.port.checked_add(1).unwrap_or(u16::MAX - 1)
    }
}

/// The remote end of the encrypted tunnel to one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TunnelPeer {
    pub(super) key: PublicKey,
    pub(super) endpoint: SocketAddr,
}

/// Another machine in the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The address at which this machine reaches the peer.
    pub address: IpAddr,
    /// The peer's public key. Without a key, the peer is unreachable on encrypted overlays.
    pub public_key: Option<[u8; 32]>,
    /// Whether this peer is known only for its WireGuard key. Its unencrypted packets are dropped.
    pub is_key_only: bool,
}

/// A virtual network that spans several peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overlay {
    /// The VXLAN network identifier, below 2^24.
    pub vni: u32,
    /// Name of the bridge to which the local containers are connected. The bridge need not exist
    /// yet.
    pub bridge: String,
    /// Whether packets between peers are encrypted.
    pub is_encrypted: bool,
    /// Upper limit for the MTU in bytes. The actual MTU is lower if the underlay network requires
    /// it.
    pub mtu: Option<u32>,
}

/// A container on an overlay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverlayEndpoint {
    /// The container's addresses on the overlay.
    pub addresses: Vec<IpAddr>,
    /// The container's hardware address on the overlay.
    pub hardware: [u8; 6],
    /// Number of the peer on which the container runs.
    pub peer: u16,
}

/// A virtual address, which distributes new connections over its backends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Balancer {
    /// The virtual address.
    pub address: IpAddr,
    /// Addresses of the backends. Backends with a different IP version than the virtual address are
    /// ignored. If there are no backends, connections are refused immediately.
    pub backends: Vec<IpAddr>,
}

/// A published port that accepts connections on every peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IngressPort {
    /// The address on which the port accepts connections. If `None`, the port accepts them on
    /// all IPv4 and IPv6 addresses.
    pub address: Option<IpAddr>,
    /// An additional IPv6 address for the port, used when `address` is an IPv4 address.
    pub ipv6_address: Option<Ipv6Addr>,
    /// More addresses for the port. The two fields above must have a single address of the same IP
    /// version.
    pub further_addresses: Vec<IpAddr>,
    /// Whether connections go only to local backends, and are never forwarded to another peer.
    pub is_local_only: bool,
    /// The backends on this machine.
    pub backends: Vec<SocketAddrV4>,
    /// The IPv6 addresses of the local backends that listen on IPv6. If the list is empty, the
    /// daemon relays IPv6 clients to the IPv4 addresses in `backends`, except for SCTP.
    pub ipv6_backends: Vec<SocketAddrV6>,
    /// The other peers that have backends, as pairs of (peer number, backend count). Connections
    /// are forwarded to these peers only if this machine has no backend.
    pub peers: Vec<(u16, u32)>,
}

/// The IPv6 backends of a port that containers publish only on this machine. The parent module
/// `network` reserves the port, serves its IPv4 clients, and has its relay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    /// The address on which the port accepts connections. `::` means all IPv6 addresses.
    pub address: Ipv6Addr,
    /// The containers that listen on IPv6.
    pub backends: Vec<SocketAddrV6>,
}

/// Returns the hardware address of a peer's ingress device.
pub(super) fn ingress_hardware(peer: u16) -> MacAddress {
    let [high, low] = peer.to_be_bytes();
    [2, 0x5b, 0, 0, high, low]
}

/// Returns the IPv6 address of a peer's ingress device. For `peer` 0, returns the subnet address.
pub(super) fn ingress_ipv6(peer: u16) -> Ipv6Addr {
    own_address(IngressNetwork::RESERVED.subnet.addr(), peer.into())
}

/// Returns the IPv6 address of [`ANSWER_HOP`].
pub(super) fn answer_hop_ipv6() -> Ipv6Addr {
    own_address(IngressNetwork::RESERVED.subnet.addr(), 0x1_0001)
}

/// Returns the address of a peer inside the encrypted tunnel.
pub(super) fn tunnel_address(peer: u16) -> Ipv6Addr {
    Ipv6Addr::from(TUNNEL_NETWORK.to_bits() | u128::from(peer))
}

/// Returns the number of the peer that has this address inside the encrypted tunnel.
pub(super) fn tunnel_peer(address: IpAddr) -> Option<u16> {
    let IpAddr::V6(address) = address else { return None };
    u16::try_from(address.to_bits() ^ TUNNEL_NETWORK.to_bits()).ok()
}

/// Returns the number of bytes that VXLAN adds to each packet. The number depends on the IP version
/// of the underlay `address`.
pub(super) const fn vxlan_overhead(address: IpAddr) -> u32 {
    if address.is_ipv4() { 50 } else { 70 }
}

/// The names of all interfaces and tables of one mesh.
#[derive(Clone, Debug)]
pub(super) struct MeshNames {
    /// The prefix of all interface names. The prefix has at most 7 bytes, because an interface name
    /// has at most 15 bytes.
    prefix: String,
    table: String,
}

impl MeshNames {
    pub(super) fn new(config: &NetworkConfig) -> Self {
        let prefix = config.bridge_name.chars().filter(char::is_ascii).take(7).collect();
        Self { prefix, table: config.nft_table.clone() }
    }

    pub(super) fn ingress_device(&self) -> String {
        format!("{}-in", self.prefix)
    }

    pub(super) fn tunnel_device(&self) -> String {
        format!("{}-wg", self.prefix)
    }

    pub(super) fn overlay_device(&self, vni: u32) -> String {
        format!("{}-v{vni:x}", self.prefix)
    }

    /// Returns whether an interface name has the form of [`Self::overlay_device`].
    pub(super) fn is_overlay_device(&self, name: &str) -> bool {
        let vni = name.strip_prefix(&self.prefix).and_then(|rest| rest.strip_prefix("-v"));
        vni.is_some_and(|vni| u32::from_str_radix(vni, 16).is_ok())
    }

    pub(super) fn table(&self, purpose: &str) -> String {
        format!("{}-{purpose}", self.table)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ingress_address_allocation_skips_the_gateway() {
        let network = IngressNetwork {
            subnet: "10.11.0.0/29".parse().unwrap(),
            gateway: [10, 11, 0, 2].into(),
            ..IngressNetwork::RESERVED
        };
        assert_eq!([1, 2, 5].map(|peer| network.address(peer).octets()[3]), [1, 3, 6]);
        assert_eq!(IngressNetwork::RESERVED.address(u16::MAX), Ipv4Addr::new(247, 90, 255, 255));
    }
}

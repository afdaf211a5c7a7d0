//! Tells the private addresses of a rented machine from its public ones.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// What to do if a machine no longer has the address that its node advertises.
pub const LOST_CURE: &str = "run `systemctl restart skep` on it, and it takes the new address of the same interface; for another \
                             interface, first write `advertise-addr: INTERFACE` into /etc/skep/daemon.yaml";

/// Returns whether an address belongs to a private IPv4 network or to a VPN. *Source:* RFC 1918, RFC 6598.
#[must_use]
pub fn is_private(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(ip) if ip.is_private() || matches!(ip.octets(), [100, 64..128, ..]))
}

/// The networks that the internet cannot reach: private ranges, VPNs, loopback and link-local addresses.
pub const INNER_NETWORKS: [IpNet; 9] = [
    ipv4([10, 0], 8),
    ipv4([172, 16], 12),
    ipv4([192, 168], 16),
    ipv4([100, 64], 10),
    ipv4([127, 0], 8),
    ipv4([169, 254], 16),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0)), 7),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::LOCALHOST), 128),
];

const fn ipv4([first, second]: [u8; 2], prefix: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(first, second, 0, 0)), prefix)
}

/// Returns whether packets to an address may cross the internet.
#[must_use]
pub fn is_public(address: IpAddr) -> bool {
    !INNER_NETWORKS.iter().any(|network| network.contains(&address.to_canonical()))
}

/// Returns whether other software has created this interface for its containers or virtual machines.
#[must_use]
pub fn is_inner_bridge(name: &str) -> bool {
    let is_short_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    ["docker0", "docker_gwbridge"].contains(&name)
        || name.strip_prefix("br-").is_some_and(is_short_id)
        || ["virbr", "lxcbr", "lxdbr", "incusbr", "podman"].iter().any(|start| name.starts_with(start))
}

/// Returns the private addresses among those of one machine, which come with their interfaces.
///
/// An address on an interface with a public one is left out. Its network belongs to the provider: either other
/// customers share it, or no other machine reaches it.
#[must_use]
pub fn private_addresses(own: &[(&str, IpAddr)]) -> Vec<IpAddr> {
    let is_outside = |name: &str| own.iter().any(|(it, ip)| *it == name && ip.is_ipv4() && is_public(*ip));
    own.iter().filter(|(name, ip)| is_private(*ip) && !is_outside(name)).map(|(_, ip)| *ip).collect()
}

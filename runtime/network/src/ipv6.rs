//! Computes the IPv6 addresses of the built-in networks and of the ingress network.
//!
//! These are unique local addresses (RFC 4193). Each one is derived from the interface's IPv4
//! address. So the addresses need no configuration, and each address always maps to the same
//! hardware address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv6Net};

use super::{NetworkSpec, Subnet};

/// The smallest MTU with which an interface can use IPv6. *Source:* RFC 8200.
pub(crate) const IPV6_MTU_MIN: u32 = 1280;

/// The prefix length of each subnet.
pub(crate) const PREFIX_LEN: u8 = 64;

/// The range that contains all subnets.
pub(crate) const OWN_RANGE: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0xfd73, 0x6b65, 0, 0, 0, 0, 0, 0), 32);

/// Builds an IPv6 address in Skep's own range. The subnet is derived from the IPv4 address
/// `network`, and `host` is the host part.
pub(crate) fn own_address(network: Ipv4Addr, host: u32) -> Ipv6Addr {
    Ipv6Addr::from_bits(OWN_RANGE.addr().to_bits() | (u128::from(network.to_bits()) << 64) | u128::from(host))
}

/// Returns whether the address is routable: not loopback, not link-local, and not in Skep's own
/// range.
pub(crate) fn is_routable(address: Ipv6Addr) -> bool {
    !address.is_loopback() && !address.is_unicast_link_local() && !OWN_RANGE.contains(&address)
}

impl NetworkSpec {
    /// Adds the IPv6 subnet to the spec of a built-in network. An endpoint gets an IPv6 address
    /// only if it uses the returned spec. Call [`super::Network::use_ipv6`] first.
    #[must_use]
    pub fn with_own_ipv6(self) -> Self {
        let Some(IpAddr::V4(gateway)) = self.ipv4.gateway else { return self };
        let Some(gateway) = self.own_ipv6(gateway) else { return self };
        let net = IpNet::V6(Ipv6Net::new_assert(gateway, PREFIX_LEN));
        Self { ipv6: Some(Subnet { gateway: Some(gateway.into()), ..Subnet::new(net) }), ..self }
    }

    /// Returns the IPv6 address that is derived from an IPv4 address on a built-in network. Returns
    /// `None` for all other networks.
    pub(crate) fn own_ipv6(&self, address: Ipv4Addr) -> Option<Ipv6Addr> {
        let IpNet::V4(net) = self.ipv4.net else { return None };
        (!self.has_names()).then(|| own_address(net.network(), address.to_bits()))
    }
}

#[cfg(test)]
mod tests {
    use super::super::spec::tests::network;
    use super::*;

    #[test]
    fn only_built_in_networks_get_a_computed_ipv6_subnet() {
        let subnet = network("bridge", "172.30.0.1/16").with_own_ipv6().ipv6.unwrap();
        assert_eq!(subnet.net.to_string(), "fd73:6b65:ac1e::/64");
        assert_eq!(subnet.gateway.unwrap().to_string(), "fd73:6b65:ac1e::ac1e:1");
        assert_eq!(network("other", "172.18.0.1/16").with_own_ipv6().ipv6, None);
    }

    #[test]
    fn local_and_skep_internal_addresses_are_not_routable() {
        let all = ["::1", "fe80::1", "fd73:6b65:ac1e::1", "fd00::1", "2001:db8::1"];
        assert_eq!(all.map(|text| is_routable(text.parse().unwrap())), [false, false, false, true, true]);
    }
}

//! Computes the kernel requests that bring one of Skep's bridges to its desired state.
//!
//! [`next_change`] returns only one change. The caller applies it, reads the state again, and calls
//! the function again. So the same code can create a bridge and repair an existing one.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};

use super::ipv6::IPV6_MTU_MIN;
use super::link::{self, Link};
use super::netlink::wire::{
    AF_INET, IFA_ADDRESS, IFA_BROADCAST, IFA_LOCAL, IFLA_ADDRESS, IFLA_GROUP, IFLA_IFNAME, IFLA_INFO_KIND,
    IFLA_LINKINFO, IFLA_MTU, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, RT_TABLE_MAIN, RTA_DST, RTA_OIF, RTM_GETADDR,
    RTM_GETROUTE, RTM_NEWADDR, RTM_NEWLINK, RTM_NEWROUTE, RTN_LOCAL, RTN_UNICAST,
};
use super::netlink::{Attributes, Message, attribute, number};
use super::{NetworkDriver, NetworkSpec};

/// The MTU of the bridge if the machine has no default route. This is the usual MTU of Ethernet.
pub(crate) const MTU_DEFAULT: u32 = 1500;

/// Interface group of all bridges of Skep: "skep" in ASCII. Firewall rules use this group to match
/// the bridges of all Skep networks on the machine.
pub(crate) const GROUP: u32 = 0x736b_6570;

/// Number of bytes that VXLAN adds to each packet if the underlay network uses IPv4. *Source:* RFC
/// 7348.
const VXLAN_BYTES: u32 = 50;

/// The IPv6 address family (`AF_INET6`), as stored in the first byte of a netlink message.
pub(crate) const FAMILY_IPV6: u8 = 10;

/// Marker that is appended to a bridge's alias (its description in the kernel). It records that
/// IPv6 forwarding was off until Skep enabled it for this bridge.
pub(crate) const IPV6_MARK: &str = "; IPv6 forwarding was off";

/// The desired state of a bridge.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Bridge {
    /// Name of the bridge, at most 15 bytes.
    pub(crate) name: String,
    /// The subnets, IPv4 first. Each value is the bridge's own address with the subnet's prefix
    /// length, such as `172.18.0.1/16`. Containers use this address as their gateway. For an
    /// overlay network, only the subnet matters, because the bridge has no address.
    pub(crate) subnets: Vec<IpNet>,
    /// Whether the bridge belongs to an overlay. The machine then has no address on the bridge, and
    /// does not take part in the overlay's traffic.
    pub(crate) is_overlay: bool,
    /// Whether forwarding between the bridge and other interfaces is blocked.
    pub(crate) is_closed: bool,
    /// Whether containers reach each other only through published ports.
    pub(crate) isolates_containers: bool,
    /// Whether packets leave the machine with the container's address.
    pub(crate) keeps_source_address: bool,
    /// The MTU that the user has chosen, if any.
    pub(crate) chosen_mtu: Option<u32>,
}

impl Bridge {
    /// Returns the bridge of a network, or `None` if networks of this kind have no bridge.
    pub(crate) fn of(network: &NetworkSpec) -> Option<Self> {
        let is_overlay = match network.driver {
            NetworkDriver::Bridge => false,
            NetworkDriver::Overlay => true,
            NetworkDriver::Macvlan { .. } | NetworkDriver::Ipvlan { .. } => return None,
        };
        let subnets = network.subnets().map(|subnet| {
            let with_gateway = subnet.gateway.and_then(|gateway| IpNet::new(gateway, subnet.net.prefix_len()).ok());
            with_gateway.unwrap_or(subnet.net)
        });
        Some(Self {
            name: network.bridge(),
            subnets: subnets.collect(),
            is_overlay,
            is_closed: is_overlay || network.is_internal,
            isolates_containers: network.isolates_containers && !is_overlay,
            keeps_source_address: network.keeps_source_address,
            chosen_mtu: network.mtu,
        })
    }

    /// Returns a bridge with one address and no options.
    pub(crate) fn with_gateway(name: String, address: Ipv4Net) -> Self {
        Self { name, subnets: vec![address.into()], ..Self::default() }
    }

    /// Returns the addresses that the machine has on the bridge.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpNet> {
        self.subnets.iter().copied().filter(|_| !self.is_overlay)
    }

    /// Returns whether the machine has an IPv6 address on the bridge.
    pub(crate) fn routes_ipv6(&self) -> bool {
        self.addresses().any(|address| address.addr().is_ipv6())
    }

    /// Returns the MTU of the bridge and its veth pairs. `outside` is the MTU of the machine's
    /// default route. `current` is the new MTU of an overlay network whose MTU was updated.
    /// `current` takes precedence over the network's original MTU.
    pub(crate) fn mtu(&self, outside: u32, current: Option<u32>) -> u32 {
        let default = if self.is_overlay { outside.saturating_sub(VXLAN_BYTES) } else { outside };
        let mtu = current.or(self.chosen_mtu).unwrap_or(default);
        // The kernel deletes the IPv6 addresses of an interface whose MTU is too small.
        if self.subnets.iter().any(|subnet| subnet.addr().is_ipv6()) { mtu.max(IPV6_MTU_MIN) } else { mtu }
    }

    /// Returns the hardware address of the bridge.
    pub(crate) fn mac(&self) -> [u8; 6] {
        match self.subnets.first() {
            Some(IpNet::V4(net)) if self.is_overlay => hardware_address(net.network()),
            Some(IpNet::V4(net)) => hardware_address(net.addr()),
            _ => hardware_address(Ipv4Addr::UNSPECIFIED),
        }
    }
}

/// Returns a bridge's alias (its description in the kernel). A restarted daemon recognizes its own
/// bridges by this alias. The alias contains `main`, the name of the default bridge.
pub(crate) fn alias(main: &str, has_ipv6_mark: bool) -> String {
    format!("skep: a network beside {main}{}", if has_ipv6_mark { IPV6_MARK } else { "" })
}

/// Returns whether an interface is a bridge of this daemon. `main` is the name of the daemon's
/// default bridge.
pub(crate) fn belongs_to(link: &Link, main: &str) -> bool {
    link.kind == "bridge" && link.alias == alias(main, has_ipv6_mark(link))
}

/// Returns whether Skep has enabled IPv6 forwarding for this bridge.
pub(crate) fn has_ipv6_mark(link: &Link) -> bool {
    link.alias.ends_with(IPV6_MARK)
}

/// One change of the bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BridgeChange {
    /// Name of the operation for error messages, for example "create".
    pub(crate) action: &'static str,
    /// The request to the kernel.
    pub(crate) message: Message,
}

/// Returns the next change, or `None` if the bridge has the desired state and the desired alias.
/// `addresses` contains all addresses in the namespace, each with the index of its interface.
pub(crate) fn next_change(
    (want, alias): (&Bridge, Option<&str>),
    have: Option<&Link>,
    addresses: &[(u32, IpAddr)],
    mtu: u32,
) -> Option<BridgeChange> {
    let Some(have) = have else {
        // Create an overlay's bridge with a wrong MTU on purpose. A later step corrects the MTU,
        // and this explicit change makes the kernel keep the value fixed. Otherwise, the bridge
        // would use the smallest MTU of its ports (1500 without ports). An overlay needs a fixed
        // MTU, because its VXLAN device copies the bridge's MTU.
        let first_mtu = mtu.saturating_add(want.is_overlay.into());
        return Some(BridgeChange { action: "create", message: create(want, first_mtu) });
    };
    if have.group != GROUP {
        let attributes = Attributes::new().u32(IFLA_GROUP, GROUP);
        let message = Message::new(RTM_NEWLINK, 0, &link::header(have.index, false), &attributes);
        return Some(BridgeChange { action: "set the group of", message });
    }
    if let Some(alias) = alias.filter(|alias| *alias != have.alias) {
        return Some(BridgeChange { action: "set the alias of", message: link::set_alias(have.index, alias) });
    }
    if want.is_overlay && have.mtu != mtu {
        return Some(BridgeChange { action: "set the MTU of", message: link::set_mtu(have.index, mtu) });
    }
    // Add the addresses before bringing the bridge up, so that a bridge that is up is always fully
    // configured.
    if let Some(missing) = want.addresses().find(|address| !addresses.contains(&(have.index, address.addr()))) {
        return Some(BridgeChange { action: "add the address of", message: add_any_address(have.index, missing) });
    }
    (!have.up).then(|| BridgeChange { action: "switch on", message: link::set_link_up(have.index) })
}

/// Returns the request that creates the bridge with a fixed MAC address. Without a fixed address, a
/// bridge uses the lowest MAC address of its ports. The bridge's MAC address could then change when
/// a container starts or stops. The other containers would keep the old address of their gateway
/// until their ARP entries expire.
fn create(want: &Bridge, mtu: u32) -> Message {
    let info = Attributes::new().text(IFLA_INFO_KIND, "bridge");
    let attributes = Attributes::new()
        .text(IFLA_IFNAME, &want.name)
        .u32(IFLA_MTU, mtu)
        .u32(IFLA_GROUP, GROUP)
        .bytes(IFLA_ADDRESS, &want.mac())
        .nest(IFLA_LINKINFO, &info);
    Message::new(RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, &link::header(0, false), &attributes)
}

/// Returns the request that adds an address to an interface.
pub(crate) fn add_address(index: u32, address: Ipv4Net) -> Message {
    let [a, b, c, d] = index.to_ne_bytes();
    let header = [AF_INET, address.prefix_len(), 0, 0, a, b, c, d];
    let attributes = Attributes::new()
        .bytes(IFA_LOCAL, &address.addr().octets())
        .bytes(IFA_ADDRESS, &address.addr().octets())
        .bytes(IFA_BROADCAST, &address.broadcast().octets());
    Message::new(RTM_NEWADDR, NLM_F_CREATE | NLM_F_REPLACE, &header, &attributes)
}

/// Returns the request that adds an IPv4 or IPv6 address. For IPv6, duplicate address detection is
/// disabled, so the address is usable immediately. This is safe, because the address pool never
/// assigns an address twice.
pub(crate) fn add_any_address(index: u32, address: IpNet) -> Message {
    const NO_DUPLICATE_SEARCH: u8 = 2;
    let [a, b, c, d] = index.to_ne_bytes();
    match address {
        IpNet::V4(address) => add_address(index, address),
        IpNet::V6(address) => {
            let header = [FAMILY_IPV6, address.prefix_len(), NO_DUPLICATE_SEARCH, 0, a, b, c, d];
            let attributes = Attributes::new().bytes(IFA_ADDRESS, &address.addr().octets());
            Message::new(RTM_NEWADDR, NLM_F_CREATE | NLM_F_REPLACE, &header, &attributes)
        }
    }
}

/// Creates a request that lists all addresses of the namespace.
pub(crate) fn list_all_addresses() -> Message {
    Message::new(RTM_GETADDR, 0, &[0; 8], &Attributes::new())
}

/// Parses the body of an address message. Returns the interface index and the address.
pub(crate) fn parse_any_address(body: &[u8]) -> Option<(u32, IpAddr)> {
    let (head, list) = body.split_at_checked(8)?;
    let bytes = attribute(list, IFA_LOCAL).or_else(|| attribute(list, IFA_ADDRESS))?;
    Some((number(&head[4..])?, from_octets(bytes)?))
}

/// Returns the request that adds the route to a subnet of a bridge. The kernel adds an identical
/// route automatically when the bridge gets `address`.
pub(crate) fn subnet_route(address: IpNet, index: u32) -> Message {
    const BY_KERNEL: u8 = 2;
    const ON_LINK: u8 = 253;
    const METRIC: u16 = 6;
    const PREFERRED_SOURCE: u16 = 7;
    const IPV6_METRIC: u32 = 256;
    let attributes = Attributes::new().bytes(RTA_DST, &octets(address.network())).u32(RTA_OIF, index);
    let (family, attributes) = match address {
        IpNet::V4(_) => (AF_INET, attributes.bytes(PREFERRED_SOURCE, &octets(address.addr()))),
        IpNet::V6(_) => (FAMILY_IPV6, attributes.u32(METRIC, IPV6_METRIC)),
    };
    let head = [family, address.prefix_len(), 0, 0, RT_TABLE_MAIN, BY_KERNEL, ON_LINK, RTN_UNICAST, 0, 0, 0, 0];
    Message::new(RTM_NEWROUTE, NLM_F_CREATE | NLM_F_EXCL, &head, &attributes)
}

/// Creates a request that lists all routes of the namespace.
pub(crate) fn list_routes() -> Message {
    Message::new(RTM_GETROUTE, 0, &[0; 12], &Attributes::new())
}

/// Parses the body of a route message, and returns the route's destination. The result can also be
/// one of the machine's own addresses, because the kernel has a local route for each of them.
/// Returns `None` for a prefix shorter than 8 bits, because VPN programs use such routes in place
/// of a default route.
pub(crate) fn parse_destination(body: &[u8]) -> Option<IpNet> {
    let (head, list) = body.split_at_checked(12)?;
    let net = IpNet::new(from_octets(attribute(list, RTA_DST)?)?, head[1]).ok()?;
    ([RTN_UNICAST, RTN_LOCAL].contains(&head[7]) && net.prefix_len() >= 8).then_some(net)
}

/// Returns the bytes of an address in network byte order.
pub(crate) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

/// Returns the address with these 4 or 16 bytes in network byte order.
pub(crate) fn from_octets(bytes: &[u8]) -> Option<IpAddr> {
    let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    ipv4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Parses the body of a route message. Returns the index of the interface.
pub(crate) fn parse_route(body: &[u8]) -> Option<u32> {
    number(attribute(body.get(12..)?, RTA_OIF)?)
}

/// Derives a MAC address from an IPv4 address: the byte 02 (locally administered), the letter "S",
/// and the four address bytes. This keeps ARP caches valid when a new container reuses the IPv4
/// address of an earlier one.
#[must_use]
pub fn hardware_address(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [0x02, b'S', a, b, c, d]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn want() -> Bridge {
        Bridge::with_gateway("br0".into(), "10.9.0.1/24".parse().unwrap())
    }

    fn action(have: Option<&Link>, addresses: &[(u32, IpAddr)]) -> Option<&'static str> {
        next_change((&want(), None), have, addresses, 1500).map(|s| s.action)
    }

    #[test]
    fn bridge_gets_an_address_before_being_enabled() {
        let down = Link { index: 4, group: GROUP, ..Link::default() };
        assert_eq!(action(Some(&Link { group: 0, ..down.clone() }), &[]), Some("set the group of"));
        let up = Link { up: true, ..down.clone() };
        let mine = [(4, want().subnets[0].addr())];
        assert_eq!(action(None, &[]), Some("create"));
        assert_eq!(action(Some(&down), &[]), Some("add the address of"));
        assert_eq!(action(Some(&down), &mine), Some("switch on"));
        assert_eq!(action(Some(&up), &mine), None);
    }

    #[test]
    fn bridge_can_have_the_same_address_as_another_interface() {
        let up = Link { index: 4, group: GROUP, up: true, ..Link::default() };
        assert_eq!(action(Some(&up), &[(5, want().subnets[0].addr())]), Some("add the address of"));
    }

    #[test]
    fn route_parser_accepts_local_routes_and_skips_broadcast_routes() {
        const RTN_BROADCAST: u8 = 3;
        let destination = |kind: u8| {
            let head = [AF_INET, 32, 0, 0, 0, 0, 0, kind, 0, 0, 0, 0];
            let list = Attributes::new().bytes(RTA_DST, &[10, 9, 0, 7]);
            parse_destination(&[head.as_slice(), list.as_bytes()].concat())
        };
        assert_eq!(destination(RTN_LOCAL), Some("10.9.0.7/32".parse().unwrap()));
        assert_eq!(destination(RTN_BROADCAST), None);
    }

    #[test]
    fn mtu_of_an_ipv6_bridge_is_at_least_1280() {
        let mut dual = want();
        dual.subnets.push("fd09::1/64".parse().unwrap());
        assert_eq!([want().mtu(1200, None), dual.mtu(1200, None), dual.mtu(1400, None)], [1200, 1280, 1400]);
    }
}

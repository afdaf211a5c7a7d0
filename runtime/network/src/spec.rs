//! Describes networks and endpoints. An endpoint connects a container to a network.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::NetworkError;
use super::ipv6::IPV6_MTU_MIN;

/// Id and name of the default network. A container is on this network if its spec lists no network.
pub const DEFAULT_NETWORK: &str = "bridge";

/// Id and name of the network that gives external access to containers on overlay networks.
pub const GATEWAY_NETWORK: &str = "gateway";

/// Prefix of generated bridge names.
pub(crate) const BRIDGE_PREFIX: &str = "sk-";

/// Maximum length of an interface name in bytes. *Source:* `IFNAMSIZ` in `linux/if.h`.
const INTERFACE_NAME_MAX: usize = 15;

/// Limits for the MTU. *Source:* RFC 791.
const MTU_MIN: u32 = 68;
const MTU_MAX: u32 = 65_535;

/// A network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkSpec {
    /// Id of the network. The generated bridge name contains its first 12 characters.
    pub id: String,
    /// Name that users see.
    pub name: String,
    /// The kind of the network.
    pub driver: NetworkDriver,
    /// The IPv4 addresses.
    pub ipv4: Subnet,
    /// The IPv6 addresses.
    pub ipv6: Option<Subnet>,
    /// Whether the network is internal: its containers cannot reach other networks.
    pub is_internal: bool,
    /// The MTU in bytes. If `None`, the MTU of the machine's default route is used, minus the size
    /// of the VXLAN headers for an overlay network. The mesh later computes the final MTU of an
    /// overlay network, which overrides this value.
    pub mtu: Option<u32>,
    /// Whether containers reach each other only through published ports.
    pub isolates_containers: bool,
    /// Whether packets leave the machine with the container's address, without masquerading.
    pub keeps_source_address: bool,
    /// Name of the bridge. If this is `None`, the name is derived from the id.
    pub bridge_name: Option<String>,
    /// The host address to use if a published port does not specify one. `None` means all
    /// addresses.
    pub host_address: Option<Ipv4Addr>,
}

/// The kind of a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NetworkDriver {
    /// A bridge whose gateway is this machine.
    #[default]
    Bridge,
    /// The local part of a network that spans several nodes. It is a bridge without a host IP
    /// address. The caller chooses the addresses of the containers.
    Overlay,
    /// Each container has its own hardware address on an interface of the machine.
    Macvlan {
        /// Name of the machine's interface.
        parent: String,
        /// Decides how containers on the same interface reach each other.
        mode: MacvlanMode,
    },
    /// The containers share the hardware address of an interface of the machine (layer 2 mode).
    Ipvlan {
        /// Name of the machine's interface.
        parent: String,
    },
}

/// The mode of a macvlan interface. *Source:* ip-link(8).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MacvlanMode {
    /// Containers reach each other directly.
    #[default]
    Bridge,
    /// Containers cannot reach each other.
    Private,
    /// Containers reach each other through the switch outside the machine.
    Vepa,
    /// One container takes over the interface.
    Passthru,
}

/// The IPv4 or IPv6 addresses of a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Subnet {
    /// The subnet. Containers reach its addresses directly, without a router.
    #[serde(with = "super::subnet_text::required")]
    pub net: IpNet,
    /// Address of the router. On a bridge network, the router is this machine.
    pub gateway: Option<IpAddr>,
    /// The part of `net` from which addresses are leased. `None` means all of `net`.
    #[serde(with = "super::subnet_text::optional")]
    pub range: Option<IpNet>,
    /// Addresses that are never assigned to a container.
    pub reserved: Vec<IpAddr>,
}

/// Describes the connection of a container to a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointSpec {
    /// The network. The runtime creates it if it does not exist yet.
    pub network: NetworkSpec,
    /// IPv4 address. `None` means any free address.
    pub ipv4: Option<Ipv4Addr>,
    /// IPv6 address. `None` means any free address, if the network has IPv6.
    pub ipv6: Option<Ipv6Addr>,
    /// Further addresses of the interface, from 169.254.0.0/16 or fe80::/10.
    pub link_local: Vec<IpAddr>,
    /// Hardware address. If `None`, [`super::hardware_address`] derives it from the IPv4 address.
    pub mac: Option<[u8; 6]>,
    /// DNS names of the container on this network. The names resolve only while the container runs.
    pub names: Vec<String>,
    /// Aliases for other containers (`--link`). Only this container can resolve these aliases.
    pub links: Vec<NameLink>,
    /// Name of the interface in the container. If `None`, the first free name is used (`eth0`,
    /// `eth1`, …).
    pub interface: Option<String>,
    /// Priority of this endpoint. The container's endpoint with the highest priority gets the
    /// default route and the published ports.
    pub gateway_priority: i32,
}

/// A private name for another container on the same network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameLink {
    /// A DNS name of the other container.
    pub target: String,
    /// The private name.
    pub alias: String,
}

/// The connection of a container to a network, including the addresses and the interface name that
/// the runtime has chosen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The spec from the caller.
    pub spec: EndpointSpec,
    /// IPv4 address.
    pub ipv4: Ipv4Addr,
    /// IPv6 address, if the network has IPv6.
    pub ipv6: Option<Ipv6Addr>,
    /// Hardware address. An ipvlan interface uses the hardware address of its parent interface
    /// instead.
    pub mac: [u8; 6],
    /// Name of the interface in the container.
    pub interface: String,
}

impl NetworkSpec {
    /// Returns the name of the network's bridge.
    #[must_use]
    pub fn bridge(&self) -> String {
        self.bridge_name.clone().unwrap_or_else(|| BRIDGE_PREFIX.chars().chain(self.id.chars()).take(15).collect())
    }

    /// Returns the IPv4 subnet, and the IPv6 subnet if there is one.
    pub fn subnets(&self) -> impl Iterator<Item = &Subnet> {
        std::iter::once(&self.ipv4).chain(&self.ipv6)
    }

    /// Returns whether containers can have their default route on this network.
    #[must_use]
    pub fn has_default_route(&self) -> bool {
        !self.is_internal && self.driver != NetworkDriver::Overlay && self.ipv4.gateway.is_some()
    }

    /// Returns whether the containers of this network have DNS names.
    #[must_use]
    pub fn has_names(&self) -> bool {
        self.id != DEFAULT_NETWORK && self.id != GATEWAY_NETWORK
    }

    /// Checks that the network can work.
    ///
    /// # Errors
    /// [`NetworkError::Invalid`], which describes the problem.
    pub fn check(&self) -> Result<(), NetworkError> {
        let problem = self.subnets().find_map(Subnet::problem).or_else(|| self.problem());
        problem.map_or(Ok(()), |reason| Err(NetworkError::Invalid { network: self.name.clone(), reason }))
    }

    fn problem(&self) -> Option<String> {
        let mtu_min = if self.ipv6.is_some() { IPV6_MTU_MIN } else { MTU_MIN };
        if !self.ipv4.net.addr().is_ipv4() || self.ipv6.as_ref().is_some_and(|subnet| subnet.net.addr().is_ipv4()) {
            return Some("a subnet has the wrong address family".to_owned());
        }
        if let Some(mtu) = self.mtu.filter(|mtu| !(mtu_min..=MTU_MAX).contains(mtu)) {
            return Some(format!("an MTU of {mtu} cannot work; use a number from {mtu_min} to {MTU_MAX}"));
        }
        if self.driver == NetworkDriver::Bridge && self.subnets().any(|subnet| subnet.gateway.is_none()) {
            return Some("each subnet of a bridge network needs a gateway".to_owned());
        }
        match &self.driver {
            NetworkDriver::Bridge | NetworkDriver::Overlay => interface_name_problem(&self.bridge()),
            NetworkDriver::Macvlan { parent, .. } | NetworkDriver::Ipvlan { parent } => interface_name_problem(parent),
        }
    }
}

impl Subnet {
    /// Creates a subnet without a gateway.
    #[must_use]
    pub fn new(net: IpNet) -> Self {
        Self { net: net.trunc(), ..Self::default() }
    }

    /// Returns whether this address can be assigned to an interface. The subnet's first address and
    /// the IPv4 broadcast address are reserved.
    #[must_use]
    pub fn has_host(&self, address: IpAddr) -> bool {
        let is_broadcast = address.is_ipv4() && address == self.net.broadcast();
        self.net.contains(&address) && address != self.net.network() && !is_broadcast
    }

    pub(crate) fn problem(&self) -> Option<String> {
        let net = self.net;
        let first = net.network();
        if net.prefix_len() + 2 > net.max_prefix_len() {
            return Some(format!("subnet {net} is too small for a gateway and a container; use a shorter prefix"));
        }
        if first.is_loopback() || first.is_multicast() || first.is_unspecified() {
            return Some(format!("subnet {net} has special addresses; use a private range such as 10.20.0.0/24"));
        }
        if let Some(range) = self.range.filter(|range| !net.contains(range)) {
            return Some(format!("the address range {range} is not a part of subnet {net}"));
        }
        let outside = self.gateway.iter().chain(&self.reserved).find(|address| !self.has_host(**address));
        outside.map(|address| format!("{address} is not a usable address of subnet {net}"))
    }
}

impl EndpointSpec {
    /// Checks that the addresses and the interface name fit the network.
    ///
    /// # Errors
    /// [`NetworkError::Invalid`], which describes the problem.
    pub fn check(&self) -> Result<(), NetworkError> {
        let invalid = |reason| Err(NetworkError::Invalid { network: self.network.name.clone(), reason });
        self.problem().map_or(Ok(()), invalid)
    }

    fn problem(&self) -> Option<String> {
        let network = &self.network;
        let wanted = self.ipv4.map(IpAddr::V4).into_iter().chain(self.ipv6.map(IpAddr::V6));
        if let Some(address) = wanted.into_iter().find(|address| !network.subnets().any(|s| s.has_host(*address))) {
            return Some(format!("none of its subnets contains the address {address}"));
        }
        let is_usable = |address: &IpAddr| match address {
            IpAddr::V4(address) => address.is_link_local(),
            IpAddr::V6(address) => address.is_unicast_link_local() && network.ipv6.is_some(),
        };
        if let Some(address) = self.link_local.iter().find(|address| !is_usable(address)) {
            return Some(format!("{address} is not a link-local address of a family that the network has"));
        }
        let lacks_address = self.ipv4.is_none() || (network.ipv6.is_some() && self.ipv6.is_none());
        if network.driver == NetworkDriver::Overlay && lacks_address {
            return Some("a container on an overlay network needs its addresses from the managers".to_owned());
        }
        match self.mac {
            Some(_) if matches!(network.driver, NetworkDriver::Ipvlan { .. }) => {
                Some("a container on an ipvlan network cannot have its own MAC address".to_owned())
            }
            Some(mac) if mac[0] & 1 == 1 || mac == [0; 6] => {
                Some("the MAC address is zero or a multicast address; use one that begins with 02".to_owned())
            }
            _ => self.interface.as_deref().and_then(interface_name_problem),
        }
    }
}

impl Endpoint {
    /// Returns the IPv4 address, and the IPv6 address if there is one.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        std::iter::once(IpAddr::V4(self.ipv4)).chain(self.ipv6.map(IpAddr::V6))
    }

    /// Returns the network of the endpoint.
    #[must_use]
    pub fn network(&self) -> &NetworkSpec {
        &self.spec.network
    }
}

/// Returns the endpoint that provides a container's default route. Considers only networks for
/// which `is_wanted` returns true. If several endpoints have the same priority, the first one wins.
/// So adding an endpoint with equal priority does not change the route.
pub(crate) fn gateway_endpoint(endpoints: &[Endpoint], is_wanted: impl Fn(&NetworkSpec) -> bool) -> Option<&Endpoint> {
    let usable =
        endpoints.iter().filter(|endpoint| endpoint.network().has_default_route() && is_wanted(endpoint.network()));
    usable.min_by_key(|endpoint| std::cmp::Reverse(endpoint.spec.gateway_priority))
}

/// Returns the address to which the published ports of a container are forwarded.
#[must_use]
pub fn port_address(endpoints: &[Endpoint]) -> Option<Ipv4Addr> {
    gateway_endpoint(endpoints, |network| network.driver == NetworkDriver::Bridge).map(|endpoint| endpoint.ipv4)
}

/// Returns whether a container on these networks also needs an endpoint on the gateway network.
pub fn needs_gateway<'a>(networks: impl Iterator<Item = &'a NetworkSpec> + Clone, has_ports: bool) -> bool {
    let mut overlays = networks.clone().filter(|network| network.driver == NetworkDriver::Overlay);
    let mut others = networks;
    overlays.any(|network| has_ports || !network.is_internal) && !others.any(NetworkSpec::has_default_route)
}

fn interface_name_problem(name: &str) -> Option<String> {
    let has_plain_bytes = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    let is_reserved = ["", ".", "..", "lo", "all", "default"].contains(&name);
    (!has_plain_bytes || is_reserved || name.len() > INTERFACE_NAME_MAX)
        .then(|| format!("{name:?} cannot be the name of an interface; use 1 to 15 letters, digits, '-', '_' and '.'"))
}

/// Transport protocol of a port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
    /// SCTP. Only ingress ports with this protocol answer on IPv6 addresses.
    Sctp,
}

/// A host port that is forwarded to a container port. If several containers publish the same port
/// on the same address, new connections are distributed among these containers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PublishedPort {
    /// Port of the machine. 0 means any free port.
    pub published: u16,
    /// Port in the container.
    pub target: u16,
    /// Transport protocol.
    pub protocol: Protocol,
    /// Address of the machine on which the port is published. `0.0.0.0` means all IPv4 addresses,
    /// `::` means all IPv6 addresses, and `None` means all addresses.
    #[serde(default)]
    pub address: Option<IpAddr>,
    /// Whether other containers are prevented from publishing the same port at the same time. This
    /// is false for service tasks, which share their ports.
    #[serde(default)]
    pub is_exclusive: bool,
    /// The last port of the range `published..=last_choice`. On each container start, the runtime
    /// chooses the first free port in this range. The range is used only if `last_choice` is
    /// greater than `published`.
    #[serde(default)]
    pub last_choice: u16,
    /// Whether the port admits only the nodes and private networks.
    #[serde(default)]
    pub is_private: bool,
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns a bridge network whose gateway is the address in `gateway`.
    pub(crate) fn network(id: &str, gateway: &str) -> NetworkSpec {
        let net: IpNet = gateway.parse().unwrap();
        let ipv4 = Subnet { gateway: Some(net.addr()), ..Subnet::new(net) };
        NetworkSpec { id: id.into(), name: id.into(), ipv4, ..NetworkSpec::default() }
    }

    fn endpoint(network: NetworkSpec, last: u8, gateway_priority: i32) -> Endpoint {
        let spec = EndpointSpec { network, gateway_priority, ..EndpointSpec::default() };
        Endpoint { spec, ipv4: Ipv4Addr::new(10, 0, 0, last), ipv6: None, mac: [2; 6], interface: String::new() }
    }

    #[test]
    fn invalid_network_is_refused_with_a_reason() {
        let good = network("a", "10.1.0.1/24");
        let subnet = |ipv4| NetworkSpec { ipv4, ..good.clone() };
        good.check().unwrap();
        for (bad, reason) in [
            (network("a", "10.1.0.1/31"), "too small"),
            (network("a", "127.0.0.1/24"), "special addresses"),
            (network("a", "10.1.0.255/24"), "not a usable address"),
            (network("a", "fd00::1/64"), "wrong address family"),
            (subnet(Subnet { range: "10.2.0.0/25".parse().ok(), ..good.ipv4.clone() }), "not a part of"),
            (subnet(Subnet { gateway: None, ..good.ipv4.clone() }), "needs a gateway"),
            (NetworkSpec { mtu: Some(67), ..good.clone() }, "MTU of 67"),
            (NetworkSpec { bridge_name: Some("../x".into()), ..good.clone() }, "name of an interface"),
        ] {
            let error = bad.check().unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn published_ports_use_the_highest_priority_endpoint() {
        let open = network("a", "10.0.0.1/24");
        let internal = NetworkSpec { is_internal: true, ..open.clone() };
        let last = |endpoints: &[Endpoint]| port_address(endpoints).map(|address| address.octets()[3]);
        let all = [endpoint(internal, 2, 9), endpoint(open.clone(), 3, 0), endpoint(open.clone(), 4, 0)];
        assert_eq!((last(&all[..1]), last(&all)), (None, Some(3)));
        assert_eq!(last(&[all[1].clone(), endpoint(open, 5, 1)]), Some(5));
    }

    #[test]
    fn only_containers_on_an_overlay_network_join_the_gateway_network() {
        let bridge = network("a", "10.0.0.1/24");
        let overlay = NetworkSpec { driver: NetworkDriver::Overlay, ..bridge.clone() };
        let internal = NetworkSpec { is_internal: true, ..overlay.clone() };
        let closed_bridge = NetworkSpec { is_internal: true, ..bridge.clone() };
        assert!(needs_gateway([&overlay, &closed_bridge].into_iter(), false));
        assert!(needs_gateway([&internal].into_iter(), true));
        assert!(!needs_gateway([&internal].into_iter(), false));
        assert!(!needs_gateway([&overlay, &bridge].into_iter(), true));
        assert!(!needs_gateway([&closed_bridge].into_iter(), true));
    }

    #[test]
    fn network_spec_survives_a_serialization_round_trip() {
        let mut spec = network("a", "10.1.0.1/24");
        spec.ipv4.range = "10.1.0.128/25".parse().ok();
        assert_eq!(serde_json::from_str::<NetworkSpec>(&serde_json::to_string(&spec).unwrap()).unwrap(), spec);
    }
}

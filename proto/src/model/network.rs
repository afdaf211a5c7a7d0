//! Overlay networks, and how services and tasks attach to them.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use sha2::{Digest, Sha256};

use super::container::CONTAINER_PREFIX;
use super::id::{NodeId, ObjectId};
use super::subnet::{Subnet, overlap};
pub use crate::pb::{EndpointMode, NetworkAttachment};

/// Name of the ingress network that is created with a new swarm.
pub const INGRESS_NAME: &str = "ingress";
/// VXLAN network identifier of the ingress traffic in a swarm that a release has created.
pub const INGRESS_VNI: u32 = 4096;
/// Option that encrypts the traffic between nodes.
pub(crate) const OPTION_ENCRYPTED: &str = "encrypted";
/// Option that sets the MTU of the containers' interfaces.
pub(crate) const OPTION_MTU: &str = "com.docker.network.driver.mtu";
/// Maximum number of reserved addresses in a subnet. A network with more reserved addresses is
/// refused.
const RESERVED_MAX: usize = 256;
/// Docker's names for the built-in networks that exist on every node.
const BUILT_IN_NAMES: [&str; 5] = ["host", "none", "bridge", "default", INGRESS_NAME];
/// Addresses with a special meaning for the kernel.
const SPECIAL_RANGES: [&str; 7] =
    ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/8", "fe80::/10", "ff00::/8"];
/// Maximum number of used ranges in the description of a node. The node merges further ones.
pub const USED_RANGES_MAX: usize = 64;
/// The usual subnets of the bridges that every node has: the gateway network and the default network.
pub const NODE_SUBNETS: [IpNet; 2] = [
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(172, 29, 0, 0), 16)),
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(172, 30, 0, 0), 16)),
];

/// The settings of an overlay network, which spans all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkContent {
    /// Whether standalone containers may connect to the network.
    pub is_attachable: bool,
    /// Whether the network is isolated: it gives its containers no route to external networks.
    pub is_internal: bool,
    /// Whether this network carries the traffic of ingress ports. Each node has one address in the
    /// network's subnet. If the network has no subnet, the nodes use a reserved range.
    pub is_ingress: bool,
    /// Whether tasks get an IPv6 address in addition to their IPv4 address.
    pub has_ipv6: bool,
    /// At most one IPv4 subnet and one IPv6 subnet. The managers add missing subnets.
    pub subnets: Vec<Subnet>,
    /// Options of Docker's overlay driver.
    pub options: BTreeMap<String, String>,
    /// VXLAN network identifier. The managers choose it.
    pub vni: u32,
}

impl NetworkContent {
    /// Returns whether the traffic between nodes must be encrypted.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.options.get(OPTION_ENCRYPTED).is_some_and(|value| value != "false")
    }

    /// Returns the MTU that the user has chosen.
    #[must_use]
    pub fn mtu(&self) -> Option<u32> {
        self.options.get(OPTION_MTU)?.parse().ok()
    }

    /// Returns the approximate size in memory, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let reserved = self.subnets.iter().flat_map(|subnet| subnet.reserved.keys());
        size_of::<Self>() + reserved.map(|name| name.len() + size_of::<IpAddr>()).sum::<usize>()
    }

    /// Checks a network that a user wants to create.
    ///
    /// # Errors
    /// Returns the first problem found in the name, the subnets or the options.
    pub fn check(&self, name: &str) -> Result<(), NetworkProblem> {
        if let Some(flag) = self.unusable_for_ingress().filter(|_| self.is_ingress) {
            return Err(NetworkProblem::Ingress { flag });
        }
        let is_own_name = self.is_ingress && name == INGRESS_NAME;
        if !is_own_name && BUILT_IN_NAMES.iter().any(|built_in| built_in.eq_ignore_ascii_case(name)) {
            return Err(NetworkProblem::BuiltInName);
        }
        let ipv6 = self.subnets.iter().filter(|subnet| subnet.cidr.addr().is_ipv6()).count();
        if ipv6 > 1 || self.subnets.len() - ipv6 > 1 {
            return Err(NetworkProblem::SeveralSubnets);
        }
        if ipv6 > 0 && !self.has_ipv6 {
            return Err(NetworkProblem::Ipv6Off);
        }
        self.subnets.iter().try_for_each(check_subnet)?;
        self.options.iter().try_for_each(|(name, value)| self.check_option(name, value))
    }

    /// Returns the first setting that is not allowed for an ingress network.
    fn unusable_for_ingress(&self) -> Option<&'static str> {
        Some(match () {
            () if self.is_attachable => "--attachable",
            () if self.is_internal => "--internal",
            () if self.has_ipv6 || self.subnets.iter().any(|subnet| subnet.cidr.addr().is_ipv6()) => "IPv6 addresses",
            () if self.subnets.iter().any(|subnet| subnet.range.is_some()) => "--ip-range",
            () if self.subnets.iter().any(|subnet| !subnet.reserved.is_empty()) => "--aux-address",
            () if self.subnets.iter().any(|subnet| subnet.cidr.prefix_len() > 30) => "a prefix length above 30",
            () => return None,
        })
    }

    fn check_option(&self, name: &str, value: &str) -> Result<(), NetworkProblem> {
        let min = if self.has_ipv6 { 1280 } else { 576 };
        match name {
            OPTION_ENCRYPTED if ["", "true", "false"].contains(&value) => Ok(()),
            OPTION_MTU if self.mtu().is_some_and(|mtu| (min..=65_000).contains(&mtu)) => Ok(()),
            OPTION_MTU => Err(NetworkProblem::Mtu { value: value.to_owned(), min }),
            _ => Err(NetworkProblem::Option { text: format!("{name}={value}") }),
        }
    }
}

/// Returns whether containers can use the addresses of this range.
#[must_use]
pub(crate) fn is_usable_range(net: IpNet) -> bool {
    !SPECIAL_RANGES.iter().filter_map(|range| range.parse().ok()).any(|range| overlap(range, net))
}

fn check_subnet(subnet: &Subnet) -> Result<(), NetworkProblem> {
    let cidr = subnet.cidr;
    let outside = |what, text: String| Err(NetworkProblem::Outside { what, text, cidr });
    if cidr != cidr.trunc() {
        return Err(NetworkProblem::HostBits { cidr });
    }
    if !is_usable_range(cidr) {
        return Err(NetworkProblem::Special { cidr });
    }
    if let Some(own) = NODE_SUBNETS.into_iter().find(|own| overlap(*own, cidr)) {
        return Err(NetworkProblem::NodeSubnet { cidr, own });
    }
    if let Some(range) = subnet.range.filter(|range| !cidr.contains(range)) {
        return outside("IP range", range.to_string());
    }
    if subnet.reserved.len() > RESERVED_MAX {
        return Err(NetworkProblem::Reserved);
    }
    if let Some(address) = subnet.reserved.values().find(|address| !cidr.contains(*address)) {
        return outside("auxiliary address", address.to_string());
    }
    if subnet.capacity() == 0 {
        return Err(NetworkProblem::NoAddresses { cidr });
    }
    if cidr.contains(&subnet.gateway) { Ok(()) } else { outside("gateway", subnet.gateway.to_string()) }
}

/// The reason why a network is invalid. The message appears after "failed to create network NAME:
/// ".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NetworkProblem {
    /// A setting is not allowed for an ingress network.
    #[error("an ingress network cannot have {flag}; give only an IPv4 subnet, a gateway and an MTU")]
    Ingress {
        /// The setting.
        flag: &'static str,
    },
    /// The name belongs to a built-in network.
    #[error("a built-in network has this name; use another name")]
    BuiltInName,
    /// The network has two subnets of the same address family.
    #[error("an overlay network has at most one IPv4 subnet and one IPv6 subnet; use one larger subnet")]
    SeveralSubnets,
    /// The network has an IPv6 subnet, but IPv6 is disabled.
    #[error("it has an IPv6 subnet, but IPv6 is off; add --ipv6")]
    Ipv6Off,
    /// The subnet address has non-zero host bits.
    #[error("{cidr} is not the beginning of a subnet; use {}", cidr.trunc())]
    HostBits {
        /// The given subnet.
        cidr: IpNet,
    },
    /// The subnet contains addresses with a special meaning.
    #[error("subnet {cidr} contains loopback, link-local, multicast or reserved addresses; use a private range")]
    Special {
        /// The given subnet.
        cidr: IpNet,
    },
    /// The subnet overlaps one of [`NODE_SUBNETS`].
    #[error("subnet {cidr} overlaps {own}, which every node uses for a bridge of its own; use another subnet")]
    NodeSubnet {
        /// The given subnet.
        cidr: IpNet,
        /// The subnet of the bridge.
        own: IpNet,
    },
    /// An address or range is not in its subnet.
    #[error("the {what} {text} is not in subnet {cidr}")]
    Outside {
        /// The kind of address.
        what: &'static str,
        /// The address or range.
        text: String,
        /// The subnet.
        cidr: IpNet,
    },
    /// The subnet has too many reserved addresses.
    #[error("a subnet has at most {RESERVED_MAX} auxiliary addresses; use --ip-range to keep more addresses free")]
    Reserved,
    /// The subnet has no address that a task could use.
    #[error("subnet {cidr} leaves no address for tasks; use a larger subnet or IP range")]
    NoAddresses {
        /// The subnet.
        cidr: IpNet,
    },
    /// The MTU is not valid.
    #[error("the MTU {value:?} cannot work; use a number from {min} to 65000")]
    Mtu {
        /// The given value.
        value: String,
        /// The minimum MTU for the network's address families.
        min: u32,
    },
    /// The option is unknown.
    #[error("the option {text:?} is not supported; overlay networks have {OPTION_ENCRYPTED} and {OPTION_MTU}")]
    Option {
        /// Name and value of the option.
        text: String,
    },
}

impl NetworkAttachment {
    /// Returns the id of the overlay network, or `None` if the network is local to a node.
    #[must_use]
    pub fn overlay(&self) -> Option<ObjectId> {
        self.network.parse().ok()
    }

    /// Returns whether the network is node-local: each node has its own network with this name.
    #[must_use]
    pub fn is_local(&self) -> bool {
        ["host", "none", "bridge"].contains(&self.network.as_str()) || self.container().is_some()
    }

    /// Returns `NAME` if the network is `container:NAME`.
    #[must_use]
    pub fn container(&self) -> Option<&str> {
        self.network.strip_prefix(CONTAINER_PREFIX)
    }
}

/// Returns `NAME` if one of the attachments is `container:NAME`. The task then shares the network
/// namespace of that container.
#[must_use]
pub fn network_container(attachments: &[NetworkAttachment]) -> Option<&str> {
    attachments.iter().find_map(NetworkAttachment::container)
}

/// Returns whether one of the attachments is the network of the node.
#[must_use]
pub fn has_host_network(attachments: &[NetworkAttachment]) -> bool {
    attachments.iter().any(|attachment| attachment.network == "host")
}

/// Returns the overlay networks among these attachments.
pub fn overlays(attachments: &[NetworkAttachment]) -> impl Iterator<Item = ObjectId> {
    attachments.iter().filter_map(NetworkAttachment::overlay)
}

/// An address of a task or service on an overlay network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NetworkAddress {
    /// The network.
    pub network: ObjectId,
    /// The address, with the prefix length of its subnet.
    pub address: IpNet,
}

/// A standalone container that is connected to an attachable network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttachedContainer {
    /// Id of the container on its node.
    pub id: String,
    /// The network.
    pub network: ObjectId,
    /// DNS names. The first entry is the container name.
    pub names: Vec<String>,
    /// One address in each subnet of the network.
    pub addresses: Vec<NetworkAddress>,
    /// The MAC address that the user has chosen.
    pub mac: Option<[u8; 6]>,
}

impl AttachedContainer {
    /// Returns a key for this standalone container, which can be used in place of a task id. The
    /// key is a hash, so a malicious node cannot choose a key that equals the id of a real task.
    #[must_use]
    pub fn key(&self, node: NodeId) -> u128 {
        let digest = Sha256::new().chain_update(node.to_bytes()).chain_update(&self.id).finalize();
        digest.iter().fold(0, |key, byte| (key << 8) | u128::from(*byte))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(cidrs: &[&str], edit: impl FnOnce(&mut NetworkContent)) -> String {
        let subnets = cidrs.iter().map(|cidr| Subnet::new(cidr.parse().unwrap())).collect();
        let mut network = NetworkContent { subnets, ..NetworkContent::default() };
        edit(&mut network);
        network.check("back").err().map(|problem| problem.to_string()).unwrap_or_default()
    }

    #[test]
    fn invalid_networks_are_refused_with_an_explanation() {
        let option = |name: &str, value: &str| {
            problem(&[], |network| drop(network.options.insert(name.to_owned(), value.to_owned())))
        };
        let cases = [
            (problem(&["10.1.0.5/24"], |_| {}), "use 10.1.0.0/24"),
            (problem(&["127.0.0.0/24"], |_| {}), "loopback"),
            (problem(&["0.0.0.0/0"], |_| {}), "loopback"),
            (problem(&["172.29.7.0/24"], |_| {}), "overlaps 172.29.0.0/16, which every node uses"),
            (problem(&["172.30.0.0/15"], |_| {}), "overlaps 172.30.0.0/16, which every node uses"),
            (problem(&["10.1.0.0/32"], |_| {}), "no address for tasks"),
            (problem(&["10.1.0.0/24", "10.2.0.0/24"], |_| {}), "at most one"),
            (problem(&["fd00::/64"], |_| {}), "add --ipv6"),
            (problem(&["10.1.0.0/24"], |net| net.subnets[0].gateway = [10, 2, 0, 1].into()), "gateway 10.2.0.1"),
            (problem(&["10.1.0.0/24"], |net| net.subnets[0].range = "10.1.0.0/16".parse().ok()), "IP range"),
            (option(OPTION_MTU, "100"), "from 576"),
            (option("color", "red"), "not supported"),
            (problem(&[], |net| (net.is_ingress, net.is_attachable) = (true, true)), "cannot have --attachable"),
            (problem(&["fd00::/64"], |net| net.is_ingress = true), "cannot have IPv6"),
        ];
        for (message, expected) in cases {
            assert!(message.contains(expected), "{message:?} lacks {expected:?}");
        }
        assert_eq!(problem(&["10.1.0.0/24", "fd00::/64"], |network| network.has_ipv6 = true), "");
        assert_eq!(NetworkContent::default().check("Host"), Err(NetworkProblem::BuiltInName));
        assert_eq!(NetworkContent::default().check("ingress"), Err(NetworkProblem::BuiltInName));
        assert_eq!(NetworkContent { is_ingress: true, ..NetworkContent::default() }.check("ingress"), Ok(()));
    }
}

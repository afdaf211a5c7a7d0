//! Finds the addresses that the machine uses without Skep: its own addresses, its routes, its
//! routers and its name servers. A network of containers that overlaps them would hide them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net};
use skep_common::address::{is_private, private_addresses};

use crate::bridge::{self, GROUP, from_octets, hardware_address};
use crate::dns::machine_name_servers;
use crate::link::{self, Link};
use crate::machine_links::MachineLinks;
use crate::mesh::routing::{delete_address, parse_address_with_prefix};
use crate::netlink::attribute;
use crate::netlink::wire::RTA_GATEWAY;
use crate::{NetworkError, veth};

/// The network configuration of the machine at one moment.
#[derive(Debug, Default)]
pub struct MachineNetwork {
    /// The ranges that the machine uses without Skep, with the most specific use first.
    used: Vec<(IpNet, RangeUse)>,
    /// Skep's own interfaces, by name.
    own: BTreeMap<String, OwnInterface>,
}

const SHARED_RANGE: IpNet = IpNet::new_assert(IpAddr::V4(std::net::Ipv4Addr::new(192, 168, 128, 0)), 17);

#[derive(Debug)]
enum RangeUse {
    Interface(String),
    Route,
    Router,
    NameServer,
}

#[derive(Debug, Default)]
struct OwnInterface {
    index: u32,
    addresses: Vec<Ipv4Net>,
    has_containers: bool,
}

/// Returns whether two subnets have an address in common.
#[must_use]
pub fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other) || other.contains(&one)
}

impl MachineNetwork {
    /// Reads the configuration. `main_bridge` is the name of the default network's bridge, and
    /// `name_servers` are further servers that containers must reach.
    ///
    /// # Errors
    /// If the kernel does not answer.
    pub fn read(main_bridge: &str, name_servers: &[IpAddr]) -> Result<Self, NetworkError> {
        let (mut kernel, mut found) = (MachineLinks::default(), Self::default());
        let links = kernel.list(&link::list(), link::parse)?;
        let names: BTreeMap<u32, &String> = links.iter().map(|link| (link.index, &link.name)).collect();
        let is_container = |link: &&Link| veth::owner(link).is_some() && link.group != veth::REMOVAL_GROUP;
        let used_bridges: BTreeSet<u32> = links.iter().filter(is_container).map(|port| port.master).collect();
        for link in links.iter().filter(|link| link.group == GROUP || link.name == main_bridge) {
            let has_containers = used_bridges.contains(&link.index);
            found.own.insert(link.name.clone(), OwnInterface { index: link.index, has_containers, addresses: vec![] });
        }
        for (index, address, prefix_len) in kernel.list(&bridge::list_all_addresses(), parse_address_with_prefix)? {
            let (Some(name), Ok(net)) = (names.get(&index), IpNet::new(address, prefix_len)) else { continue };
            match (found.own.get_mut(*name), net) {
                (Some(own), IpNet::V4(net)) => own.addresses.push(net),
                (Some(_), IpNet::V6(_)) => {}
                (None, _) => found.used.push((net, RangeUse::Interface((*name).clone()))),
            }
        }
        for (index, destination, router) in kernel.list(&bridge::list_routes(), parse_route)? {
            if !index.and_then(|index| names.get(&index)).is_some_and(|name| found.own.contains_key(*name)) {
                found.used.extend(destination.map(|net| (net, RangeUse::Route)));
                found.used.extend(router.map(|address| (address.into(), RangeUse::Router)));
            }
        }
        // A name server may run in a container, or listen on a bridge for the containers.
        let own: Vec<IpNet> = found.own_subnets().map(|(_, net)| net.into()).collect();
        let servers = machine_name_servers().into_iter().chain(name_servers.iter().copied());
        let servers = servers.filter(|server| !own.iter().any(|net| net.contains(server)));
        found.used.extend(servers.map(|server| (server.into(), RangeUse::NameServer)));
        Ok(found)
    }

    /// Returns the ranges that the machine uses without Skep.
    pub fn used_ranges(&self) -> impl Iterator<Item = IpNet> {
        self.used.iter().map(|(net, _)| net.trunc())
    }

    /// Returns the /16 around each private address. A cloud shows a machine only its own subnet, and
    /// has its databases in the subnets beside it.
    pub(crate) fn surroundings(&self) -> impl Iterator<Item = IpNet> {
        let own = self.used.iter().filter(|(_, used)| matches!(used, RangeUse::Interface(_)));
        let private = own.map(|(net, _)| net.addr()).filter(|address| is_private(*address));
        private.map(|address| IpNet::new_assert(address, 16).trunc())
    }

    /// Returns the private networks that the machine shares with other customers of its provider. Linode has one on the
    /// interface with the public address.
    pub(crate) fn foreign_networks(&self) -> Vec<IpNet> {
        let own = self.used.iter().filter_map(|(net, used)| match used {
            RangeUse::Interface(name) => Some((name.as_str(), *net)),
            _ => None,
        });
        let trusted = private_addresses(&Vec::from_iter(own.clone().map(|(name, net)| (name, net.addr()))));
        let foreign = own.filter(|(_, net)| SHARED_RANGE.contains(&net.addr()) && !trusted.contains(&net.addr()));
        foreign.map(|(_, net)| net.trunc()).collect()
    }

    /// Returns a warning if the subnet of a network overlaps a range that the machine uses.
    #[must_use]
    pub fn overlap_warning(&self, network: &str, subnet: IpNet) -> Option<String> {
        let (net, used) = self.used.iter().find(|(net, _)| overlap(*net, subnet))?;
        let other = match used {
            RangeUse::Interface(name) => format!("the address {net} of {name}"),
            RangeUse::Route => format!("this machine's route to {net}"),
            RangeUse::Router => format!("the router {}", net.addr()),
            RangeUse::NameServer => format!("the name server {}", net.addr()),
        };
        Some(overlap_sentence(network, subnet, &other))
    }

    /// Returns whether an interface belongs to Skep.
    #[must_use]
    pub fn is_own(&self, interface: &str) -> bool {
        self.own.contains_key(interface)
    }

    /// Returns the IPv4 addresses of Skep's interfaces, each with the name of its interface.
    pub fn own_subnets(&self) -> impl Iterator<Item = (&str, Ipv4Net)> {
        self.own.iter().flat_map(|(name, own)| own.addresses.iter().map(move |net| (name.as_str(), *net)))
    }

    /// Returns the address of one of Skep's bridges, if containers are connected to it.
    #[must_use]
    pub fn address_in_use(&self, bridge: &str) -> Option<Ipv4Net> {
        self.own.get(bridge).filter(|own| own.has_containers)?.addresses.first().copied()
    }

    /// Prepares a bridge of an earlier daemon for another address. Does nothing if the bridge has
    /// this address, or does not exist.
    ///
    /// # Errors
    /// If the kernel refuses a change.
    pub fn readdress(&self, bridge: &str, address: Ipv4Net) -> Result<(), NetworkError> {
        let Some(own) = self.own.get(bridge).filter(|own| !own.addresses.contains(&address)) else { return Ok(()) };
        let mut kernel = MachineLinks::default();
        for old in own.addresses.iter().rev() {
            let request = delete_address(own.index, old.addr().into(), old.prefix_len());
            kernel.change("remove the former address of", bridge, &request)?;
        }
        kernel.change(
            "set the MAC address of",
            bridge,
            &link::set_hardware(own.index, hardware_address(address.addr())),
        )
    }
}

/// Returns the warning about an overlap, with the way to move the network.
pub(crate) fn overlap_sentence(network: &str, subnet: IpNet, other: &str) -> String {
    let cure = match network {
        crate::DEFAULT_NETWORK => "stop its containers, and restart the daemon with another --bip",
        crate::GATEWAY_NETWORK => "stop its containers, and restart the daemon with another --gateway-bip",
        _ => "create the network again with another subnet",
    };
    let subnet = subnet.trunc();
    format!("the subnet {subnet} of network {network} overlaps {other}, so these addresses can be unreachable; {cure}")
}

/// Parses the body of a route message. Returns the interface, the destination and the router.
fn parse_route(body: &[u8]) -> Option<(Option<u32>, Option<IpNet>, Option<IpAddr>)> {
    let router = attribute(body.get(12..)?, RTA_GATEWAY).and_then(from_octets);
    Some((bridge::parse_route(body), bridge::parse_destination(body), router))
}

/// Returns at most `max` IPv4 ranges that cover `ranges`. Many small ranges become larger ones.
pub(crate) fn summarize(ranges: impl Iterator<Item = IpNet>, max: usize) -> Vec<IpNet> {
    let mut ranges: Vec<IpNet> = ranges.filter(|net| net.addr().is_ipv4() && !net.addr().is_loopback()).collect();
    for bits in (0..=32).rev() {
        let widen = |net: &IpNet| IpNet::new(net.addr(), net.prefix_len().min(bits)).unwrap_or(*net).trunc();
        ranges = IpNet::aggregate(&ranges.iter().map(widen).collect());
        if ranges.len() <= max {
            break;
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_private_addresses_of_the_machine_have_surroundings() {
        let own = |text: &str| (text.parse().unwrap(), RangeUse::Interface("eth0".to_owned()));
        let used = vec![own("10.0.4.7/24"), own("203.0.113.7/24"), ("10.9.0.0/24".parse().unwrap(), RangeUse::Route)];
        let machine = MachineNetwork { used, own: BTreeMap::new() };
        assert_eq!(format!("{:?}", Vec::from_iter(machine.surroundings())), "[10.0.0.0/16]");
    }

    #[test]
    fn summary_of_many_routes_covers_them_all() {
        let hosts: Vec<IpNet> = (0..200).map(|third| IpAddr::from([10, 7, third, 9]).into()).collect();
        let others = ["192.168.1.0/24", "127.0.0.0/8", "fd00::/64"].map(|text| text.parse().unwrap());
        let summary = summarize(hosts.iter().copied().chain(others), 4);
        assert_eq!(format!("{summary:?}"), "[10.7.0.0/17, 10.7.128.0/18, 10.7.192.0/21, 192.168.1.0/24]");
        assert_eq!(summarize(hosts[..2].iter().copied(), 4), hosts[..2]);
    }
}

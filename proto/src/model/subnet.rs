//! The subnets of overlay networks, and the address pools from which the managers allocate subnets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::id::ClusterId;

/// Maximum number of address pools. A cluster with more pools is refused.
pub(crate) const POOLS_MAX: usize = 16;
/// The UDP port that RFC 7348 assigns to VXLAN.
pub const DATA_PATH_PORT_DEFAULT: u16 = 4789;
/// Default prefix length of the subnets from a pool, as in Docker.
pub const SUBNET_BITS_DEFAULT: u8 = 24;
/// Default address pool, as in Docker.
const POOL_DEFAULT: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8);

/// The IPv4 or IPv6 addresses of an overlay network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subnet {
    /// All addresses of the subnet.
    pub cidr: IpNet,
    /// The gateway address, which is never assigned to a task. It exists because Docker's clients
    /// expect each subnet to have a gateway.
    pub gateway: IpAddr,
    /// The part of the subnet from which addresses are allocated. If `None`, the whole subnet is
    /// used.
    pub range: Option<IpNet>,
    /// Addresses that are never allocated. The key is a name for the address.
    pub reserved: BTreeMap<String, IpAddr>,
    /// The address that was allocated last. The next search begins after this address, so a
    /// released address is reused only after all other free addresses.
    pub last_given: Option<IpAddr>,
}

impl Subnet {
    /// Returns a subnet whose first address is the gateway.
    #[must_use]
    pub fn new(cidr: IpNet) -> Self {
        let gateway = with_number(cidr, number(cidr.network()).saturating_add(1));
        Self { cidr, gateway, range: None, reserved: BTreeMap::new(), last_given: None }
    }

    /// Returns how many addresses tasks and services can get.
    #[must_use]
    pub fn capacity(&self) -> u128 {
        let (first, size) = self.span();
        let is_inside = |address: &&IpAddr| number(**address).checked_sub(first).is_some_and(|offset| offset < size);
        let reserved: BTreeSet<&IpAddr> = self.reserved.values().chain([&self.gateway]).filter(is_inside).collect();
        size - reserved.len() as u128
    }

    /// Returns how many addresses can still be allocated. `taken` lists the addresses in use. Users
    /// can manually assign addresses outside the allocation range. Such addresses do not reduce the
    /// result.
    #[must_use]
    pub fn free(&self, taken: &BTreeSet<IpAddr>) -> u128 {
        let (first, size) = self.span();
        let below = taken.iter().take_while(|address| number(**address) < first).count();
        let above = taken.iter().rev().take_while(|address| number(**address) >= first + size).count();
        self.capacity().saturating_sub(taken.len().saturating_sub(below + above) as u128)
    }

    /// Returns whether a user may choose this address for a container.
    #[must_use]
    pub fn allows(&self, address: IpAddr) -> bool {
        let special = [self.cidr.network(), self.cidr.broadcast(), self.gateway];
        self.cidr.contains(&address) && !special.iter().chain(self.reserved.values()).any(|it| *it == address)
    }

    /// Returns the next address that is neither reserved nor in `taken`. All addresses in `taken`
    /// must be from this subnet.
    #[must_use]
    pub fn next_free(&self, taken: &BTreeSet<IpAddr>) -> Option<IpAddr> {
        if self.free(taken) == 0 {
            return None;
        }
        let (first, size) = self.span();
        let start = self.last_given.map_or(0, |last| number(last).saturating_sub(first).saturating_add(1) % size);
        let is_reserved = |address: &IpAddr| *address == self.gateway || self.reserved.values().any(|a| a == address);
        let mut addresses = (start..size).chain(0..start).map(|offset| with_number(self.cidr, first + offset));
        addresses.find(|address| !taken.contains(address) && !is_reserved(address))
    }

    /// Returns the start and the size of the address range that can be allocated. The first and the
    /// last address of the subnet are never allocated.
    fn span(&self) -> (u128, u128) {
        let range = self.range.unwrap_or(self.cidr);
        let first = number(range.network()).max(number(self.cidr.network()).saturating_add(1));
        let last = number(range.broadcast()).min(number(self.cidr.broadcast()).saturating_sub(1));
        (first, (last + 1).saturating_sub(first))
    }
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// Converts a number into an IP address of the same address family as `net`.
fn with_number(net: IpNet, number: u128) -> IpAddr {
    match net {
        IpNet::V4(_) => Ipv4Addr::from_bits(u32::try_from(number).unwrap_or(u32::MAX)).into(),
        IpNet::V6(_) => Ipv6Addr::from_bits(number).into(),
    }
}

/// Returns whether two subnets have an address in common.
#[must_use]
pub fn overlap(a: IpNet, b: IpNet) -> bool {
    a.contains(&b) || b.contains(&a)
}

/// The settings that all overlay networks share. They cannot change after the cluster is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OverlaySettings {
    /// The pools that the user has chosen. If there are none, the pool is 10.0.0.0/8.
    pub pools: [Option<Ipv4Net>; POOLS_MAX],
    /// Prefix length of the subnets from the pools.
    pub subnet_bits: u8,
    /// UDP port of VXLAN.
    pub data_path_port: u16,
}

impl Default for OverlaySettings {
    fn default() -> Self {
        Self { pools: [None; POOLS_MAX], subnet_bits: SUBNET_BITS_DEFAULT, data_path_port: DATA_PATH_PORT_DEFAULT }
    }
}

impl OverlaySettings {
    /// Returns the pools in allocation order.
    pub fn pools(&self) -> impl Iterator<Item = Ipv4Net> {
        let default = self.pools[0].is_none().then_some(POOL_DEFAULT);
        self.pools.into_iter().flatten().chain(default)
    }

    /// Returns the first free IPv4 subnet in the pools. A subnet is free if it overlaps no subnet
    /// in `taken`.
    #[must_use]
    pub fn free_ipv4(&self, taken: &[IpNet]) -> Option<IpNet> {
        self.pools().find_map(|pool| first_free(pool.into(), self.subnet_bits, taken))
    }
}

/// Returns the first free /64 subnet in the cluster's IPv6 pool. `taken` lists the subnets in use.
/// The pool is a /48 of unique local addresses, whose random bits come from the cluster id.
/// *Source*: RFC 4193.
#[must_use]
pub fn free_ipv6(cluster: ClusterId, taken: &[IpNet]) -> Option<IpNet> {
    let prefix = (0xfd << 120) | ((cluster.bits() & 0xff_ffff_ffff) << 80);
    first_free(Ipv6Net::new_assert(Ipv6Addr::from_bits(prefix), 48).into(), 64, taken)
}

fn first_free(pool: IpNet, bits: u8, taken: &[IpNet]) -> Option<IpNet> {
    let size = 1u128 << pool.max_prefix_len().checked_sub(bits)?;
    let mut obstacles: Vec<(u128, u128)> = taken
        .iter()
        .filter(|net| overlap(**net, pool))
        .map(|net| (number(net.network()), number(net.broadcast())))
        .collect();
    obstacles.sort_unstable();
    let mut first = number(pool.network());
    for (low, high) in obstacles {
        if low < first.checked_add(size)? && high >= first {
            first = (high / size).checked_add(1)?.checked_mul(size)?;
        }
    }
    let fits = first.checked_add(size - 1)? <= number(pool.broadcast());
    IpNet::new(with_number(pool, first), bits).ok().filter(|_| fits)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    fn give_all(mut subnet: Subnet) -> Vec<String> {
        let mut taken = BTreeSet::new();
        while let Some(address) = subnet.next_free(&taken) {
            subnet.last_given = Some(address);
            taken.insert(address);
        }
        assert_eq!(taken.len() as u128, subnet.capacity());
        taken.iter().map(IpAddr::to_string).collect()
    }

    #[test]
    fn reserved_addresses_are_never_allocated() {
        let mut subnet = Subnet::new(net("10.0.0.0/29"));
        subnet.reserved.insert("printer".into(), "10.0.0.4".parse().unwrap());
        assert_eq!(give_all(subnet), ["10.0.0.2", "10.0.0.3", "10.0.0.5", "10.0.0.6"]);
        assert_eq!(give_all(Subnet::new(net("fd00::/126"))), ["fd00::2"]);
    }

    #[test]
    fn addresses_are_allocated_only_from_the_configured_range() {
        let with_range = |range| Subnet { range: Some(net(range)), ..Subnet::new(net("10.0.0.0/24")) };
        assert_eq!(give_all(with_range("10.0.0.8/31")), ["10.0.0.8", "10.0.0.9"]);
        assert_eq!(give_all(with_range("10.0.0.254/31")), ["10.0.0.254"]);
        assert!(give_all(with_range("10.0.0.0/32")).is_empty());
    }

    #[test]
    fn chosen_subnet_does_not_overlap_any_used_subnet() {
        let settings = OverlaySettings::default();
        let taken = [net("10.0.4.7/32"), net("10.0.0.0/22"), net("10.0.6.0/24"), net("fd00::/64")];
        assert_eq!(settings.free_ipv4(&taken), Some(net("10.0.5.0/24")));
        assert_eq!(settings.free_ipv4(&[net("8.0.0.0/6")]), None);
    }

    #[test]
    fn second_address_pool_is_used_when_the_first_is_full() {
        let mut settings = OverlaySettings::default();
        settings.pools[..2].copy_from_slice(&["10.9.0.0/24", "10.1.0.0/16"].map(|pool| pool.parse().ok()));
        assert_eq!(settings.free_ipv4(&[net("10.9.0.0/24")]), Some(net("10.1.0.0/24")));
    }

    #[test]
    fn ipv6_subnet_is_derived_from_the_cluster_id() {
        let first = free_ipv6(ClusterId::new(0x12_3456_789a), &[]).unwrap();
        assert_eq!(first, net("fd12:3456:789a::/64"));
        assert_eq!(free_ipv6(ClusterId::new(0x12_3456_789a), &[first]), Some(net("fd12:3456:789a:1::/64")));
    }
}

//! Leases the addresses of one subnet.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::Subnet;

/// An address of a container on the default network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Lease {
    /// The container's address.
    pub address: Ipv4Addr,
    /// Prefix length of the default network.
    pub prefix: u8,
    /// The bridge's address, which is the container's gateway.
    pub gateway: Ipv4Addr,
}

/// Allocates the addresses of a subnet. A released address is reused as late as possible, because
/// other machines may still send packets that are meant for the address's previous container.
#[derive(Debug)]
pub(crate) struct AddressPool {
    subnet: Subnet,
    /// The address (as an integer) at which the search for a free address begins.
    next: u128,
    used: BTreeSet<IpAddr>,
}

impl AddressPool {
    /// Creates a pool. All addresses are free, except the gateway address and the reserved
    /// addresses.
    pub(crate) fn new(subnet: &Subnet) -> Self {
        let used = subnet.gateway.iter().chain(&subnet.reserved).copied().collect();
        Self { subnet: subnet.clone(), next: 0, used }
    }

    /// Leases the next free address. Returns `None` if all addresses are leased.
    pub(crate) fn lease(&mut self) -> Option<IpAddr> {
        let range = self.subnet.range.unwrap_or(self.subnet.net);
        let (first, last) = (number(range.network()), number(range.broadcast()));
        let start = if self.next > last { first } else { self.next.max(first) };
        let mut candidates = (start..=last).chain(first..start).map(|number| self.address(number));
        let address = candidates.find(|address| self.subnet.has_host(*address) && !self.used.contains(address))?;
        self.used.insert(address);
        self.next = number(address).saturating_add(1);
        Some(address)
    }

    /// Leases this address. Returns `false` if it is not free.
    pub(crate) fn take(&mut self, address: IpAddr) -> bool {
        self.used.insert(address)
    }

    /// Marks an address as leased. Used to restore leases after a daemon restart.
    pub(crate) fn restore(&mut self, address: IpAddr) {
        self.used.insert(address);
        self.next = self.next.max(number(address).saturating_add(1));
    }

    /// Ends the lease of an address.
    pub(crate) fn free(&mut self, address: IpAddr) {
        self.used.remove(&address);
    }

    fn address(&self, number: u128) -> IpAddr {
        match u32::try_from(number) {
            Ok(number) if self.subnet.net.addr().is_ipv4() => Ipv4Addr::from_bits(number).into(),
            _ => Ipv6Addr::from_bits(number).into(),
        }
    }
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::spec::tests::network;
    use super::*;

    fn pool(gateway: &str) -> AddressPool {
        AddressPool::new(&network("a", gateway).ipv4)
    }

    /// Leases all free addresses, and returns the last byte of each address.
    fn rest(pool: &mut AddressPool) -> Vec<u128> {
        std::iter::from_fn(|| pool.lease()).map(|address| number(address) & 0xff).collect()
    }

    #[test]
    fn reserved_addresses_of_a_subnet_are_never_leased() {
        assert_eq!(rest(&mut pool("10.9.0.1/29")), [2, 3, 4, 5, 6]);
        assert_eq!(rest(&mut pool("fd00::1/126")), [2, 3]);
    }

    #[test]
    fn freed_address_is_reused_only_after_all_other_addresses() {
        let mut pool = pool("10.9.0.1/29");
        let first = pool.lease().unwrap();
        pool.free(first);
        assert_eq!(rest(&mut pool), [3, 4, 5, 6, 2]);
    }

    #[test]
    fn leased_addresses_come_from_the_configured_range() {
        let (range, reserved) = ("10.9.0.8/30".parse().ok(), vec![[10, 9, 0, 9].into()]);
        let mut pool = AddressPool::new(&Subnet { range, reserved, ..network("a", "10.9.0.1/24").ipv4 });
        assert!(pool.take([10, 9, 0, 200].into()) && !pool.take([10, 9, 0, 9].into()));
        assert_eq!(rest(&mut pool), [8, 10, 11]);
    }

    #[test]
    fn restored_address_is_not_given_to_another_container() {
        let mut pool = pool("10.9.0.1/29");
        pool.restore([10, 9, 0, 3].into());
        assert_eq!(rest(&mut pool), [4, 5, 6, 2]);
    }

    proptest! {
        #[test]
        fn containers_never_share_an_address(steps in prop::collection::vec(any::<Option<prop::sample::Index>>(), 0..100)) {
            let (mut pool, mut leased) = (pool("10.9.0.1/29"), Vec::new());
            for step in steps {
                match step {
                    Some(index) if !leased.is_empty() => pool.free(leased.remove(index.index(leased.len()))),
                    _ => match pool.lease() {
                        Some(address) => {
                            prop_assert!(!leased.contains(&address));
                            leased.push(address);
                        }
                        None => prop_assert_eq!(leased.len(), 5),
                    },
                }
            }
        }
    }
}

//! The operator's settings for the networks of one machine.

use std::net::IpAddr;
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net};

use crate::Subnet;

/// Maximum number of subnets that one pool offers. An IPv6 pool can be too large to search.
const POOL_SUBNETS_MAX: usize = 1 << 16;

/// Settings that differ from the defaults. An empty value means the default.
#[derive(Clone, Debug, Default)]
pub struct NetworkSettings {
    /// Address and prefix length of the gateway network's bridge.
    pub gateway_address: Option<Ipv4Net>,
    /// The ranges from which bridge networks get their subnets.
    pub pools: Vec<SubnetPool>,
    /// MTU in bytes of the bridge networks that have no MTU of their own.
    pub mtu: Option<u32>,
    /// Name servers of the containers that list none.
    pub dns: Vec<IpAddr>,
    /// Search domains of the containers that list none.
    pub dns_search: Vec<String>,
    /// Resolver options of the containers that list none.
    pub dns_options: Vec<String>,
    /// One sentence for each setting of the operator that is not in force yet.
    pub postponed: Vec<String>,
}

/// A range of addresses that is divided into subnets of one size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubnetPool {
    base: IpNet,
    size: u8,
}

impl SubnetPool {
    /// Returns the whole range.
    #[must_use]
    pub const fn base(self) -> IpNet {
        self.base
    }

    /// Returns the subnets in ascending order.
    pub fn subnets(self) -> impl Iterator<Item = IpNet> {
        self.base.subnets(self.size).into_iter().flatten().take(POOL_SUBNETS_MAX)
    }
}

impl FromStr for SubnetPool {
    type Err = String;

    /// Parses `base=CIDR,size=N`. *Source:* dockerd.
    fn from_str(text: &str) -> Result<Self, String> {
        let form = || "write base=CIDR,size=N, as in base=10.200.0.0/16,size=24".to_owned();
        let (mut base, mut size) = (None, None);
        for field in text.to_ascii_lowercase().split(',') {
            match field.trim().split_once('=').ok_or_else(form)? {
                ("base", value) if base.is_none() => base = Some(value.parse::<IpNet>().map_err(|_| form())?.trunc()),
                ("size", value) if size.is_none() => size = Some(value.parse::<u8>().map_err(|_| form())?),
                _ => return Err(form()),
            }
        }
        let (base, size) = base.zip(size).ok_or_else(form)?;
        if let Some(problem) = Subnet::new(base).problem() {
            return Err(problem);
        }
        let (min, max) = (base.prefix_len(), base.max_prefix_len() - 2);
        if !(min..=max).contains(&size) {
            return Err(format!("the size is the prefix length of each subnet; use a number from {min} to {max}"));
        }
        Ok(Self { base, size })
    }
}

/// Parses the address of a bridge with its prefix length, such as `10.200.0.1/16`.
///
/// # Errors
/// A sentence that tells why a bridge cannot have this address.
pub fn parse_bridge_address(text: &str) -> Result<Ipv4Net, String> {
    let address: Ipv4Net =
        text.parse().map_err(|_| "write an IPv4 address with a prefix length, as in 10.200.0.1/16")?;
    let subnet = Subnet::new(address.into());
    match (subnet.problem(), address.hosts().next()) {
        (Some(problem), _) => Err(problem),
        (None, Some(first)) if !subnet.has_host(address.addr().into()) => {
            Err(format!("the bridge needs a host address of its subnet, as in {first}/{}", address.prefix_len()))
        }
        (None, _) => Ok(address),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_is_read_as_dockerd_reads_it() {
        let second = |text: &str| text.parse::<SubnetPool>().unwrap().subnets().nth(1).unwrap().to_string();
        assert_eq!(second("base=10.200.0.0/16,size=24"), "10.200.1.0/24");
        assert_eq!(second("Size=20, Base=172.17.0.0/12"), "172.16.16.0/20");
        assert_eq!(second("base=fd00:1::/48,size=64"), "fd00:1:0:1::/64");
    }

    #[test]
    fn unusable_pool_or_bridge_address_is_refused_with_advice() {
        for (text, advice) in [
            ("10.0.0.0/8", "write base=CIDR"),
            ("base=10.0.0.0/8", "write base=CIDR"),
            ("base=10.0.0.0/8,size=24,color=red", "write base=CIDR"),
            ("base=10.0.0.0/24,size=16", "from 24 to 30"),
            ("base=10.0.0.0/24,size=31", "from 24 to 30"),
            ("base=127.0.0.0/8,size=24", "special addresses"),
        ] {
            assert!(text.parse::<SubnetPool>().unwrap_err().contains(advice), "{text}");
        }
        for (text, advice) in [
            ("10.1.0.1", "with a prefix length"),
            ("10.1.0.0/24", "as in 10.1.0.1/24"),
            ("10.1.0.1/32", "too small"),
            ("10.1.0.1/0", "special addresses"),
        ] {
            assert!(parse_bridge_address(text).unwrap_err().contains(advice), "{text}");
        }
    }
}

//! Chooses the addresses of new nodes: on a private network that the machines share, or else those by
//! which the user reaches them. The routing table of each machine tells which networks it is on.

use std::net::IpAddr;

use skep_common::address::{is_inner_bridge, is_private, private_addresses};
use skep_common::terminal::quote;

use super::login::Login;
use crate::host::DaemonHost;
use crate::remote::ssh;

/// The IPv4 addresses of one machine.
#[derive(Debug, Default)]
pub(super) struct MachineAddresses {
    /// The addresses of its interfaces, without the bridges of containers.
    own: Vec<(String, IpAddr)>,
    /// The address in its URL. It may belong to a NAT router.
    called: Option<IpAddr>,
}

impl MachineAddresses {
    /// Reads the facts of a machine, and resolves the name in its URL.
    pub(super) async fn of(login: &Login) -> Self {
        let own = Self::parse(login.facts.get("addresses"));
        let DaemonHost::Ssh(host) = &login.host else { return own };
        // The name may be known only behind a jump host.
        let resolved = tokio::net::lookup_host((ssh::real_name(host).await, 0)).await.into_iter().flatten();
        let called = resolved.map(|it| it.ip()).find(|ip| ip.is_ipv4() && !ip.is_loopback());
        Self { called, ..own }
    }

    /// Reads words of the form `INTERFACE,ADDRESS`.
    fn parse(text: &str) -> Self {
        let is_outer = |name: &str| !is_inner_bridge(name) && !["skep", "sk-"].iter().any(|it| name.starts_with(it));
        let pairs = text.split_whitespace().filter_map(|word| word.split_once(',')).filter(|(name, _)| is_outer(name));
        Self { own: pairs.filter_map(|(name, ip)| Some((name.to_owned(), ip.parse().ok()?))).collect(), called: None }
    }

    /// Returns the address that a value of `--advertise-addr` means on this machine.
    pub(super) fn named(&self, text: &str) -> Option<IpAddr> {
        let name = text.rsplit_once(':').map_or(text, |(name, _)| name);
        let given = [text, name].into_iter().find_map(|text| text.trim_matches(['[', ']']).parse().ok());
        given.or_else(|| self.own.iter().find(|(own, _)| own == name).map(|(_, ip)| *ip))
    }

    /// Returns the private addresses: first the one in the URL, and those of a VPN last.
    fn private(&self) -> Vec<IpAddr> {
        let mut found = private_addresses(&Vec::from_iter(self.own.iter().map(|(name, ip)| (name.as_str(), *ip))));
        found.sort_by_key(|ip| (Some(*ip) != self.called, block(*ip) == Some(100)));
        found
    }

    /// Returns the address for machines that share no private network with this one.
    fn outer(&self) -> Option<IpAddr> {
        let own = || self.own.iter().map(|(_, ip)| *ip);
        let called = self.called.filter(|called| own().any(|ip| ip == *called));
        called.or_else(|| own().find(|ip| !is_private(*ip))).or(self.called.filter(|ip| !is_private(*ip)))
    }

    /// Returns whether this machine is on one private network with `other`, which it calls from `source`.
    fn shares_network(&self, source: Option<IpAddr>, other: IpAddr) -> bool {
        // Behind NAT, each route begins at a private address, so only a near address proves a common network.
        let is_behind_nat =
            self.own.iter().all(|(_, ip)| is_private(*ip)) && self.called.is_some_and(|ip| !is_private(ip));
        let is_near =
            |own| matches!((own, other), (IpAddr::V4(a), IpAddr::V4(b)) if a.octets()[..2] == b.octets()[..2]);
        let source = source.filter(|own| !is_behind_nat || is_near(*own));
        source.is_some_and(|own| own != other && block(own) == block(other) && self.private().contains(&own))
    }

    /// Returns the public address of a machine behind NAT, if it calls the leader through that NAT.
    pub(super) fn behind_nat(&self, source: Option<IpAddr>, leader: IpAddr) -> Option<IpAddr> {
        self.called.filter(|called| !is_private(*called) && !is_private(leader) && source.is_some_and(is_private))
    }
}

/// Returns the first number of an IPv4 address. It tells the ranges for private networks apart.
fn block(address: IpAddr) -> Option<u8> {
    if let IpAddr::V4(ip) = address { Some(ip.octets()[0]) } else { None }
}

/// Returns the address from which a machine would call `target`.
pub(super) async fn source_to(login: &mut Login, target: IpAddr) -> anyhow::Result<Option<IpAddr>> {
    Ok(login.run(&format!("source_to {}", quote(&target.to_string()))).await?.parse().ok())
}

/// Returns the address of the first machine of a new swarm, with the reason for the user. Returns `None`
/// if its daemon must choose.
pub(super) async fn for_founder(
    first: &MachineAddresses,
    mut others: Vec<(&mut Login, &MachineAddresses)>,
) -> anyhow::Result<Option<(IpAddr, &'static str)>> {
    for address in first.private() {
        let mut is_shared = true;
        for (login, own) in &mut others {
            is_shared &= own.shares_network(source_to(login, address).await?, address);
        }
        if is_shared {
            let why =
                if others.is_empty() { "its private network" } else { "the private network that all machines share" };
            return Ok(Some((address, why)));
        }
    }
    let why = if others.is_empty() { "it has no private network" } else { "the machines share no private network" };
    Ok(first.outer().map(|address| (address, why)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DROPLET: &str = "eth0,203.0.113.5 eth0,10.10.0.5 eth1,10.114.0.2 docker0,172.17.0.1 skep0,172.30.0.1";

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn machine(own: &str, called: &str) -> MachineAddresses {
        MachineAddresses { called: called.parse().ok(), ..MachineAddresses::parse(own) }
    }

    #[test]
    fn machine_behind_nat_shares_a_network_only_with_near_addresses() {
        let machine = machine("ens4,10.128.0.2", "203.0.113.9");
        let shares = |other| machine.shares_network(Some(ip("10.128.0.2")), ip(other));
        assert_eq!(["10.128.0.3", "10.0.0.2"].map(shares), [true, false]);
    }

    #[test]
    fn machines_share_a_network_if_the_route_begins_at_a_private_address_of_the_same_range() {
        for (own, source, other, expected) in [
            (DROPLET, "10.114.0.2", "10.114.0.3", true),
            (DROPLET, "203.0.113.5", "10.110.0.3", false),
            (DROPLET, "10.10.0.5", "10.10.0.6", false),
            (DROPLET, "10.114.0.2", "10.114.0.2", false),
            ("ens5,172.31.0.9", "172.31.0.9", "172.31.64.7", true),
            ("ens5,172.31.0.9", "172.31.0.9", "10.0.0.4", false),
        ] {
            assert_eq!(machine(own, "").shares_network(Some(ip(source)), ip(other)), expected, "{source} {other}");
        }
    }

    #[test]
    fn machine_without_a_shared_network_gets_the_address_of_its_url() {
        for (own, called, expected) in [
            ("eth0,203.0.113.5 eth0,203.0.113.6", "203.0.113.6", Some("203.0.113.6")),
            (DROPLET, "", Some("203.0.113.5")),
            ("ens5,172.31.0.9", "198.51.100.7", Some("198.51.100.7")),
            ("ens5,172.31.0.9", "10.9.9.9", None),
        ] {
            assert_eq!(machine(own, called).outer(), expected.map(ip), "{own} {called}");
        }
    }
}

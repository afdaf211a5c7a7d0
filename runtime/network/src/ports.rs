//! Stores which containers serve which published ports. The balancing chains of the nftables table
//! are computed from this data.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skep_common::ContainerId;

use super::{Protocol, PublishedPort};

/// Identifies a published port. The port is bound to one address of this machine, or to all
/// addresses of one IP version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PortKey {
    /// Transport protocol.
    pub(crate) protocol: Protocol,
    /// Port number.
    pub(crate) port: u16,
    /// Address of the machine. `0.0.0.0` means all IPv4 addresses, and `::` means all IPv6
    /// addresses.
    pub(crate) address: IpAddr,
}

/// Stands for all IPv4 addresses.
pub(crate) const ANY: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

impl PortKey {
    /// Returns the keys of a published port. A port without an address has one key for IPv4 and one
    /// for IPv6. SCTP has no key for IPv6.
    pub(crate) fn of(port: &PublishedPort) -> impl Iterator<Item = Self> + use<> {
        let (protocol, number) = (port.protocol, port.published);
        let (first, second) = match port.address {
            Some(address) => (address, None),
            None if protocol == Protocol::Sctp => (ANY, None),
            None => (ANY, Some(IpAddr::V6(Ipv6Addr::UNSPECIFIED))),
        };
        [Some(first), second].into_iter().flatten().map(move |address| Self { protocol, port: number, address })
    }

    /// Returns whether a packet is for this published port. The arguments are the protocol and the
    /// destination of the packet.
    pub(crate) fn includes(&self, protocol: Protocol, (address, port): (Ipv4Addr, u16)) -> bool {
        self.protocol == protocol && self.port == port && (self.address == ANY || self.address == IpAddr::V4(address))
    }
}

/// A target for connections to a published port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PortBackend {
    /// The container's address.
    pub(crate) address: Ipv4Addr,
    /// Port number in the container.
    pub(crate) port: u16,
}

/// The published ports of one container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Publication {
    /// The container's address.
    pub(crate) address: Ipv4Addr,
    /// The published ports.
    pub(crate) ports: Vec<PublishedPort>,
}

impl Publication {
    /// Returns each published port, paired with the container's address and target port.
    pub(crate) fn backends(&self) -> impl Iterator<Item = (PortKey, PortBackend)> {
        let backend = |port: &PublishedPort| PortBackend { address: self.address, port: port.target };
        self.ports.iter().flat_map(move |port| PortKey::of(port).map(move |key| (key, backend(port))))
    }
}

/// All published ports of the node, by container and by port.
#[derive(Debug, Default)]
pub(crate) struct Ports {
    by_container: BTreeMap<ContainerId, Publication>,
    /// The backends of each port, with a reference count. A container can publish the same port
    /// twice, and the backend must stay until both entries are removed.
    backends: BTreeMap<PortKey, BTreeMap<PortBackend, usize>>,
    /// Counts how often each port is published as exclusive. No other container can publish an
    /// exclusive port.
    exclusive: BTreeMap<PortKey, usize>,
}

impl Ports {
    /// Replaces the published ports of container `id`, and returns the previous ports. An empty
    /// list of ports has the same effect as `None`.
    pub(crate) fn set(&mut self, id: &ContainerId, publication: Option<Publication>) -> Option<Publication> {
        let before = self.by_container.remove(id);
        before.iter().for_each(|p| self.count(p, false));
        let after = publication.filter(|p| !p.ports.is_empty());
        after.iter().for_each(|p| self.count(p, true));
        if let Some(after) = after {
            self.by_container.insert(id.clone(), after);
        }
        before
    }

    /// Returns the ports that admit only the nodes and private networks.
    pub(crate) fn private(&self) -> impl Iterator<Item = (Protocol, u16)> {
        let all = self.by_container.values().flat_map(|publication| &publication.ports);
        all.filter(|port| port.is_private).map(|port| (port.protocol, port.published))
    }

    /// Returns the address to which the published ports of container `id` are forwarded.
    pub(crate) fn address(&self, id: &ContainerId) -> Option<Ipv4Addr> {
        self.by_container.get(id).map(|publication| publication.address)
    }

    /// Returns the backends of a port in ascending order. The list is empty if no container
    /// publishes the port.
    pub(crate) fn backends(&self, key: PortKey) -> Vec<PortBackend> {
        self.backends.get(&key).into_iter().flat_map(|b| b.keys().copied()).collect()
    }

    /// Returns the number of backends of a port.
    pub(crate) fn backend_count(&self, key: PortKey) -> usize {
        self.backends.get(&key).map_or(0, BTreeMap::len)
    }

    /// Returns whether a backend serves a port.
    pub(crate) fn has_backend(&self, key: PortKey, backend: PortBackend) -> bool {
        self.backends.get(&key).is_some_and(|backends| backends.contains_key(&backend))
    }

    /// Returns every published port.
    pub(crate) fn keys(&self) -> impl Iterator<Item = PortKey> {
        self.backends.keys().copied()
    }

    /// Returns whether `port` conflicts with a port of another container. `own` is the address of
    /// the container that wants the port. Two containers can share a port on the same address,
    /// unless one of them needs the port exclusively.
    pub(crate) fn is_taken(&self, port: &PublishedPort, own: Ipv4Addr) -> bool {
        if port.published == 0 || port.last_choice > port.published {
            return false;
        }
        let key = |address| PortKey { protocol: port.protocol, port: port.published, address };
        let overlaps = |other: IpAddr| {
            PortKey::of(port).any(|wanted| {
                let is_any = wanted.address.is_unspecified() || other.is_unspecified();
                wanted.address == other || (is_any && wanted.address.is_ipv4() == other.is_ipv4())
            })
        };
        let published = self.backends.range(key(ANY)..=key(IpAddr::V6(Ipv6Addr::from_bits(u128::MAX))));
        let is_exclusive = |key: &PortKey| port.is_exclusive || self.exclusive.contains_key(key);
        let others = published
            .filter(|(key, _)| overlaps(key.address) && is_exclusive(key))
            .flat_map(|(_, backends)| backends.keys());
        others.into_iter().any(|backend| backend.address != own)
    }

    fn count(&mut self, publication: &Publication, more: bool) {
        for key in publication.ports.iter().filter(|port| port.is_exclusive).flat_map(PortKey::of) {
            let count = self.exclusive.entry(key).or_default();
            *count = if more { *count + 1 } else { *count - 1 };
        }
        self.exclusive.retain(|_, count| *count > 0);
        for (key, backend) in publication.backends() {
            let backends = self.backends.entry(key).or_default();
            let count = backends.entry(backend).or_default();
            *count = if more { *count + 1 } else { *count - 1 };
            if *count == 0 {
                backends.remove(&backend);
            }
            if backends.is_empty() {
                self.backends.remove(&key);
            }
        }
    }
}

/// Returns the keys of all ports that a container publishes, without duplicates.
pub(crate) fn port_keys(publication: &Publication) -> BTreeSet<PortKey> {
    publication.ports.iter().flat_map(PortKey::of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: PortKey = PortKey { protocol: Protocol::Tcp, port: 80, address: ANY };

    fn id(text: &str) -> ContainerId {
        ContainerId::new(text).unwrap()
    }

    fn publication(last: u8, ports: &[(u16, u16)]) -> Option<Publication> {
        let port = |&(published, target)| PublishedPort { published, target, ..PublishedPort::default() };
        Some(Publication { address: Ipv4Addr::new(10, 9, 0, last), ports: ports.iter().map(port).collect() })
    }

    #[test]
    fn exclusive_port_cannot_be_published_by_a_second_container() {
        let mut ports = Ports::default();
        ports.set(&id("a"), publication(2, &[(80, 8080)]));
        let port = |address: Option<&str>, is_exclusive| PublishedPort {
            published: 80,
            target: 1,
            address: address.map(|text| text.parse().unwrap()),
            is_exclusive,
            ..PublishedPort::default()
        };
        let (own, other) = (Ipv4Addr::new(10, 9, 0, 2), Ipv4Addr::new(10, 9, 0, 3));
        assert!(!ports.is_taken(&port(None, false), other), "replicas share their ports");
        assert!(ports.is_taken(&port(None, true), other));
        assert!(ports.is_taken(&port(Some("127.0.0.1"), true), other));
        assert!(!ports.is_taken(&port(None, true), own));
        let exclusive = Publication { address: own, ports: vec![port(Some("127.0.0.1"), true)] };
        ports.set(&id("a"), Some(exclusive));
        assert!(ports.is_taken(&port(None, false), other));
        assert!(!ports.is_taken(&port(Some("127.0.0.2"), true), other), "the addresses differ");
        ports.set(&id("a"), None);
        assert!(!ports.is_taken(&port(None, true), other));
    }

    #[test]
    fn exclusive_port_does_not_block_the_same_port_on_another_address() {
        let port = |last, is_exclusive| {
            let address = Some([127, 0, 0, last].into());
            PublishedPort { published: 80, target: 80, address, is_exclusive, ..PublishedPort::default() }
        };
        let mut ports = Ports::default();
        ports.set(&id("a"), Some(Publication { address: [10, 9, 0, 2].into(), ports: vec![port(1, true)] }));
        ports.set(&id("b"), Some(Publication { address: [10, 9, 0, 3].into(), ports: vec![port(2, false)] }));
        assert!(!ports.is_taken(&port(2, false), [10, 9, 0, 4].into()));
        assert!(ports.is_taken(&port(1, false), [10, 9, 0, 4].into()));
    }

    #[test]
    fn several_containers_can_publish_the_same_port() {
        let mut ports = Ports::default();
        ports.set(&id("a"), publication(2, &[(80, 8080)]));
        ports.set(&id("b"), publication(3, &[(80, 8081)]));
        assert_eq!(ports.backends(WEB).iter().map(|b| b.port).collect::<Vec<_>>(), [8080, 8081]);
        ports.set(&id("a"), None);
        assert_eq!(ports.backends(WEB).iter().map(|b| b.port).collect::<Vec<_>>(), [8081]);
        ports.set(&id("b"), None);
        assert_eq!(ports.keys().count(), 0);
    }

    #[test]
    fn publishing_again_replaces_the_previous_ports_of_the_container() {
        let mut ports = Ports::default();
        ports.set(&id("a"), publication(2, &[(80, 8080), (80, 8080)]));
        ports.set(&id("a"), publication(2, &[(81, 8080)]));
        assert!(ports.keys().all(|key| key.port == 81));
    }

    #[test]
    fn port_is_published_for_both_ip_versions_by_default() {
        let port = PublishedPort { published: 80, target: 8080, ..PublishedPort::default() };
        let addresses = |port| PortKey::of(&port).map(|key| key.address.to_string()).collect::<Vec<_>>();
        assert_eq!(addresses(port), ["0.0.0.0", "::"]);
        assert_eq!(addresses(PublishedPort { protocol: Protocol::Sctp, ..port }), ["0.0.0.0"]);
        assert_eq!(addresses(PublishedPort { address: Some([127, 0, 0, 1].into()), ..port }), ["127.0.0.1"]);
    }

    #[test]
    fn published_port_matches_packets_by_destination_address() {
        let (here, there) = (Ipv4Addr::new(10, 0, 0, 1), Ipv4Addr::new(10, 0, 0, 2));
        let bound = PortKey { address: here.into(), ..WEB };
        assert!(bound.includes(Protocol::Tcp, (here, 80)) && !bound.includes(Protocol::Tcp, (there, 80)));
        assert!(WEB.includes(Protocol::Tcp, (there, 80)) && !WEB.includes(Protocol::Udp, (there, 80)));
        let unified = PortKey { address: Ipv6Addr::UNSPECIFIED.into(), ..WEB };
        assert!(!unified.includes(Protocol::Tcp, (here, 80)));
    }
}

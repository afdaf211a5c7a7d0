//! Deletes stale connections from the kernel's connection tracking.
//!
//! Skep deletes the UDP connections of a port when the port is published or unpublished. The reason
//! is that NAT rules apply only to the first packet of a connection. If a UDP client keeps its
//! source port, the kernel treats all its packets as one connection. Such a client would still
//! reach a container that no longer publishes the port. A client that started sending before the
//! port was published would never reach the container. TCP connections are kept, because they end
//! by themselves.
//!
//! A connection is also stale if a container opened it while the NAT rules were missing. All its
//! packets would keep the container's source address, and get no reply. This affects TCP, too.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use super::Protocol;
use super::bridge::{FAMILY_IPV6, from_octets};
use super::mesh::routing::family;
use super::netlink::wire::AF_INET;
use super::netlink::{Attributes, Message, attribute, netfilter_head};
use super::nftables::{TCP, UDP};
use super::ports::{PortBackend, PortKey};

pub(crate) const IPCTNL_MSG_CT_GET: u16 = 0x101;
pub(crate) const IPCTNL_MSG_CT_DELETE: u16 = 0x102;
pub(crate) const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;

/// The status bits `IPS_SEEN_REPLY`, `IPS_SRC_NAT` and `IPS_DST_NAT`.
const ANSWERED_OR_TRANSLATED: u32 = 0x32;

/// Describes which connections are stale.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StaleConnections {
    /// The removed backends, each with its published port. UDP connections that still go through
    /// the port to the removed backend are stale.
    pub(crate) removed_backends: Vec<(PortKey, PortBackend)>,
    /// Ports that were just published. Older UDP connections to these ports are stale, because they
    /// are not forwarded to a container.
    pub(crate) new_ports: Vec<PortKey>,
    /// Subnets whose NAT rules were just restored. A connection from such a subnet is stale if it
    /// has no NAT and got no reply. Once the stale connection is deleted, the next packet starts a
    /// new connection, which uses the restored rules.
    pub(crate) repaired_subnets: Vec<IpNet>,
    /// Addresses of containers that use the fast path. A connection between two of them is stale if
    /// it has no NAT.
    pub(crate) containers: BTreeSet<IpAddr>,
}

impl StaleConnections {
    /// Returns true if there can be no stale connections. The caller then need not read the
    /// connection table.
    pub(crate) fn is_empty(&self) -> bool {
        let removed_backends = self.removed_backends.iter().map(|(key, _)| key);
        self.repaired_subnets.is_empty()
            && self.containers.len() < 2
            && !removed_backends
                .chain(&self.new_ports)
                .any(|key| key.protocol == Protocol::Udp && key.address.is_ipv4())
    }

    /// Returns the address families that can have stale connections. Published ports have NAT rules
    /// only for IPv4.
    pub(crate) fn families(&self) -> &'static [u8] {
        let has_ipv6 = self.repaired_subnets.iter().any(|subnet| subnet.addr().is_ipv6());
        if has_ipv6 { &[AF_INET, FAMILY_IPV6] } else { &[AF_INET] }
    }

    fn contains_connection(&self, call: &ConnectionTuple, answer: &ConnectionTuple) -> bool {
        let (IpAddr::V4(called), IpAddr::V4(address)) = (call.destination.0, answer.source.0) else { return false };
        let is_called = |key: &PortKey| key.includes(Protocol::Udp, (called, call.destination.1));
        let by = PortBackend { address, port: answer.source.1 };
        // Compare the client address too. If it was translated (source NAT), this is a container's
        // outgoing connection, which must be kept.
        let is_untranslated = answer.source == call.destination && answer.destination == call.source;
        self.removed_backends.iter().any(|(key, backend)| *backend == by && is_called(key))
            || (is_untranslated && self.new_ports.iter().any(is_called))
    }
}

/// Protocol, addresses and ports of the packets in one direction of a connection.
pub(crate) struct ConnectionTuple {
    pub(crate) protocol: u8,
    pub(crate) has_ports: bool,
    pub(crate) source: (IpAddr, u16),
    pub(crate) destination: (IpAddr, u16),
}

/// Creates a request that lists all connections of an address family.
pub(crate) fn list(family: u8) -> Message {
    Message::new(IPCTNL_MSG_CT_GET, 0, &netfilter_head(0), &Attributes::new()).with_family(family)
}

/// Returns a request that deletes the connection in the message `body`, or `None` if the connection
/// is not stale.
pub(crate) fn delete_if_stale(body: &[u8], stale: &StaleConnections) -> Option<Message> {
    let (call, answer) = tuples(body)?;
    let missed_rules = [TCP, UDP].contains(&call.protocol)
        && status(body).is_some_and(|status| status & ANSWERED_OR_TRANSLATED == 0)
        && stale.repaired_subnets.iter().any(|subnet| subnet.contains(&call.source.0));
    let is_direct = (answer.source, answer.destination) == (call.destination, call.source)
        && [call.source.0, call.destination.0].iter().all(|address| stale.containers.contains(address));
    let found = missed_rules || is_direct || (call.protocol == UDP && stale.contains_connection(&call, &answer));
    let original = attribute(body.get(4..)?, CTA_TUPLE_ORIG)?;
    found.then(|| {
        let list = Attributes::new().nest(CTA_TUPLE_ORIG, &nested(original));
        Message::new(IPCTNL_MSG_CT_DELETE, 0, &netfilter_head(0), &list).with_family(family(call.source.0))
    })
}

/// Returns the addresses and ports of a connection, for the original and for the reply direction.
pub(crate) fn tuples(body: &[u8]) -> Option<(ConnectionTuple, ConnectionTuple)> {
    let list = body.get(4..)?;
    Some((tuple(attribute(list, CTA_TUPLE_ORIG)?)?, tuple(attribute(list, CTA_TUPLE_REPLY)?)?))
}

/// Returns the status bits of a connection.
pub(crate) fn status(body: &[u8]) -> Option<u32> {
    attribute(body.get(4..)?, CTA_STATUS)?.first_chunk().map(|bytes| u32::from_be_bytes(*bytes))
}

/// Copies the content of an attribute. To delete a connection, the kernel needs an exact copy of
/// the connection's tuple.
fn nested(content: &[u8]) -> Attributes {
    super::netlink::attributes(content)
        .fold(Attributes::new(), |list, (kind, payload)| list.bytes(kind | super::netlink::wire::NLA_F_NESTED, payload))
}

fn tuple(list: &[u8]) -> Option<ConnectionTuple> {
    let (ip, proto) = (attribute(list, CTA_TUPLE_IP)?, attribute(list, CTA_TUPLE_PROTO)?);
    let address = |ipv4, ipv6| from_octets(attribute(ip, ipv4).or_else(|| attribute(ip, ipv6))?);
    // For protocols without ports, the port is 0 and is not used.
    let port = |kind| attribute(proto, kind).and_then(<[u8]>::first_chunk).map_or(0, |b| u16::from_be_bytes(*b));
    Some(ConnectionTuple {
        protocol: *attribute(proto, CTA_PROTO_NUM)?.first()?,
        has_ports: attribute(proto, CTA_PROTO_SRC_PORT).is_some(),
        source: (address(CTA_IP_V4_SRC, CTA_IP_V6_SRC)?, port(CTA_PROTO_SRC_PORT)),
        destination: (address(CTA_IP_V4_DST, CTA_IP_V6_DST)?, port(CTA_PROTO_DST_PORT)),
    })
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::super::ports::ANY;
    use super::*;

    const HOST: Ipv4Addr = Ipv4Addr::new(192, 168, 0, 1);
    const CLIENT: Ipv4Addr = Ipv4Addr::new(192, 168, 0, 9);
    const CONTAINER: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 2);
    const DNS: PortKey = PortKey { protocol: Protocol::Udp, port: 53, address: ANY };

    fn one_way(from: (Ipv4Addr, u16), to: (Ipv4Addr, u16), protocol: u8) -> Attributes {
        let ip = Attributes::new().bytes(CTA_IP_V4_SRC, &from.0.octets()).bytes(CTA_IP_V4_DST, &to.0.octets());
        let proto = Attributes::new().u8(CTA_PROTO_NUM, protocol);
        let proto = proto.bytes(CTA_PROTO_SRC_PORT, &from.1.to_be_bytes());
        let proto = proto.bytes(CTA_PROTO_DST_PORT, &to.1.to_be_bytes());
        Attributes::new().nest(CTA_TUPLE_IP, &ip).nest(CTA_TUPLE_PROTO, &proto)
    }

    fn connection(answered_by: (Ipv4Addr, u16), protocol: u8) -> Vec<u8> {
        let call = one_way((CLIENT, 4000), (HOST, 53), protocol);
        let answer = one_way(answered_by, (CLIENT, 4000), protocol);
        let list = Attributes::new().nest(CTA_TUPLE_ORIG, &call).nest(CTA_TUPLE_REPLY, &answer);
        [netfilter_head(0).as_slice(), list.as_bytes()].concat()
    }

    #[test]
    fn udp_connections_to_a_removed_backend_are_deleted() {
        let removed_backends = PortBackend { address: CONTAINER, port: 5353 };
        let stale = StaleConnections { removed_backends: vec![(DNS, removed_backends)], ..Default::default() };
        let is_deleted = |by, protocol| delete_if_stale(&connection(by, protocol), &stale).is_some();
        assert!(is_deleted((CONTAINER, 5353), 17));
        assert!(!is_deleted((CONTAINER, 5353), 6));
        assert!(!is_deleted((CONTAINER, 5354), 17));
        assert!(!is_deleted((HOST, 53), 17));
    }

    #[test]
    fn udp_connection_is_deleted_only_if_it_uses_the_published_address() {
        let removed = |address: Ipv4Addr| {
            let key = PortKey { address: address.into(), ..DNS };
            let removed_backends = vec![(key, PortBackend { address: CONTAINER, port: 5353 })];
            let stale = StaleConnections { removed_backends, ..Default::default() };
            delete_if_stale(&connection((CONTAINER, 5353), 17), &stale).is_some()
        };
        assert!(removed(HOST) && !removed(CLIENT));
    }

    #[test]
    fn restoring_nat_rules_deletes_only_stale_connections() {
        let is_deleted = |subnet: &str, protocol, status: u32| {
            let stale = StaleConnections { repaired_subnets: vec![subnet.parse().unwrap()], ..Default::default() };
            let status = Attributes::new().bytes(CTA_STATUS, &status.to_be_bytes());
            delete_if_stale(&[&connection((HOST, 53), protocol), status.as_bytes()].concat(), &stale).is_some()
        };
        assert!(is_deleted("192.168.0.1/24", TCP, 0x188) && is_deleted("192.168.0.1/24", UDP, 0x188));
        assert!(!is_deleted("10.9.0.1/24", TCP, 0x188));
        assert!([0x18a, 0x198, 0x1a8].into_iter().all(|status| !is_deleted("192.168.0.1/24", TCP, status)));
    }

    #[test]
    fn publishing_a_port_deletes_its_stale_udp_connections() {
        let stale = StaleConnections { new_ports: vec![DNS], ..Default::default() };
        assert!(delete_if_stale(&connection((HOST, 53), 17), &stale).is_some());
        assert!(delete_if_stale(&connection((CONTAINER, 5353), 17), &stale).is_none());
    }

    #[test]
    fn publishing_a_port_keeps_outgoing_connections_of_containers() {
        let list = Attributes::new().nest(CTA_TUPLE_ORIG, &one_way((CONTAINER, 4000), (CLIENT, 53), UDP));
        let list = list.nest(CTA_TUPLE_REPLY, &one_way((CLIENT, 53), (HOST, 4000), UDP));
        let stale = StaleConnections { new_ports: vec![DNS], ..Default::default() };
        assert!(delete_if_stale(&[netfilter_head(0).as_slice(), list.as_bytes()].concat(), &stale).is_none());
    }

    #[test]
    fn restoring_nat_rules_deletes_stale_ipv6_connections() {
        let one_way = |from: &str, to: &str| {
            let [from, to] = [from, to].map(|text| text.parse::<Ipv6Addr>().unwrap().octets());
            let ip = Attributes::new().bytes(CTA_IP_V6_SRC, &from).bytes(CTA_IP_V6_DST, &to);
            Attributes::new().nest(CTA_TUPLE_IP, &ip).nest(CTA_TUPLE_PROTO, &Attributes::new().u8(CTA_PROTO_NUM, UDP))
        };
        let list = Attributes::new().nest(CTA_TUPLE_ORIG, &one_way("fd01::2", "fd09::1"));
        let list = list.nest(CTA_TUPLE_REPLY, &one_way("fd09::1", "fd01::2"));
        let list = list.bytes(CTA_STATUS, &0x188_u32.to_be_bytes());
        let body = [netfilter_head(0).as_slice(), list.as_bytes()].concat();
        let repaired =
            |subnet: &str| StaleConnections { repaired_subnets: vec![subnet.parse().unwrap()], ..Default::default() };
        assert!(delete_if_stale(&body, &repaired("fd01::1/64")).is_some());
        assert!(delete_if_stale(&body, &repaired("fd02::1/64")).is_none());
        assert_eq!(repaired("fd01::1/64").families(), [AF_INET, FAMILY_IPV6]);
        assert_eq!(repaired("10.9.0.1/24").families(), [AF_INET]);
    }
}

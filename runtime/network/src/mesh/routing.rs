//! Creates netlink requests for addresses, routes and routing rules. *Source:* `linux/rtnetlink.h`,
//! `linux/fib_rules.h`.

use std::net::IpAddr;

use super::model::{ANSWER_HOP, ANSWER_MARK, LocalPeer, answer_hop_ipv6, ingress_ipv6};
use crate::bridge::{FAMILY_IPV6, octets, parse_any_address};
use crate::ipv6::{OWN_RANGE, PREFIX_LEN};
use crate::netlink::wire::{
    AF_INET, IFA_ADDRESS, IFA_LOCAL, NLM_F_CREATE, NLM_F_EXCL, RT_TABLE_MAIN, RTA_DST, RTA_GATEWAY, RTA_OIF,
    RTM_GETROUTE, RTM_NEWADDR, RTM_NEWROUTE, RTN_UNICAST, RTPROT_BOOT,
};
use crate::netlink::{Attributes, Message};
use crate::nftables::IpVersion;

pub(super) const AF_UNSPEC: u8 = 0;
const RTM_DELADDR: u16 = 21;
const RTM_NEWRULE: u16 = 32;
const RTM_DELRULE: u16 = 33;
const IFA_F_NODAD: u8 = 0x2;
const RT_SCOPE_LINK: u8 = 253;
const RTNH_F_ONLINK: u32 = 4;
const RTM_DELROUTE: u16 = 25;
const RTA_PRIORITY: u16 = 6;
const RTA_PREFSRC: u16 = 7;
const RTA_TABLE: u16 = 15;
const FRA_DST: u16 = 1;
const FRA_SRC: u16 = 2;
const FRA_IIFNAME: u16 = 3;
const FRA_PRIORITY: u16 = 6;
const FRA_FWMARK: u16 = 10;
const FRA_TABLE: u16 = 15;
const FRA_FWMASK: u16 = 16;
const FR_ACT_TO_TBL: u8 = 1;

/// The netlink multicast groups that report changes to links, neighbours, addresses, routes and
/// routing rules, for both IPv4 and IPv6.
pub(super) const NOTIFICATIONS: u32 = 0x1 | 0x4 | 0x10 | 0x100 | 0x40 | 0x400 | 0x80 | 0x4_0000;

/// The metric of the subnet route that the kernel creates for each IPv6 address.
const SUBNET_METRIC: u32 = 256;

/// Number of the routing table for reply packets to other peers.
const ANSWER_TABLE: u32 = 0x5b5b;

/// Priority of the first of our routing rules.
const RULE_PRIORITY: u32 = 99;

/// Request flags that create an object only if it is missing. If the object exists, the request
/// fails with "file exists".
const IF_MISSING: u16 = NLM_F_CREATE | NLM_F_EXCL;

/// Returns the kernel's number for the family of an address.
pub(crate) const fn family(address: IpAddr) -> u8 {
    if address.is_ipv4() { AF_INET } else { FAMILY_IPV6 }
}

/// Like [`parse_any_address`], but also returns the prefix length.
pub(crate) fn parse_address_with_prefix(body: &[u8]) -> Option<(u32, IpAddr, u8)> {
    let (device, address) = parse_any_address(body)?;
    Some((device, address, *body.get(1)?))
}

/// Returns the request that looks up the default route for the IP version of `like`. The request
/// asks for the route to an address that is reserved for documentation (RFC 5737, RFC 3849),
/// because normally only the default route matches such an address.
pub(crate) fn default_route(like: IpAddr) -> Message {
    let (target, bits) = match like {
        IpAddr::V4(_) => (IpAddr::from([192, 0, 2, 1]), 32),
        IpAddr::V6(_) => (IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, 1]), 128),
    };
    let head = [family(like), bits, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    Message::new(RTM_GETROUTE, 0, &head, &Attributes::new().bytes(RTA_DST, &octets(target)))
}

/// Returns the request that adds an address, unless the address already exists.
pub(super) fn add_address(device: u32, address: IpAddr, prefix_len: u8) -> Message {
    address_request((RTM_NEWADDR, IF_MISSING), device, address, prefix_len)
}

/// Returns the request that removes an address.
pub(crate) fn delete_address(device: u32, address: IpAddr, prefix_len: u8) -> Message {
    address_request((RTM_DELADDR, 0), device, address, prefix_len)
}

fn address_request((kind, flags): (u16, u16), device: u32, address: IpAddr, prefix_len: u8) -> Message {
    let head = [[family(address), prefix_len, IFA_F_NODAD, 0], device.to_ne_bytes()].concat();
    let bytes = octets(address);
    Message::new(kind, flags, &head, &Attributes::new().bytes(IFA_LOCAL, &bytes).bytes(IFA_ADDRESS, &bytes))
}

/// Returns whether a notification is about an IPv6 route that is not a unicast route. The kernel
/// adds such a route for each new interface.
pub(super) fn is_automatic_route(kind: u16, body: &[u8]) -> bool {
    [RTM_NEWROUTE, RTM_DELROUTE].contains(&kind)
        && body.first() == Some(&FAMILY_IPV6)
        && body.get(7) != Some(&RTN_UNICAST)
}

/// Returns the address of this machine on the ingress device, and the prefix length.
pub(super) fn ingress_address(version: IpVersion, local: LocalPeer) -> (IpAddr, u8) {
    match version {
        IpVersion::V4 => (local.ingress.address(local.number).into(), local.ingress.subnet.prefix_len()),
        IpVersion::V6 => (ingress_ipv6(local.number).into(), PREFIX_LEN),
    }
}

/// Returns the requests that add the missing address and routes of the ingress device. Each request
/// comes with a description.
pub(super) fn ingress_routes(
    version: IpVersion,
    device: u32,
    name: &str,
    local: LocalPeer,
) -> Vec<(&'static str, Message)> {
    let (own, prefix_len) = ingress_address(version, local);
    let route = |prefix_len, scope, flags: u32, list: Attributes| {
        let head = [family(own), prefix_len, 0, 0, RT_TABLE_MAIN, RTPROT_BOOT, scope, RTN_UNICAST];
        Message::new(RTM_NEWROUTE, IF_MISSING, &[&head[..], &flags.to_ne_bytes()].concat(), &list.u32(RTA_OIF, device))
    };
    let list = Attributes::new();
    let (peers, hop) = match version {
        IpVersion::V4 => {
            let peers = list.bytes(RTA_DST, &local.ingress.subnet.network().octets());
            (peers.bytes(RTA_PREFSRC, &octets(own)), IpAddr::V4(ANSWER_HOP.0))
        }
        IpVersion::V6 => {
            let peers = list.bytes(RTA_DST, &ingress_ipv6(0).octets());
            (peers.u32(RTA_PRIORITY, SUBNET_METRIC), IpAddr::V6(answer_hop_ipv6()))
        }
    };
    let answers = Attributes::new().bytes(RTA_GATEWAY, &octets(hop)).u32(RTA_TABLE, ANSWER_TABLE);
    let mut requests = vec![
        ("the address", add_address(device, own, prefix_len)),
        ("the route to the other machines", route(prefix_len, RT_SCOPE_LINK, 0, peers)),
        ("the route for answers", route(0, 0, RTNH_F_ONLINK, answers)),
    ];
    requests.extend(rules(version, (RTM_NEWRULE, IF_MISSING), name));
    requests
}

/// Returns the requests that remove the routing rules. The routes disappear with the device.
pub(super) fn delete_rules(version: IpVersion, name: &str) -> Vec<Message> {
    rules(version, (RTM_DELRULE, 0), name).into_iter().map(|(_, request)| request).collect()
}

/// Returns the requests for the routing rules, each with a description.
/// 1. Packets from the ingress device use the main table. Without this rule, they would match rule
///    2, because they are marked too. They need the mark to pass the reverse path filter.
/// 2. All other marked packets use [`ANSWER_TABLE`].
/// 3. IPv6 packets from the ingress network to Skep's own addresses use the main table. The source
///    address check for container packets needs this route.
/// 4. All other IPv6 packets from the ingress network use [`ANSWER_TABLE`]. This rule is for the
///    relay's replies, which the kernel routes before they are marked. The main table may have no
///    route to the client.
fn rules(version: IpVersion, (kind, flags): (u16, u16), name: &str) -> Vec<(&'static str, Message)> {
    let family = if version == IpVersion::V4 { AF_INET } else { FAMILY_IPV6 };
    let rule = |place: u32, [source_len, target_len]: [u8; 2], table: u32, list: Attributes| {
        let head = [family, target_len, source_len, 0, 0, 0, 0, FR_ACT_TO_TBL, 0, 0, 0, 0];
        Message::new(kind, flags, &head, &list.u32(FRA_TABLE, table).u32(FRA_PRIORITY, RULE_PRIORITY + place))
    };
    let arriving = Attributes::new().text(FRA_IIFNAME, name);
    let marked = Attributes::new().u32(FRA_FWMARK, ANSWER_MARK.0).u32(FRA_FWMASK, ANSWER_MARK.1);
    let mut rules = vec![
        ("the routing rule for arriving packets", rule(0, [0, 0], RT_TABLE_MAIN.into(), arriving)),
        ("the routing rule for answers", rule(1, [0, 0], ANSWER_TABLE, marked)),
    ];
    if version == IpVersion::V6 {
        let relayed = Attributes::new().bytes(FRA_SRC, &ingress_ipv6(0).octets());
        let inner = relayed.clone().bytes(FRA_DST, &OWN_RANGE.addr().octets());
        let lengths = [PREFIX_LEN, OWN_RANGE.prefix_len()];
        rules.push(("the routing rule for containers", rule(2, lengths, RT_TABLE_MAIN.into(), inner)));
        rules.push(("the routing rule for the relay", rule(3, [PREFIX_LEN, 0], ANSWER_TABLE, relayed)));
    }
    rules
}

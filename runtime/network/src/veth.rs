//! Creates names and netlink requests for the interface pair (veth) of a container. One end of the
//! pair is the interface in the container. The other end, the host end, is a port of the bridge.

use std::net::IpAddr;
use std::os::fd::{AsRawFd, BorrowedFd};

use skep_common::ContainerId;

use super::bridge::octets;
use super::link::{self, Link};
use super::mesh::entry::{self, EntryKey, EntryValue};
use super::mesh::routing::family;
use super::netlink::wire::{
    AF_INET6, IFLA_ADDRESS, IFLA_AF_SPEC, IFLA_BRPORT_GROUP_FWD_MASK, IFLA_BRPORT_MODE, IFLA_GROUP, IFLA_IFALIAS,
    IFLA_IFNAME, IFLA_INET6_ADDR_GEN_MODE, IFLA_INFO_DATA, IFLA_INFO_KIND, IFLA_INFO_SLAVE_DATA, IFLA_INFO_SLAVE_KIND,
    IFLA_LINK, IFLA_LINKINFO, IFLA_MASTER, IFLA_MTU, IFLA_NET_NS_FD, IFLA_NUM_RX_QUEUES, IFLA_NUM_TX_QUEUES,
    IN6_ADDR_GEN_MODE_NONE, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, RT_TABLE_MAIN, RTA_GATEWAY, RTA_OIF, RTM_DELLINK,
    RTM_NEWLINK, RTM_NEWROUTE, RTN_UNICAST, RTPROT_BOOT, VETH_INFO_PEER,
};
use super::netlink::{Attributes, Message};
use super::{Endpoint, MacvlanMode, NetworkDriver};
use crate::fingerprint::fingerprint;

/// Index of the loopback interface, which is the first interface of every namespace.
pub(crate) const LOOPBACK: u32 = 1;

/// Maximum number of names to try for a veth host end. Retries are needed because an old pair may
/// still have the name while it is being removed. A hash collision between two containers is very
/// unlikely (1 in 2^44). If all names are taken, the container gets no network, and the error is
/// "File exists".
pub(crate) const NAME_ATTEMPTS: u8 = 8;

/// The group number for interfaces that will be removed (the value is "sk" in ASCII). Interfaces
/// are removed as a group because this is faster: the kernel needs 15 ms for a whole group, and
/// also 15 ms for a single interface.
pub(crate) const REMOVAL_GROUP: u32 = 0x736b;

/// Makes a bridge port treat link-local frames like other frames. By default, they skip the bridge
/// and its firewall, and go directly to the machine. Bit N stands for the address
/// `01:80:c2:00:00:0N`. Bit 1 cannot be set, because the kernel always drops those frames.
pub(crate) const FORWARD_MASK: u16 = 0xfffd;

/// Returns a name for the host end: `sk` followed by a hash of the container id, the network and
/// the attempt number. The name has 13 bytes, and the kernel allows at most 15.
pub(crate) fn host_name(id: &str, network: &str, attempt: u8) -> String {
    format!("sk{}", fingerprint(format!("{id} {network} {attempt}"), 11))
}

/// Returns the alias of a host end. A restarted daemon uses the alias to find the container to
/// which the interface belongs.
pub(crate) fn alias(bridge: &str, id: &ContainerId) -> String {
    format!("skep {bridge} {id}")
}

/// Returns the bridge and the container of a host end, or `None` for other interfaces.
pub(crate) fn owner(link: &Link) -> Option<(&str, ContainerId)> {
    let (bridge, id) = link.alias.strip_prefix("skep ").filter(|_| link.kind == "veth")?.split_once(' ')?;
    Some((bridge, ContainerId::new(id).ok()?))
}

/// Returns the request that creates the interface pair. The container's end is created directly in
/// the container's namespace, because moving it there later would take 16 ms. Both ends are down at
/// first, because the driver cannot bring one end up before the other end exists.
pub(crate) fn create(name: &str, netns: BorrowedFd<'_>, endpoint: &Endpoint, mtu: u32) -> Message {
    // Request one queue. By default, the kernel creates one per CPU and then removes all but one.
    let end = |name| {
        Attributes::new()
            .text(IFLA_IFNAME, name)
            .u32(IFLA_MTU, mtu)
            .u32(IFLA_NUM_TX_QUEUES, 1)
            .u32(IFLA_NUM_RX_QUEUES, 1)
    };
    let inside = end(&endpoint.interface).u32(IFLA_NET_NS_FD, netns.as_raw_fd().cast_unsigned());
    let inside = inside.bytes(IFLA_ADDRESS, &endpoint.mac);
    let peer = [link::header(0, false).as_slice(), inside.as_bytes()].concat();
    let data = Attributes::new().bytes(VETH_INFO_PEER, &peer);
    let info = Attributes::new().text(IFLA_INFO_KIND, "veth").nest(IFLA_INFO_DATA, &data);
    let outside = end(name).nest(IFLA_LINKINFO, &info);
    Message::new(RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, &link::header(0, false), &outside)
}

/// Returns the request that creates the macvlan or ipvlan interface of an endpoint in the
/// container's namespace. `parent` is the index of the machine's interface.
pub(crate) fn create_child(name: &str, netns: BorrowedFd<'_>, endpoint: &Endpoint, parent: u32) -> Message {
    const MODE: u16 = 1;
    let mut attributes = Attributes::new()
        .text(IFLA_IFNAME, name)
        .u32(IFLA_LINK, parent)
        .u32(IFLA_NET_NS_FD, netns.as_raw_fd().cast_unsigned());
    if let Some(mtu) = endpoint.network().mtu {
        attributes = attributes.u32(IFLA_MTU, mtu);
    }
    let (kind, data) = if let NetworkDriver::Macvlan { mode, .. } = endpoint.network().driver {
        attributes = attributes.bytes(IFLA_ADDRESS, &endpoint.mac);
        let number = match mode {
            MacvlanMode::Private => 1,
            MacvlanMode::Vepa => 2,
            MacvlanMode::Bridge => 4,
            MacvlanMode::Passthru => 8,
        };
        ("macvlan", Attributes::new().u32(MODE, number))
    } else {
        // Mode 0 is the layer 2 mode. The number has 16 bits.
        ("ipvlan", Attributes::new().bytes(MODE, &[0; 2]))
    };
    let info = Attributes::new().text(IFLA_INFO_KIND, kind).nest(IFLA_INFO_DATA, &data);
    Message::new(
        RTM_NEWLINK,
        NLM_F_CREATE | NLM_F_EXCL,
        &link::header(0, false),
        &attributes.nest(IFLA_LINKINFO, &info),
    )
}

/// Returns the request that renames an interface.
pub(crate) fn rename(index: u32, name: &str) -> Message {
    Message::new(RTM_NEWLINK, 0, &link::header(index, false), &Attributes::new().text(IFLA_IFNAME, name))
}

/// Returns the request that removes an interface. The kernel also removes the other end of a pair.
pub(crate) fn delete(name: &str) -> Message {
    Message::new(RTM_DELLINK, 0, &link::header(0, false), &Attributes::new().text(IFLA_IFNAME, name))
}

/// Returns the request that connects a veth host end to the bridge, and sets its alias and
/// `group`. If `has_ipv6` is true, the request also disables automatic IPv6 addresses.
/// With such an address, the host end would send router solicitations and multicast listener
/// reports to all containers. Pass `false` if the interface has no IPv6 support, because the kernel
/// would refuse the setting.
pub(crate) fn join_bridge(index: u32, (bridge, group): (u32, u32), alias: &str, has_ipv6: bool) -> Message {
    let quiet = Attributes::new().u8(IFLA_INET6_ADDR_GEN_MODE, IN6_ADDR_GEN_MODE_NONE);
    let families = Attributes::new().nest(AF_INET6, &quiet);
    let attributes = Attributes::new().bytes(IFLA_IFALIAS, alias.as_bytes());
    let attributes = attributes.u32(IFLA_GROUP, group).u32(IFLA_MASTER, bridge);
    let attributes = if has_ipv6 { attributes.nest(IFLA_AF_SPEC, &families) } else { attributes };
    Message::new(RTM_NEWLINK, 0, &link::header(index, false), &attributes)
}

/// Returns the request that enables hairpin mode and then brings the host end up. Hairpin mode lets a
/// frame leave the bridge through the port where it arrived. A container needs this to reach its own
/// published port if the firewall rewrites bridged frames (`bridge-nf-call-iptables`). The interface
/// must already be a port of the bridge. The request also sets [`FORWARD_MASK`].
pub(crate) fn start_port(index: u32) -> Message {
    let data = Attributes::new().u8(IFLA_BRPORT_MODE, 1).bytes(IFLA_BRPORT_GROUP_FWD_MASK, &FORWARD_MASK.to_ne_bytes());
    let info = Attributes::new().text(IFLA_INFO_SLAVE_KIND, "bridge").nest(IFLA_INFO_SLAVE_DATA, &data);
    Message::new(RTM_NEWLINK, 0, &link::header(index, true), &Attributes::new().nest(IFLA_LINKINFO, &info))
}

/// Returns the request that tells the bridge which port leads to a hardware address.
pub(crate) fn add_forwarding_entry(index: u32, hardware: [u8; 6]) -> Message {
    entry::change(index, EntryKey::Port(hardware), Some(EntryValue::Present), None)
}

/// Returns the request that adds or replaces a default route of the container.
pub(crate) fn default_route(gateway: IpAddr, index: u32) -> Message {
    let head = [family(gateway), 0, 0, 0, RT_TABLE_MAIN, RTPROT_BOOT, 0, RTN_UNICAST, 0, 0, 0, 0];
    let attributes = Attributes::new().bytes(RTA_GATEWAY, &octets(gateway)).u32(RTA_OIF, index);
    Message::new(RTM_NEWROUTE, NLM_F_CREATE | NLM_F_REPLACE, &head, &attributes)
}

/// Returns the request that moves an interface to [`REMOVAL_GROUP`].
pub(crate) fn mark_for_removal(index: u32) -> Message {
    Message::new(RTM_NEWLINK, 0, &link::header(index, false), &Attributes::new().u32(IFLA_GROUP, REMOVAL_GROUP))
}

/// Returns the request that removes all interfaces of [`REMOVAL_GROUP`].
pub(crate) fn delete_marked() -> Message {
    Message::new(RTM_DELLINK, 0, &link::header(0, false), &Attributes::new().u32(IFLA_GROUP, REMOVAL_GROUP))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_name_on_the_host_is_different_for_each_container() {
        let names = [host_name("a", "n", 0), host_name("a", "n", 1), host_name("b", "n", 0)];
        assert!(names.iter().all(|n| n.len() <= 15 && n.starts_with("sk")));
        assert!(names[0] != names[1] && names[0] != names[2] && names[1] != names[2]);
    }

    #[test]
    fn host_end_of_a_veth_pair_is_recognised_by_its_alias() {
        let id = ContainerId::new("a").unwrap();
        let port = Link { alias: alias("br0", &id), kind: "veth".into(), ..Link::default() };
        assert_eq!(owner(&port), Some(("br0", id)));
        assert_eq!(owner(&Link { kind: "bridge".into(), ..port.clone() }), None);
        assert_eq!(owner(&Link { alias: "uplink".into(), ..port }), None);
    }
}

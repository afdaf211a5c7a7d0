//! Parses the kernel's descriptions of network interfaces, and creates requests that read or change
//! interfaces.

use super::netlink::wire::{
    IFF_UP, IFLA_ADDRESS, IFLA_BRPORT_GROUP_FWD_MASK, IFLA_EXT_MASK, IFLA_GROUP, IFLA_IFALIAS, IFLA_IFNAME,
    IFLA_INFO_KIND, IFLA_INFO_SLAVE_DATA, IFLA_LINKINFO, IFLA_MASTER, IFLA_MTU, RTEXT_FILTER_SKIP_STATS, RTM_GETLINK,
    RTM_NEWLINK,
};
use super::netlink::{Attributes, Message, attribute, attributes, number, text};

/// Properties of an interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Link {
    /// Index of the interface. The kernel does not reuse the index of a removed interface for a
    /// long time.
    pub(crate) index: u32,
    /// Name of the interface.
    pub(crate) name: String,
    /// Type of the interface, for example `bridge`.
    pub(crate) kind: String,
    /// The alias, a free text that the kernel stores with the interface.
    pub(crate) alias: String,
    /// Interface group. The default group is 0.
    pub(crate) group: u32,
    /// Index of the bridge to which the interface belongs, or 0.
    pub(crate) master: u32,
    /// For a bridge port, the link-local addresses that it forwards (`group_fwd_mask`).
    pub(crate) forward_mask: u16,
    /// Maximum length of a packet in bytes.
    pub(crate) mtu: u32,
    /// Hardware address of the interface.
    pub(crate) hardware: Vec<u8>,
    /// Whether the interface is up.
    pub(crate) up: bool,
}

/// Parses the body of a link message.
pub(crate) fn parse(body: &[u8]) -> Option<Link> {
    let (index, up) = parse_header(body)?;
    Some(attributes(body.get(16..)?).fold(Link { index, up, ..Link::default() }, apply_attribute))
}

/// Returns the index of the interface in a link message, and whether the interface is up.
pub(crate) fn parse_header(body: &[u8]) -> Option<(u32, bool)> {
    let header = body.get(..16)?;
    Some((number(&header[4..])?, number(&header[8..])? & IFF_UP != 0))
}

/// Returns the name of the interface in a link message.
pub(crate) fn parse_name(body: &[u8]) -> Option<&str> {
    attribute(body.get(16..)?, IFLA_IFNAME).map(text)
}

fn apply_attribute(mut link: Link, (kind, payload): (u16, &[u8])) -> Link {
    match kind {
        IFLA_IFNAME => text(payload).clone_into(&mut link.name),
        IFLA_IFALIAS => text(payload).clone_into(&mut link.alias),
        IFLA_GROUP => link.group = number(payload).unwrap_or_default(),
        IFLA_MASTER => link.master = number(payload).unwrap_or_default(),
        IFLA_MTU => link.mtu = number(payload).unwrap_or_default(),
        IFLA_ADDRESS => payload.clone_into(&mut link.hardware),
        IFLA_LINKINFO => {
            text(attribute(payload, IFLA_INFO_KIND).unwrap_or_default()).clone_into(&mut link.kind);
            link.forward_mask = forward_mask(payload).unwrap_or_default();
        }
        _ => {}
    }
    link
}

fn forward_mask(link_info: &[u8]) -> Option<u16> {
    let mask = attribute(attribute(link_info, IFLA_INFO_SLAVE_DATA)?, IFLA_BRPORT_GROUP_FWD_MASK)?;
    mask.try_into().ok().map(u16::from_ne_bytes)
}

/// Returns the fixed part of a link message (`struct ifinfomsg`). If `index` is 0, the interface is
/// selected by its name. If `up` is true, the message changes the state to "up".
pub(crate) fn header(index: u32, up: bool) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[4..8].copy_from_slice(&index.to_ne_bytes());
    let flags = if up { IFF_UP } else { 0 };
    bytes[8..12].copy_from_slice(&flags.to_ne_bytes());
    // The change mask contains only `IFF_UP`, so that other flags stay unchanged.
    bytes[12..16].copy_from_slice(&flags.to_ne_bytes());
    bytes
}

/// Creates a request that reads the interface called `name`. The reply omits the packet counters.
pub(crate) fn get(name: &str) -> Message {
    let attributes = Attributes::new().text(IFLA_IFNAME, name).u32(IFLA_EXT_MASK, RTEXT_FILTER_SKIP_STATS);
    Message::new(RTM_GETLINK, 0, &header(0, false), &attributes)
}

/// Creates a request that reads the interface whose index is `index`. The reply omits the packet
/// counters.
pub(crate) fn get_index(index: u32) -> Message {
    Message::new(RTM_GETLINK, 0, &header(index, false), &Attributes::new().u32(IFLA_EXT_MASK, RTEXT_FILTER_SKIP_STATS))
}

/// Creates a request that lists all interfaces of the namespace. The reply omits the packet
/// counters.
pub(crate) fn list() -> Message {
    let attributes = Attributes::new().u32(IFLA_EXT_MASK, RTEXT_FILTER_SKIP_STATS);
    Message::new(RTM_GETLINK, 0, &header(0, false), &attributes)
}

/// Creates a request that replaces the alias of an interface. An empty string removes the alias.
pub(crate) fn set_alias(index: u32, text: &str) -> Message {
    Message::new(RTM_NEWLINK, 0, &header(index, false), &Attributes::new().bytes(IFLA_IFALIAS, text.as_bytes()))
}

/// Creates a request that changes the MTU of an interface.
pub(crate) fn set_mtu(index: u32, mtu: u32) -> Message {
    Message::new(RTM_NEWLINK, 0, &header(index, false), &Attributes::new().u32(IFLA_MTU, mtu))
}

/// Creates a request that changes the hardware address of an interface.
pub(crate) fn set_hardware(index: u32, address: [u8; 6]) -> Message {
    Message::new(RTM_NEWLINK, 0, &header(index, false), &Attributes::new().bytes(IFLA_ADDRESS, &address))
}

/// Creates a request that brings an interface up.
pub(crate) fn set_link_up(index: u32) -> Message {
    Message::new(RTM_NEWLINK, 0, &header(index, true), &Attributes::new())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::replies;

    #[test]
    fn encoded_interface_message_can_be_decoded() {
        let info = Attributes::new().text(IFLA_INFO_KIND, "bridge");
        let list = Attributes::new().text(IFLA_IFNAME, "br0").u32(IFLA_MTU, 1400).nest(IFLA_LINKINFO, &info);
        let bytes = Message::new(RTM_NEWLINK, 0, &header(7, true), &list).to_bytes(1, 0);
        let link = parse(replies(&bytes).next().unwrap().body).unwrap();
        let want = Link { index: 7, name: "br0".into(), kind: "bridge".into(), mtu: 1400, up: true, ..Link::default() };
        assert_eq!(link, want);
    }
}

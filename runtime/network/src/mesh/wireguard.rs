//! Creates the requests for the kernel's WireGuard devices. *Source:* `linux/wireguard.h`,
//! `linux/genetlink.h`.

use std::net::SocketAddr;

use super::model::{PublicKey, TunnelPeer, tunnel_address};
use super::routing::family;
use crate::bridge::octets;
use crate::link;
use crate::netlink::wire::{
    AF_INET6, IFLA_IFNAME, IFLA_INFO_KIND, IFLA_LINKINFO, NLM_F_CREATE, NLM_F_EXCL, RTM_NEWLINK,
};
use crate::netlink::{Attributes, Message, attribute, attributes};

/// The kernel's name for both the WireGuard device type and its netlink family.
pub(super) const WIREGUARD: &str = "wireguard";

const GENL_ID_CTRL: u16 = 16;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;
const WG_CMD_GET_DEVICE: u8 = 0;
const WG_CMD_SET_DEVICE: u8 = 1;
const WGDEVICE_A_IFINDEX: u16 = 1;
const WGDEVICE_A_PRIVATE_KEY: u16 = 3;
const WGDEVICE_A_LISTEN_PORT: u16 = 6;
const WGDEVICE_A_PEERS: u16 = 8;
const WGPEER_A_PUBLIC_KEY: u16 = 1;
const WGPEER_A_FLAGS: u16 = 3;
const WGPEER_A_ENDPOINT: u16 = 4;
const WGPEER_A_ALLOWEDIPS: u16 = 9;
const WGPEER_F_REMOVE_ME: u32 = 1;
const WGPEER_F_REPLACE_ALLOWEDIPS: u32 = 2;
const WGALLOWEDIP_A_FAMILY: u16 = 1;
const WGALLOWEDIP_A_IPADDR: u16 = 2;
const WGALLOWEDIP_A_CIDR_MASK: u16 = 3;

/// Returns the request that creates a device. The request fails if the kernel has no WireGuard.
pub(super) fn create(name: &str) -> Message {
    let info = Attributes::new().text(IFLA_INFO_KIND, WIREGUARD);
    let list = Attributes::new().text(IFLA_IFNAME, name).nest(IFLA_LINKINFO, &info);
    Message::new(RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, &link::header(0, false), &list)
}

/// Returns the request that looks up the number of WireGuard's netlink family.
pub(super) fn get_family() -> Message {
    let name = Attributes::new().text(CTRL_ATTR_FAMILY_NAME, WIREGUARD);
    Message::new(GENL_ID_CTRL, 0, &[CTRL_CMD_GETFAMILY, 1, 0, 0], &name)
}

/// Parses the body of the reply to [`get_family`].
pub(super) fn parse_family(body: &[u8]) -> Option<u16> {
    attribute(body.get(4..)?, CTRL_ATTR_FAMILY_ID)?.first_chunk().map(|bytes| u16::from_ne_bytes(*bytes))
}

/// Parses the public keys from the body of one reply to [`WireguardDevice::list_peers`].
pub(super) fn parse_peers(body: &[u8]) -> Option<Vec<PublicKey>> {
    let peers = attributes(attribute(body.get(4..)?, WGDEVICE_A_PEERS)?);
    Some(peers.filter_map(|(_, peer)| attribute(peer, WGPEER_A_PUBLIC_KEY)?.try_into().ok()).collect())
}

/// A device in the kernel.
#[derive(Clone, Copy, Debug)]
pub(super) struct WireguardDevice {
    /// The number of WireGuard's netlink family, from [`parse_family`].
    pub(super) family: u16,
    pub(super) index: u32,
}

impl WireguardDevice {
    fn request(self, command: u8, more: impl FnOnce(Attributes) -> Attributes) -> Message {
        Message::new(self.family, 0, &[command, 1, 0, 0], &more(Attributes::new().u32(WGDEVICE_A_IFINDEX, self.index)))
    }

    pub(super) fn list_peers(self) -> Message {
        self.request(WG_CMD_GET_DEVICE, |list| list)
    }

    /// Returns the request that sets the key and the port. Existing sessions survive if neither
    /// changes.
    pub(super) fn configure(self, private_key: &[u8; 32], port: u16) -> Message {
        self.request(WG_CMD_SET_DEVICE, |list| {
            list.bytes(WGDEVICE_A_PRIVATE_KEY, private_key).bytes(WGDEVICE_A_LISTEN_PORT, &port.to_ne_bytes())
        })
    }

    /// Returns the request that adds or changes a peer. The peer may send only from its own tunnel
    /// address.
    pub(super) fn set_peer(self, number: u16, peer: TunnelPeer) -> Message {
        let allowed = Attributes::new().bytes(WGALLOWEDIP_A_FAMILY, &AF_INET6.to_ne_bytes());
        let allowed = allowed.bytes(WGALLOWEDIP_A_IPADDR, &tunnel_address(number).octets());
        let allowed = Attributes::new().nest(0, &allowed.u8(WGALLOWEDIP_A_CIDR_MASK, 128));
        let settings = Attributes::new().u32(WGPEER_A_FLAGS, WGPEER_F_REPLACE_ALLOWEDIPS);
        let settings = settings.bytes(WGPEER_A_ENDPOINT, &socket_address(peer.endpoint));
        self.change_peer(&peer.key, settings.nest(WGPEER_A_ALLOWEDIPS, &allowed))
    }

    pub(super) fn remove_peer(self, key: &PublicKey) -> Message {
        self.change_peer(key, Attributes::new().u32(WGPEER_A_FLAGS, WGPEER_F_REMOVE_ME))
    }

    fn change_peer(self, key: &PublicKey, settings: Attributes) -> Message {
        let peers = Attributes::new().nest(0, &settings.bytes(WGPEER_A_PUBLIC_KEY, key));
        self.request(WG_CMD_SET_DEVICE, |list| list.nest(WGDEVICE_A_PEERS, &peers))
    }
}

/// Encodes a `sockaddr_in` or a `sockaddr_in6`.
fn socket_address(address: SocketAddr) -> Vec<u8> {
    let head = [u16::from(family(address.ip())).to_ne_bytes(), address.port().to_be_bytes()].concat();
    let (before, after) = if address.is_ipv4() { (0, 8) } else { (4, 4) };
    [head, vec![0; before], octets(address.ip()), vec![0; after]].concat()
}

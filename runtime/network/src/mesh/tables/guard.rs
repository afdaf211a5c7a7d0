//! Defines the table that drops forged VXLAN packets.
//!
//! VXLAN has no authentication, so the table checks where a packet comes from:
//! - The source address must be the address of a peer. This blocks packets from other machines,
//!   unless the network between the machines allows forged source addresses.
//! - The source port must be below 1024. This blocks packets from ordinary users of a peer.
//! - Each peer drops the VXLAN packets that its own containers send to other peers. Such packets
//!   could pass both checks above: a container can use a port below 1024, and masquerading gives
//!   its packets the peer's source address.
//! - Packets of an encrypted overlay must arrive through the tunnel. The VXLAN port is the only
//!   port that is reachable through the tunnel.
//!
//! The table checks only packets with our VXLAN network identifiers, so other programs can use the
//! same port. The table also excludes our VXLAN packets from connection tracking. VXLAN uses a
//! different UDP source port for each connection that it carries. With tracking, each of these
//! connections would therefore need a second conntrack entry.

use std::net::IpAddr;

use super::super::model::{LocalPeer, SOURCE_PORTS};
use super::content::TableContent;
use super::layout::{Set, TableLayout};
use crate::bridge::{GROUP, octets};
use crate::nftables::{
    Chain, Compare, DESTINATION_PORT, FILTER, FORWARD, ICMPV6, INPUT, INPUT_GROUP, INPUT_NAME, IpVersion, OUTPUT,
    PREROUTING, PROTOCOL, PacketField, RAW, SOURCE_PORT, UDP, destination, rule, source,
};

/// The VXLAN header field with the network identifier (24 bits) and the reserved byte after it.
const VNI: PacketField = PacketField::Header(2, 12, 4);

/// Returns the table layout. `is_own_address` is false if this machine is behind NAT. `tunnel` is
/// the name of the encrypted tunnel.
pub(crate) fn layout(local: LocalPeer, is_own_address: bool, tunnel: &str) -> TableLayout {
    let version = IpVersion::of(local.address);
    let peers = Set::Peers(version);
    let vxlan = || rule().equal(PROTOCOL, &[UDP]).equal(DESTINATION_PORT, &local.port.to_be_bytes());
    let ours = |set| vxlan().load(&[VNI]).mask(&[255, 255, 255, 0]).within(set);
    let untracked = || vec![ours(Set::UnencryptedVnis).untracked(), ours(Set::EncryptedVnis).untracked()];
    let from_user = || rule().load(&[SOURCE_PORT]).compare(Compare::AtLeast, &SOURCE_PORTS.end.to_be_bytes()).discard();

    // The `translated` condition activates connection tracking. As a side effect, the kernel
    // reassembles fragmented packets before they reach this table.
    let mut clear = vec![from_user(), rule().translated().discard()];
    if is_own_address {
        clear.push(rule().version(version).sent_to(Compare::Different, local.address).discard());
    }
    clear.extend([rule().version(version).load(&[source(version)]).within(peers).accept(), rule().discard()]);
    let encrypted = vec![from_user(), rule().interface(INPUT_NAME, tunnel).accept(), rule().discard()];
    let input = vec![
        ours(Set::UnencryptedVnis).goto("clear"),
        ours(Set::EncryptedVnis).goto("encrypted"),
        rule().interface(INPUT_NAME, tunnel).equal(PROTOCOL, &[ICMPV6]).accept(),
        rule().interface(INPUT_NAME, tunnel).discard(),
    ];
    let from_container = vxlan().equal(INPUT_GROUP, &GROUP.to_ne_bytes()).version(version);
    let to_peer = from_container.load(&[destination(version)]).within(peers).load(&[source(version)]).outside(peers);
    TableLayout {
        sets: [Set::Peers(IpVersion::V4), Set::Peers(IpVersion::V6), Set::UnencryptedVnis, Set::EncryptedVnis].into(),
        chains: [
            ("arriving", Chain::hooked(PREROUTING, RAW, untracked())),
            ("leaving", Chain::hooked(OUTPUT, RAW, untracked())),
            ("input", Chain::hooked(INPUT, FILTER, input)),
            ("forward", Chain::hooked(FORWARD, FILTER, vec![to_peer.discard()])),
            ("clear", Chain::plain(clear)),
            ("encrypted", Chain::plain(encrypted)),
        ]
        .into(),
    }
}

/// Allows or forbids VXLAN packets from an address.
pub(crate) fn set_peer(content: &mut TableContent, address: IpAddr, is_peer: bool) {
    content.include(Set::Peers(IpVersion::of(address)), octets(address), is_peer);
}

/// Enables or disables the checks for one VXLAN network identifier.
pub(crate) fn set_vni(content: &mut TableContent, vni: u32, is_encrypted: bool, is_used: bool) {
    let set = if is_encrypted { Set::EncryptedVnis } else { Set::UnencryptedVnis };
    content.include(set, (vni << 8).to_be_bytes().to_vec(), is_used);
}

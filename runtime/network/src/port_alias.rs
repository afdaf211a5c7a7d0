//! Creates an nftables table that makes a port on a loopback address reachable under a second port
//! number.
//!
//! A container's name server listens on another port, and this table redirects port 53 to it. A
//! real socket on 127.0.0.11:53 would prevent the container from listening on 0.0.0.0:53. The rules
//! change the port in each packet, so the container's namespace needs no connection tracking:
//! ```text
//! table netdev skep-alias {
//!   chain ports    { hook ingress of lo: accept all packets except TCP and UDP over IPv4
//!                                        ip daddr 127.0.0.11 th dport 53    th dport set 61053
//!                                        ip saddr 127.0.0.11 th sport 61053 th sport set 53 }
//!   chain refusals { hook ingress of lo: ip saddr 127.0.0.11 icmp type 3 @th,240,16 61053 @th,240,16 set 53 }
//! }
//! ```
//! The checksums of TCP and UDP stay unchanged, because the loopback interface never checks them.
//! The second chain is left out if UDP clients must not get "connection refused" errors.
//!
//! Newer kernels let no rule change a packet in the network of a user namespace. There, destination NAT does the
//! work of both chains.

use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;

use super::netlink_socket::{Socket, is_unsupported};
use super::nftables::IpVersion::V4;
use super::nftables::{
    ChainHook, Compare, DESTINATION_PORT, DSTNAT, Expressions, FRAME_PROTOCOL, ICMP, ICMP_TYPE, INGRESS, IPV4_FRAME,
    OUTPUT, PacketField, SOURCE_PORT, TCP, TableFamily, TableId, UDP, destination, rule, source,
};
use super::sys::Family;

const TABLE: &str = "skep-alias";

/// Type and priority of the chains. With this priority, they run after any firewall rules of the
/// container.
const LAST: (&str, i32) = ("filter", 500);

/// The protocol number in the IPv4 header.
const PROTOCOL: PacketField = PacketField::Header(1, 9, 1);

/// The ICMP message type "destination unreachable".
const UNREACHABLE: u8 = 3;

/// Offset of the destination port of the original packet that is embedded in an ICMP error.
const QUOTED_PORT: u32 = 30;

/// A second port number for a port on a loopback address.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PortAlias {
    pub(crate) address: Ipv4Addr,
    /// The port to which clients connect.
    pub(crate) alias: u16,
    /// The port to which the sockets are bound.
    pub(crate) port: u16,
}

/// A chain of the table.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AliasChain {
    /// Changes the ports of TCP and UDP packets.
    Ports,
    /// Gives UDP clients the error "connection refused" if nothing listens on the port.
    Refusals,
    /// Replaces the other two with destination NAT.
    Translation,
}

impl AliasChain {
    const fn name(self) -> &'static str {
        match self {
            Self::Ports | Self::Translation => "ports",
            Self::Refusals => "refusals",
        }
    }

    fn rules(self, PortAlias { address, alias, port }: PortAlias) -> Vec<Expressions> {
        let (address, alias, port) = (address.octets(), alias.to_be_bytes(), port.to_be_bytes());
        let change = |side, field, old: &[u8], new: &[u8]| {
            rule().equal(side, &address).equal(field, old).constant(new).store(field)
        };
        match self {
            Self::Ports => vec![
                rule().different(FRAME_PROTOCOL, &IPV4_FRAME).accept(),
                // Other protocols have no ports to rewrite.
                rule().different(PROTOCOL, &[TCP]).compare(Compare::Different, &[UDP]).accept(),
                change(destination(V4), DESTINATION_PORT, &alias, &port),
                change(source(V4), SOURCE_PORT, &port, &alias),
            ],
            // An ICMP "destination unreachable" message quotes the refused packet, whose port was
            // already rewritten. The kernel uses the quoted port to find the client's socket.
            Self::Refusals => {
                let sent = rule().equal(FRAME_PROTOCOL, &IPV4_FRAME).equal(source(V4), &address);
                let icmp = sent.equal(PROTOCOL, &[ICMP]).equal(ICMP_TYPE, &[UNREACHABLE]);
                let refusal = icmp.equal(PacketField::Header(2, QUOTED_PORT, 2), &port);
                vec![refusal.constant(&alias).store_in_icmp(QUOTED_PORT, 2)]
            }
            Self::Translation => Vec::from([TCP, UDP].map(|protocol| {
                let sent = rule().equal(destination(V4), &address).equal(PROTOCOL, &[protocol]);
                sent.equal(DESTINATION_PORT, &alias).constant(&[&address[..], &port].concat()).translate_with_port(V4)
            })),
        }
    }
}

/// Creates a chain of a port alias in this thread's network namespace, unless it exists.
pub(crate) fn add_port_alias(alias: PortAlias, chain: AliasChain) -> io::Result<()> {
    let mut socket = Socket::open(Family::Netfilter)?;
    let mut add = |chain: AliasChain, family, hook: ChainHook| {
        let (table, name) = (TableId::new(family, TABLE), chain.name());
        if table.has_chain(&mut socket, name)? {
            return Ok(());
        }
        let mut batch = vec![table.add(), table.add_chain(name, Some(&hook))];
        batch.extend(chain.rules(alias).iter().map(|rule| table.add_rule(name, rule, None)));
        socket.batch(&batch).map_err(|(_, error)| error)
    };
    // This file belongs to the root of the owning user namespace. A refused batch would cost milliseconds.
    if std::fs::metadata("/proc/sys/net/ipv4/ip_forward").is_ok_and(|file| file.uid() != 0) {
        return add(AliasChain::Translation, TableFamily::Ip, ChainHook::new(OUTPUT, DSTNAT));
    }
    // In the family `netdev`, the chains see only the packets of the loopback interface, so other
    // packets are not slowed down. Without this family, the chains must see all outgoing packets.
    match add(chain, TableFamily::Netdev, ChainHook::new(INGRESS, LAST).on_device("lo")) {
        Err(error) if is_unsupported(&error) => add(chain, TableFamily::Ip, ChainHook::new(OUTPUT, LAST)),
        other => other,
    }
}

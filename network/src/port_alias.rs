//! Computes an nftables table that makes a port on a loopback address reachable under a second port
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

use std::net::Ipv4Addr;

use super::netlink::wire::{NLM_F_APPEND, NLM_F_CREATE};
use super::netlink::{Attributes, Message};
use super::nftables::rule::{DIFFERENT, EQUAL};
use super::nftables::wire::{
    NF_ACCEPT, NF_INET_LOCAL_OUT, NFT_MSG_GETCHAIN, NFT_MSG_NEWCHAIN, NFT_MSG_NEWRULE, NFT_MSG_NEWTABLE,
    NFTA_CHAIN_HOOK, NFTA_CHAIN_NAME, NFTA_CHAIN_TABLE, NFTA_CHAIN_TYPE, NFTA_HOOK_DEV, NFTA_HOOK_HOOKNUM,
    NFTA_HOOK_PRIORITY, NFTA_LIST_ELEM, NFTA_RULE_CHAIN, NFTA_RULE_EXPRESSIONS, NFTA_RULE_TABLE, NFTA_TABLE_NAME,
    message, value, verdict,
};

const TABLE: &str = "skep-alias";

/// The hook for the packets that arrive on one interface.
const INGRESS: u32 = 0;

/// Priority of the chains. With this value, they run after any firewall rules of the container.
const LAST: u32 = 500;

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
}

/// The family of the table. Each variant has the number that the kernel uses.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AliasFamily {
    /// The chains see only the packets of the loopback interface, so other packets are not slowed down.
    Netdev = 5,
    /// The chains see all outgoing packets. This is for kernels without the family `netdev`.
    Ip = 2,
}

/// A field of a packet: the header (1 for IP, 2 for TCP, UDP and ICMP) and the offset in bytes.
type HeaderField = (u32, u32);
const PROTOCOL: HeaderField = (1, 9);
const ICMP_TYPE: HeaderField = (2, 0);
/// The destination port of the original packet that is embedded in an ICMP error.
const QUOTED_PORT: HeaderField = (2, 30);
const SOURCE: (HeaderField, HeaderField) = ((1, 12), (2, 0));
const DESTINATION: (HeaderField, HeaderField) = ((1, 16), (2, 2));

/// The register into which the rules load each packet field. The other numeric constants in this
/// file are attribute types from `linux/netfilter/nf_tables.h`.
const REGISTER: u32 = 1;

impl AliasChain {
    const fn name(self) -> &'static str {
        match self {
            Self::Ports => "ports",
            Self::Refusals => "refusals",
        }
    }

    fn identity(self) -> Attributes {
        Attributes::new().text(NFTA_CHAIN_TABLE, TABLE).text(NFTA_CHAIN_NAME, self.name())
    }

    /// Returns the request that reads this chain.
    pub(crate) fn get(self, family: AliasFamily) -> Message {
        message(NFT_MSG_GETCHAIN, 0, &self.identity()).with_family(family as u8)
    }

    /// Returns the messages that create this chain, and the table if it is missing.
    pub(crate) fn create(self, family: AliasFamily, PortAlias { address, alias, port }: PortAlias) -> Vec<Message> {
        let hook = Attributes::new().be32(NFTA_HOOK_PRIORITY, LAST);
        let hook = match family {
            AliasFamily::Netdev => hook.be32(NFTA_HOOK_HOOKNUM, INGRESS).text(NFTA_HOOK_DEV, "lo"),
            AliasFamily::Ip => hook.be32(NFTA_HOOK_HOOKNUM, NF_INET_LOCAL_OUT),
        };
        let chain = self.identity().nest(NFTA_CHAIN_HOOK, &hook).text(NFTA_CHAIN_TYPE, "filter");
        let rules = match self {
            Self::Ports => vec![
                accept(compare_version(DIFFERENT)),
                accept_other_protocols(),
                change_port(DESTINATION, address, (alias, port)),
                change_port(SOURCE, address, (port, alias)),
            ],
            Self::Refusals => vec![report_refusals(address, (port, alias))],
        };
        let add_rule = |expressions: &Attributes| {
            let rule = Attributes::new().text(NFTA_RULE_TABLE, TABLE).text(NFTA_RULE_CHAIN, self.name());
            message(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, &rule.nest(NFTA_RULE_EXPRESSIONS, expressions))
        };
        let table = message(NFT_MSG_NEWTABLE, NLM_F_CREATE, &Attributes::new().text(NFTA_TABLE_NAME, TABLE));
        let all =
            [table, message(NFT_MSG_NEWCHAIN, NLM_F_CREATE, &chain)].into_iter().chain(rules.iter().map(add_rule));
        all.map(|message| message.with_family(family as u8)).collect()
    }
}

/// Returns the condition that a packet is an IPv4 packet ([`EQUAL`]), or is not ([`DIFFERENT`]).
fn compare_version(operator: u32) -> Attributes {
    let (ether_type, ipv4) = (1, [0x08, 0x00]);
    let loaded = add(Attributes::new(), "meta", &Attributes::new().be32(1, REGISTER).be32(2, ether_type));
    add(loaded, "cmp", &Attributes::new().be32(1, REGISTER).be32(2, operator).nest(3, &value(&ipv4)))
}

fn accept(list: Attributes) -> Attributes {
    let verdict_register = 0;
    add(list, "immediate", &Attributes::new().be32(1, verdict_register).nest(2, &verdict(NF_ACCEPT, None)))
}

/// Returns the rule that accepts packets other than TCP and UDP, which have no ports to rewrite.
fn accept_other_protocols() -> Attributes {
    let (tcp, udp) = (6, 17);
    let loaded = add(Attributes::new(), "payload", &place(PROTOCOL, 1).be32(1, REGISTER));
    let list = [tcp, udp].into_iter().fold(loaded, |list, protocol| {
        add(list, "cmp", &Attributes::new().be32(1, REGISTER).be32(2, DIFFERENT).nest(3, &value(&[protocol])))
    });
    accept(list)
}

/// Returns the rule that changes the source port or the destination port of a packet from `old` to
/// `new`.
fn change_port(
    (address_field, port_field): (HeaderField, HeaderField),
    address: Ipv4Addr,
    (old, new): (u16, u16),
) -> Attributes {
    let list = require(Attributes::new(), address_field, 4, &address.octets());
    let list = require(list, port_field, 2, &old.to_be_bytes());
    let list = add(list, "immediate", &Attributes::new().be32(1, REGISTER).nest(2, &value(&new.to_be_bytes())));
    add(list, "payload", &place(port_field, 2).be32(5, REGISTER))
}

/// Returns the rule that changes the port from `old` back to `new` in ICMP "destination
/// unreachable" messages. Such a message quotes the refused packet, whose port was already
/// rewritten. The kernel uses the quoted port to find the client's socket. So without this rule,
/// the client would not get its "connection refused" error.
fn report_refusals(address: Ipv4Addr, (old, new): (u16, u16)) -> Attributes {
    let (icmp, unreachable, internet_checksum, checksum_offset) = (1, 3, 1, 2);
    let list = require(compare_version(EQUAL), SOURCE.0, 4, &address.octets());
    let list = require(list, PROTOCOL, 1, &[icmp]);
    let list = require(list, ICMP_TYPE, 1, &[unreachable]);
    let list = require(list, QUOTED_PORT, 2, &old.to_be_bytes());
    let list = add(list, "immediate", &Attributes::new().be32(1, REGISTER).nest(2, &value(&new.to_be_bytes())));
    let write = place(QUOTED_PORT, 2).be32(5, REGISTER).be32(6, internet_checksum).be32(7, checksum_offset);
    add(list, "payload", &write)
}

fn add(list: Attributes, name: &str, data: &Attributes) -> Attributes {
    list.nest(NFTA_LIST_ELEM, &Attributes::new().text(1, name).nest(2, data))
}

fn place((header, offset): HeaderField, length: u32) -> Attributes {
    Attributes::new().be32(2, header).be32(3, offset).be32(4, length)
}

/// Adds the condition that a field of the packet is equal to `bytes`.
fn require(list: Attributes, field: HeaderField, length: u32, bytes: &[u8]) -> Attributes {
    let loaded = add(list, "payload", &place(field, length).be32(1, REGISTER));
    add(loaded, "cmp", &Attributes::new().be32(1, REGISTER).be32(2, EQUAL).nest(3, &value(bytes)))
}

//! Reads and deletes the flows in the kernel's connection tracking.
//!
//! A flow is a connection tracking entry that sends all UDP packets from one client port to the
//! same backend. When a backend is removed, its flows must be deleted, or the clients would keep
//! sending to that backend. A TCP connection that got no answer is a flow too: for two minutes, the
//! kernel would send each new connection from the same client port to that backend.
//! *Source:* `linux/netfilter/nfnetlink_conntrack.h`.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::BorrowedFd;

use super::table::delete_connections;
use crate::conntrack::{CTA_TUPLE_ORIG, IPCTNL_MSG_CT_DELETE, IPCTNL_MSG_CT_GET, status, tuples};
use crate::netlink::wire::NLA_F_NESTED;
use crate::netlink::{Attributes, Message, attribute};
use crate::netlink_socket::Socket;
use crate::nftables::{TCP, UDP};
use crate::sys::{Family, in_namespace};

const IPCTNL_MSG_CT_GET_STATS: u16 = 0x105;
const CTA_ZONE: u16 = 18;
const CTA_STATS_GLOBAL_ENTRIES: u16 = 1;
const IPS_SEEN_REPLY: u32 = 2;

/// A UDP flow, or a TCP connection without an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Flow {
    /// The destination to which the client sends its packets.
    pub(super) called: SocketAddr,
    /// The destination after address translation.
    pub(super) reached: SocketAddr,
    pub(super) is_udp: bool,
}

/// Returns the request that lists all IPv4 and IPv6 connections.
pub(super) fn list() -> Message {
    Message::new(IPCTNL_MSG_CT_GET, 0, &[0; 4], &Attributes::new())
}

/// Returns the request that reads the number of connections. This request is much cheaper than
/// [`list`], which walks through the connections of all namespaces.
pub(super) fn count() -> Message {
    Message::new(IPCTNL_MSG_CT_GET_STATS, 0, &[0; 4], &Attributes::new())
}

/// Parses the body of the reply to [`count`].
pub(super) fn parse_count(body: &[u8]) -> Option<u32> {
    attribute(body.get(4..)?, CTA_STATS_GLOBAL_ENTRIES)?.first_chunk().map(|bytes| u32::from_be_bytes(*bytes))
}

/// If the connection in `body` is a stale flow, returns the request that deletes the
/// connection.
pub(super) fn delete_if(body: &[u8], is_stale: impl Fn(Flow) -> bool) -> Option<Message> {
    let ((call, answer), status) = (tuples(body)?, status(body)?);
    let is_udp = call.protocol == UDP;
    let is_flow = is_udp || (call.protocol == TCP && status & IPS_SEEN_REPLY == 0);
    let flow = Flow { called: call.destination.into(), reached: answer.source.into(), is_udp };
    (is_flow && is_stale(flow)).then(|| delete(body))?
}

/// Deletes the connections that a network namespace has to these addresses. Returns the local port of each,
/// and the destination that its program has called. This function blocks.
///
/// # Errors
/// If the kernel refuses a request.
pub fn forget_connections(
    netns: BorrowedFd<'_>,
    reached: &BTreeSet<IpAddr>,
) -> io::Result<BTreeSet<(u16, SocketAddr)>> {
    let found = RefCell::new(BTreeSet::new());
    let deletion = |body: &[u8]| {
        let (call, answer) = tuples(body)?;
        if !call.has_ports || !reached.contains(&answer.source.0) {
            return None;
        }
        found.borrow_mut().insert((call.source.1, SocketAddr::from(call.destination)));
        delete(body)
    };
    delete_connections(&mut in_namespace(netns, || Socket::open(Family::Netfilter))?, deletion)?;
    Ok(found.into_inner())
}

fn delete(body: &[u8]) -> Option<Message> {
    let (head, list) = body.split_at_checked(4)?;
    let tuple = Attributes::new().bytes(CTA_TUPLE_ORIG | NLA_F_NESTED, attribute(list, CTA_TUPLE_ORIG)?);
    let zoned = attribute(list, CTA_ZONE).into_iter().fold(tuple, |tuple, zone| tuple.bytes(CTA_ZONE, zone));
    Some(Message::new(IPCTNL_MSG_CT_DELETE, 0, &[head[0], 0, 0, 0], &zoned))
}

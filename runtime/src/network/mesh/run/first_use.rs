//! Notices when a container uses a virtual address without a DNS query.
//!
//! The container's table lacks the address, so its kernel holds the packets back and asks for the
//! hardware address (ARP or neighbour discovery). The bridge passes this request to the machine,
//! where a thread receives it. The thread adds the address to the table, and sends the held packets
//! again. So the first packet is not lost, and the client does not wait for a timeout.
#![expect(clippy::disallowed_methods, reason = "driver: reads the clock to limit its work")]

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use rustix::net::sockopt::{Timeout, set_socket_recv_buffer_size_force, set_socket_timeout};
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, ipproto};

use super::super::entry::{self, EntryKey, EntryValue};
use super::super::model::MacAddress;
use super::super::sys::open_packet_socket;
use super::super::tables::layout::IpVersion;
use super::super::{flows, packet};
use super::balancers::Balancers;
use super::table::delete_connections;
use crate::container::ContainerId;
use crate::network::link;
use crate::network::net::Socket;
use crate::network::sys::{self, Family};

/// Interval at which the thread checks whether it must end.
const END_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Size of the receive buffer in bytes. It holds a few thousand requests.
const RECEIVE_BUFFER: usize = 4 << 20;

/// Minimum interval between two replays for one container, unless the container needs a new
/// address. Other requests in this interval are ignored, and the container's kernel repeats them.
const REPLAY_INTERVAL: Duration = Duration::from_millis(500);

/// Ethernet types, and the value that selects all types.
const ARP: u16 = 0x0806;
const IPV6: u16 = 0x86dd;
const ALL_TYPES: u16 = 3;

/// The hardware address for flow control. A bridge drops all frames for this address. *Source:*
/// IEEE 802.3x.
const DROPPED: MacAddress = [0x01, 0x80, 0xc2, 0, 0, 1];

/// Maximum number of held packets that are sent again. Further packets are lost.
const HELD_PACKETS_MAX: usize = 1_024;

/// Receives the ARP requests or the neighbour solicitations on all interfaces of the machine. Its
/// thread ends after this value is dropped.
#[derive(Debug)]
pub(super) struct RequestListener {
    _socket: Arc<OwnedFd>,
}

impl RequestListener {
    pub(super) fn start(version: IpVersion, balancers: Weak<RwLock<Balancers>>) -> io::Result<Self> {
        let protocol = if version == IpVersion::V4 { ARP } else { IPV6 };
        let socket = Arc::new(open_packet_socket(SocketType::RAW, (0, protocol), &packet::request_filter(version))?);
        set_socket_timeout(&socket, Timeout::Recv, Some(END_CHECK_INTERVAL))?;
        // Ignore a permission error. The socket still works, with a smaller buffer.
        let _ = set_socket_recv_buffer_size_force(&socket, RECEIVE_BUFFER);
        let weak = Arc::downgrade(&socket);
        std::thread::Builder::new().name("skep:first-use".into()).spawn(move || listen(&weak, &balancers))?;
        Ok(Self { _socket: socket })
    }
}

/// Handles requests until the listener is dropped. A forged request does no harm, because it can
/// only give a container an address of its own overlays, and resend its own packets.
fn listen(socket: &Weak<OwnedFd>, balancers: &Weak<RwLock<Balancers>>) {
    let (mut frame, mut replays) = ([0; 128], BTreeMap::<ContainerId, Instant>::new());
    while let Some(socket) = socket.upgrade() {
        let request =
            sys::receive(&socket, &mut frame, true).ok().and_then(|count| packet::parse_request(&frame[..count]));
        let Some(((sender, address), balancers)) = request.zip(balancers.upgrade()) else { continue };
        let owners = balancers.read().wanted.owners(sender);
        for id in owners {
            let is_recent = |at: &Instant| at.elapsed() < REPLAY_INTERVAL;
            // Replay even if the table has the address, because older packets may still wait.
            let is_due = |all: &Balancers| match replays.get(&id).is_some_and(is_recent) {
                true => all.wanted.lacks(&id, address),
                false => all.wanted.interface(&id, address).is_some(),
            };
            if is_due(&balancers.read()) {
                handle_request(&balancers, &id, address);
                replays.retain(|_, at| is_recent(at));
                replays.insert(id, Instant::now());
            }
        }
    }
}

fn handle_request(balancers: &RwLock<Balancers>, id: &ContainerId, address: IpAddr) {
    let mut all = balancers.write();
    let interface = all.wanted.interface(id, address).map(|interface| interface.name.clone());
    let Some((interface, netns)) = interface.zip(all.namespace(id)).filter(|_| all.subscribe(id, &[address])) else {
        return;
    };
    drop(all);
    if let Err(error) = sys::in_namespace(netns.as_fd(), || resend_held_packets(&interface, address)) {
        tracing::debug!(container = %id, %address, %error, "the first packets to a virtual address are lost");
    }
}

/// Sends the packets that wait for the hardware address of `address` again, so that they pass the
/// new rules. The thread must be in the container's network namespace.
fn resend_held_packets(interface: &str, address: IpAddr) -> io::Result<()> {
    // The kernel applies NAT rules only to new connections.
    let mut netfilter = Socket::open(Family::Netfilter)?;
    delete_connections(&mut netfilter, |body| flows::delete_if_untranslated(body, address))?;
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let sender = rustix::net::socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, Some(ipproto::RAW))?;
    let mut socket = Socket::open(Family::Route)?;
    let index = socket.get(&link::get(interface), link::parse)?.ok_or(io::ErrorKind::NotFound)?.index;
    let capture = open_packet_socket(SocketType::DGRAM, (index, ALL_TYPES), &packet::outgoing_filter(address))?;
    // With a neighbour entry, the kernel transmits the held packets. The bridge then drops them.
    let change = |value| entry::change(index, EntryKey::Neighbour(address), value, None);
    socket.request(&change(Some(EntryValue::Hardware(DROPPED))))?;
    socket.request(&change(None))?;
    let mut buffer = vec![0; u16::MAX.into()];
    let next = || {
        sys::receive(&capture, &mut buffer, false).ok().map(|count| packet::with_checksum(&buffer[..count], address))
    };
    let held: Vec<Vec<u8>> = std::iter::from_fn(next).take(HELD_PACKETS_MAX).flatten().collect();
    for bytes in held {
        // Ignore errors. For example, the rules refuse the packet if the address has no backend.
        let _ = rustix::net::sendto(&sender, &bytes, SendFlags::DONTWAIT, &SocketAddr::new(address, 0));
    }
    // Closing a packet socket waits for an RCU grace period, which would delay the next request.
    std::thread::Builder::new().name("skep:first-use".into()).spawn(move || drop(capture)).map(drop)
}

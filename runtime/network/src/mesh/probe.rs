//! Sends ICMP echo requests to the peers, to find the largest packet size that reaches each peer.
//! *Source:* RFC 792, RFC 4443.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::net::sockopt::{Timeout, set_socket_recv_buffer_size_force, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto};

use super::PeerPath;

/// Size in bytes of the smallest test packet.
const SIZE_MIN: u32 = 64;

/// Timeout for the first two test packets (the smallest and the largest). The timeout is long,
/// because a missing answer is reported as a fault.
const FIRST_WAIT: Duration = Duration::from_millis(1500);

/// Timeout for each answer during the search for the largest working packet size.
const SEARCH_WAIT: Duration = Duration::from_millis(300);

/// Number of times a request is sent within its timeout, because single packets can be lost.
const ATTEMPTS: u32 = 3;

/// Size of the receive buffer, which must hold the answers of all peers.
const BUFFER_BYTES: usize = 4 << 20;

/// The current bounds in the search for the largest working packet size.
struct Search {
    target: SocketAddr,
    passed: u32,
    failed: u32,
}

/// For each path, measures the size of the largest packet that gets through. Stores this size in
/// `passed_size`. All paths must have the same address family.
pub(super) fn measure(paths: &mut [(PeerPath, SocketAddr)]) -> io::Result<()> {
    let Some((_, first)) = paths.first() else { return Ok(()) };
    let socket = EchoSocket::open(first.is_ipv4())?;
    let limits = paths.iter().flat_map(|(path, target)| [(*target, SIZE_MIN), (*target, path.wanted_size)]);
    let answered = socket.ask(limits.collect(), FIRST_WAIT)?;
    let start = |(path, target): &(PeerPath, SocketAddr)| match [path.wanted_size, SIZE_MIN] {
        [size, _] if answered.contains(&(*target, size)) => Search { target: *target, passed: size, failed: size },
        [failed, passed] if answered.contains(&(*target, passed)) => Search { target: *target, passed, failed },
        _ => Search { target: *target, passed: 0, failed: 0 },
    };
    let mut searches: Vec<Search> = paths.iter().map(start).collect();
    let next = |search: &Search| (search.failed > search.passed + 1).then(|| search.passed.midpoint(search.failed));
    while searches.iter().any(|search| next(search).is_some()) {
        let questions = searches.iter().filter_map(|search| Some((search.target, next(search)?)));
        let answered = socket.ask(questions.collect(), SEARCH_WAIT)?;
        for search in &mut searches {
            let Some(size) = next(search) else { continue };
            *(if answered.contains(&(search.target, size)) { &mut search.passed } else { &mut search.failed }) = size;
        }
    }
    paths.iter_mut().zip(searches).for_each(|((path, _), search)| path.passed_size = search.passed);
    Ok(())
}

/// Returns the targets that answer a small packet. All targets must have the same address family.
pub(super) fn answering(targets: &[SocketAddr]) -> io::Result<BTreeSet<SocketAddr>> {
    let Some(first) = targets.first() else { return Ok(BTreeSet::new()) };
    let questions = targets.iter().map(|target| (*target, SIZE_MIN)).collect();
    let answered = EchoSocket::open(first.is_ipv4())?.ask(questions, FIRST_WAIT)?;
    Ok(answered.into_iter().map(|(target, _)| target).collect())
}

/// Returns how many packets a device has received. It also counts those that a firewall drops afterwards.
pub(super) fn received_packets(device: &str) -> Option<u64> {
    let table = std::fs::read_to_string("/proc/thread-self/net/dev").ok()?;
    let counters = table.lines().find_map(|line| line.trim_start().strip_prefix(device)?.strip_prefix(':'))?;
    counters.split_whitespace().nth(1)?.parse().ok()
}

/// A raw ICMP socket of one family.
struct EchoSocket {
    fd: OwnedFd,
    is_ipv4: bool,
}

impl EchoSocket {
    fn open(is_ipv4: bool) -> io::Result<Self> {
        let (family, protocol) =
            if is_ipv4 { (AddressFamily::INET, ipproto::ICMP) } else { (AddressFamily::INET6, ipproto::ICMPV6) };
        let fd = rustix::net::socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, Some(protocol))?;
        set_socket_timeout(&fd, Timeout::Recv, Some(Duration::from_millis(20)))?;
        set_socket_recv_buffer_size_force(&fd, BUFFER_BYTES)?;
        Ok(Self { fd, is_ipv4 })
    }

    /// Sends one test packet for each pair (target, size) in `open`. Returns the pairs that got an
    /// answer.
    fn ask(&self, mut open: BTreeSet<(SocketAddr, u32)>, wait: Duration) -> io::Result<BTreeSet<(SocketAddr, u32)>> {
        let mut answered = BTreeSet::new();
        let mut buffer = vec![0; 1 << 16];
        for _ in 0..ATTEMPTS {
            for (target, size) in &open {
                // Ignore errors such as a missing route. They count as lost packets.
                let _ = rustix::net::sendto(&self.fd, &self.request(*size), SendFlags::DONTWAIT, target);
            }
            let end = Instant::now() + wait / ATTEMPTS;
            while !open.is_empty() && Instant::now() < end {
                let answer = self.receive(&mut buffer)?;
                answered.extend(answer.and_then(|answer| open.take(&answer)));
            }
        }
        Ok(answered)
    }

    /// Returns an echo request for a packet of `size` bytes. All bytes except the type are zero, so
    /// the IPv4 checksum is a constant. For IPv6, the kernel computes the checksum.
    fn request(&self, size: u32) -> Vec<u8> {
        let (mut bytes, header) = if self.is_ipv4 { (vec![8, 0, 0xf7, 0xff], 20) } else { (vec![128, 0, 0, 0], 40) };
        bytes.resize(size.saturating_sub(header).max(8) as usize, 0);
        bytes
    }

    /// Receives the next packet. If it is an echo reply, returns its sender and its size.
    fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<(SocketAddr, u32)>> {
        let (count, _, sender) = match rustix::net::recvfrom(&self.fd, &mut *buffer, RecvFlags::empty()) {
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => return Ok(None),
            received => received?,
        };
        // IPv4 raw sockets include the IP header in the received data, and IPv6 sockets do not.
        let (is_reply, size) = if self.is_ipv4 { (buffer[20] == 0, count) } else { (buffer[0] == 129, count + 40) };
        let sender = sender.and_then(|sender| SocketAddr::try_from(sender).ok());
        Ok(sender.zip(u32::try_from(size).ok()).filter(|_| is_reply))
    }
}

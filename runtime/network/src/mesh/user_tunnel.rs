//! Runs the WireGuard protocol in this process, if the kernel has no WireGuard.
//!
//! One thread moves the packets between a TUN device and a UDP socket. The crate `boringtun`
//! implements the protocol, and replaces the session keys every two minutes. While this process
//! does not run, the device drops all packets.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use boringtun::noise::{Tunn, TunnResult};
use boringtun::x25519::StaticSecret;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::{set_socket_recv_buffer_size_force, set_socket_send_buffer_size_force};
use skep_common::delay::DoublingDelay;

use super::datagrams::{self, DatagramBatch};
use super::model::{TunnelPeer, tunnel_address, tunnel_peer};
use super::sys;
use crate::sysctl;

/// Interval between checks of the protocol timers.
const TICK: Duration = Duration::from_millis(250);

/// Retry delay for an unanswered handshake. It is shorter than the protocol's five seconds,
/// because the first handshake often fails: the peer may not know our key yet, or may be replacing
/// its tunnel.
///
/// The delay doubles, so that a peer with high latency has time to answer.
const HANDSHAKE_RETRY: DoublingDelay = DoublingDelay { first: Duration::from_millis(125), max: Duration::from_secs(1) };

/// Maximum size of a packet in bytes.
const PACKET_MAX: usize = 1 << 16;

/// Maximum number of bytes that encryption adds to a packet: header, tag and padding.
const OVERHEAD_MAX: usize = 256;

/// After this many packets in one direction, the thread switches to the other.
const BURST: usize = 64;

/// Size of each buffer of the UDP socket. A full buffer drops packets.
const SOCKET_BYTES: usize = 4 << 20;

/// For so many nanoseconds, a full TCP segment waits in the device for the next one. The kernel then routes and
/// filters them as one packet. The last segment of a message, and all other packets, do not wait.
const JOIN_NANOS: &str = "100000";

/// A running tunnel. The tunnel stops when this value is dropped.
pub(super) struct UserTunnel {
    shared: Arc<TunnelInner>,
    thread: Option<JoinHandle<()>>,
}

struct TunnelInner {
    tun: OwnedFd,
    udp: UdpSocket,
    peers: Mutex<PeerTable>,
    is_stopped: AtomicBool,
}

struct PeerTable {
    key: StaticSecret,
    by_number: BTreeMap<u16, TunnelPeer>,
    by_address: BTreeMap<IpAddr, u16>,
    /// The sessions by peer number. A session is created only when the first packet needs it, so
    /// idle peers cost no CPU time.
    sessions: BTreeMap<u16, PeerSession>,
}

struct PeerSession {
    protocol: Tunn,
    endpoint: SocketAddr,
    backoff: HandshakeBackoff,
}

/// The time when this machine last started a handshake, and the delay until the next attempt.
#[derive(Default)]
struct HandshakeBackoff(Option<(Instant, Duration)>);

impl HandshakeBackoff {
    /// Returns whether the backoff delay has passed. If so, records a new attempt.
    fn attempt(&mut self, now: Instant) -> bool {
        let delay = match self.0 {
            Some((last, delay)) if now.duration_since(last) < delay => return false,
            Some((_, delay)) => HANDSHAKE_RETRY.after(delay),
            None => HANDSHAKE_RETRY.first,
        };
        self.0 = Some((now, delay));
        true
    }

    /// Returns whether the timer may retry the handshake. The timer stops retrying when the backoff
    /// reaches its maximum, so that a dead peer is not contacted forever. After that, only a new
    /// packet triggers a retry.
    fn is_early(&self) -> bool {
        self.0.is_some_and(|(_, delay)| delay < HANDSHAKE_RETRY.max)
    }
}

impl std::fmt::Debug for UserTunnel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UserTunnel").finish_non_exhaustive()
    }
}

impl UserTunnel {
    /// Opens the device `name` and the port, and starts the thread.
    pub(super) fn start(name: &str, key: &StaticSecret, listen: SocketAddr) -> io::Result<Self> {
        let udp = UdpSocket::bind(listen)?;
        udp.set_nonblocking(true)?;
        datagrams::allow_batches(&udp);
        set_socket_recv_buffer_size_force(&udp, SOCKET_BYTES)?;
        set_socket_send_buffer_size_force(&udp, SOCKET_BYTES)?;
        let (by_number, by_address, sessions) = Default::default();
        let peers = Mutex::new(PeerTable { key: key.clone(), by_number, by_address, sessions });
        let shared =
            Arc::new(TunnelInner { tun: sys::open_tun(name)?, udp, peers, is_stopped: AtomicBool::new(false) });
        // Without this setting, the tunnel is only slower.
        let setting = format!("class/net/{name}/gro_flush_timeout");
        let _ = sysctl::mount("sysfs").and_then(|root| sysctl::write_below(&root, &setting, JOIN_NANOS));
        let own = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("skep:tunnel".into()).spawn(move || own.run())?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Sets or removes a peer. If the peer has changed, the session with this peer ends.
    pub(super) fn set_peer(&self, number: u16, peer: Option<&TunnelPeer>) {
        let mut table = self.shared.peers.lock();
        if table.by_number.get(&number) == peer {
            return;
        }
        table.sessions.remove(&number);
        let old = table.by_number.remove(&number).map(|old| old.endpoint.ip());
        if let Some(old) = old.filter(|old| table.by_address.get(old) == Some(&number)) {
            // Two peer numbers can have the same address: a machine that has rejoined the cluster
            // keeps its old number for a while.
            let other = table.by_number.iter().find(|(_, peer)| peer.endpoint.ip() == old).map(|(other, _)| *other);
            table.by_address.remove(&old);
            table.by_address.extend(other.map(|other| (old, other)));
        }
        if let Some(peer) = peer {
            table.by_number.insert(number, *peer);
            table.by_address.insert(peer.endpoint.ip(), number);
        }
    }
}

impl Drop for UserTunnel {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        // The next tunnel needs the device and the port, so wait until the thread has ended.
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            let _ = thread.join();
        }
    }
}

impl PeerTable {
    fn session(&mut self, number: u16) -> Option<&mut PeerSession> {
        let peer = self.by_number.get(&number)?;
        Some(self.sessions.entry(number).or_insert_with(|| PeerSession {
            protocol: Tunn::new(self.key.clone(), peer.key.into(), None, None, number.into(), None),
            endpoint: peer.endpoint,
            backoff: HandshakeBackoff::default(),
        }))
    }
}

impl TunnelInner {
    /// Moves packets until the tunnel is dropped or its device is deleted.
    fn run(&self) {
        let (mut input, mut output) = (vec![0; PACKET_MAX], vec![0; PACKET_MAX + OVERHEAD_MAX]);
        let timeout = Timespec::try_from(TICK).unwrap_or_default();
        let mut batch = DatagramBatch::new(&self.udp);
        let mut ticked = Instant::now();
        while !self.is_stopped.load(Ordering::Relaxed) {
            let mut fds = [PollFd::new(&self.tun, PollFlags::IN), PollFd::new(&self.udp, PollFlags::IN)];
            // Ignore the error. If `poll` was interrupted, the reads below just find no data.
            let _ = poll(&mut fds, Some(&timeout));
            if fds[0].revents().contains(PollFlags::ERR) {
                // The device was deleted or is down. Sleep to avoid a busy loop, because `poll`
                // would return immediately again.
                std::thread::park_timeout(TICK);
            }
            let mut peers = self.peers.lock();
            if ticked.elapsed() >= TICK {
                ticked = Instant::now();
                for session in peers.sessions.values_mut() {
                    self.send(session.protocol.update_timers(&mut output), session.endpoint);
                    if session.backoff.is_early() {
                        self.start_handshake(session, &mut output);
                    }
                }
            }
            for _ in 0..BURST {
                let Ok(count) = rustix::io::read(&self.tun, &mut input[..]) else { break };
                self.encrypt(&mut peers, &input[..count], &mut output, &mut batch);
            }
            batch.flush();
            let mut count = 0;
            while count < BURST {
                let Some((received, sender)) = datagrams::receive(&self.udp, &mut input) else { break };
                count += received.len().max(1);
                received.for_each(|datagram| self.decrypt(&mut peers, (datagram, sender), &mut output));
            }
        }
    }

    /// Sends the datagram in `result`, if there is one. Returns whether `result` contained a
    /// datagram.
    fn send(&self, result: TunnResult<'_>, endpoint: SocketAddr) -> bool {
        let TunnResult::WriteToNetwork(datagram) = result else { return false };
        // A datagram that cannot be sent is lost, as on any network.
        let _ = self.udp.send_to(datagram, endpoint);
        true
    }

    fn encrypt(&self, peers: &mut PeerTable, packet: &[u8], output: &mut [u8], batch: &mut DatagramBatch<'_>) {
        let Some(session) = Tunn::dst_address(packet).and_then(tunnel_peer).and_then(|number| peers.session(number))
        else {
            return;
        };
        if let TunnResult::WriteToNetwork(datagram) = session.protocol.encapsulate(packet, output) {
            batch.push(datagram, session.endpoint);
            session.backoff.0.get_or_insert_with(|| (Instant::now(), HANDSHAKE_RETRY.first));
        } else {
            self.start_handshake(session, output);
        }
    }

    /// Starts a handshake if no handshake has succeeded yet, and if the backoff allows it.
    fn start_handshake(&self, session: &mut PeerSession, output: &mut [u8]) {
        if session.protocol.time_since_last_handshake().is_none() && session.backoff.attempt(Instant::now()) {
            self.send(session.protocol.format_handshake_initiation(output, true), session.endpoint);
        }
    }

    fn decrypt(&self, peers: &mut PeerTable, (datagram, sender): (&[u8], IpAddr), output: &mut [u8]) {
        let Some(number) = peers.by_address.get(&sender).copied() else { return };
        let Some(session) = peers.session(number) else { return };
        match session.protocol.decapsulate(Some(sender), datagram, output) {
            // Accept the packet only if its source is the sending peer's own tunnel address.
            TunnResult::WriteToTunnelV6(packet, source) if source == tunnel_address(number) => {
                let _ = rustix::io::write(&self.tun, packet);
            }
            answer @ TunnResult::WriteToNetwork(_) => {
                self.send(answer, session.endpoint);
                // Send the packets that have waited for the handshake.
                while session.protocol.time_since_last_handshake().is_some()
                    && self.send(session.protocol.decapsulate(None, &[], output), session.endpoint)
                {}
            }
            // The peer may still use a session from before our daemon restarted. So start a new
            // handshake.
            TunnResult::Err(_) => self.start_handshake(session, output),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_between_handshake_attempts_grows_to_one_second() {
        let (start, mut backoff) = (Instant::now(), HandshakeBackoff::default());
        assert!(!backoff.is_early());
        let mut attempt = |ms| backoff.attempt(start + Duration::from_millis(ms)).then(|| (ms, backoff.is_early()));
        let attempts: Vec<(u64, bool)> = (0..3000).filter_map(&mut attempt).collect();
        assert_eq!(attempts, [(0, true), (125, true), (375, true), (875, false), (1875, false), (2875, false)]);
    }
}

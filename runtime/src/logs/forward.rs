//! Sends the output of a container to a syslog server or to the journal.

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SendFlags, SocketAddrUnix, SocketFlags, SocketType};

use super::codec::{self, Decoded};
use super::{LogLine, LogOptionError, ReceiverConfig, SyslogServer, journal, syslog};

/// How long a stalled log receiver (syslog or the journal) may block the container's program. After
/// this time, the receiver is treated as unavailable.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay before reconnecting to an unavailable log receiver. Lines are dropped during the delay.
/// After the delay, the next line triggers the reconnect.
const RECONNECT_DELAY: Duration = Duration::from_secs(5);

/// Connect timeout for each syslog server address during a container start.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Socket of the journal. *Source:* "Native Journal Protocol" of systemd.
const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";

/// Sends log lines to a receiver (syslog or the journal) without blocking. If the receiver is busy,
/// the lines are queued. The caller must wait until the queue is empty before it calls
/// [`Self::push`] again. This keeps the queue small.
#[derive(Debug)]
pub struct LogForwarder {
    config: ReceiverConfig,
    pid: u32,
    zone: TimeZone,
    socket: Option<OwnedFd>,
    /// Whether the receiver has accepted data on this socket.
    is_proven: bool,
    /// Number of failures so far. Used to rotate through the server addresses when reconnecting.
    failures: usize,
    /// Messages that the receiver has not accepted, oldest first.
    queue: VecDeque<Vec<u8>>,
    /// How many bytes of the oldest message were already sent.
    sent: usize,
    /// Time by which a blocked receiver must accept data, or else it is treated as unavailable.
    /// `None` if the receiver is not blocked.
    deadline: Option<Instant>,
    absent_until: Option<Instant>,
}

impl LogForwarder {
    /// Creates a sender. The connection to the receiver is opened when the first line is sent.
    /// `pid` is the process id that appears in the messages.
    #[must_use]
    pub fn new(config: ReceiverConfig, pid: u32) -> Self {
        Self {
            config,
            pid,
            zone: TimeZone::system(),
            socket: None,
            is_proven: false,
            failures: 0,
            queue: VecDeque::new(),
            sent: 0,
            deadline: None,
            absent_until: None,
        }
    }

    /// Returns whether the queue contains lines. The shim must then stop reading output, which
    /// applies backpressure to the program.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Returns the socket that must become writable before the rest of the queue can be sent.
    /// Returns `None` if the queue is empty.
    #[must_use]
    pub fn waiting_for(&self) -> Option<PollFd<'_>> {
        self.socket.as_ref().filter(|_| self.is_busy()).map(|socket| PollFd::new(socket, PollFlags::OUT))
    }

    /// Returns the poll timeout. When it expires, [`Self::flush`] must be called even if the socket
    /// is not ready.
    #[must_use]
    pub fn time_left(&self) -> Option<Duration> {
        self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()))
    }

    /// Sends the lines in these log records. Drops the lines if the receiver is unavailable.
    pub fn push(&mut self, mut records: &[u8]) {
        if self.absent_until.is_some_and(|until| Instant::now() < until) {
            return;
        }
        while let Decoded::Record(line, length) = codec::decode(records) {
            self.queue.push_back(self.message(&line));
            records = &records[length..];
        }
        self.flush();
    }

    fn message(&self, line: &LogLine) -> Vec<u8> {
        let at = Timestamp::from_nanosecond(line.at_ns().into()).unwrap_or_default();
        match &self.config {
            ReceiverConfig::Syslog(config) => syslog::message(config, line, &at.to_zoned(self.zone.clone()), self.pid),
            ReceiverConfig::Journald { fields } => journal::entry(fields, line, at),
        }
    }

    /// Sends queued lines until the receiver accepts no more. If the receiver has accepted nothing
    /// for too long, drops the queue.
    pub fn flush(&mut self) {
        while let Some(message) = self.queue.front() {
            let rest = &message[self.sent..];
            match self.socket.as_ref().map(|to| rustix::net::send(to, rest, SendFlags::NOSIGNAL | SendFlags::DONTWAIT))
            {
                None => match connect(&self.config, self.failures) {
                    Ok(socket) => (self.socket, self.is_proven, self.sent) = (Some(socket), false, 0),
                    Err(_) => return self.give_up(),
                },
                Some(Ok(length)) => {
                    (self.is_proven, self.deadline, self.sent) = (true, None, self.sent + length);
                    if length == rest.len() {
                        self.next_message();
                    }
                }
                Some(Err(Errno::INTR)) => {}
                // The message is too long for a datagram. The receiver can never accept it.
                Some(Err(Errno::MSGSIZE)) => self.next_message(),
                Some(Err(Errno::AGAIN)) => return self.wait(),
                // The receiver has probably been restarted. Connect again and repeat the message.
                Some(Err(_)) if self.is_proven => self.socket = None,
                Some(Err(_)) => return self.give_up(),
            }
        }
        self.deadline = None;
    }

    fn next_message(&mut self) {
        self.queue.pop_front();
        self.sent = 0;
    }

    fn wait(&mut self) {
        let deadline = *self.deadline.get_or_insert_with(|| Instant::now() + STALL_TIMEOUT);
        if deadline <= Instant::now() {
            self.give_up();
        }
    }

    /// Drops the queue, because the receiver is unavailable.
    fn give_up(&mut self) {
        self.queue.clear();
        (self.socket, self.deadline, self.sent) = (None, None, 0);
        self.failures = self.failures.wrapping_add(1);
        self.absent_until = Some(Instant::now() + RECONNECT_DELAY);
    }

    /// Waits until the queue is empty or the receiver is treated as unavailable. This blocks the
    /// shim, so call this function only after the program of the container has ended.
    pub fn finish(&mut self) {
        while let (Some(socket), Some(left)) = (self.waiting_for(), self.time_left()) {
            let left = Timespec::try_from(left).unwrap_or_default();
            let _ = poll(&mut [socket], Some(&left));
            self.flush();
        }
    }
}

/// Checks that the receiver accepts a connection. This cannot detect a missing UDP server.
///
/// # Errors
/// If no address of the receiver works.
pub fn check_receiver(config: &ReceiverConfig) -> Result<(), LogOptionError> {
    let wait = |to: &SocketAddr| TcpStream::connect_timeout(to, CONNECT_TIMEOUT).map(OwnedFd::from);
    let (receiver, connected) = match config {
        ReceiverConfig::Journald { .. } => (format!("the journal at {JOURNAL_SOCKET}"), connect(config, 0)),
        ReceiverConfig::Syslog(syslog) => match &syslog.server {
            SyslogServer::Unix(paths) => (format!("the syslog server at {paths:?}"), connect(config, 0)),
            SyslogServer::Udp(addresses) => (format!("the syslog server at {addresses:?}"), connect(config, 0)),
            SyslogServer::Tcp(addresses) => (format!("the syslog server at {addresses:?}"), first(addresses, 0, wait)),
        },
    };
    connected.map(drop).map_err(|error| LogOptionError::Unreachable { receiver, reason: error.to_string() })
}

/// Connects to the receiver. If it has several addresses, the number of past failures decides which
/// one is tried first.
fn connect(config: &ReceiverConfig, failures: usize) -> io::Result<OwnedFd> {
    match config {
        ReceiverConfig::Journald { .. } => connect_unix(Path::new(JOURNAL_SOCKET)),
        ReceiverConfig::Syslog(config) => match &config.server {
            SyslogServer::Unix(paths) => first(paths, 0, |path: &PathBuf| connect_unix(path)),
            SyslogServer::Udp(addresses) => first(addresses, failures, |to| connect_ip(to, SocketType::DGRAM)),
            SyslogServer::Tcp(addresses) => first(addresses, failures, |to| connect_ip(to, SocketType::STREAM)),
        },
    }
}

/// Tries the addresses in order, beginning at index `start`, and returns the first successful
/// connection.
fn first<T>(addresses: &[T], start: usize, connect: impl Fn(&T) -> io::Result<OwnedFd>) -> io::Result<OwnedFd> {
    let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in addresses.iter().cycle().skip(start % addresses.len().max(1)).take(addresses.len()) {
        result = connect(address);
        if result.is_ok() {
            break;
        }
    }
    result
}

const FLAGS: SocketFlags = SocketFlags::CLOEXEC.union(SocketFlags::NONBLOCK);

/// Connects to a Unix socket. Tries a datagram socket first, and a stream socket if the server
/// needs that type.
fn connect_unix(path: &Path) -> io::Result<OwnedFd> {
    let address = SocketAddrUnix::new(path)?;
    let connect = |kind| {
        let socket = rustix::net::socket_with(AddressFamily::UNIX, kind, FLAGS, None)?;
        rustix::net::connect(&socket, &address).map(|()| socket)
    };
    match connect(SocketType::DGRAM) {
        Err(Errno::PROTOTYPE) => Ok(connect(SocketType::STREAM)?),
        other => Ok(other?),
    }
}

fn connect_ip(address: &SocketAddr, kind: SocketType) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = rustix::net::socket_with(family, kind, FLAGS, None)?;
    match rustix::net::connect(&socket, address) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(socket),
        Err(e) => Err(e.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::net::{TcpListener, UdpSocket};
    use std::os::unix::net::UnixDatagram;

    use super::*;
    use crate::logs::{Stream, SyslogConfig, SyslogFormat};

    fn receiver(server: SyslogServer) -> LogForwarder {
        let (tag, hostname) = ("tag".to_owned(), "host".to_owned());
        let config = SyslogConfig { server, facility: 3, format: SyslogFormat::Local, tag, hostname };
        LogForwarder::new(ReceiverConfig::Syslog(config), 7)
    }

    fn records(texts: &[&str]) -> Vec<u8> {
        let mut out = Vec::new();
        texts.iter().for_each(|text| codec::encode(&mut out, 0, Stream::Stdout, text.as_bytes(), false));
        out
    }

    #[test]
    fn log_lines_reach_each_type_of_syslog_server() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let local = UnixDatagram::bind(&path).unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let servers = [
            SyslogServer::Unix(vec![dir.path().join("none"), path]),
            SyslogServer::Udp(vec![udp.local_addr().unwrap()]),
            SyslogServer::Tcp(vec![tcp.local_addr().unwrap()]),
        ];
        let mut receivers = servers.map(receiver);
        for receiver in &mut receivers {
            receiver.push(&records(&["one", "two"]));
            receiver.finish();
        }
        let mut buffer = [0; 100];
        for expected in ["one", "two"] {
            let length = local.recv(&mut buffer).unwrap();
            assert!(buffer[..length].ends_with(format!("tag[7]: {expected}\n").as_bytes()));
            let length = udp.recv(&mut buffer).unwrap();
            assert!(buffer[..length].ends_with(format!("tag[7]: {expected}\n").as_bytes()));
        }
        let lines: Vec<String> = BufReader::new(tcp.accept().unwrap().0).lines().take(2).map(Result::unwrap).collect();
        assert!(lines[0].ends_with("one") && lines[1].ends_with("two"));
    }

    #[test]
    fn syslog_client_reconnects_after_a_server_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let first = UnixDatagram::bind(&path).unwrap();
        let mut receiver = receiver(SyslogServer::Unix(vec![path.clone()]));
        receiver.push(&records(&["one"]));
        drop(first);
        std::fs::remove_file(&path).unwrap();
        let second = UnixDatagram::bind(&path).unwrap();
        receiver.push(&records(&["two"]));
        let mut buffer = [0; 100];
        let length = second.recv(&mut buffer).unwrap();
        assert!(buffer[..length].ends_with(b"two\n"));
    }

    #[test]
    fn log_lines_for_an_unreachable_receiver_are_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let mut absent = receiver(SyslogServer::Unix(vec![dir.path().join("none")]));
        absent.push(&records(&["lost"]));
        assert!(!absent.is_busy() && absent.absent_until.is_some());
    }

    #[test]
    fn log_lines_for_a_stalled_receiver_are_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let _stuck = UnixDatagram::bind(&path).unwrap();
        let mut receiver = receiver(SyslogServer::Unix(vec![path]));
        while !receiver.is_busy() {
            receiver.push(&records(&["x"]));
        }
        assert!(receiver.waiting_for().is_some() && receiver.time_left() <= Some(STALL_TIMEOUT));
        receiver.finish();
        assert!(!receiver.is_busy() && receiver.absent_until.is_some());
    }
}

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
use super::{LogLine, LogOptionError, ReceiverConfig, SyslogConfig, SyslogServer, journal, syslog};

/// After the end of the program, the remaining lines are dropped when the receiver has accepted
/// nothing for this time. *Source:* Docker.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time for sending the remaining lines after the end of the program. It must be shorter
/// than the time for which the daemon waits for a killed container.
const FINISH_TIME_MAX: Duration = Duration::from_secs(15);

/// Delay before the next connection to a server that did not answer. Lines are dropped during the
/// delay, so that the program does not wait for each of them.
const RECONNECT_DELAY: Duration = Duration::from_secs(5);

/// Connect timeout for each syslog server address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A shorter line counts with this size in the buffer, because even an empty line needs memory.
const LINE_BYTES_MIN: usize = 32;

/// Socket of the journal. *Source:* "Native Journal Protocol" of systemd.
const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";

/// Sends log lines to a receiver (syslog or the journal) without blocking. If the receiver is busy,
/// the lines are queued. The caller must wait while [`Self::is_busy`] is true before it calls
/// [`Self::push`] again. This keeps the queue small.
#[derive(Debug)]
pub struct LogForwarder {
    config: ReceiverConfig,
    pid: u32,
    zone: TimeZone,
    /// Limit of `queued_bytes` in the non-blocking mode.
    buffer_bytes: Option<u64>,
    socket: Option<OwnedFd>,
    /// Whether the receiver has accepted data on this socket.
    is_proven: bool,
    /// Number of failures so far. Used to rotate through the server addresses when reconnecting.
    failures: usize,
    /// Number of connections that have failed for the oldest line.
    tries: usize,
    /// Lines that the receiver has not accepted, oldest first.
    queue: VecDeque<LogLine>,
    queued_bytes: u64,
    /// How many bytes of the oldest line's message were already sent.
    sent: usize,
    /// Time since which the receiver accepts nothing. `None` if the receiver is not blocked.
    stalled_since: Option<Instant>,
    absent_until: Option<Instant>,
}

impl LogForwarder {
    /// Creates a sender. The connection to the receiver is opened when the first line is sent.
    /// `pid` is the process id that appears in the messages.
    ///
    /// `buffer_bytes` selects the non-blocking mode. The sender is then never busy. It drops new
    /// lines while the queued lines have this size.
    #[must_use]
    pub fn new(config: ReceiverConfig, pid: u32, buffer_bytes: Option<u64>) -> Self {
        Self {
            config,
            pid,
            zone: TimeZone::system(),
            buffer_bytes,
            socket: None,
            is_proven: false,
            failures: 0,
            tries: 0,
            queue: VecDeque::new(),
            queued_bytes: 0,
            sent: 0,
            stalled_since: None,
            absent_until: None,
        }
    }

    /// Returns whether the shim must stop reading output, which applies backpressure to the program.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.buffer_bytes.is_none() && !self.queue.is_empty()
    }

    /// Returns the socket that must become writable before the rest of the queue can be sent.
    /// Returns `None` if the queue is empty.
    #[must_use]
    pub(crate) fn waiting_for(&self) -> Option<PollFd<'_>> {
        self.socket.as_ref().filter(|_| !self.queue.is_empty()).map(|socket| PollFd::new(socket, PollFlags::OUT))
    }

    /// Returns the poll timeout. When it expires, [`Self::flush`] must be called even if the socket
    /// is not ready. Only a connection attempt has a timeout.
    #[must_use]
    pub fn time_left(&self) -> Option<Duration> {
        let since = self.stalled_since.filter(|_| !self.is_proven)?;
        let is_connecting = matches!(rustix::net::getpeername(self.socket.as_ref()?), Err(Errno::NOTCONN));
        is_connecting.then(|| CONNECT_TIMEOUT.saturating_sub(since.elapsed()))
    }

    /// Sends the lines in these log records. Drops the lines if the receiver is unavailable.
    pub fn push(&mut self, mut records: &[u8]) {
        if self.absent_until.is_some_and(|until| Instant::now() < until) {
            return;
        }
        let mut is_accepting = true;
        while let Decoded::Record(line, length) = codec::decode(records) {
            records = &records[length..];
            if is_accepting && !self.has_room(&line) {
                self.flush();
                is_accepting = self.has_room(&line);
            }
            if self.has_room(&line) {
                self.queued_bytes += queued_size(&line);
                self.queue.push_back(line);
            }
        }
        self.flush();
    }

    fn has_room(&self, line: &LogLine) -> bool {
        self.queue.is_empty() || self.buffer_bytes.is_none_or(|max| self.queued_bytes + queued_size(line) <= max)
    }

    fn message(&self, line: &LogLine) -> Vec<u8> {
        let at = Timestamp::from_nanosecond(line.at_ns().into()).unwrap_or_default();
        match &self.config {
            ReceiverConfig::Syslog(config) => {
                syslog::message(config, line, &at.to_zoned_datetime(self.zone.clone()), self.pid)
            }
            ReceiverConfig::Journald { fields } => journal::entry(fields, line, at),
        }
    }

    /// Sends queued lines until the receiver accepts no more. Drops the queue if no address of the
    /// receiver accepts a connection.
    pub fn flush(&mut self) {
        while let Some(line) = self.queue.front() {
            let message = self.message(line);
            let rest = &message[self.sent..];
            match self.socket.as_ref().map(|to| rustix::net::send(to, rest, SendFlags::NOSIGNAL | SendFlags::DONTWAIT))
            {
                None => match connect(&self.config, self.failures) {
                    Ok(socket) => (self.socket, self.is_proven) = (Some(socket), false),
                    Err(_) => self.try_next_address(),
                },
                Some(Ok(length)) => {
                    (self.is_proven, self.stalled_since, self.sent) = (true, None, self.sent + length);
                    if length == rest.len() {
                        self.next_message();
                    }
                }
                Some(Err(Errno::INTR)) => {}
                // The message is too long for a datagram. The receiver can never accept it.
                Some(Err(Errno::MSGSIZE)) => self.next_message(),
                Some(Err(Errno::AGAIN)) => {
                    self.stalled_since.get_or_insert_with(Instant::now);
                    if self.time_left() != Some(Duration::ZERO) {
                        return;
                    }
                    self.try_next_address();
                    self.absent_until = self.queue.is_empty().then(|| Instant::now() + RECONNECT_DELAY);
                }
                // The receiver has probably been restarted. Connect again and repeat the message.
                Some(Err(_)) if self.is_proven => self.disconnect(),
                Some(Err(_)) => self.try_next_address(),
            }
        }
    }

    fn next_message(&mut self) {
        self.queued_bytes -= self.queue.pop_front().as_ref().map_or(0, queued_size);
        (self.sent, self.tries, self.stalled_since) = (0, 0, None);
    }

    fn disconnect(&mut self) {
        (self.socket, self.stalled_since, self.sent) = (None, None, 0);
    }

    /// Gives up the current address. Drops the queue if all addresses have failed.
    fn try_next_address(&mut self) {
        let addresses = match &self.config {
            ReceiverConfig::Syslog(SyslogConfig { server: SyslogServer::Tcp(addresses), .. }) => addresses.len(),
            _ => 1,
        };
        self.disconnect();
        (self.failures, self.tries) = (self.failures.wrapping_add(1), self.tries + 1);
        if self.tries >= addresses {
            (self.queue, self.queued_bytes, self.tries) = (VecDeque::new(), 0, 0);
        }
    }

    /// Waits until the queue is empty, for a limited time. This blocks the shim, so call this
    /// function only after the program of the container has ended.
    pub fn finish(&mut self) {
        let end = Instant::now() + FINISH_TIME_MAX;
        while let (Some(socket), Some(since)) = (self.waiting_for(), self.stalled_since)
            && let Some(left) = end.min(since + STALL_TIMEOUT).checked_duration_since(Instant::now())
        {
            let left = Timespec::try_from(self.time_left().unwrap_or(left).min(left)).unwrap_or_default();
            let _ = poll(&mut [socket], Some(&left));
            self.flush();
        }
    }
}

fn queued_size(line: &LogLine) -> u64 {
    line.bytes.len().max(LINE_BYTES_MIN) as u64
}

/// Checks that the receiver accepts a connection. This cannot detect a missing UDP server.
///
/// # Errors
/// If no address of the receiver works.
pub(crate) fn check_receiver(config: &ReceiverConfig) -> Result<(), LogOptionError> {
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
    use crate::logs::{Stream, SyslogFormat};

    fn receiver(server: SyslogServer) -> LogForwarder {
        let (tag, hostname) = ("tag".to_owned(), "host".to_owned());
        let config = SyslogConfig { server, facility: 3, format: SyslogFormat::Local, tag, hostname };
        LogForwarder::new(ReceiverConfig::Syslog(config), 7, None)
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

    /// Returns the texts that the server gets until the sender has no more lines.
    fn drain(sender: &mut LogForwarder, server: &UnixDatagram) -> Vec<String> {
        let (mut texts, mut buffer) = (Vec::new(), [0; 1000]);
        server.set_nonblocking(true).unwrap();
        while let Ok(length) = server.recv(&mut buffer) {
            texts.push(String::from_utf8_lossy(&buffer[..length]).split_whitespace().last().unwrap().to_owned());
            sender.flush();
        }
        texts
    }

    /// Returns a sender whose server has not read its last lines, the server, and these lines.
    fn stalled(dir: &Path, buffer_bytes: Option<u64>) -> (LogForwarder, UnixDatagram, Vec<String>) {
        let server = UnixDatagram::bind(dir.join("log")).unwrap();
        let mut sender = LogForwarder { buffer_bytes, ..receiver(SyslogServer::Unix(vec![dir.join("log")])) };
        let texts: Vec<String> = (0..5_000).map(|number| format!("{number:0100}")).collect();
        sender.push(&records(&texts.iter().map(String::as_str).collect::<Vec<_>>()));
        assert!(sender.waiting_for().is_some());
        (sender, server, texts)
    }

    #[test]
    fn log_lines_are_dropped_only_while_the_receiver_is_unreachable() {
        let dir = tempfile::tempdir().unwrap();
        let mut sender = receiver(SyslogServer::Unix(vec![dir.path().join("log")]));
        sender.push(&records(&["lost"]));
        assert!(!sender.is_busy());
        let server = UnixDatagram::bind(dir.path().join("log")).unwrap();
        sender.push(&records(&["sent"]));
        assert_eq!(drain(&mut sender, &server), ["sent"]);
    }

    #[test]
    fn log_lines_reach_the_second_address_of_a_server() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let open = server.local_addr().unwrap();
        let closed = SocketAddr::from(([127, 0, 0, 2], open.port()));
        let mut sender = receiver(SyslogServer::Tcp(vec![closed, open]));
        sender.push(&records(&["one"]));
        sender.finish();
        assert!(sender.is_proven);
        assert!(BufReader::new(server.accept().unwrap().0).lines().next().unwrap().unwrap().ends_with("one"));
    }

    #[test]
    fn blocking_mode_keeps_all_lines_for_a_stalled_receiver() {
        let dir = tempfile::tempdir().unwrap();
        let (mut sender, server, texts) = stalled(dir.path(), None);
        sender.stalled_since = Instant::now().checked_sub(2 * STALL_TIMEOUT);
        sender.flush();
        assert!(sender.is_busy() && sender.time_left().is_none());
        // The end of the program does not wait for such a receiver.
        sender.finish();
        assert_eq!(drain(&mut sender, &server), texts);
    }

    #[test]
    fn non_blocking_mode_drops_the_lines_that_exceed_its_buffer() {
        let dir = tempfile::tempdir().unwrap();
        let (mut sender, server, texts) = stalled(dir.path(), Some(100_000));
        assert_eq!((sender.is_busy(), sender.queue.len()), (false, 1_000));
        let received = drain(&mut sender, &server);
        assert!((1_001..texts.len()).contains(&received.len()) && texts.starts_with(&received));
        sender.push(&records(&["later"]));
        assert_eq!(drain(&mut sender, &server), ["later"]);
    }
}

//! Accepts connections on the IPv6 addresses of this machine, and relays them to containers that
//! have only IPv4 addresses.
//!
//! The daemon copies the data itself, because the kernel cannot translate between IPv6 and IPv4.
//! The container sees the address of the bridge instead of the client's address, as in Docker. The
//! relay has its own thread, so that heavy traffic does not delay the other work of the daemon.
//! When the daemon exits, the relayed connections are closed, and clients must reconnect after the
//! restart. IPv4 connections do not use the relay, so they stay open.
//!
//! The sockets of all ports are in one shared table, and the relay thread polls them with one epoll
//! instance. Other threads add and remove ports directly in this table, without waiting for the
//! relay thread. So a removed port is free immediately.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use rustix::net::SendFlags;
use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle};
use skep_common::sys::watch_readable;
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpStream, UdpSocket};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use crate::ports::PortBackend;
use crate::sys::DatagramPath;
use crate::{Protocol, sys};

/// Maximum number of open connections of one port. Further connections are closed immediately.
const CONNECTIONS_MAX: usize = 4096;

/// Maximum number of UDP clients of one port. If there are more, the relay forgets the least
/// recently active client. The next datagram of that client may reach a different container.
const CLIENTS_MAX: usize = 1024;

/// Time after which a UDP client is forgotten if the container sends no answer. *Source:* Docker.
const CLIENT_IDLE: Duration = Duration::from_secs(90);

/// Timeout for connecting to a container. A container answers immediately, unless it has just
/// exited.
const CONNECT_MAX: Duration = Duration::from_secs(10);

/// Idle time after which the kernel checks whether the other side of a connection still exists.
const KEEPALIVE: Duration = Duration::from_secs(600);

/// Pause after an unexpected error. Such an error usually means that the daemon has too many open
/// files.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// Size in bytes of a datagram buffer, and of each of the two buffers of a TCP connection. The
/// kernel allocates the memory only when data arrives.
const BUFFER_BYTES: usize = 64 << 10;

/// Maximum number of ready ports that one epoll call returns.
const EVENTS_MAX: usize = 64;

/// Starts and owns the thread of the relay.
#[derive(Debug, Default)]
pub(crate) struct Relay(Option<(Runtime, Arc<PortTable>)>);

impl Relay {
    /// Starts the thread, unless it already runs.
    pub(crate) fn start(&mut self) -> io::Result<()> {
        if self.0.is_some() {
            return Ok(());
        }
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("skep:relay").enable_all().build()?;
        let events = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let watched = events.try_clone()?;
        let table = Arc::new(PortTable { events, ports: Mutex::default() });
        runtime.spawn(run(Arc::clone(&table), watched));
        self.0 = Some((runtime, table));
        Ok(())
    }

    /// Accepts clients on a bound IPv6 socket, and distributes them over the backends by round
    /// robin. The relay thread must already run.
    pub(crate) fn serve(
        &self,
        protocol: Protocol,
        socket: OwnedFd,
        backends: Vec<PortBackend>,
    ) -> io::Result<RelayedPort> {
        let (_, table) = self.0.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        let socket = if protocol == Protocol::Udp { PortSocket::Udp(socket) } else { PortSocket::Tcp(socket.into()) };
        let free = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let port = ServedPort { socket, backends, next: 0, free, clients: BTreeMap::new() };
        let mut ports = table.ports.lock();
        let number = ports.last_key_value().map_or(0, |(last, _)| last + 1);
        epoll::add(&table.events, port.socket.as_fd(), epoll::EventData::new_u64(number), epoll::EventFlags::IN)?;
        ports.insert(number, port);
        Ok(RelayedPort { table: Arc::clone(table), number })
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if let Some((runtime, _)) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// A port of the relay. The relay serves the port until this value is dropped. Open TCP connections
/// continue after the drop.
#[derive(Debug)]
pub(crate) struct RelayedPort {
    table: Arc<PortTable>,
    number: u64,
}

impl RelayedPort {
    /// Replaces the backends for new connections.
    pub(crate) fn set_backends(&self, backends: Vec<PortBackend>) {
        if let Some(port) = self.table.ports.lock().get_mut(&self.number) {
            port.backends = backends;
        }
    }
}

impl Drop for RelayedPort {
    fn drop(&mut self) {
        if let Some(port) = self.table.ports.lock().remove(&self.number) {
            let _ = epoll::delete(&self.table.events, port.socket.as_fd());
        }
    }
}

/// All ports of the relay.
#[derive(Debug)]
struct PortTable {
    /// The epoll instance that reports ports with new clients or datagrams.
    events: OwnedFd,
    ports: Mutex<BTreeMap<u64, ServedPort>>,
}

#[derive(Debug)]
struct ServedPort {
    socket: PortSocket,
    backends: Vec<PortBackend>,
    next: usize,
    /// Limits the number of open connections. Each connection holds one permit.
    free: Arc<Semaphore>,
    clients: BTreeMap<DatagramPath, UdpClient>,
}

#[derive(Debug)]
enum PortSocket {
    Tcp(TcpListener),
    Udp(OwnedFd),
}

impl AsFd for PortSocket {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        match self {
            Self::Tcp(socket) => socket.as_fd(),
            Self::Udp(socket) => socket.as_fd(),
        }
    }
}

/// A UDP client of a port, with its own socket to a container.
#[derive(Debug)]
struct UdpClient {
    backend: PortBackend,
    socket: Arc<UdpSocket>,
    answers: AbortHandle,
    last_sent: Instant,
}

impl Drop for UdpClient {
    fn drop(&mut self) {
        self.answers.abort();
    }
}

/// Serves all ports until the relay is dropped.
async fn run(table: Arc<PortTable>, events: OwnedFd) {
    let events = match watch_readable(events) {
        Ok(events) => events,
        Err(error) => return tracing::error!(%error, "published ports do not answer over IPv6"),
    };
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Ok(mut guard) = events.readable().await {
        match serve_ready_ports(&table, &mut buffer) {
            Ok(0) => guard.clear_ready(),
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(%error, "a connection over IPv6 was not accepted");
                sleep(ERROR_PAUSE).await;
            }
        }
    }
}

/// Serves one client on each port that has a new connection or datagram. Returns how many ports
/// were served. If unexpected errors occur, returns the last error instead.
fn serve_ready_ports(table: &Arc<PortTable>, buffer: &mut [u8]) -> io::Result<usize> {
    let mut ready = Vec::with_capacity(EVENTS_MAX);
    epoll::wait(&table.events, spare_capacity(&mut ready), Some(&Timespec::default()))?;
    let mut result = Ok(ready.len());
    for event in &ready {
        match serve_port(table, event.data.u64(), buffer) {
            Err(error) if is_unexpected(&error) => result = Err(error),
            _ => {}
        }
    }
    result
}

/// Returns whether an error is likely to repeat in the next call, for example because the daemon
/// has too many open files. All other errors concern only one client.
fn is_unexpected(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, Interrupted, WouldBlock};
    !matches!(error.kind(), ConnectionAborted | Interrupted | WouldBlock)
}

/// Accepts one connection or datagram.
fn serve_port(table: &Arc<PortTable>, number: u64, buffer: &mut [u8]) -> io::Result<()> {
    let mut ports = table.ports.lock();
    let Some(port) = ports.get_mut(&number) else { return Ok(()) };
    match &port.socket {
        PortSocket::Tcp(listener) => {
            let (client, _) = listener.accept()?;
            client.set_nonblocking(true)?;
            let (client, permit) = (TcpStream::from_std(client)?, Arc::clone(&port.free).try_acquire_owned());
            if let (Ok(permit), Some(backend)) = (permit, port.next_backend()) {
                tokio::spawn(async move {
                    // Ignore errors. An error affects only this connection, and both ends of the
                    // connection notice the error.
                    let _ = relay_connection(client, backend).await;
                    drop(permit);
                });
            }
            Ok(())
        }
        PortSocket::Udp(socket) => {
            let (length, path) = sys::receive_datagram(socket.as_fd(), buffer)?;
            if !port.clients.get(&path).is_some_and(|client| port.is_current(client)) {
                port.clients.remove(&path);
                port.make_room();
                let Some(backend) = port.next_backend() else { return Ok(()) };
                port.clients.insert(path, connect_client(table, number, path, backend)?);
            }
            if let Some(client) = port.clients.get_mut(&path) {
                client.last_sent = Instant::now();
                // Ignore errors, because UDP datagrams can always get lost.
                let _ = rustix::net::send(&client.socket, &buffer[..length], SendFlags::DONTWAIT);
            }
            Ok(())
        }
    }
}

impl ServedPort {
    fn next_backend(&mut self) -> Option<PortBackend> {
        self.next = self.next.wrapping_add(1);
        self.backends.get(self.next % self.backends.len().max(1)).copied()
    }

    /// Returns whether a UDP client can keep using its current container. The container must still
    /// be a backend of the port. The async task that relays the container's replies must still be
    /// running.
    fn is_current(&self, client: &UdpClient) -> bool {
        !client.answers.is_finished() && self.backends.contains(&client.backend)
    }

    /// Removes clients if there are too many.
    fn make_room(&mut self) {
        if self.clients.len() < CLIENTS_MAX {
            return;
        }
        self.clients.retain(|_, client| !client.answers.is_finished());
        let oldest = self.clients.iter().min_by_key(|(_, client)| client.last_sent).map(|(path, _)| *path);
        if let Some(oldest) = oldest.filter(|_| self.clients.len() >= CLIENTS_MAX) {
            self.clients.remove(&oldest);
        }
    }
}

async fn relay_connection(mut client: TcpStream, backend: PortBackend) -> io::Result<()> {
    let mut container = timeout(CONNECT_MAX, TcpStream::connect((backend.address, backend.port))).await??;
    for stream in [&client, &container] {
        stream.set_nodelay(true)?;
        set_socket_keepalive(stream, true)?;
        set_tcp_keepidle(stream, KEEPALIVE)?;
    }
    copy_bidirectional_with_sizes(&mut client, &mut container, BUFFER_BYTES, BUFFER_BYTES).await?;
    Ok(())
}

/// Opens a socket for a client, and starts to relay the answers of the container.
fn connect_client(
    table: &Arc<PortTable>,
    number: u64,
    path: DatagramPath,
    backend: PortBackend,
) -> io::Result<UdpClient> {
    let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect((backend.address, backend.port))?;
    socket.set_nonblocking(true)?;
    let socket = Arc::new(UdpSocket::from_std(socket)?);
    let answers = tokio::spawn(relay_answers(Arc::clone(table), number, Arc::clone(&socket), path));
    Ok(UdpClient { backend, socket, answers: answers.abort_handle(), last_sent: Instant::now() })
}

/// Relays a container's replies to the UDP client. Stops when the container has sent nothing for
/// [`CLIENT_IDLE`].
async fn relay_answers(table: Arc<PortTable>, number: u64, socket: Arc<UdpSocket>, path: DatagramPath) {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Ok(received) = timeout(CLIENT_IDLE, socket.recv(&mut buffer)).await {
        // An error means that the container does not listen on its port yet.
        let Ok(length) = received else { continue };
        if let Some(port) = table.ports.lock().get(&number) {
            let _ = sys::send_datagram(port.socket.as_fd(), &buffer[..length], path);
        }
    }
}

//! Receives the queries of containers, and sends the answers.

mod upstream;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::upstream::{read_message, write_message};
use super::answer::{ErrorCode, QueryTransport, Resolution, UDP_BYTES_MAX, error_answer, resolve};
use super::records::{DnsNetwork, NameRecord, Records};
use crate::network::mesh::MeshMember;
use crate::network::{AliasChain, PortAlias, add_port_alias, in_namespace};

/// The address of the name server in each container, as in Docker.
pub const DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// The standard DNS port.
const DNS_PORT: u16 = 53;

/// Redirects the standard DNS port to the port of the sockets. That port is above the kernel's
/// range of ephemeral ports.
const ALIAS: PortAlias = PortAlias { address: DNS_ADDRESS, alias: DNS_PORT, port: 61_053 };

/// Maximum number of in-flight UDP queries to upstream servers for one container. Further queries
/// for unknown names fail immediately.
const FORWARDED_MAX: usize = 256;

/// Number of in-flight upstream queries that are reserved for each container. The reserve lets a
/// container resolve names even when other containers have used up the shared limit.
const FORWARDED_RESERVED: usize = 4;

/// Maximum number of in-flight upstream queries of all containers together, not counting each
/// container's reserve. The limit exists because each query needs a socket in the daemon. At the
/// limit, queries for unknown names fail immediately.
const FORWARDED_SHARED_MAX: usize = 1_024;

/// Maximum number of TCP connections of one container. Further connections are closed at once.
const CONNECTIONS_MAX: usize = 32;

/// The server closes a TCP connection that has been idle for this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay after a socket error, so that a persistent error does not cause a busy loop.
const ERROR_DELAY: Duration = Duration::from_millis(100);

/// The DNS configuration of one container: the networks it can see, and its upstream servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsView {
    /// The networks of the container. A name is resolved on the first network that has the name.
    pub networks: Vec<DnsNetwork>,
    /// The servers for all other names.
    pub upstreams: Upstreams,
}

/// The servers that get the queries for unknown names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Upstreams {
    /// The servers in the machine's `/etc/resolv.conf`. The daemon sends the queries from its own
    /// network namespace, so a server on a loopback address works, too.
    Machine,
    /// The listed servers. The daemon sends the queries from the network namespace of the
    /// container.
    Servers(Vec<IpAddr>),
    /// No servers. Queries for unknown names fail.
    None,
}

/// The name server of a container cannot be started.
#[derive(Debug, thiserror::Error)]
#[error("start the name server at {DNS_ADDRESS} in the container")]
pub struct DnsError(#[from] io::Error);

/// The name server for all containers of a machine. Clones share the records.
#[derive(Clone, Debug)]
pub struct NameServer {
    records: Arc<RwLock<Records>>,
    shared_permits: Arc<Semaphore>,
}

impl Default for NameServer {
    fn default() -> Self {
        Self { records: Arc::default(), shared_permits: Arc::new(Semaphore::new(FORWARDED_SHARED_MAX)) }
    }
}

/// The DNS sockets of one container. The sockets are closed when this value is dropped.
#[derive(Debug)]
pub struct DnsListener {
    resolver: Arc<Resolver>,
    #[cfg_attr(not(test), expect(dead_code, reason = "the tasks end when this field is dropped"))]
    tasks: JoinSet<()>,
}

/// Answers the queries of one container.
#[derive(Debug)]
struct Resolver {
    records: Arc<RwLock<Records>>,
    view: RwLock<DnsView>,
    namespace: Arc<OwnedFd>,
    member: Option<MeshMember>,
    /// Two semaphores that limit forwarded queries. The first is this container's reserve. The
    /// second is shared by all containers, and is used when the reserve is exhausted.
    permits: [Arc<Semaphore>; 2],
}

impl NameServer {
    /// Creates a server without records.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Replaces all records that one owner (such as a container) has on one network. An empty list
    /// removes them.
    pub fn set_records(&self, network_id: &str, owner: &str, records: Vec<NameRecord>) {
        self.records.write().set(network_id, owner, records);
    }

    /// Removes all records of a network.
    pub fn remove_network(&self, network_id: &str) {
        self.records.write().remove_network(network_id);
    }

    /// Starts answering queries at [`DNS_ADDRESS`] in a network namespace. The namespace's loopback
    /// interface must be up. `member` gets the addresses of each answer before the answer is sent.
    ///
    /// # Errors
    /// If the sockets or their firewall rules cannot be created.
    ///
    /// # Panics
    /// If this function is called outside a tokio runtime.
    pub fn serve(
        &self,
        net_namespace: BorrowedFd<'_>,
        view: DnsView,
        member: Option<MeshMember>,
    ) -> Result<DnsListener, DnsError> {
        self.serve_on(net_namespace, None, view, member)
    }

    /// Like [`Self::serve`], but uses `sockets` if they were opened in advance.
    pub(crate) fn serve_on(
        &self,
        net_namespace: BorrowedFd<'_>,
        sockets: Option<DnsSockets>,
        view: DnsView,
        member: Option<MeshMember>,
    ) -> Result<DnsListener, DnsError> {
        let namespace = Arc::new(net_namespace.try_clone_to_owned()?);
        let DnsSockets { udp, tcp } = sockets.map_or_else(|| in_namespace(net_namespace, DnsSockets::open), Ok)?;
        // While the daemon restarts, queries are normally dropped, so that clients retry. But a
        // container without DNS names has fallback name servers. Its queries are refused, so that
        // it asks these servers at once.
        if view.networks.is_empty() {
            in_namespace(net_namespace, || add_port_alias(ALIAS, &[AliasChain::Refusals]))?;
        }
        let (udp, tcp) = (UdpSocket::from_std(udp)?, TcpListener::from_std(tcp)?);
        let permits = [Arc::new(Semaphore::new(FORWARDED_RESERVED)), Arc::clone(&self.shared_permits)];
        let (records, view) = (Arc::clone(&self.records), RwLock::new(view));
        let resolver = Arc::new(Resolver { records, view, namespace, member, permits });
        let mut tasks = JoinSet::new();
        tasks.spawn(serve_udp(Arc::clone(&resolver), Arc::new(udp)));
        tasks.spawn(serve_tcp(Arc::clone(&resolver), tcp));
        Ok(DnsListener { resolver, tasks })
    }
}

impl DnsListener {
    /// Changes the names that the container can resolve.
    pub fn set_view(&self, view: DnsView) {
        *self.resolver.view.write() = view;
    }
}

impl Resolver {
    fn resolve(&self, query: &[u8], transport: QueryTransport) -> Resolution {
        // Hash the query counter to choose how far the addresses are rotated. A plain counter would
        // not work: for example, with two addresses and two queries per lookup, every lookup would
        // return the same address first.
        static QUERIES: AtomicUsize = AtomicUsize::new(0);
        let rotation = QUERIES.fetch_add(1, Ordering::Relaxed).wrapping_mul(0x9e37_79b9) >> 13;
        resolve(query, transport, &self.records.read(), &self.view.read().networks, rotation)
    }

    /// Waits until the container can use the virtual addresses among `addresses`.
    async fn prepare(&self, addresses: Vec<IpAddr>) {
        if let Some(member) = self.member.as_ref().filter(|member| !member.is_prepared(&addresses)).cloned() {
            // Ignore the error, which means that the daemon is shutting down.
            let _ = tokio::task::spawn_blocking(move || member.prepare(&addresses)).await;
        }
    }

    fn take_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.permits.iter().find_map(|permits| Arc::clone(permits).try_acquire_owned().ok())
    }

    async fn forward(&self, query: &[u8], transport: QueryTransport) -> Vec<u8> {
        let Some(_permit) = self.take_permit() else { return error_answer(query, ErrorCode::ServerFailure) };
        let upstreams = self.view.read().upstreams.clone();
        upstream::forward(query, transport, upstreams, &self.namespace).await
    }
}

/// The sockets on which the queries of one container arrive.
#[derive(Debug)]
pub(crate) struct DnsSockets {
    udp: std::net::UdpSocket,
    tcp: std::net::TcpListener,
}

impl DnsSockets {
    /// Opens the sockets in the thread's network namespace, and redirects the DNS port to them.
    pub(crate) fn open() -> io::Result<Self> {
        let address = SocketAddr::from((DNS_ADDRESS, ALIAS.port));
        let (udp, tcp) = (std::net::UdpSocket::bind(address)?, std::net::TcpListener::bind(address)?);
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        add_port_alias(ALIAS, &[AliasChain::Ports])?;
        Ok(Self { udp, tcp })
    }
}

/// Answers UDP queries. Send errors are ignored, because the client retries.
async fn serve_udp(resolver: Arc<Resolver>, socket: Arc<UdpSocket>) {
    let mut forwarded = JoinSet::new();
    loop {
        let Ok((query, client)) = receive(&socket).await else {
            sleep(ERROR_DELAY).await;
            continue;
        };
        while forwarded.try_join_next().is_some() {}
        let answer = match resolver.resolve(&query, QueryTransport::Udp) {
            Resolution::Answer { message, addresses } => {
                resolver.prepare(addresses).await;
                message
            }
            Resolution::Ignore => continue,
            Resolution::Forward if forwarded.len() >= FORWARDED_MAX => error_answer(&query, ErrorCode::ServerFailure),
            Resolution::Forward => {
                let (resolver, socket) = (Arc::clone(&resolver), Arc::clone(&socket));
                forwarded.spawn(async move {
                    drop(socket.send_to(&resolver.forward(&query, QueryTransport::Udp).await, client).await);
                });
                continue;
            }
        };
        drop(socket.send_to(&answer, client).await);
    }
}

/// Waits for a datagram. The buffer is allocated only when a datagram has arrived, so an idle
/// container needs no buffer.
async fn receive(socket: &UdpSocket) -> io::Result<(Vec<u8>, SocketAddr)> {
    socket.peek_sender().await?;
    let mut message = Vec::with_capacity(UDP_BYTES_MAX.into());
    let (_, sender) = socket.recv_buf_from(&mut message).await?;
    Ok((message, sender))
}

async fn serve_tcp(resolver: Arc<Resolver>, listener: TcpListener) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ERROR_DELAY).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        if connections.len() < CONNECTIONS_MAX {
            connections.spawn(serve_connection(Arc::clone(&resolver), stream));
        }
    }
}

async fn serve_connection(resolver: Arc<Resolver>, mut stream: TcpStream) -> io::Result<()> {
    loop {
        let query = timeout(IDLE_TIMEOUT, read_message(&mut stream)).await??;
        let answer = match resolver.resolve(&query, QueryTransport::Tcp) {
            Resolution::Answer { message, addresses } => {
                resolver.prepare(addresses).await;
                message
            }
            Resolution::Forward => resolver.forward(&query, QueryTransport::Tcp).await,
            Resolution::Ignore => return Ok(()),
        };
        timeout(IDLE_TIMEOUT, write_message(&mut stream, &answer)).await??;
    }
}

#[cfg(test)]
mod tests;

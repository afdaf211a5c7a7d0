//! Receives the queries of containers, and sends the answers.

mod sockets;
mod upstream;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

pub use self::sockets::{open_sockets, restore_alias};
use self::upstream::{read_message, write_message};
use super::answer::{ErrorCode, QueryTransport, Resolution, UDP_BYTES_MAX, error_answer, is_success, resolve};
use super::records::{DnsNetwork, NameRecord, Records};

/// The address of the name server in each container, as in Docker.
pub const DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// The standard DNS port.
pub(super) const DNS_PORT: u16 = 53;

/// Maximum number of in-flight UDP queries to upstream servers for one container. Further queries
/// for unknown names fail immediately.
const FORWARDED_MAX: usize = 256;

/// Number of in-flight upstream queries that are reserved for each container. The reserve lets a
/// container resolve names even when other containers have used up the shared limit.
const FORWARDED_RESERVED: usize = 4;

/// Maximum number of in-flight upstream queries of all containers together, not counting each
/// container's reserve. The limit exists because each query needs a socket in the server. At the
/// limit, queries for unknown names fail immediately.
const FORWARDED_SHARED_MAX: usize = 1_024;

/// Maximum number of TCP connections of one container. Further connections are closed at once.
const CONNECTIONS_MAX: usize = 32;

/// The server closes a TCP connection that has been idle for this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time that a query waits for the names of overlay networks. The query then fails, shortly
/// before its client would give up.
const LOAD_TIME_MAX: Duration = Duration::from_secs(4);

/// Delay after a socket error, so that a persistent error does not cause a busy loop.
const ERROR_DELAY: Duration = Duration::from_millis(100);

/// The DNS configuration of one container: the networks it can see, and its upstream servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsView {
    /// The networks of the container. A name is resolved on the first network that has the name.
    pub networks: Vec<DnsNetwork>,
    /// The servers for all other names.
    pub upstreams: Upstreams,
}

/// The servers that get the queries for unknown names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Upstreams {
    /// The servers in the machine's `/etc/resolv.conf`. The server sends the queries from its own
    /// network namespace, so a server on a loopback address works, too.
    Machine,
    /// The listed servers. The server sends the queries from the network namespace of the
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
    parts: Arc<ServerParts>,
    /// The keeper, if it gets the records and answers instead of this process.
    keeper: Option<Arc<dyn RecordKeeper>>,
}

/// Another process that stores the records and answers the queries. The methods do the same as
/// those of [`NameServer`].
pub trait RecordKeeper: std::fmt::Debug + Send + Sync {
    /// Replaces all records that one owner has on one network.
    fn set_records(&self, network: &str, owner: &str, records: Vec<NameRecord>);
    /// Removes all records of a network.
    fn remove_network(&self, network: &str);
    /// Declares that the names of all overlay networks have been set.
    fn set_complete(&self);
}

/// The data that the listeners of all containers share.
pub struct ServerParts {
    pub(crate) records: Arc<RwLock<Records>>,
    /// Whether the records include the names of the overlay networks.
    pub is_complete: watch::Sender<bool>,
    /// Runs before each answer, to apply the changes that have arrived from another process.
    catch_up: Box<dyn Fn() + Send + Sync>,
    shared_permits: Arc<Semaphore>,
}

impl std::fmt::Debug for ServerParts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerParts").finish_non_exhaustive()
    }
}

impl Default for NameServer {
    fn default() -> Self {
        Self { parts: ServerParts::new(Arc::default(), || {}), keeper: None }
    }
}

/// The DNS sockets of one container. The sockets are closed when this value is dropped.
#[derive(Debug)]
pub struct DnsListener {
    resolver: Arc<Resolver>,
    tasks: JoinSet<()>,
}

/// Answers the queries of one container.
#[derive(Debug)]
struct Resolver {
    server: Arc<ServerParts>,
    view: RwLock<DnsView>,
    /// Whether the container is on an overlay network, whose names come from the managers.
    has_overlay: AtomicBool,
    namespace: Arc<OwnedFd>,
    /// Two semaphores that limit forwarded queries. The first is this container's reserve. The
    /// second is shared by all containers, and is used when the reserve is exhausted.
    permits: [Arc<Semaphore>; 2],
    /// Whether new queries are left to another process that has the same sockets.
    is_finishing: watch::Sender<bool>,
}

impl NameServer {
    /// Creates a server whose records go to the keeper.
    pub fn in_keeper(keeper: impl RecordKeeper + 'static) -> Self {
        Self { keeper: Some(Arc::new(keeper)), ..Self::default() }
    }

    /// Replaces all records that one owner (such as a container) has on one network. An empty list
    /// removes them.
    pub fn set_records(&self, network_id: &str, owner: &str, records: Vec<NameRecord>) {
        match &self.keeper {
            Some(keeper) => keeper.set_records(network_id, owner, records),
            None => self.parts.records.write().set(network_id, owner, records),
        }
    }

    /// Removes all records of a network.
    pub fn remove_network(&self, network_id: &str) {
        match &self.keeper {
            Some(keeper) => keeper.remove_network(network_id),
            None => self.parts.records.write().remove_network(network_id),
        }
    }

    /// Declares that the names of all overlay networks have been set. The records of the previous
    /// daemon stay until this call.
    pub fn set_complete(&self) {
        self.keeper.iter().for_each(|keeper| keeper.set_complete());
    }

    /// Starts answering queries at [`DNS_ADDRESS`] in a network namespace. The namespace's loopback
    /// interface must be up.
    ///
    /// # Errors
    /// If the sockets or their firewall rules cannot be created.
    ///
    /// # Panics
    /// If this function is called outside a tokio runtime.
    pub fn serve(&self, net_namespace: BorrowedFd<'_>, view: DnsView) -> Result<DnsListener, DnsError> {
        Ok(self.parts.listen(open_sockets(net_namespace, &view)?, view)?)
    }
}

impl ServerParts {
    /// Creates the shared data. `catch_up` runs before each answer.
    pub fn new(records: Arc<RwLock<Records>>, catch_up: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        let shared_permits = Arc::new(Semaphore::new(FORWARDED_SHARED_MAX));
        Arc::new(Self { records, is_complete: watch::Sender::new(false), catch_up: Box::new(catch_up), shared_permits })
    }

    /// Starts answering on the result of [`open_sockets`].
    ///
    /// # Errors
    /// If tokio cannot register the sockets.
    pub fn listen(self: &Arc<Self>, descriptors: [OwnedFd; 3], view: DnsView) -> io::Result<DnsListener> {
        let [namespace, udp, tcp] = descriptors;
        let (udp, tcp) = (UdpSocket::from_std(udp.into())?, TcpListener::from_std(tcp.into())?);
        let resolver = Arc::new(Resolver {
            server: Arc::clone(self),
            view: RwLock::new(view),
            has_overlay: AtomicBool::new(false),
            namespace: Arc::new(namespace),
            permits: [Arc::new(Semaphore::new(FORWARDED_RESERVED)), Arc::clone(&self.shared_permits)],
            is_finishing: watch::Sender::new(false),
        });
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

    /// Sets whether queries must wait for the names of overlay networks.
    pub fn set_has_overlay(&self, has_overlay: bool) {
        self.resolver.has_overlay.store(has_overlay, Ordering::Relaxed);
    }

    /// Stops reading new queries at once. The future waits until the earlier ones are answered.
    pub fn finish(self) -> impl Future<Output = ()> {
        self.resolver.is_finishing.send_replace(true);
        async move { drop(self.tasks.join_all().await) }
    }
}

impl Resolver {
    fn resolve(&self, query: &[u8], transport: QueryTransport) -> Resolution {
        // Hash the query counter to choose how far the addresses are rotated. A plain counter would
        // not work: for example, with two addresses and two queries per lookup, every lookup would
        // return the same address first.
        static QUERIES: AtomicUsize = AtomicUsize::new(0);
        let rotation = QUERIES.fetch_add(1, Ordering::Relaxed).wrapping_mul(0x9e37_79b9) >> 13;
        (self.server.catch_up)();
        resolve(query, transport, &self.server.records.read(), &self.view.read().networks, rotation)
    }

    /// Returns the result of `next`, or `None` as soon as the listener is finishing.
    async fn unless_finishing<T>(&self, next: impl Future<Output = T>) -> Option<T> {
        let mut is_finishing = self.is_finishing.subscribe();
        tokio::select! {
            biased;
            _ = is_finishing.wait_for(|it| *it) => None,
            value = next => Some(value),
        }
    }

    fn take_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.permits.iter().find_map(|permits| Arc::clone(permits).try_acquire_owned().ok())
    }

    /// Answers a query for a name that is not in the records. While the names of overlays are
    /// missing, a denial from outside proves nothing, so only a successful answer is passed on.
    async fn answer_unknown(&self, query: &[u8], transport: QueryTransport) -> Vec<u8> {
        if !self.has_overlay.load(Ordering::Relaxed) {
            return self.forward(query, transport).await;
        }
        let mut is_complete = self.server.is_complete.subscribe();
        let loaded = async { timeout(LOAD_TIME_MAX, is_complete.wait_for(|it| *it)).await.is_ok() };
        let outside = async { Some(self.forward(query, transport).await).filter(|answer| is_success(answer)) };
        let is_loaded = tokio::select! {
            biased;
            is_loaded = loaded => is_loaded,
            Some(answer) = outside => return answer,
        };
        match self.resolve(query, transport) {
            Resolution::Answer { message } => message,
            Resolution::Forward if is_loaded => self.forward(query, transport).await,
            Resolution::Forward | Resolution::Ignore => error_answer(query, ErrorCode::ServerFailure),
        }
    }

    async fn forward(&self, query: &[u8], transport: QueryTransport) -> Vec<u8> {
        let Some(_permit) = self.take_permit() else { return error_answer(query, ErrorCode::ServerFailure) };
        let upstreams = self.view.read().upstreams.clone();
        upstream::forward(query, transport, upstreams, &self.namespace).await
    }
}

/// Answers UDP queries. Send errors are ignored, because the client retries.
async fn serve_udp(resolver: Arc<Resolver>, socket: Arc<UdpSocket>) {
    let mut forwarded = JoinSet::new();
    while let Some(received) = resolver.unless_finishing(receive(&socket)).await {
        let Ok((query, client)) = received else {
            sleep(ERROR_DELAY).await;
            continue;
        };
        while forwarded.try_join_next().is_some() {}
        let answer = match resolver.resolve(&query, QueryTransport::Udp) {
            Resolution::Answer { message } => message,
            Resolution::Ignore => continue,
            Resolution::Forward if forwarded.len() >= FORWARDED_MAX => error_answer(&query, ErrorCode::ServerFailure),
            Resolution::Forward => {
                let (resolver, socket) = (Arc::clone(&resolver), Arc::clone(&socket));
                forwarded.spawn(async move {
                    drop(socket.send_to(&resolver.answer_unknown(&query, QueryTransport::Udp).await, client).await);
                });
                continue;
            }
        };
        drop(socket.send_to(&answer, client).await);
    }
    while forwarded.join_next().await.is_some() {}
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
    while let Some(accepted) = resolver.unless_finishing(listener.accept()).await {
        let Ok((stream, _)) = accepted else {
            sleep(ERROR_DELAY).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        if connections.len() < CONNECTIONS_MAX {
            connections.spawn(serve_connection(Arc::clone(&resolver), stream));
        }
    }
    while connections.join_next().await.is_some() {}
}

async fn serve_connection(resolver: Arc<Resolver>, mut stream: TcpStream) -> io::Result<()> {
    loop {
        let query = timeout(IDLE_TIMEOUT, read_message(&mut stream)).await??;
        let answer = match resolver.resolve(&query, QueryTransport::Tcp) {
            Resolution::Answer { message } => message,
            Resolution::Forward => resolver.answer_unknown(&query, QueryTransport::Tcp).await,
            Resolution::Ignore => return Ok(()),
        };
        timeout(IDLE_TIMEOUT, write_message(&mut stream, &answer)).await??;
    }
}

#[cfg(test)]
mod tests;

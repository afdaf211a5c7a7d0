//! The clients. Each node has one client for each kind of request. A client is a thread in the
//! network namespace of the node's container `client`, so a request needs no new process.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use crate::census::{Census, RunningContainer};
use crate::cluster::NODES;
use crate::machine::{OUTSIDE, address, hostname};
use crate::protocols::{Database, DatabaseSession, OUTSIDE_ANSWER, OUTSIDE_DOMAIN, answer_question, get_page, resolve};
use crate::sys::enter_network_of;
use crate::{Result, Stack, time_of_day, wait_for};

/// Time from the start of one request of a client to the start of its next one.
const REQUEST_PERIOD: Duration = Duration::from_millis(333);

/// Time between two scans for containers.
const SCAN_PERIOD: Duration = Duration::from_millis(100);

/// A client opens a new connection after this many writes. So a fault meets old and new connections.
const WRITES_PER_CONNECTION: u32 = 6;

/// A client has recovered after this many successful requests in a row.
const RECOVERED_AFTER: usize = 9;

/// The port that the Compose files publish.
const PUBLISHED_PORT: u16 = 8080;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RequestKind {
    PageByName,
    PageByVirtualAddress,
    /// The only request that comes from outside the swarm.
    PageByPublishedPort,
    OutsideName,
    Write(Database),
}

/// A request that has ended.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    /// A unique number. A write stores it.
    pub(crate) id: u64,
    pub(crate) kind: RequestKind,
    /// The node of the client, or the node whose published port was asked.
    pub(crate) node: usize,
    pub(crate) begun: Instant,
    pub(crate) ended: Instant,
    /// The time of day of a failure, and its reason.
    pub(crate) failure: Option<String>,
}

/// What a client remembers while its container runs.
#[derive(Default)]
struct ClientState {
    container: Option<RunningContainer>,
    virtual_address: Option<Ipv4Addr>,
    /// An open connection, and the number of its writes.
    session: Option<(DatabaseSession, u32)>,
}

/// All clients, and their requests since the last call of [`Self::take`].
#[derive(Debug)]
pub(crate) struct Clients<'a> {
    stack: &'a Stack,
    census: &'a Census,
    /// A process in the network namespace of the switch.
    switch: u32,
    requests: Mutex<Vec<Request>>,
    next_id: AtomicU64,
    is_stopped: AtomicBool,
}

/// Stops the threads of the clients when it is dropped, also after a panic.
pub(crate) struct StopClients<'a>(&'a AtomicBool);

impl Drop for StopClients<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl<'a> Clients<'a> {
    pub(crate) fn new(stack: &'a Stack, census: &'a Census, switch: u32) -> Self {
        let (requests, next_id, is_stopped) = Default::default();
        Self { stack, census, switch, requests, next_id, is_stopped }
    }

    /// Returns the node and the kind of request of each client.
    fn all(&self) -> impl Iterator<Item = (usize, RequestKind)> {
        use RequestKind::{OutsideName, PageByName, PageByPublishedPort, PageByVirtualAddress, Write};
        let writes = self.stack.databases.iter().copied().map(Write);
        let kinds = [PageByName, PageByVirtualAddress, PageByPublishedPort, OutsideName].into_iter().chain(writes);
        kinds.flat_map(|kind| (0..NODES).map(move |node| (node, kind)))
    }

    /// Starts the clients, the outside name server and the scans for containers.
    pub(crate) fn start<'scope>(&'scope self, scope: &'scope Scope<'scope, '_>) -> StopClients<'scope> {
        let runs = || !self.is_stopped.load(Ordering::Relaxed);
        scope.spawn(move || {
            let mut others = Default::default();
            while runs() {
                self.census.scan(&mut others);
                thread::sleep(SCAN_PERIOD);
            }
        });
        scope.spawn(move || {
            enter_network_of(self.switch).unwrap();
            let socket = UdpSocket::bind((OUTSIDE, 53)).unwrap();
            socket.set_read_timeout(Some(REQUEST_PERIOD)).unwrap();
            while runs() {
                answer_question(&socket);
            }
        });
        for (node, kind) in self.all() {
            scope.spawn(move || {
                let mut state = ClientState::default();
                enter_network_of(self.switch).unwrap();
                while runs() {
                    let begun = Instant::now();
                    if kind == RequestKind::PageByPublishedPort || self.follow_container(node, &mut state) {
                        self.record(node, kind, &mut state);
                    }
                    thread::sleep(REQUEST_PERIOD.saturating_sub(begun.elapsed()));
                }
            });
        }
        StopClients(&self.is_stopped)
    }

    /// Moves this thread into the node's container `client`. Returns false if the node has none.
    fn follow_container(&self, node: usize, state: &mut ClientState) -> bool {
        if !state.container.as_ref().is_some_and(RunningContainer::still_runs) {
            *state = ClientState::default();
            // The thread must not keep the network namespace of an ended container alive.
            enter_network_of(self.switch).unwrap();
            let found = self.census.running(|container| container.service == "client" && container.node == node);
            state.container = found.into_iter().find(|container| enter_network_of(container.pid).is_ok());
        }
        state.container.is_some()
    }

    /// Sends one request, and records its result.
    fn record(&self, node: usize, kind: RequestKind, state: &mut ClientState) {
        let (id, begun) = (self.next_id.fetch_add(1, Ordering::Relaxed), Instant::now());
        let failure = self.send(id, node, kind, state).err().map(|error| format!("{} {error}", time_of_day()));
        // A real client would have ended with its container.
        if failure.is_none() || state.container.as_ref().is_none_or(RunningContainer::still_runs) {
            let mut requests = self.requests.lock().unwrap();
            requests.push(Request { id, kind, node, begun, ended: Instant::now(), failure });
        }
    }

    fn send(&self, id: u64, node: usize, kind: RequestKind, state: &mut ClientState) -> Result<()> {
        match kind {
            RequestKind::PageByName => get_page(resolve(self.stack.web)?, 80),
            RequestKind::PageByVirtualAddress => {
                let address = state.virtual_address.map_or_else(|| resolve(self.stack.web), Ok)?;
                get_page(*state.virtual_address.insert(address), 80)
            }
            RequestKind::PageByPublishedPort => get_page(address(node), PUBLISHED_PORT),
            // Each name is new, so that no cache can answer it.
            RequestKind::OutsideName => match resolve(&format!("host{id}.{OUTSIDE_DOMAIN}"))? {
                OUTSIDE_ANSWER => Ok(()),
                other => Err(format!("lookup: wrong address {other}").into()),
            },
            RequestKind::Write(database) => {
                let (mut session, writes) = match state.session.take() {
                    Some(open) => open,
                    None => (database.connect()?, 0),
                };
                session.write(id)?;
                if writes + 1 < WRITES_PER_CONNECTION {
                    state.session = Some((session, writes + 1));
                }
                Ok(())
            }
        }
    }

    /// Waits until every client has had a row of successful requests after this call.
    pub(crate) fn wait_for_recovery(&self) -> Result<()> {
        let since = Instant::now();
        wait_for("all clients to succeed", || {
            let requests = self.requests.lock().unwrap();
            for (node, kind) in self.all() {
                let own = requests.iter().rev().filter(|request| (request.node, request.kind) == (node, kind));
                let last: Vec<_> = own.take(RECOVERED_AFTER).collect();
                let failure = last.iter().find_map(|request| request.failure.as_deref());
                if failure.is_some() || last.iter().filter(|request| request.begun > since).count() < RECOVERED_AFTER {
                    let reason = failure.unwrap_or("too few requests");
                    return Err(format!("{kind:?} at {}: {reason}", hostname(node)).into());
                }
            }
            Ok(())
        })
    }

    /// Returns the requests since the last call, in the order of their ends.
    pub(crate) fn take(&self) -> Vec<Request> {
        std::mem::take(&mut self.requests.lock().unwrap())
    }

    /// Returns the numbers that a client can read from a database.
    pub(crate) fn read_all(&self, database: Database) -> Result<Vec<u64>> {
        let read = || {
            let clients = self.census.running(|container| container.service == "client");
            enter_network_of(clients.first().ok_or("no client runs")?.pid)?;
            database.connect()?.read_all()
        };
        thread::scope(|scope| scope.spawn(|| wait_for("the content of a database", read)).join().unwrap())
    }
}

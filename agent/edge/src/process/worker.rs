//! The main thread of the proxy: carries out the daemon's commands. Other threads serve the requests.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, send, socketpair};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::wire::{EdgeCommand, StoppedTasks, WireMessage, WorkerSetup, WorkerStatus};
use super::{sandbox, sys};
use crate::server::EdgeServer;
use crate::{EdgeCounters, EdgeError};

/// The interval at which the proxy applies its time limits, and shows the watcher that it works.
pub(super) const TICK: Duration = Duration::from_secs(1);

/// Free memory returns to the kernel after so many ticks.
const TRIM_EVERY: u64 = 10;

// The kinds of messages for the watcher.
const ALIVE: u8 = b'A';
const SETUP: u8 = b'S';
const STOPPED_TASKS: u8 = b'T';
pub(super) const RETIRED: u8 = b'R';

/// The values that a proxy inherits from its watcher.
pub(super) struct WorkerStart {
    pub(super) commands: UnixListener,
    /// The folder of the socket. Without it, no daemon can reach the edge, so the edge ends.
    pub(super) dir: File,
    pub(super) threads: usize,
    pub(super) connections_max: usize,
    pub(super) restarts: u64,
    /// The last message of each kind from the previous proxy.
    pub(super) saved: BTreeMap<u8, WireMessage>,
}

impl WorkerStart {
    pub(super) fn has_dir(&self) -> bool {
        !rustix::fs::fstat(&self.dir).is_ok_and(|dir| dir.st_nlink == 0)
    }

    pub(super) fn is_worth_restarting(&self) -> bool {
        self.saved.contains_key(&SETUP) && self.has_dir()
    }
}

struct EdgeWorker {
    start: WorkerStart,
    watcher: UnixStream,
    server: Arc<EdgeServer>,
    status: WorkerStatus,
    /// The sockets of `status.listen`, in their order.
    listeners: Vec<Arc<TcpListener>>,
    accepting: JoinSet<()>,
    stopped: StoppedTasks,
    watching: JoinSet<()>,
    /// The time at which a retired proxy cuts its connections.
    end: Option<Instant>,
}

/// Runs the proxy until it has retired.
pub(super) fn run(start: WorkerStart, watcher: UnixStream) -> io::Result<()> {
    rustix::thread::set_name(c"skep:edge")?;
    sandbox::confine_proxy()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(start.threads).enable_all().build()?;
    let runtime = std::mem::ManuallyDrop::new(runtime);
    let _context = runtime.enter();
    let mut worker = EdgeWorker {
        server: Arc::new(EdgeServer::new(start.connections_max)?),
        start,
        watcher,
        status: WorkerStatus::default(),
        listeners: Vec::new(),
        accepting: JoinSet::new(),
        watching: JoinSet::new(),
        stopped: StoppedTasks::default(),
        end: None,
    };
    worker.restore()?;
    worker.serve()
}

impl EdgeWorker {
    fn restore(&mut self) -> io::Result<()> {
        let saved = std::mem::take(&mut self.start.saved);
        self.stopped = saved.get(&STOPPED_TASKS).map(WireMessage::value).transpose()?.unwrap_or_default();
        saved.get(&SETUP).map(|setup| self.execute(setup)).transpose().map(drop)
    }

    fn serve(&mut self) -> io::Result<()> {
        for tick in 0_u64.. {
            self.answer_until(Instant::now() + TICK);
            self.server.sites.upstreams.sweep();
            let is_drained = !self.server.connections.sweep();
            if self.end.is_some_and(|end| is_drained || Instant::now() >= end) || !self.start.has_dir() {
                break;
            }
            // This waits for ever if the other threads hang, and the watcher then notices the silence.
            Handle::current().block_on(tokio::spawn(async {}))?;
            self.tell_watcher(ALIVE, &WireMessage::default());
            if tick.is_multiple_of(TRIM_EVERY) {
                sys::return_free_memory();
            }
        }
        Ok(())
    }

    fn answer_until(&mut self, time: Instant) {
        while let Some(left) = time.min(self.end.unwrap_or(time)).checked_duration_since(Instant::now()) {
            let mut waiting = [PollFd::new(&self.start.commands, PollFlags::IN)];
            if poll(&mut waiting, Timespec::try_from(left).ok().as_ref()) == Ok(1) && self.answer().is_err() {
                // The daemon repeats its command. Descriptors may be used up until then.
                std::thread::sleep(TICK / 20);
            }
        }
    }

    fn answer(&mut self) -> io::Result<()> {
        let (daemon, _) = self.start.commands.accept()?;
        daemon.set_read_timeout(Some(TICK))?;
        let reply = self.execute(&WireMessage::receive(&daemon)?.1)?;
        reply.send(&daemon, 0)
    }

    fn execute(&mut self, message: &WireMessage) -> io::Result<WireMessage> {
        match message.value()? {
            EdgeCommand::Status => {
                let sockets = self.listeners.iter().map(|listener| listener.as_fd().try_clone_to_owned());
                WireMessage::new(&self.status, sockets.collect::<io::Result<_>>()?)
            }
            EdgeCommand::Apply(setup) => WireMessage::new(&self.apply(setup, message)?, Vec::new()),
            EdgeCommand::OpenRequests(task) => {
                WireMessage::new(&self.server.sites.upstreams.open_requests(&task), Vec::new())
            }
            EdgeCommand::StopTask(task) => {
                if self.stopped.add(&task) {
                    self.tell_watcher(STOPPED_TASKS, &WireMessage::new(&self.stopped, Vec::new())?);
                }
                WireMessage::new(&self.server.sites.upstreams.stop_task(&task), Vec::new())
            }
            EdgeCommand::ForgetStop(task) => {
                if self.stopped.remove(&task) {
                    self.server.sites.upstreams.forget_task(&task);
                    self.tell_watcher(STOPPED_TASKS, &WireMessage::new(&self.stopped, Vec::new())?);
                }
                WireMessage::new(&(), Vec::new())
            }
            EdgeCommand::Counters => {
                let connections = self.server.connections.count_clients() as u64;
                let services = self.server.sites.counters();
                WireMessage::new(&EdgeCounters { services, connections, restarts: self.start.restarts }, Vec::new())
            }
            EdgeCommand::RouteCounts => WireMessage::new(&self.server.sites.route_counts(), Vec::new()),
            EdgeCommand::Hanging => WireMessage::new(&self.server.sites.hanging(), Vec::new()),
            EdgeCommand::IdleTimes => WireMessage::new(&self.server.sites.upstreams.idle_times(), Vec::new()),
            EdgeCommand::WatchVisits(keys) => WireMessage::new(&(), vec![self.watch_visits(keys)?]),
            EdgeCommand::AccessLog(query, end) => {
                WireMessage::new(&self.server.sites.access_log(&query, end), Vec::new())
            }
            EdgeCommand::TakeFailed => WireMessage::new(&self.server.sites.take_failed(), Vec::new()),
            EdgeCommand::Retire(grace) => {
                self.retire(Instant::now() + grace);
                WireMessage::new(&(), Vec::new())
            }
        }
    }

    fn apply(&mut self, setup: WorkerSetup, message: &WireMessage) -> io::Result<Vec<EdgeError>> {
        if self.status.binary.is_empty() {
            self.status.binary = setup.binary;
            setup.stopped.0.iter().for_each(|task| _ = self.stopped.add(task));
        }
        let problems = self.server.configure(&setup.config, &setup.options, &self.stopped.0);
        if self.status.is_retired {
            return Ok(problems);
        }
        let sockets = message.sockets()?;
        // The kernel drops the descriptors of a message if the process has too many.
        if sockets.len() != setup.listen.len() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        if setup.listen != self.status.listen {
            let listeners = sockets.into_iter().map(|socket| TcpListener::from_std(socket.into()).map(Arc::new));
            let listeners = listeners.collect::<io::Result<_>>()?;
            self.close_listeners();
            self.listeners = listeners;
            self.status.listen = setup.listen;
            for (role, listener) in self.status.listen.keys().zip(&self.listeners) {
                self.accepting.spawn(Arc::clone(&self.server).accept(Arc::clone(listener), *role));
            }
        }
        self.tell_watcher(SETUP, message);
        Ok(problems)
    }

    /// Returns the daemon's end of the socket.
    fn watch_visits(&mut self, keys: Vec<String>) -> io::Result<OwnedFd> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (own, other) = socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        let own = Arc::new(own);
        self.watching = JoinSet::new();
        for key in keys {
            let (visits, own) = (Arc::clone(&self.server.sites.upstreams.group(&key).visits), Arc::clone(&own));
            self.watching.spawn(async move {
                visits.until_visited().await;
                // The daemon reads only the first line, and then asks again.
                let _ = send(&own, format!("{key}\n").as_bytes(), SendFlags::NOSIGNAL);
            });
        }
        Ok(other)
    }

    fn retire(&mut self, end: Instant) {
        self.close_listeners();
        self.status.is_retired = true;
        self.server.connections.is_retired.store(true, Ordering::Relaxed);
        self.end = Some(end.min(self.end.unwrap_or(end)));
        self.tell_watcher(RETIRED, &WireMessage::default());
    }

    fn close_listeners(&mut self) {
        Handle::current().block_on(self.accepting.shutdown());
        self.listeners.clear();
        self.status.listen.clear();
    }

    fn tell_watcher(&mut self, kind: u8, message: &WireMessage) {
        let confirmed = message.send(&self.watcher, kind).and_then(|()| self.watcher.read_exact(&mut [0]));
        self.status.is_orphan |= confirmed.is_err();
    }
}

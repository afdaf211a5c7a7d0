//! The keeper process. Its standard input is the stream from the daemon that has started it, and its
//! working directory is the run directory.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::future::pending;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream as BlockingStream;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::Mode;
use rustix::time::{ClockId, clock_gettime};
use serde_json::Value;
use skep_network::dns::{DnsListener, ServerParts};
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::state::{KeeperMessage, KeeperState, Pulse};
use super::stream::{self, MessageReader};
use super::{RETIRE, SEND_STATE, SOCKET, api_socket, containers};
use crate::container::ContainerId;
use crate::security::sys::raise_open_files;
use crate::shim::sys;

/// Interval at which the keeper shows the daemon that it works.
const TICK: Duration = Duration::from_secs(1);

/// Interval at which a keeper without a daemon looks for running containers. It is short, because
/// the node counts as down only some time after its keeper has ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum time that a retired keeper waits for the answers of upstream servers.
const FINISH_TIME_MAX: Duration = Duration::from_secs(5);

/// Maximum number of threads for blocking work of forwarded queries. Further work waits.
const THREADS_MAX: usize = 2;

/// The data that the tasks of the keeper share.
struct KeeperProcess {
    daemon: UnixStream,
    server: Arc<ServerParts>,
    received: Mutex<ReceivedState>,
    presence: watch::Sender<DaemonPresence>,
    retired: Notify,
}

#[derive(Default)]
struct ReceivedState {
    reader: MessageReader,
    state: KeeperState,
    listeners: BTreeMap<ContainerId, DnsListener>,
}

#[derive(Clone, Copy, Default)]
struct DaemonPresence {
    /// Whether the whole state has arrived.
    is_loaded: bool,
    /// Whether the daemon that started this keeper has ended.
    has_ended: bool,
    /// Number of new daemons that are taking over.
    successors: usize,
    pulse: Option<Pulse>,
}

impl DaemonPresence {
    fn is_alone(&self) -> bool {
        self.has_ended && self.successors == 0
    }
}

/// Runs the keeper. While the daemon is away, `during_absence` runs with the daemon's instructions
/// and the time of its last pulse. The next pulse cancels it.
pub fn main(during_absence: impl AsyncFn(Value, Duration)) -> ExitCode {
    sys::close_inherited(3);
    let _ = rustix::thread::set_name(c"skep:keeper");
    if run(during_absence).is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run(during_absence: impl AsyncFn(Value, Duration)) -> io::Result<()> {
    rustix::net::sockopt::socket_type(io::stdin())?;
    let _ = rustix::process::setsid();
    // Only root may connect to the keeper's socket, because the instructions contain keys.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let daemon = BlockingStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    daemon.set_nonblocking(true)?;
    nix::unistd::dup2_stdin(File::open("/dev/null")?)?;
    raise_open_files();
    let tokio = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(THREADS_MAX).build()?;
    let result = tokio.block_on(async {
        let keeper = KeeperProcess::new(UnixStream::from_std(daemon)?);
        let result = tokio::select! {
            () = keeper.follow_daemon() => Ok(()),
            result = keeper.serve_successors() => result,
            () = keeper.watch_pulses(during_absence) => Ok(()),
            () = keeper.until_unneeded() => Ok(()),
            () = keeper.retired.notified() => Ok(()),
        };
        keeper.finish().await;
        result
    });
    tokio.shutdown_background();
    result
}

impl KeeperProcess {
    fn new(daemon: UnixStream) -> Arc<Self> {
        Arc::new_cyclic(|own: &Weak<Self>| {
            let (own, received) = (own.clone(), ReceivedState::default());
            let catch_up = move || drop(own.upgrade().map(|keeper| keeper.catch_up()));
            let server = ServerParts::new(Arc::clone(&received.state.records), catch_up);
            Self { daemon, server, received: received.into(), presence: Default::default(), retired: Notify::new() }
        })
    }

    /// Applies the daemon's messages. Returns `WouldBlock` after the last waiting one, and `Ok` if the
    /// daemon has ended.
    fn catch_up(&self) -> io::Result<()> {
        let mut received = self.received.lock();
        while let Some((message, descriptors)) = received.reader.next(&self.daemon)? {
            match &message {
                KeeperMessage::Listen { container, view, has_overlay } => {
                    if let [namespace, udp, tcp] = &*descriptors {
                        let copies = [namespace.try_clone()?, udp.try_clone()?, tcp.try_clone()?];
                        received.listeners.insert(container.clone(), self.server.listen(copies, view.clone())?);
                    }
                    if let Some(listener) = received.listeners.get(container) {
                        listener.set_view(view.clone());
                        listener.set_has_overlay(*has_overlay);
                    }
                }
                KeeperMessage::Close(container) => drop(received.listeners.remove(container)),
                KeeperMessage::Complete => drop(self.server.is_complete.send_replace(true)),
                KeeperMessage::Pulse(pulse) => self.presence.send_modify(|it| it.pulse = Some(*pulse)),
                KeeperMessage::Instructions(_) => self.presence.send_modify(|_| {}),
                KeeperMessage::End => self.presence.send_modify(|it| it.is_loaded = true),
                KeeperMessage::Records { .. }
                | KeeperMessage::RemoveNetwork(_)
                | KeeperMessage::ApiSocket(_)
                | KeeperMessage::TaskSocket(_) => {}
            }
            received.state.apply(message, descriptors);
        }
        Ok(())
    }

    /// Applies the daemon's messages until it ends. Returns only if the state is not whole.
    async fn follow_daemon(&self) {
        let show_life = async {
            loop {
                // Ignore errors: a frozen daemon does not read, and the reader notices an ended one.
                let _ = self.daemon.try_write(&[0]);
                sleep(TICK).await;
            }
        };
        let result = tokio::select! {
            result = self.daemon.async_io(Interest::READABLE, || self.catch_up()) => result,
            never = show_life => never,
        };
        // The stream is reset if the daemon ends before it has read everything.
        let has_ended = result.err().is_none_or(|error| error.kind() == io::ErrorKind::ConnectionReset);
        if has_ended && self.presence.borrow().is_loaded {
            self.presence.send_modify(|it| it.has_ended = true);
            pending().await
        }
    }

    /// Replaces the previous keeper, and then waits for the next daemon and its keeper.
    async fn serve_successors(self: &Arc<Self>) -> io::Result<()> {
        drop(self.presence.subscribe().wait_for(|it| it.is_loaded).await);
        // Ignore errors, which mean that there is no previous keeper.
        let _ = BlockingStream::connect(SOCKET).and_then(|mut previous| previous.write_all(&[RETIRE]));
        let _ = fs::remove_file(SOCKET);
        let listener = UnixListener::bind(SOCKET)?;
        loop {
            match listener.accept().await {
                Ok((stream, _)) => drop(tokio::spawn(Arc::clone(self).serve_successor(stream))),
                Err(_) => sleep(TICK).await,
            }
        }
    }

    async fn serve_successor(self: Arc<Self>, mut stream: UnixStream) -> io::Result<()> {
        match stream.read_u8().await? {
            RETIRE => self.retired.notify_one(),
            SEND_STATE => {
                let stream = stream.into_std()?;
                stream.set_nonblocking(false)?;
                let _ = self.catch_up();
                let copy = self.received.lock().state.copy();
                self.presence.send_modify(|it| it.successors += 1);
                // Use a thread, so that a slow daemon delays no query.
                std::thread::spawn(move || {
                    let _ = copy.into_iter().try_for_each(|(message, fds)| stream::send(&stream, &message, &fds));
                    let _ = io::copy(&mut &stream, &mut io::sink());
                    self.presence.send_modify(|it| it.successors -= 1);
                });
            }
            _ => {}
        }
        Ok(())
    }

    /// Runs `during_absence` whenever a pulse is overdue or the daemon has ended.
    async fn watch_pulses(&self, during_absence: impl AsyncFn(Value, Duration)) {
        let mut presence = self.presence.subscribe();
        loop {
            let DaemonPresence { pulse, has_ended, .. } = *presence.borrow_and_update();
            let absence = async {
                let pulse = pulse?;
                if !has_ended {
                    let now = Duration::try_from(clock_gettime(ClockId::Boottime)).ok()?;
                    sleep(pulse.next_due.saturating_sub(now)).await;
                }
                let instructions = self.received.lock().state.instructions.clone()?;
                Box::pin(during_absence(instructions, pulse.at)).await;
                None::<()>
            };
            tokio::select! {
                biased;
                _ = presence.changed() => {}
                Some(()) = absence => {}
            }
        }
    }

    /// Refuses the clients of the API socket while there is no daemon. Returns when there is no
    /// running container either.
    async fn until_unneeded(&self) {
        let mut presence = self.presence.subscribe();
        let containers_ended = async || {
            while containers::any_runs(Path::new(".")) {
                sleep(CHECK_INTERVAL).await;
            }
            // Leave time to report the end of the last container.
            sleep(CHECK_INTERVAL * 2).await;
        };
        loop {
            drop(presence.wait_for(DaemonPresence::is_alone).await);
            let _refusing = self.refuse_clients();
            tokio::select! {
                biased;
                _ = presence.wait_for(|it| !it.is_alone()) => {}
                () = containers_ended() => return,
            }
        }
    }

    /// Refuses the clients of all API sockets until the result is dropped.
    fn refuse_clients(&self) -> JoinSet<Option<()>> {
        let state = &self.received.lock().state;
        let sockets = state.api_socket.iter().map(|(_, socket)| socket).chain(state.task_sockets.values());
        sockets.cloned().map(|socket| async move { api_socket::refuse_clients(socket.first()?).await.ok() }).collect()
    }

    /// Waits until the queries that this keeper has read are answered.
    async fn finish(&self) {
        let listeners = std::mem::take(&mut self.received.lock().listeners);
        let finishing: Vec<_> = listeners.into_values().map(DnsListener::finish).collect();
        let all = async {
            for listener in finishing {
                listener.await;
            }
        };
        let _ = timeout(FINISH_TIME_MAX, all).await;
    }
}

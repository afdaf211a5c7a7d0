//! The daemon's side of the keeper: takes the state over, sends each change, and replaces a keeper
//! that has failed.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::sys::socket::{getsockopt, sockopt};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde_json::Value;
use skep_network::dns::{DnsView, NameRecord, RecordKeeper, open_sockets, restore_alias};

use super::state::{Descriptors, KeeperMessage, KeeperState, Pulse, SocketFileId};
use super::stream::{self, MessageReader};
use super::{SEND_STATE, SOCKET, containers};
use crate::container::ContainerId;

/// A keeper that neither reads nor writes for this time hangs, and is killed.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Delay before a keeper is replaced, so that a keeper that cannot start causes no busy loop.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// Size of the stream's buffer. If the keeper is behind by more, the daemon waits.
const BUFFER_BYTES: usize = 4 << 20;

/// The daemon's handle of the keeper. Clones share their state. The process continues to run when
/// the daemon ends.
#[derive(Clone)]
pub struct Keeper(Arc<Mutex<KeeperLink>>);

#[derive(Default)]
struct KeeperLink {
    run_dir: PathBuf,
    command: Vec<OsString>,
    state: KeeperState,
    /// Network and owner of the inherited records that this daemon has not set yet.
    inherited_records: BTreeSet<(String, String)>,
    /// The inherited listeners whose containers this daemon has not adopted yet.
    inherited_listeners: BTreeSet<ContainerId>,
    /// The connection to the previous keeper. While it is open, that keeper leaves the API socket to
    /// this daemon.
    previous: Option<UnixStream>,
    stream: Option<Arc<UnixStream>>,
    /// The thread that watches the process. `None` while no keeper is wanted.
    supervisor: Option<JoinHandle<()>>,
}

impl std::fmt::Debug for Keeper {
    /// Omits the state, because the instructions contain keys.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keeper").finish_non_exhaustive()
    }
}

impl Keeper {
    /// Copies the state of the previous daemon's keeper, if there is one. `command` must start a
    /// process that calls [`main`](super::main). The caller must have locked the run directory.
    #[must_use]
    pub fn take_over(run_dir: &Path, command: Vec<OsString>) -> Self {
        let mut link = KeeperLink { run_dir: run_dir.to_owned(), command, ..KeeperLink::default() };
        if let Ok(previous) = connect(run_dir) {
            match read_state(&previous) {
                Ok(state) => (link.state, link.previous) = (state, Some(previous)),
                Err(error) => {
                    tracing::warn!(%error, "the previous keeper does not hand over its sockets; it is killed");
                    kill_peer(&previous);
                }
            }
        }
        let records = Arc::clone(&link.state.records);
        link.inherited_records = records.read().entries().map(|it| (it.0.clone(), it.1.clone())).collect();
        link.inherited_listeners = link.state.listeners.keys().cloned().collect();
        Self(Arc::new(Mutex::new(link)))
    }

    /// Forgets the containers that ended without a daemon, and replaces the previous keeper.
    pub(crate) fn end_adoption(&self, has_containers: bool) {
        let mut link = self.0.lock();
        let ended = std::mem::take(&mut link.inherited_listeners);
        link.remove_inherited(|owner| ContainerId::new(owner).is_ok_and(|owner| ended.contains(&owner)));
        ended.into_iter().for_each(|container| link.send(KeeperMessage::Close(container)));
        drop(link);
        if has_containers { self.start() } else { self.stop() }
    }

    /// Starts the process, unless it runs already.
    pub(crate) fn start(&self) {
        let mut link = self.0.lock();
        if link.supervisor.is_none() {
            let (keeper, process) = (self.clone(), link.launch());
            link.supervisor = Some(thread::spawn(move || keeper.supervise(process)));
        }
    }

    /// Ends the process, and waits for its end.
    pub(crate) fn stop(&self) {
        let mut link = self.0.lock();
        link.disconnect();
        link.previous.take().iter().for_each(kill_peer);
        let _ = fs::remove_file(link.run_dir.join(SOCKET));
        let supervisor = link.supervisor.take();
        drop(link);
        drop(supervisor.map(JoinHandle::join));
    }

    /// Ends the process unless a container runs. Returns whether it stays. The daemon calls this
    /// function before it exits.
    #[must_use]
    pub fn stay_if_needed(&self) -> bool {
        let is_needed = containers::any_runs(&self.0.lock().run_dir);
        if !is_needed {
            self.stop();
        }
        is_needed
    }

    fn supervise(&self, mut process: io::Result<(Child, Arc<UnixStream>)>) {
        let own = thread::current().id();
        let is_wanted = |link: &KeeperLink| link.supervisor.as_ref().is_some_and(|it| it.thread().id() == own);
        let mut has_failed = false;
        loop {
            let failure = process.map(|(mut child, stream)| {
                // The keeper writes a byte each second. The copy ends at a timeout, too.
                let _ = io::copy(&mut &*stream, &mut io::sink());
                let _ = child.kill();
                let _ = child.wait();
            });
            if !is_wanted(&self.0.lock()) {
                return;
            }
            match (std::mem::replace(&mut has_failed, failure.is_err()), failure) {
                (_, Ok(())) => tracing::warn!("the keeper has ended or hangs; starting another one"),
                (false, Err(error)) => {
                    tracing::error!(%error, "the keeper cannot start, so containers cannot resolve names; will try again")
                }
                (true, Err(_)) => {}
            }
            thread::sleep(RESTART_DELAY);
            let mut link = self.0.lock();
            if !is_wanted(&link) {
                return;
            }
            process = link.launch();
        }
    }

    /// Lets the keeper answer the queries of a container, or changes the container's view.
    pub(crate) fn listen(
        &self,
        container: &ContainerId,
        netns: BorrowedFd<'_>,
        view: DnsView,
        has_overlay: bool,
    ) -> io::Result<()> {
        let is_known = self.0.lock().state.listeners.contains_key(container);
        let descriptors = if is_known { Descriptors::default() } else { open_sockets(netns, &view)?.into() };
        let mut link = self.0.lock();
        let is_inherited = link.inherited_listeners.remove(container);
        link.send_with(KeeperMessage::Listen { container: container.clone(), view, has_overlay }, descriptors);
        drop(link);
        if is_inherited { restore_alias(netns) } else { Ok(()) }
    }

    pub(crate) fn close(&self, container: &ContainerId) {
        self.0.lock().send(KeeperMessage::Close(container.clone()));
    }

    /// Returns the API socket of the previous daemon, if `path` still leads to it.
    #[must_use]
    pub fn held_socket(&self, path: &Path) -> Option<UnixListener> {
        let (file, socket) = self.0.lock().state.api_socket.clone()?;
        socket.first().filter(|_| file_id(path).is_ok_and(|found| found == file))?.try_clone().ok().map(Into::into)
    }

    /// Sets the listening HTTP socket that stays open without a daemon, with its path. The socket
    /// must be non-blocking.
    ///
    /// # Errors
    /// If the socket's file is missing, or if the descriptor cannot be copied.
    pub fn hold_socket(&self, socket: Option<(&Path, BorrowedFd<'_>)>) -> io::Result<()> {
        let file = socket.map(|(path, _)| file_id(path)).transpose()?;
        let descriptors = socket.iter().map(|(_, socket)| socket.try_clone_to_owned()).collect::<io::Result<_>>()?;
        self.0.lock().send_with(KeeperMessage::ApiSocket(file), descriptors);
        Ok(())
    }

    /// Returns the API sockets of tasks that stay open without a daemon, each with its task.
    #[must_use]
    pub fn held_task_sockets(&self) -> Vec<(String, UnixListener)> {
        let sockets = self.0.lock().state.task_sockets.clone().into_iter();
        sockets.filter_map(|(task, socket)| Some((task, socket.first()?.try_clone().ok()?.into()))).collect()
    }

    /// Sets or closes the listening API socket of a task. The socket must be non-blocking.
    pub fn hold_task_socket(&self, task: String, socket: Option<OwnedFd>) {
        self.0.lock().send_with(KeeperMessage::TaskSocket(task), socket.into_iter().collect());
    }

    /// Sets the value that the function in [`main`](super::main) gets while the daemon is away. With
    /// `None`, this function does not run.
    pub fn set_instructions(&self, instructions: Option<Value>) {
        self.0.lock().send(KeeperMessage::Instructions(instructions));
    }

    /// Shows the keeper that the daemon works.
    pub fn pulse(&self, pulse: Pulse) {
        self.0.lock().send(KeeperMessage::Pulse(pulse));
    }
}

impl RecordKeeper for Keeper {
    fn set_records(&self, network: &str, owner: &str, records: Vec<NameRecord>) {
        let (mut link, key) = (self.0.lock(), (network.to_owned(), owner.to_owned()));
        link.inherited_records.remove(&key);
        link.send(KeeperMessage::Records { network: key.0, owner: key.1, records });
    }

    fn remove_network(&self, network: &str) {
        self.0.lock().send(KeeperMessage::RemoveNetwork(network.to_owned()));
    }

    fn set_complete(&self) {
        let mut link = self.0.lock();
        link.remove_inherited(|_| true);
        if !link.state.is_complete {
            link.send(KeeperMessage::Complete);
        }
    }
}

impl KeeperLink {
    fn send(&mut self, message: KeeperMessage) {
        self.send_with(message, Descriptors::default());
    }

    /// Applies a message, and passes it on. If that fails, the next keeper gets the whole state.
    fn send_with(&mut self, message: KeeperMessage, descriptors: Descriptors) {
        if self.stream.as_ref().is_some_and(|stream| stream::send(stream, &message, &descriptors).is_err()) {
            self.disconnect();
        }
        self.state.apply(message, descriptors);
    }

    /// Closes the stream. The supervisor then kills the process.
    fn disconnect(&mut self) {
        drop(self.stream.take().map(|stream| stream.shutdown(Shutdown::Both)));
    }

    fn remove_inherited(&mut self, is_stale: impl Fn(&str) -> bool) {
        let (stale, rest) =
            std::mem::take(&mut self.inherited_records).into_iter().partition(|(_, owner)| is_stale(owner));
        self.inherited_records = rest;
        for (network, owner) in stale {
            self.send(KeeperMessage::Records { network, owner, records: Vec::new() });
        }
    }

    /// Starts a process, and sends it the whole state.
    fn launch(&mut self) -> io::Result<(Child, Arc<UnixStream>)> {
        let (program, arguments) = self.command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        let (stream, keepers_end) = UnixStream::pair()?;
        stream.set_read_timeout(Some(SILENCE_MAX))?;
        stream.set_write_timeout(Some(SILENCE_MAX))?;
        // Ignore the error, because a smaller buffer only makes the daemon wait sooner.
        let _ = rustix::net::sockopt::set_socket_send_buffer_size_force(&stream, BUFFER_BYTES);
        let child = Command::new(program)
            .arg0("skep")
            .args(arguments)
            .env_clear()
            .current_dir(&self.run_dir)
            .stdin(OwnedFd::from(keepers_end))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let stream = Arc::new(stream);
        self.stream = Some(Arc::clone(&stream));
        if self.state.copy().iter().any(|(message, descriptors)| stream::send(&stream, message, descriptors).is_err()) {
            self.disconnect();
        }
        Ok((child, stream))
    }
}

/// Kills the keeper of a run directory, if there is one, and waits for its end.
pub fn kill(run_dir: &Path) {
    connect(run_dir).iter().for_each(kill_peer);
    let _ = fs::remove_file(run_dir.join(SOCKET));
}

fn connect(run_dir: &Path) -> io::Result<UnixStream> {
    // The normal path could be too long for a socket address.
    let dir = File::open(run_dir)?;
    UnixStream::connect(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()))
}

fn read_state(mut previous: &UnixStream) -> io::Result<KeeperState> {
    previous.set_read_timeout(Some(SILENCE_MAX))?;
    previous.write_all(&[SEND_STATE])?;
    let (mut reader, mut state) = (MessageReader::default(), KeeperState::default());
    loop {
        match reader.next(previous)?.ok_or(io::ErrorKind::UnexpectedEof)? {
            (KeeperMessage::End, _) => return Ok(state),
            (message, descriptors) => state.apply(message, descriptors),
        }
    }
}

/// Kills the keeper at the other end of a connection, and waits until its sockets are closed.
fn kill_peer(stream: &UnixStream) {
    let pid = getsockopt(stream, sockopt::PeerCredentials).ok().and_then(|peer| Pid::from_raw(peer.pid()));
    let Some(process) = pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok()) else { return };
    // After the end of the keeper, its process id may belong to another process.
    let has_hung_up = poll(&mut [PollFd::new(stream, PollFlags::RDHUP)], Some(&Timespec::default())) != Ok(0);
    if !has_hung_up && pidfd_send_signal(&process, Signal::KILL).is_ok() {
        let _ = poll(&mut [PollFd::new(&process, PollFlags::IN)], Timespec::try_from(SILENCE_MAX).ok().as_ref());
    }
}

fn file_id(path: &Path) -> io::Result<SocketFileId> {
    fs::metadata(path).map(|file| (file.dev(), file.ino()))
}

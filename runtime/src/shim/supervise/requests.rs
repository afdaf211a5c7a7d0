//! Handles the requests from daemons to the shim.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::event::{PollFd, PollFlags};
use rustix::net::{RecvFlags, SocketFlags};

use super::{EventSource, Phase, Shim};
use crate::container::{StdinMode, StreamSelection};
use crate::shim::exec::{ExecChild, ExecRequest, Execs, Spawned};
use crate::shim::process::send_with;
use crate::shim::protocol::{self, Failure, SPEC_MAX, ShimReply, ShimRequest};
use crate::shim::sys::set_terminal_size;
use crate::shim::watchdog::WatchdogTimer;
use crate::shim::{datagram, sys};

/// Maximum number of open connections to the shim. Connections of running exec programs are not
/// counted. At this limit, a new connection waits until another connection is closed.
const CONNECTIONS_MAX: usize = 64;

/// The connections between daemons and the shim.
pub(super) struct ShimConnections {
    listener: OwnedFd,
    /// The connections. The first one belongs to the daemon that started this shim. A closed
    /// connection becomes `None`, so that the other connections keep their indexes.
    all: Vec<Option<ControlConnection>>,
}

struct ControlConnection {
    socket: OwnedFd,
    /// The part of an exec program's spec, or of new secrets, that the shim has received so far.
    spec: Vec<u8>,
}

impl ShimConnections {
    pub(super) fn new(creator: OwnedFd, listener: OwnedFd) -> Self {
        Self { listener, all: vec![Some(ControlConnection { socket: creator, spec: Vec::new() })] }
    }

    /// Returns whether the daemon that started this shim has disconnected.
    pub(super) fn is_creator_gone(&self) -> bool {
        self.all[0].is_none()
    }

    pub(super) fn get(&self, index: usize) -> Option<&OwnedFd> {
        self.all.get(index)?.as_ref().map(|connection| &connection.socket)
    }

    /// Returns the descriptors that the shim must wait for.
    pub(super) fn waiting_for(&self) -> impl Iterator<Item = (EventSource, PollFd<'_>)> {
        let is_full = self.all.iter().flatten().count() >= CONNECTIONS_MAX;
        let listener = (!is_full).then(|| (EventSource::Listener, PollFd::new(&self.listener, PollFlags::IN)));
        let connections = self.all.iter().enumerate().filter_map(|(index, connection)| {
            Some((EventSource::Connection(index), PollFd::new(&connection.as_ref()?.socket, PollFlags::IN)))
        });
        listener.into_iter().chain(connections)
    }

    pub(super) fn accept(&mut self) {
        let Ok(socket) = rustix::net::accept_with(&self.listener, SocketFlags::CLOEXEC) else { return };
        let connection = Some(ControlConnection { socket, spec: Vec::new() });
        match self.all.iter_mut().skip(1).find(|place| place.is_none()) {
            Some(place) => *place = connection,
            None => self.all.push(connection),
        }
    }
}

impl Shim {
    /// Receives a request and handles it. An exec request forks the shim. This function then
    /// returns `Some` in the child process. In the shim itself, it always returns `None`.
    pub(super) fn receive_request(&mut self, index: usize) -> Option<Box<ExecChild>> {
        let connection = self.connections.all[index].as_mut()?;
        let (length, descriptors) = match datagram::receive(&connection.socket, &mut self.buffer, RecvFlags::DONTWAIT) {
            Ok((length, descriptors)) if length > 0 => (length, descriptors),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return None,
            _ => {
                self.connections.all[index] = None;
                return None;
            }
        };
        let datagram = &self.buffer[..length];
        if connection.spec.len() + length <= SPEC_MAX && protocol::add_piece(&mut connection.spec, datagram).is_some() {
            return None;
        }
        match ShimRequest::decode(datagram) {
            Some(request) => self.handle_request(index, request, descriptors),
            None => {
                self.reply_error(index, "understand the request: this shim has another version than the daemon");
                None
            }
        }
    }

    fn handle_request(
        &mut self,
        index: usize,
        request: ShimRequest,
        descriptors: Vec<OwnedFd>,
    ) -> Option<Box<ExecChild>> {
        match request {
            ShimRequest::Start if self.phase == Phase::Created => self.start(index),
            ShimRequest::Start => self.reply_error(index, "start the container: it is not in the state created"),
            ShimRequest::Signal(number) => match sys::send_signal(self.pidfd.as_fd(), number) {
                Ok(()) => self.reply(index, &ShimReply::Done),
                Err(e) => self.reply_error(index, &format!("send signal {number}: {e}")),
            },
            ShimRequest::Attach(streams) => self.attach(index, streams, descriptors),
            ShimRequest::Resize(size) => {
                let terminal = self.terminal.first().ok_or_else(|| "it has no terminal".to_owned());
                match terminal.and_then(|fd| set_terminal_size(fd.as_fd(), size).map_err(|e| e.to_string())) {
                    Ok(()) => self.reply(index, &ShimReply::Done),
                    Err(reason) => self.reply_error(index, &reason),
                }
            }
            ShimRequest::Hide => {
                let sent = self.connections.all[index].as_mut().map(|c| std::mem::take(&mut c.spec));
                match serde_json::from_slice(&sent.unwrap_or_default()) {
                    Ok(secrets) => {
                        self.log.hide(secrets);
                        self.reply(index, &ShimReply::Done);
                    }
                    Err(_) => self.reply_error(index, "read the secrets: they are too large"),
                }
            }
            ShimRequest::Execute { streams, terminal } => {
                let spec = self.connections.all[index].as_mut().map(|c| std::mem::take(&mut c.spec));
                let request = ExecRequest { spec: spec.unwrap_or_default(), streams, terminal, descriptors };
                return self.execute(index, request);
            }
        }
        None
    }

    /// Starts the program, unless the watchdog has expired. Calls `check_watchdog` first, so that
    /// the watchdog timer is already running when the program starts.
    fn start(&mut self, index: usize) {
        if let Some(reason) = self.watchdog.as_ref().and_then(WatchdogTimer::start_error) {
            return self.reply_error(index, &reason);
        }
        self.phase = Phase::Starting(index);
        self.check_watchdog();
        if let Some(status) = &self.status {
            let _ = rustix::io::write(status, protocol::START);
        }
    }

    /// Connects a client to the streams of the program.
    fn attach(&mut self, index: usize, streams: StreamSelection, descriptors: Vec<OwnedFd>) {
        let outputs = self.outputs.iter_mut().zip([streams.stdout, streams.stderr]);
        let selected = outputs.filter(|(_, is_selected)| *is_selected).map(|(output, _)| output);
        let attached = selected.zip(descriptors).try_for_each(|(output, pipe)| output.attach(pipe));
        if let Err(e) = attached {
            return self.reply_error(index, &e.to_string());
        }
        let has_input = streams.stdin && self.config.stdin != StdinMode::Null;
        let input = self.terminal.first().or(self.input.as_ref()).filter(|_| has_input);
        if let Some(connection) = self.connections.get(index) {
            let input: Vec<_> = input.map(AsFd::as_fd).into_iter().collect();
            send_with(connection, &ShimReply::Done, &input);
        }
        if has_input && self.config.stdin == StdinMode::Once {
            // Close the shim's copy of the write end. The client then has the only copy, so the
            // program gets EOF when the client closes it.
            self.input = None;
        }
    }

    /// Creates the process for an exec program.
    fn execute(&mut self, index: usize, request: ExecRequest) -> Option<Box<ExecChild>> {
        match self.spawn(request) {
            Ok(Spawned::Child(child)) => return Some(child),
            Ok(Spawned::Shim(exec)) => {
                let connection = self.connections.all[index].take().map(|connection| connection.socket);
                if let Some(execs) = &mut self.execs {
                    execs.add(exec, connection);
                }
            }
            Err(failure) => self.reply(index, &ShimReply::Failed(failure)),
        }
        None
    }

    fn spawn(&mut self, request: ExecRequest) -> Result<Spawned, Failure> {
        let failure = |text: String| Failure { text, code: None };
        if self.phase != Phase::Started {
            return Err(failure("the container does not run".to_owned()));
        }
        if self.execs.is_none() {
            self.execs = Some(Execs::new().map_err(|e| failure(format!("prepare the shim: {e}")))?);
        }
        let execs = self.execs.as_ref().expect("it was just created");
        execs.spawn(request, &self.config, self.state.init.pid)
    }

    fn reply_error(&self, index: usize, text: &str) {
        self.reply(index, &ShimReply::Failed(Failure { text: text.to_owned(), code: None }));
    }
}

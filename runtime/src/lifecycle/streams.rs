//! Connects clients to the streams of containers, and starts exec programs in containers.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{CWD, Mode, OFlags};
use rustix::net::RecvFlags;
use rustix::pipe::{PipeFlags, pipe_with};
use skep_common::mask::SecretValues;
use tokio::sync::watch;

use super::RuntimeError;
use super::create::read_state;
use super::registry::Container;
use super::shim_connection::ShimConnection;
use crate::container::{
    ContainerStatus, ExecSpec, ProgramStreams, RunningExec, StdinMode, StreamSelection, TerminalSize,
};
use crate::shim::datagram;
use crate::shim::protocol::{DATAGRAM_MAX, Failure, SPEC_MAX, ShimReply, ShimRequest, VERSION};

/// Fallback exit code for an exec program: 128 plus the number of SIGKILL. It is used if the
/// container was killed before the shim could report the real code.
const KILLED: i32 = 137;

/// The pipes for the streams of a program.
#[derive(Default)]
struct Pipes {
    /// The caller's ends of the pipes.
    near: ProgramStreams,
    /// The shim's ends of the pipes.
    far: Vec<OwnedFd>,
}

impl Pipes {
    fn new(streams: StreamSelection) -> io::Result<Self> {
        let mut pipes = Self::default();
        if streams.stdin {
            let (reader, writer) = pipe_with(PipeFlags::CLOEXEC)?;
            pipes.far.push(reader);
            pipes.near.stdin = Some(writer);
        }
        let outputs = [(streams.stdout, &mut pipes.near.stdout), (streams.stderr, &mut pipes.near.stderr)];
        for (_, output) in outputs.into_iter().filter(|(is_selected, _)| *is_selected) {
            let (reader, writer) = pipe_with(PipeFlags::CLOEXEC)?;
            pipes.far.push(writer);
            *output = Some(reader);
        }
        Ok(pipes)
    }

    fn far(&self) -> Vec<BorrowedFd<'_>> {
        self.far.iter().map(AsFd::as_fd).collect()
    }
}

/// Connects a client to the streams of the container's program.
pub(crate) fn attach(container: &Container, streams: StreamSelection) -> Result<ProgramStreams, RuntimeError> {
    const ACTION: &str = "attach to";
    check(container, ACTION)?;
    let terminal = container.record.spec.terminal;
    let outputs = StreamSelection { stdin: false, stderr: streams.stderr && !terminal, ..streams };
    let mut pipes = Pipes::new(outputs).map_err(|source| shim_error(container, source))?;
    let request = ShimRequest::Attach(StreamSelection { stdin: streams.stdin, ..outputs });
    let reply = container.request_with(request, &pipes.far()).map_err(|e| ended_or(container, ACTION, e))?;
    let mut descriptors = done(container, ACTION, reply)?;
    if let Some(input) = descriptors.pop() {
        let is_shared = !terminal && container.record.spec.stdin == StdinMode::Open;
        pipes.near.stdin = Some(if is_shared { reopen(input) } else { input });
    }
    Ok(pipes.near)
}

/// Reopens the write end of a pipe, so that each client can choose blocking or non-blocking mode.
/// The mode belongs to the open file, and the shim gives all clients the same open file. Without
/// reopening, a mode change by one client would affect all clients.
fn reopen(pipe: OwnedFd) -> OwnedFd {
    // Without `NONBLOCK`, opening the pipe would block if the program has closed the read end.
    let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let path = format!("/proc/self/fd/{}", pipe.as_raw_fd());
    let opened = rustix::fs::openat(CWD, path, flags, Mode::empty());
    opened.and_then(|own| rustix::fs::fcntl_setfl(&own, OFlags::empty()).map(|()| own)).unwrap_or(pipe)
}

/// Sets the size of the container's terminal.
pub(crate) fn resize(container: &Container, size: TerminalSize) -> Result<(), RuntimeError> {
    const ACTION: &str = "resize the terminal of";
    check(container, ACTION)?;
    let reply = container.request_with(ShimRequest::Resize(size), &[]).map_err(|e| ended_or(container, ACTION, e))?;
    done(container, ACTION, reply).map(drop)
}

/// Lets the log of a container hide new versions of its secrets.
pub(crate) fn hide(container: &Container, secrets: &SecretValues) -> Result<(), RuntimeError> {
    const ACTION: &str = "hide new secrets in the log of";
    check(container, ACTION)?;
    let failed = |source| ended_or(container, ACTION, shim_error(container, source));
    let connection = ShimConnection::connect(&container.dirs.run).map_err(failed)?;
    connection.send_config(&serde_json::to_vec(secrets).expect("secrets can be written as JSON")).map_err(failed)?;
    done(container, ACTION, connection.request(ShimRequest::Hide, &[]).map_err(failed)?).map(drop)
}

/// Starts an exec program in the container. Must be called on a tokio runtime.
pub(crate) fn exec(
    container: &Container,
    spec: &ExecSpec,
    streams: StreamSelection,
) -> Result<RunningExec, RuntimeError> {
    const ACTION: &str = "execute a program in";
    check(container, ACTION)?;
    let status = container.status();
    if status != ContainerStatus::Running {
        return Err(RuntimeError::WrongState { id: container.id.clone(), action: ACTION, status });
    }
    if container.info().paused {
        let reason = "it is paused; unpause it first".to_owned();
        return Err(RuntimeError::Refused { id: container.id.clone(), action: ACTION, reason });
    }
    let failed = |source| ended_or(container, ACTION, shim_error(container, source));
    let text = serde_json::to_vec(spec).expect("the description of a program can be written as JSON");
    if text.len() > SPEC_MAX {
        let reason = "the arguments and the environment are too long".to_owned();
        return Err(RuntimeError::Execute { id: container.id.clone(), reason, code: 126 });
    }
    // A program in a terminal needs no pipe for standard input, and has only one output stream.
    let piped = StreamSelection {
        stdin: streams.stdin && !spec.terminal,
        stdout: streams.stdout,
        stderr: streams.stderr && !spec.terminal,
    };
    let mut pipes = Pipes::new(piped).map_err(failed)?;
    let connection = ShimConnection::connect(&container.dirs.run).map_err(failed)?;
    connection.send_config(&text).map_err(failed)?;
    let request = ShimRequest::Execute { streams: piped, terminal: spec.terminal };
    let (pid, terminal) = match connection.request(request, &pipes.far()).map_err(failed)? {
        (ShimReply::Running(pid), mut descriptors) => (pid, descriptors.pop()),
        reply => return Err(refused(container, ACTION, reply.0)),
    };
    if let (Some(terminal), true) = (&terminal, streams.stdin) {
        pipes.near.stdin = Some(terminal.try_clone().map_err(failed)?);
    }
    let exit = watch_exit(connection.into_socket()).map_err(failed)?;
    Ok(RunningExec { pid, streams: pipes.near, terminal, exit })
}

/// Starts a tokio task that waits for the exit code of a program started by [`exec`]. The task also
/// ends when the receiver is dropped.
fn watch_exit(socket: OwnedFd) -> io::Result<watch::Receiver<Option<i32>>> {
    let socket = skep_common::sys::watch_readable(socket)?;
    let (sender, receiver) = watch::channel(None);
    tokio::spawn(async move {
        tokio::select! {
            ready = socket.readable() => drop(ready),
            () = sender.closed() => return,
        }
        let mut datagram = [0; DATAGRAM_MAX];
        let length =
            datagram::receive(socket.get_ref(), &mut datagram, RecvFlags::DONTWAIT).map_or(0, |(length, _)| length);
        let code = match ShimReply::decode(&datagram[..length]) {
            Some(ShimReply::Ended(code)) => code,
            _ => KILLED,
        };
        sender.send_replace(Some(code));
    });
    Ok(receiver)
}

/// Returns an error if the container has ended. Also returns an error if its shim uses a different
/// protocol version, because the shim could then misunderstand requests.
fn check(container: &Container, action: &'static str) -> Result<(), RuntimeError> {
    let id = || container.id.clone();
    if container.status() == ContainerStatus::Exited {
        return Err(RuntimeError::WrongState { id: id(), action, status: ContainerStatus::Exited });
    }
    let version = read_state(&container.dirs.run).map_err(|e| ended_or(container, action, e))?.version;
    let other = match version.cmp(&VERSION) {
        std::cmp::Ordering::Equal => return Ok(()),
        std::cmp::Ordering::Less => "an older",
        std::cmp::Ordering::Greater => "a newer",
    };
    let reason = format!("{other} version of skep started it, which does this in another way; start it again");
    Err(RuntimeError::Refused { id: id(), action, reason })
}

/// Extracts the file descriptors from a successful shim reply.
fn done(
    container: &Container,
    action: &'static str,
    reply: (ShimReply, Vec<OwnedFd>),
) -> Result<Vec<OwnedFd>, RuntimeError> {
    match reply {
        (ShimReply::Done, descriptors) => Ok(descriptors),
        (other, _) => Err(refused(container, action, other)),
    }
}

fn refused(container: &Container, action: &'static str, reply: ShimReply) -> RuntimeError {
    let id = container.id.clone();
    match reply {
        ShimReply::Failed(Failure { text, code: Some(code) }) => RuntimeError::Execute { id, reason: text, code },
        ShimReply::Failed(Failure { text, code: None }) => RuntimeError::Refused { id, action, reason: text },
        _ => RuntimeError::Refused { id, action, reason: "the shim sent an unexpected reply".to_owned() },
    }
}

fn shim_error(container: &Container, source: io::Error) -> RuntimeError {
    RuntimeError::Shim { id: container.id.clone(), source }
}

/// Returns the error for a failed request. If the shim has exited, the error says that the
/// container has ended, because this is the real cause.
fn ended_or(container: &Container, action: &'static str, error: RuntimeError) -> RuntimeError {
    let ended = container.shim.as_ref().is_none_or(|shim| {
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        poll(&mut [PollFd::new(shim, PollFlags::IN)], Some(&now)).is_ok_and(|ready| ready > 0)
    });
    match ended {
        true => RuntimeError::WrongState { id: container.id.clone(), action, status: ContainerStatus::Exited },
        false => error,
    }
}

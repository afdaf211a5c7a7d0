//! Contains the main function of the fork server, and the code that a new shim runs before its main
//! loop.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::process::ExitCode;

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags, SocketType};
use rustix::pipe::{PipeFlags, pipe_with};
use serde::de::DeserializeOwned;

use super::fork_server::{self, ShimDefaults, SpawnRequest};
use super::init::Init;
use super::output::{READ_MAX, output_pipe};
use super::state::process_id;
use super::supervise::{InitProcess, Shim};
use super::{datagram, hold_guard, special_options};
use crate::cgroup::{self, ControlGroup, Version};
use crate::container::StdinMode;
use crate::shim::protocol::{self, Failure, PIECE_MAX, ShimConfig, ShimReply, file};
use crate::shim::sys::{self, Cloned};

/// Maximum number of connections that wait to be accepted. The daemon uses a new connection for
/// each exec program. If the queue is full, the daemon waits.
const BACKLOG: i32 = 1024;

/// Runs the fork server. The fork server receives its requests on standard input, which is a
/// socket. This function returns after the daemon has disconnected.
///
/// A forked process also returns from this function if it fails. For example, an init process
/// returns if it cannot execute the program.
pub fn main(args: &[OsString]) -> ExitCode {
    if let [program] = args
        && let Some(program) = program.to_str().and_then(|text| text.parse().ok())
        && std::process::id() == 1
    {
        sys::reaper::run(program);
    }
    if args == [super::signal_test::WORD] {
        return super::signal_test::main();
    }
    let ([], Ok(requests)) = (args, fork_server::open()) else { return ExitCode::from(2) };
    let Some((request, defaults)) = fork_server::serve(requests) else { return ExitCode::SUCCESS };
    let code = run_shim(request, defaults);
    if code == ExitCode::SUCCESS {
        sys::exit_at_once();
    }
    code
}

fn run_shim(request: SpawnRequest, mut defaults: ShimDefaults) -> ExitCode {
    let SpawnRequest { dir, control } = request;
    if dir == Path::new(hold_guard::GUARD_WORD) {
        return hold_guard::run(&control, &mut defaults.buffer);
    }
    sys::restore_child_exits();
    let _ = rustix::process::setsid();
    let _ = rustix::thread::set_name(c"skep:shim");
    match receive_config(&control, &mut defaults.buffer)
        .map_err(failed("receive the configuration"))
        .and_then(|config| create_container((&dir, &control), config, defaults))
    {
        Ok(AfterClone::Init(init)) => init.run(),
        Ok(AfterClone::Shim(shim)) => supervise_container(*shim, control),
        Err(failure) => {
            send(&control, &ShimReply::Failed(failure));
            ExitCode::FAILURE
        }
    }
}

/// The role of this process after the `clone` call that creates the init process.
enum AfterClone {
    Init(Box<Init>),
    Shim(Box<(ShimConfig, ShimDefaults, InitProcess)>),
}

/// Returns a function that turns an I/O error into a [`Failure`]. `what` is the operation that
/// failed.
pub(super) fn failed(what: &str) -> impl Fn(io::Error) -> Failure {
    move |e| Failure { text: format!("{what}: {e}"), code: None }
}

/// Receives the configuration, which is the first message from the daemon.
pub(super) fn receive_config<T: DeserializeOwned>(control: &OwnedFd, datagram: &mut [u8]) -> io::Result<T> {
    const { assert!(PIECE_MAX < READ_MAX, "the buffer must hold a piece and its tag") };
    let mut config = Vec::new();
    loop {
        let receive = || rustix::net::recv(control, &mut datagram[..], RecvFlags::empty());
        let (length, _) = rustix::io::retry_on_intr(receive)?;
        match protocol::add_piece(&mut config, &datagram[..length]) {
            Some(true) => return Ok(serde_json::from_slice(&config)?),
            Some(false) => {}
            None => return Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

/// Waits for the next datagram of the daemon, which must be `expected`.
fn wait_for(control: &OwnedFd, expected: [u8; 1]) -> io::Result<()> {
    let mut datagram = [0];
    datagram::receive(control, &mut datagram, RecvFlags::empty())?;
    if datagram == expected { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

/// Lets the init process continue when the daemon has attached the network.
fn release_init(control: &OwnedFd, init: &InitProcess) -> io::Result<()> {
    wait_for(control, protocol::NETWORK_READY)?;
    datagram::send(&init.status, &protocol::NETWORK_READY, &[], SendFlags::empty())
}

fn create_container(
    (dir, control): (&Path, &OwnedFd),
    config: ShimConfig,
    defaults: ShimDefaults,
) -> Result<AfterClone, Failure> {
    let created = config.groups.iter().try_for_each(cgroup::create).map_err(|e| cgroup_failure(&e));
    let cgroups = created.and_then(|()| open_cgroups(&config.groups));
    // Wait for the daemon's message even if the cgroup setup has failed. If the shim exited with
    // this message unread, the kernel would reset the connection, and the daemon would not receive
    // the cgroup error.
    wait_for(control, protocol::DIRECTORIES_READY).map_err(failed("wait for the directories of the container"))?;
    let cgroups = cgroups?;
    rustix::process::chdir(dir).map_err(io::Error::from).map_err(failed("enter the run directory"))?;
    special_options::lock_home(&config).map_err(failed("use the home directory of the container"))?;
    let streams = Streams::new(&config).map_err(failed("create the streams of the program"))?;
    let (near, far) = status_pair().map_err(failed("create a socket"))?;
    let cloned = special_options::clone_init(config.options(), cgroups.unified.as_ref().map(AsFd::as_fd));
    let (cloned, user_namespace) = cloned.map_err(failed("clone the container's init"))?;
    match cloned {
        Cloned::Child => {
            let init = Init { user_namespace, ..Init::new(config, defaults, cgroups.join_files, streams.program, far) };
            Ok(AfterClone::Init(Box::new(init)))
        }
        Cloned::Parent(pid, pidfd) => {
            let child = InitProcess { pid, pidfd, outputs: streams.outputs, input: streams.input, status: near };
            Ok(AfterClone::Shim(Box::new((config, defaults, child))))
        }
    }
}

/// The pipes for the standard streams of the container's program. A program in a terminal has no
/// pipes.
#[derive(Default)]
struct Streams {
    /// The program's ends of the pipes.
    program: [Option<OwnedFd>; 3],
    /// The shim's ends of the pipes for standard output and standard error.
    outputs: [Option<OwnedFd>; 2],
    /// The shim's end of the pipe for standard input.
    input: Option<OwnedFd>,
}

impl Streams {
    fn new(config: &ShimConfig) -> io::Result<Self> {
        if config.terminal {
            return Ok(Self::default());
        }
        let ((out, out_end), (err, err_end)) = (output_pipe()?, output_pipe()?);
        let (stdin, input) = match config.stdin {
            StdinMode::Null => (None, None),
            StdinMode::Open | StdinMode::Once => {
                let (stdin, input) = pipe_with(PipeFlags::CLOEXEC)?;
                (Some(stdin), Some(input))
            }
        };
        Ok(Self { program: [stdin, Some(out_end), Some(err_end)], outputs: [Some(out), Some(err)], input })
    }
}

/// Creates the connection on which a new process sends reports to the shim. Returns the shim's end
/// and the new process's end.
pub(super) fn status_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}

/// The cgroups of the container, opened for a new process.
pub(super) struct OpenCgroups {
    /// One file for each v1 cgroup. A process joins the cgroup when it writes to this file.
    pub(super) join_files: Vec<File>,
    /// The v2 cgroup in which the new process starts.
    pub(super) unified: Option<OwnedFd>,
}

pub(super) fn open_cgroups(groups: &[ControlGroup]) -> Result<OpenCgroups, Failure> {
    let mut cgroups = OpenCgroups { join_files: Vec::new(), unified: None };
    for group in groups {
        match group.version {
            Version::V1 => cgroups.join_files.push(cgroup::join_file(group).map_err(|e| cgroup_failure(&e))?),
            Version::V2 => {
                cgroups.unified = Some(cgroup::open_dir(&group.dir).map_err(failed("open the container's cgroup"))?);
            }
        }
    }
    Ok(cgroups)
}

fn cgroup_failure(error: &dyn std::error::Error) -> Failure {
    let cause = error.source().map(|c| format!(": {c}")).unwrap_or_default();
    Failure { text: format!("{error}{cause}"), code: None }
}

/// Supervises the container after its init process was created. First sends the init process's id
/// to the daemon. The daemon can then attach the network while the init process sets up the root
/// filesystem.
fn supervise_container(parts: (ShimConfig, ShimDefaults, InitProcess), control: OwnedFd) -> ExitCode {
    let (config, defaults, child) = parts;
    send(&control, &ShimReply::Cloned(child.pid));
    let released = if config.waits_for_network() { release_init(&control, &child) } else { Ok(()) };
    let prepared = released.and_then(|()| Ok((process_id(child.pid)?, process_id(std::process::id())?, listen()?)));
    match prepared {
        Ok((init, shim, listener)) => Shim::new((config, defaults), child, (shim, init), (control, listener)).run(),
        Err(e) => {
            let _ = sys::send_signal(child.pidfd.as_fd(), libc::SIGKILL);
            send(&control, &ShimReply::Failed(failed("prepare the shim")(e)));
            ExitCode::FAILURE
        }
    }
}

fn listen() -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
    // Use a path relative to the working directory, which is the run directory. An absolute path
    // might be too long for a socket address.
    rustix::net::bind(&socket, &SocketAddrUnix::new(file::SOCKET)?)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket)
}

/// Sends a reply to the daemon. Ignores errors, because the daemon may have ended. The next daemon
/// reads the same information from files.
pub(super) fn send(to: &OwnedFd, reply: &ShimReply) {
    send_with(to, reply, &[]);
}

/// Sends a reply with descriptors to the daemon.
pub(super) fn send_with(to: &OwnedFd, reply: &ShimReply, descriptors: &[BorrowedFd<'_>]) {
    let _ = datagram::send(to, &reply.encode(), descriptors, SendFlags::DONTWAIT);
}

//! The watcher: forks the proxy, keeps a copy of its state, and replaces it after a crash.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::ExitCode;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, Signal, WaitOptions, getrlimit, kill_process, setrlimit, waitpid};

use super::wire::WireMessage;
use super::worker::{self, RETIRED, TICK, WorkerStart};
use super::{sandbox, sys};

/// The first argument with which the binary runs [`main`].
pub const EDGE_WORD: &str = "edge-process";

/// A proxy that is silent for so many ticks hangs, and is killed.
const SILENT_TICKS_MAX: u32 = 20;

/// Delay before a proxy is replaced, so that one that cannot start causes no busy loop.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// The proxy uses at most so many processors.
const THREADS_MAX: usize = 16;

/// The machine must have this much memory for each connection. An idle one needs far less.
const MEMORY_PER_CONNECTION: u64 = 256 << 10;

/// Runs the edge. The process must have been started by [`Edge`](crate::Edge), and have one thread.
pub fn main() -> ExitCode {
    sys::close_inherited();
    if run().is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run() -> io::Result<()> {
    rustix::net::sockopt::socket_type(io::stdin())?;
    let _ = rustix::process::setsid();
    rustix::thread::set_name(c"skep:edge-watch")?;
    let mut start = WorkerStart {
        commands: UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?),
        dir: File::open(".")?,
        threads: std::thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX),
        connections_max: connections_max()?,
        restarts: 0,
        saved: BTreeMap::new(),
    };
    sandbox::confine_watcher()?;
    loop {
        let (near, far) = UnixStream::pair()?;
        near.set_read_timeout(Some(TICK))?;
        match sys::fork() {
            Ok(None) => {
                drop(near);
                sys::exit_after(|| worker::run(start, far).is_ok());
            }
            Ok(Some(proxy)) => {
                drop(far);
                watch(&near, &mut start);
                let _ = kill_process(proxy, Signal::KILL);
                let _ = waitpid(Some(proxy), WaitOptions::empty());
            }
            // The machine lacks memory or processes. The sockets must stay open meanwhile.
            Err(_) => {}
        }
        if !start.is_worth_restarting() {
            return Ok(());
        }
        start.restarts += 1;
        std::thread::sleep(RESTART_DELAY);
    }
}

/// Raises the limit of open files, and returns how many connections the machine can afford.
fn connections_max() -> io::Result<usize> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    // A request also needs a connection to its task.
    let affordable = (maximum.unwrap_or(u64::MAX) / 3).min(sys::machine_memory() / MEMORY_PER_CONNECTION);
    Ok(usize::try_from(affordable).unwrap_or(usize::MAX))
}

/// Keeps the proxy's last message of each kind, until the proxy ends, hangs or is not wanted.
fn watch(mut proxy: &UnixStream, start: &mut WorkerStart) {
    let mut silent_ticks = 0;
    while silent_ticks < SILENT_TICKS_MAX && start.has_dir() {
        match WireMessage::receive(proxy) {
            Ok((kind, message)) => {
                silent_ticks = 0;
                start.saved.insert(kind, message);
                if kind == RETIRED {
                    start.saved.clear();
                }
                let _ = proxy.write_all(&[kind]);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => silent_ticks += 1,
            Err(_) => return,
        }
    }
}

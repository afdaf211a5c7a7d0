//! Runs the fork server, a small process from which all shims of a daemon are forked.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use rustix::net::RecvFlags;

use super::datagram;
use super::output::READ_MAX;
use super::process::{failed, send};
use crate::security::seccomp::{FilterInstruction, filter_with};
use crate::security::{self, CapabilitySet};
use crate::shim::protocol::{DATAGRAM_MAX, ShimReply};
use crate::shim::sys::{self, Cloned};

/// A request to start a shim.
pub(super) struct SpawnRequest {
    /// The container's run directory.
    pub(super) dir: PathBuf,
    /// The shim's end of the connection to the daemon.
    pub(super) control: OwnedFd,
}

/// Values that are the same for all shims. They are computed only once, when the fork server
/// starts.
pub(super) struct ShimDefaults {
    /// Whether the daemon and its child processes are protected from the out-of-memory killer.
    pub(super) is_protected: bool,
    /// The system call filters for the default capabilities, without and with all of `socketcall`.
    filters: (CapabilitySet, [Vec<FilterInstruction>; 2]),
    /// Buffer for the configuration, and later for the output of the program. The fork server
    /// allocates and zeroes it once. All shims then share its pages, and a page is copied only when
    /// a shim writes to it.
    pub(super) buffer: Vec<u8>,
}

impl ShimDefaults {
    fn new() -> Self {
        let capabilities = CapabilitySet::default();
        // If the file cannot be read, assume that this process is protected from the out-of-memory
        // killer. Each container then resets its `oom_score_adj`, which is always harmless.
        let is_protected = fs::read("/proc/self/oom_score_adj").map_or(true, |score| score != b"0\n");
        let filters = (capabilities, [false, true].map(|allows| filter_with(capabilities, allows)));
        Self { is_protected, filters, buffer: vec![0; READ_MAX] }
    }

    /// Returns the system call filter for a container with these capabilities.
    pub(super) fn filter(&self, capabilities: CapabilitySet, allows_socketcall: bool) -> Cow<'_, [FilterInstruction]> {
        if self.filters.0 == capabilities {
            (&self.filters.1[usize::from(allows_socketcall)]).into()
        } else {
            filter_with(capabilities, allows_socketcall).into()
        }
    }
}

/// Initializes the fork server process. The standard input of this process is the connection to the
/// daemon. Returns this connection, and replaces standard input with `/dev/null`.
///
/// # Errors
/// If a system call fails.
pub(super) fn open() -> io::Result<OwnedFd> {
    sys::close_inherited(3);
    let _ = rustix::thread::set_name(c"skep:forkserver");
    let _ = rustix::process::setsid();
    sys::reset_signals();
    sys::ignore_signals();
    sys::ignore_child_exits();
    // Set the default resource limits once here. All containers inherit them, which saves system
    // calls at each container start.
    security::sys::set_default_limits();
    let requests = io::stdin().as_fd().try_clone_to_owned()?;
    nix::unistd::dup2_stdin(File::open("/dev/null")?)?;
    Ok(requests)
}

/// Forks a shim for each request. Like `fork`, this function returns in both child and parent. In
/// each new shim, it returns the shim's request. In the fork server, it returns `None` after the
/// daemon has disconnected.
pub(super) fn serve(requests: OwnedFd) -> Option<(SpawnRequest, ShimDefaults)> {
    let defaults = ShimDefaults::new();
    loop {
        let request = receive(&requests).ok().flatten()?;
        match sys::clone_process(None) {
            Ok(Cloned::Child) => return Some((request, defaults)),
            Ok(Cloned::Parent(..)) => {}
            Err(e) => send(&request.control, &ShimReply::Failed(failed("clone the shim")(e))),
        }
    }
}

/// Waits for the next request. Returns `None` if the daemon has disconnected.
fn receive(requests: &OwnedFd) -> io::Result<Option<SpawnRequest>> {
    let mut path = [0; DATAGRAM_MAX];
    let (length, descriptors) = datagram::receive(requests, &mut path, RecvFlags::empty())?;
    let dir = PathBuf::from(OsStr::from_bytes(&path[..length]));
    Ok(descriptors.into_iter().next().map(|control| SpawnRequest { dir, control }))
}

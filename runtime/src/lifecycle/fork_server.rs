//! Controls the fork server, the process from which shims are forked.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use parking_lot::Mutex;
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, socketpair};

use crate::shim::datagram;

/// Starts shims through the fork server. The fork server process is started when the first shim is
/// needed, and started again if it was killed.
#[derive(Debug)]
pub(crate) struct ForkServer {
    command: Vec<OsString>,
    /// The fork server's executable, opened through a read-only mount. The fork server is started
    /// from this descriptor. `None` if the kernel does not support such a mount.
    program_fd: Option<OwnedFd>,
    process: Mutex<Option<ForkServerProcess>>,
}

/// The fork server process and the connection to that process. The process exits when the
/// connection is closed.
#[derive(Debug)]
struct ForkServerProcess {
    requests: OwnedFd,
    child: Child,
}

impl ForkServer {
    pub(crate) fn new(command: Vec<OsString>, program_fd: Option<OwnedFd>) -> Self {
        Self { command, program_fd, process: Mutex::default() }
    }

    /// Starts a shim for the container with this run directory. `control` is the shim's end of its
    /// connection to the daemon.
    ///
    /// # Errors
    /// If the fork server cannot be started. Errors of the shim itself arrive on the `control`
    /// connection.
    pub(crate) fn spawn_shim(&self, run_dir: &Path, control: &OwnedFd) -> io::Result<()> {
        let request = |process: &ForkServerProcess| {
            datagram::send(&process.requests, run_dir.as_os_str().as_bytes(), &[control.as_fd()], SendFlags::empty())
        };
        let mut process = self.process.lock();
        if process.as_ref().is_some_and(|process| request(process).is_ok()) {
            return Ok(());
        }
        let fresh = self.start_process()?;
        request(&fresh)?;
        *process = Some(fresh);
        Ok(())
    }

    /// Ends the fork server. Existing shims continue to run. The next call of [`Self::spawn_shim`]
    /// starts a new fork server.
    pub(crate) fn close(&self) {
        self.process.lock().take();
    }

    fn start_process(&self) -> io::Result<ForkServerProcess> {
        let (program, leading) = self.command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        let (requests, server_end) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let fd_path = self.program_fd.as_ref().map(|fd| format!("/proc/self/fd/{}", fd.as_raw_fd()));
        let mut command = Command::new(fd_path.map_or_else(|| program.clone(), Into::into));
        // Set the process name. Otherwise, `ps` could show a file descriptor number as the name.
        command.arg0("skep").args(leading).env_clear().stdin(server_end).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(ForkServerProcess { requests, child: command.spawn()? })
    }
}

impl Drop for ForkServerProcess {
    /// Killing the fork server is safe, because the fork server has no state, and shims do not
    /// depend on it.
    fn drop(&mut self) {
        // If the machine forbids the signal, the fork server ends when its connection closes.
        if self.child.kill().is_ok() {
            let _ = self.child.wait();
        }
    }
}

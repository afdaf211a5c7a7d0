//! Takes file leases. None of Skep's dependencies has a safe wrapper for them. *Source*: fcntl(2).
#![expect(unsafe_code, reason = "calls fcntl for leases")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use nix::libc::{self, c_int};

/// The `fcntl` command that sets which signal a file descriptor raises. *Source*:
/// `asm-generic/fcntl.h`.
const F_SETSIG: c_int = 10;

/// Takes a write lease. Every other attempt to open the file then waits until `file` is closed. The
/// kernel also ends the lease if this process dies.
///
/// # Errors
/// [`io::ErrorKind::WouldBlock`] if the file is open elsewhere. Another error if the kernel does
/// not support file leases.
pub(super) fn take_write_lease(file: &File) -> io::Result<()> {
    // The kernel signals the lease holder when another process opens the file. The default signal,
    // SIGIO, would kill the daemon. Use SIGURG, which is ignored by default.
    for (command, argument) in [(F_SETSIG, libc::SIGURG), (libc::F_SETLEASE, libc::F_WRLCK)] {
        // SAFETY: The descriptor is open, and both commands take an integer and access no memory.
        if unsafe { libc::fcntl(file.as_raw_fd(), command, argument) } < 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::OpenOptions;
    use std::os::unix::fs::OpenOptionsExt;

    use tempfile::NamedTempFile;

    use super::*;

    #[test]
    fn write_lease_blocks_readers() {
        let file = NamedTempFile::new_in("/dev/shm").or_else(|_| NamedTempFile::new()).unwrap();
        take_write_lease(file.as_file()).unwrap();
        let opened = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(file.path());
        assert_eq!(opened.unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}

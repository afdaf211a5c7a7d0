//! Asks the kernel about sockets.
#![expect(unsafe_code, reason = "SIOCOUTQ and the registration of a descriptor have no safe wrappers")]

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::ioctl::{Getter, Opcode, ioctl};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The ioctl that returns how many sent bytes the other side has not read yet. *Source:* `SIOCOUTQ`
/// in unix(7) and `linux/sockios.h`. This constant has the same value on amd64 and arm64.
const SIOCOUTQ: Opcode = 0x5411;

/// Returns whether the other side of a Unix socket has read everything that was sent.
///
/// # Errors
/// If the descriptor is not a socket.
pub(super) fn is_everything_read(socket: BorrowedFd<'_>) -> io::Result<bool> {
    // SAFETY: the kernel answers SIOCOUTQ with an `int`.
    let unread = unsafe { Getter::<SIOCOUTQ, i32>::new() };
    // SAFETY: this ioctl only writes one `int`, and `Getter` provides the memory for it.
    Ok(unsafe { ioctl(socket, unread) }? == 0)
}

/// Registers a socket with tokio, which then reports when the socket is writable or closed.
///
/// # Errors
/// If the kernel cannot watch the socket.
pub(super) fn watch_writes(socket: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the `AsyncFd` owns the descriptor, so the descriptor stays open and unchanged until
    // the `AsyncFd` is dropped.
    Ok(unsafe { AsyncFd::register_with_interest(socket, Interest::WRITABLE) }?)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn unread_data_in_a_socket_is_detected() {
        let (mut near, mut far) = UnixStream::pair().unwrap();
        assert!(is_everything_read(near.as_fd()).unwrap());
        near.write_all(b"head").unwrap();
        assert!(!is_everything_read(near.as_fd()).unwrap());
        far.read_exact(&mut [0; 4]).unwrap();
        assert!(is_everything_read(near.as_fd()).unwrap());
    }
}

//! Sends requests to the shim of a container.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use rustix::fs::{CWD, Mode, OFlags};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, Shutdown, SocketAddrUnix, SocketFlags, SocketType};

use crate::shim::datagram;
use crate::shim::protocol::{self, DATAGRAM_MAX, ShimReply, ShimRequest, file};

/// Timeout for a reply from the shim. A reply normally takes milliseconds. The timeout prevents an
/// operation from blocking its thread forever on an overloaded machine.
const ANSWER_MAX: Duration = Duration::from_secs(30);

/// A shorter timeout for connecting to the shim and for SIGKILL requests. It expires only if the
/// shim hangs. If a SIGKILL request times out, the daemon kills the processes itself.
const SHORT_ANSWER_MAX: Duration = Duration::from_secs(5);

/// A socket connection to a shim. Each datagram is one message.
#[derive(Debug)]
pub(crate) struct ShimConnection(OwnedFd);

impl ShimConnection {
    /// Creates a new connection. Returns the daemon's end and the shim's end.
    pub(crate) fn pair() -> io::Result<(Self, OwnedFd)> {
        let flags = SocketFlags::CLOEXEC;
        let (near, far) = rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        Ok((Self::bounded(near)?, far))
    }

    /// Connects to the socket of the shim in `run_dir`.
    pub(crate) fn connect(run_dir: &Path) -> io::Result<Self> {
        // Socket paths have a length limit. So open the run directory, and use the short path of
        // its descriptor.
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir = rustix::fs::openat(CWD, run_dir, flags, Mode::empty())?;
        let path = format!("/proc/self/fd/{}/{}", dir.as_raw_fd(), file::SOCKET);
        let flags = SocketFlags::CLOEXEC;
        let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        set_socket_timeout(&socket, Timeout::Send, Some(SHORT_ANSWER_MAX))?;
        rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)?;
        Self::bounded(socket)
    }

    fn bounded(socket: OwnedFd) -> io::Result<Self> {
        set_socket_timeout(&socket, Timeout::Recv, Some(ANSWER_MAX))?;
        Ok(Self(socket))
    }

    pub(crate) fn receive(&self) -> io::Result<ShimReply> {
        self.receive_with_descriptors().map(|(reply, _)| reply)
    }

    fn receive_with_descriptors(&self) -> io::Result<(ShimReply, Vec<OwnedFd>)> {
        let mut datagram = [0; DATAGRAM_MAX];
        let (length, descriptors) = datagram::receive(&self.0, &mut datagram, RecvFlags::empty())?;
        match (length, ShimReply::decode(&datagram[..length])) {
            (0, _) => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the shim has ended")),
            (_, None) => Err(io::Error::new(io::ErrorKind::InvalidData, "the shim sent an invalid reply")),
            (_, Some(reply)) => Ok((reply, descriptors)),
        }
    }

    /// Sends a configuration to the shim. The configuration describes either the container or an
    /// exec program.
    pub(crate) fn send_config(&self, config: &[u8]) -> io::Result<()> {
        protocol::pieces(config).try_for_each(|piece| {
            rustix::net::send(self.0.as_fd(), &piece, SendFlags::NOSIGNAL)?;
            Ok(())
        })
    }

    /// Tells a new shim that the directories of its container exist.
    pub(crate) fn send_directories_ready(&self) -> io::Result<()> {
        datagram::send(&self.0, &protocol::DIRECTORIES_READY, &[], SendFlags::empty())
    }

    /// Tells a new shim that the interfaces of its container exist.
    pub(crate) fn send_network_ready(&self) -> io::Result<()> {
        datagram::send(&self.0, &protocol::NETWORK_READY, &[], SendFlags::empty())
    }

    /// Tells the shim to stop the creation of the container, and waits until the shim and the init
    /// process have ended. If these processes hang in the kernel, this function returns after
    /// [`ANSWER_MAX`]. The processes are then killed when the cgroups are removed.
    pub(crate) fn abort_creation(self) {
        let _ = rustix::net::shutdown(&self.0, Shutdown::Write);
        while self.receive().is_ok() {}
    }

    /// Closes this side of the connection, and returns the answer to that.
    pub(crate) fn last_reply(self) -> io::Result<ShimReply> {
        rustix::net::shutdown(&self.0, Shutdown::Write)?;
        self.receive()
    }

    /// Sends a request and file descriptors to the shim. Returns the shim's reply and the
    /// descriptors that came with the reply.
    pub(crate) fn request(
        &self,
        request: ShimRequest,
        descriptors: &[BorrowedFd<'_>],
    ) -> io::Result<(ShimReply, Vec<OwnedFd>)> {
        let kills = request == ShimRequest::Signal(libc::SIGKILL);
        set_socket_timeout(&self.0, Timeout::Recv, Some(if kills { SHORT_ANSWER_MAX } else { ANSWER_MAX }))?;
        datagram::send(&self.0, &request.encode(), descriptors, SendFlags::empty())?;
        self.receive_with_descriptors()
    }

    /// Returns the socket, so that a tokio task can wait for a later reply.
    pub(crate) fn into_socket(self) -> OwnedFd {
        self.0
    }
}

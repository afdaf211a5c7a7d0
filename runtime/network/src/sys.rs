//! Opens sockets, and enters network namespaces. All system calls use safe wrappers of rustix and
//! nix.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn6, recvmsg, sendmsg, setsockopt, sockopt,
};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::net::netlink::{GENERIC, NETFILTER, SocketAddrNetlink};
use rustix::net::sockopt::{
    Timeout, set_ipv6_v6only, set_socket_recv_buffer_size, set_socket_recv_buffer_size_force, set_socket_reuseaddr,
    set_socket_send_buffer_size_force, set_socket_timeout,
};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::Protocol;

/// Maximum time to wait for the kernel's reply. The kernel normally replies immediately, so this
/// limit is only for unexpected problems. After this time the operation fails, and the next
/// reconcile tries again.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a netlink batch in bytes. The kernel refuses a larger batch with the error
/// "message too long". For comparison, a batch for 5,000 ports with 10 backends each needs a
/// quarter of this size.
const SEND_BUFFER: usize = 16 << 20;

/// Size of the receive buffer for kernel notifications, in bytes. The buffer holds the
/// notifications for about 100 new containers. If it overflows, notifications are lost, and the
/// reader must read the whole state from the kernel again.
const NOTIFICATION_BUFFER: usize = 4 << 20;

/// Listen backlog of the relay's IPv6 ports. The kernel caps it at `net.core.somaxconn`.
const BACKLOG: i32 = 4096;

/// The part of the kernel that handles a netlink socket's requests.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Family {
    /// Links, addresses, routes.
    Route,
    /// nf_tables and connection tracking.
    Netfilter,
    /// Families that the kernel registers at run time, such as WireGuard.
    Generic,
}

/// Opens a netlink socket in the thread's network namespace. The socket stays in this namespace,
/// even if the thread enters another namespace.
pub(crate) fn netlink(family: Family) -> io::Result<OwnedFd> {
    let protocol = match family {
        Family::Route => None,
        Family::Netfilter => Some(NETFILTER),
        Family::Generic => Some(GENERIC),
    };
    let fd = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
    set_socket_timeout(&fd, Timeout::Recv, Some(ANSWER_TIMEOUT))?;
    if matches!(family, Family::Netfilter) {
        set_socket_send_buffer_size_force(&fd, SEND_BUFFER)?;
    }
    Ok(fd)
}

/// Runs `work` in the network namespace `netns`. Normally, the calling thread enters `netns`
/// temporarily, which is much cheaper than starting a thread. A new thread is used only if the
/// calling thread lacks the permission to switch back afterwards.
pub(crate) fn in_namespace<T: Send>(
    netns: BorrowedFd<'_>,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let enter = || {
        enter_namespace(netns)?;
        work()
    };
    match HomeNamespace::open() {
        Ok(_home) => enter(),
        Err(_) => std::thread::scope(|scope| {
            scope.spawn(enter).join().unwrap_or_else(|_| Err(io::Error::other("the thread in the namespace panicked")))
        }),
    }
}

/// Opens the network namespace of this thread.
fn own_namespace() -> rustix::io::Result<OwnedFd> {
    rustix::fs::open("/proc/thread-self/ns/net", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())
}

fn enter_namespace(netns: BorrowedFd<'_>) -> rustix::io::Result<()> {
    move_into_link_name_space(netns, Some(LinkNameSpaceType::Network))
}

/// The original network namespace of the calling thread. When this value is dropped, the thread
/// re-enters this namespace, even after a panic.
struct HomeNamespace(OwnedFd);

impl HomeNamespace {
    /// Opens the namespace, and checks that the thread may enter it.
    fn open() -> rustix::io::Result<Self> {
        let home = own_namespace()?;
        enter_namespace(home.as_fd())?;
        Ok(Self(home))
    }
}

impl Drop for HomeNamespace {
    /// Re-enters the original namespace. Retries until this succeeds, because the thread must never
    /// run other work in a container's namespace. Only a lack of memory can cause an error, because
    /// [`Self::open`] has checked the permission.
    fn drop(&mut self) {
        while enter_namespace(self.0.as_fd()).is_err() {
            std::thread::yield_now();
        }
    }
}

/// Opens a socket that receives all changes of the given multicast groups in the thread's
/// namespace.
pub(crate) fn listen(groups: u32) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let fd = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
    // Ignore a permission error. The socket still works, with a smaller buffer.
    let _ = set_socket_recv_buffer_size_force(&fd, NOTIFICATION_BUFFER);
    rustix::net::bind(&fd, &SocketAddrNetlink::new(0, groups))?;
    Ok(fd)
}

/// Sends all bytes as one datagram.
pub(crate) fn send(fd: &OwnedFd, bytes: &[u8]) -> io::Result<()> {
    rustix::net::send(fd, bytes, SendFlags::empty())?;
    Ok(())
}

/// Receives one datagram. If `wait` is true, waits until a datagram arrives. Otherwise an empty
/// queue causes the error "would block".
pub(crate) fn receive(fd: &OwnedFd, buffer: &mut [u8], wait: bool) -> io::Result<usize> {
    let flags = if wait { RecvFlags::empty() } else { RecvFlags::DONTWAIT };
    let (count, _) = rustix::net::recv(fd, buffer, flags)?;
    Ok(count)
}

/// Binds a socket to a port, so that no other program can use the port. Port 0 means any free port.
/// An IPv6 TCP socket also listens, because the relay accepts connections on it. IPv4 sockets never
/// listen.
pub(crate) fn reserve(protocol: Protocol, address: SocketAddr) -> io::Result<OwnedFd> {
    let (kind, number) = match protocol {
        Protocol::Tcp => (SocketType::STREAM, None),
        Protocol::Udp => (SocketType::DGRAM, None),
        Protocol::Sctp => (SocketType::STREAM, Some(ipproto::SCTP)),
    };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    if address.is_ipv4() {
        let fd = rustix::net::socket_with(AddressFamily::INET, kind, flags, number)?;
        if protocol == Protocol::Udp {
            // The socket never reads data, so it needs almost no buffer.
            set_socket_recv_buffer_size(&fd, 1)?;
        }
        return bind_without_listening(fd, protocol, address);
    }
    let fd = rustix::net::socket_with(AddressFamily::INET6, kind, flags, number)?;
    set_ipv6_v6only(&fd, true)?;
    // Ignore a permission error. A process without this permission cannot use the firewall either.
    let _ = setsockopt(&fd, sockopt::Mark, &crate::firewall::RELAY_MARK);
    if protocol == Protocol::Udp {
        setsockopt(&fd, sockopt::Ipv6RecvPacketInfo, &true)?;
        rustix::net::bind(&fd, &address)?;
    } else if protocol == Protocol::Sctp {
        rustix::net::bind(&fd, &address)?;
    } else {
        set_socket_reuseaddr(&fd, true)?;
        rustix::net::bind(&fd, &address)?;
        rustix::net::listen(&fd, BACKLOG)?;
    }
    Ok(fd)
}

/// Binds a socket that only reserves a port and never listens. If the bind fails, retries with
/// address reuse, because a previous server may have left connections in `TIME_WAIT`. Address reuse
/// is then disabled again, so that no other server can bind the same port.
fn bind_without_listening(fd: OwnedFd, protocol: Protocol, address: SocketAddr) -> io::Result<OwnedFd> {
    match rustix::net::bind(&fd, &address) {
        Err(Errno::ADDRINUSE) if protocol == Protocol::Tcp => {
            set_socket_reuseaddr(&fd, true)?;
            rustix::net::bind(&fd, &address)?;
            set_socket_reuseaddr(&fd, false)?;
        }
        bound => bound?,
    }
    Ok(fd)
}

/// The sender of a datagram, and the local address to which the datagram was sent. The answer must
/// come from this local address, or the client ignores the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DatagramPath {
    client: SocketAddrV6,
    local: Ipv6Addr,
}

/// Receives a datagram from a non-blocking IPv6 socket that [`reserve`] has created.
pub(crate) fn receive_datagram(fd: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<(usize, DatagramPath)> {
    let mut control = nix::cmsg_space!(libc::in6_pktinfo);
    let mut slices = [IoSliceMut::new(buffer)];
    let message = recvmsg::<SockaddrIn6>(fd.as_raw_fd(), &mut slices, Some(&mut control), MsgFlags::empty())?;
    let local = message.cmsgs()?.find_map(|part| match part {
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(Ipv6Addr::from(info.ipi6_addr.s6_addr)),
        _ => None,
    });
    let client = message.address.map(SocketAddrV6::from).ok_or(io::ErrorKind::InvalidData)?;
    Ok((message.bytes, DatagramPath { client, local: local.unwrap_or(Ipv6Addr::UNSPECIFIED) }))
}

/// Sends a reply to the sender of an earlier datagram.
pub(crate) fn send_datagram(fd: BorrowedFd<'_>, bytes: &[u8], path: DatagramPath) -> io::Result<()> {
    let info = libc::in6_pktinfo { ipi6_addr: libc::in6_addr { s6_addr: path.local.octets() }, ipi6_ifindex: 0 };
    let (slices, control) = ([IoSlice::new(bytes)], [ControlMessage::Ipv6PacketInfo(&info)]);
    sendmsg(fd.as_raw_fd(), &slices, &control, MsgFlags::empty(), Some(&SockaddrIn6::from(path.client)))?;
    Ok(())
}

/// Returns the port number of a bound socket.
pub(crate) fn bound_port(fd: &OwnedFd) -> io::Result<u16> {
    Ok(SocketAddr::try_from(rustix::net::getsockname(fd)?)?.port())
}

//! Opens TUN devices and packet sockets. *Source:* `linux/if_tun.h`, packet(7).
#![expect(unsafe_code, reason = "TUN devices and packet sockets have no safe wrapper")]

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::fs::{Mode, OFlags};
use rustix::net::{AddressFamily, SocketFlags, SocketType};

use crate::security::seccomp::FilterInstruction;

/// The kernel's `struct ifreq`. Of its union, only the flags member is used.
#[repr(C, align(8))]
struct InterfaceRequest {
    name: [u8; 16],
    flags: u16,
    rest: [u8; 22],
}

/// Flags for a TUN device that exchanges plain IP packets, without an additional header.
const IFF_TUN_AND_NO_PI: u16 = 0x1 | 0x1000;

/// Opens the TUN device `name` in the thread's network namespace. Creates the device if it is
/// missing. The device stays when the descriptor is closed, and then drops all packets.
pub(super) fn open_tun(name: &str) -> io::Result<OwnedFd> {
    let fd = rustix::fs::open("/dev/net/tun", OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK, Mode::empty())?;
    let mut request = InterfaceRequest { name: [0; 16], flags: IFF_TUN_AND_NO_PI, rest: [0; 22] };
    request.name.iter_mut().take(15).zip(name.bytes()).for_each(|(place, byte)| *place = byte);
    // SAFETY: The request has the size of `struct ifreq`, and the kernel uses it only during the call.
    if unsafe { libc::ioctl(fd.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: The argument of this request is a number, and not a pointer.
    if unsafe { libc::ioctl(fd.as_raw_fd(), libc::TUNSETPERSIST, 1_usize) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(fd)
}

/// Opens a socket that gets a copy of the frames on an interface in the thread's network namespace.
/// The interface index 0 selects all interfaces. `protocol` is an Ethernet type, or `ETH_P_ALL`.
pub(super) fn open_packet_socket(
    kind: SocketType,
    (interface, protocol): (u32, u16),
    filter: &[FilterInstruction],
) -> io::Result<OwnedFd> {
    // Without a protocol, the socket receives nothing until it is bound. So no frame evades the filter.
    let fd = rustix::net::socket_with(AddressFamily::PACKET, kind, SocketFlags::CLOEXEC, None)?;
    let len = u16::try_from(filter.len()).map_err(io::Error::other)?;
    let program = libc::sock_fprog { len, filter: filter.as_ptr().cast_mut().cast() };
    let (option, size) = ((&raw const program).cast(), socket_length(&program));
    // SAFETY: `FilterInstruction` has the layout of `struct sock_filter`. The kernel only reads the
    // program, and only during the call.
    if unsafe { libc::setsockopt(fd.as_raw_fd(), libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, option, size) } < 0 {
        return Err(io::Error::last_os_error());
    }
    let address = libc::sockaddr_ll {
        sll_family: AddressFamily::PACKET.as_raw(),
        sll_protocol: protocol.to_be(),
        sll_ifindex: interface.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    // SAFETY: The address has the given size, and the kernel reads it only during the call.
    if unsafe { libc::bind(fd.as_raw_fd(), (&raw const address).cast(), socket_length(&address)) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(fd)
}

fn socket_length<T>(value: &T) -> libc::socklen_t {
    size_of_val(value).try_into().expect("the structures of sockets are small")
}

//! Opens TUN devices. *Source:* `linux/if_tun.h`.
#![expect(unsafe_code, reason = "TUN devices have no safe wrapper")]

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::fs::{Mode, OFlags};

/// The kernel's `struct ifreq`. Of its union, only the flags member is used.
#[repr(C, align(8))]
struct InterfaceRequest {
    name: [u8; 16],
    flags: u16,
    rest: [u8; 22],
}

/// Flags for a TUN device that exchanges plain IP packets, without an additional header. It receives
/// them like a network card, so the kernel can join them: `IFF_TUN`, `IFF_NO_PI` and `IFF_NAPI`.
const TUN_FLAGS: u16 = 0x1 | 0x1000 | 0x10;

/// Opens the TUN device `name` in the thread's network namespace. Creates the device if it is
/// missing. The device stays when the descriptor is closed, and then drops all packets.
pub(super) fn open_tun(name: &str) -> io::Result<OwnedFd> {
    let fd = rustix::fs::open("/dev/net/tun", OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK, Mode::empty())?;
    let mut request = InterfaceRequest { name: [0; 16], flags: TUN_FLAGS, rest: [0; 22] };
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

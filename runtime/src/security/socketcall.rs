//! Decides whether the 32-bit programs of a container may create sockets with `socketcall`.
//!
//! The filter cannot see the address family in this call, so something else must keep `AF_ALG` out of
//! reach (CVE-2026-31431). This module tries it, because the settings do not tell: a loaded profile may
//! be an old one, and some kernels ignore AppArmor's rules for networks.

use std::sync::LazyLock;
use std::{fs, thread};

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

use super::apparmor::{DEFAULT_PROFILE, INIT_PROFILE};

const AF_ALG: AddressFamily = AddressFamily::from_raw(38);

/// Returns whether a container with this AppArmor profile may use all of `socketcall`.
pub(crate) fn is_allowed(profile: Option<&str>) -> bool {
    // The kernel may start `modprobe` for each attempt.
    static KERNEL_LACKS_IT: LazyLock<bool> = LazyLock::new(|| refusal() == Some(Errno::AFNOSUPPORT));
    let own_profile = profile.filter(|name| [DEFAULT_PROFILE, INIT_PROFILE].contains(name));
    cfg!(target_arch = "x86_64") && (own_profile.is_some_and(is_denied_by) || *KERNEL_LACKS_IT)
}

/// Returns the error with which this thread fails to create a socket of `AF_ALG`.
fn refusal() -> Option<Errno> {
    socket_with(AF_ALG, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).err()
}

/// Makes the attempt on a new thread, because a thread cannot leave a profile.
fn is_denied_by(profile: &str) -> bool {
    let request = format!("changeprofile {profile}");
    let attempt = move || {
        fs::write("/proc/thread-self/attr/apparmor/current", request).is_ok() && refusal() == Some(Errno::ACCESS)
    };
    thread::Builder::new().spawn(attempt).is_ok_and(|thread| thread.join().unwrap_or(false))
}

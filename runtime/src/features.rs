//! Finds out which of the kernel's features for containers this machine has. The version of the
//! kernel cannot tell this, because distributions add features to old versions and leave out others.

mod sys;

use std::path::Path;

use rustix::io::Errno;
use rustix::mount::{FsOpenFlags, fsopen};

use crate::security::modules::SecurityModules;

/// The kinds of namespaces that each container gets, by their names in `/proc/self/ns`.
const NAMESPACES: [&str; 6] = ["mnt", "pid", "net", "ipc", "uts", "cgroup"];

/// The kernel lacks system calls without which containers would not be isolated.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "run containers on Linux {}: the kernel lacks or forbids the system calls {}; use Linux 5.12 or newer, \
     without a seccomp filter around the daemon",
    crate::kernel::release(),
    .0.join(", ")
)]
pub struct MissingSystemCalls(pub Vec<&'static str>);

/// Checks that the kernel has all system calls that the runtime needs.
///
/// # Errors
/// If a call is missing.
pub fn check_system_calls() -> Result<(), MissingSystemCalls> {
    let missing = sys::missing_calls();
    if missing.is_empty() { Ok(()) } else { Err(MissingSystemCalls(missing)) }
}

/// Returns the kinds of namespaces that containers need and the kernel lacks.
#[must_use]
pub fn missing_namespaces() -> Vec<&'static str> {
    NAMESPACES.into_iter().filter(|name| !Path::new("/proc/self/ns").join(name).exists()).collect()
}

/// Returns whether the kernel can filter system calls.
#[must_use]
pub fn has_seccomp() -> bool {
    sys::has_seccomp()
}

/// Returns whether the kernel has overlayfs. The kernel loads its module if necessary.
#[must_use]
pub fn has_overlayfs() -> bool {
    !matches!(fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC), Err(Errno::NODEV))
}

/// Returns a warning if the kernel has AppArmor, but containers would run without its protection.
/// The use of SELinux depends on the label of the daemon's process, so only the daemon can judge it.
#[must_use]
pub fn apparmor_warning() -> Option<String> {
    Some(SecurityModules::detect(Path::new("/"))).filter(|modules| modules.has_apparmor)?.warning()
}

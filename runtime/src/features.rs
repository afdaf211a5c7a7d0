//! Finds out which of the kernel's features for containers this machine has. The version of the
//! kernel cannot tell this, because distributions add features to old versions and leave out others.

mod sys;

use std::os::fd::AsFd;
use std::path::Path;

use rustix::io::Errno;
use rustix::mount::{FsOpenFlags, fsopen};
use rustix::thread::UnshareFlags;

use crate::rootfs::sys::try_mapped_overlay;
use crate::security::id_range::IdRange;
use crate::security::modules::SecurityModules;
use crate::shim::user_namespace;

pub use sys::has_seccomp;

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

/// Returns whether the kernel has overlayfs. The kernel loads its module if necessary.
#[must_use]
pub fn has_overlayfs() -> bool {
    !matches!(fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC), Err(Errno::NODEV))
}

/// Returns what this machine lacks to give confined containers their own user ids, and what to do. An error that
/// may pass is no obstacle: a container must then fail, and not run as the machine's root.
#[must_use]
pub fn id_mapping_obstacle(data_dir: &Path) -> Option<String> {
    let dir = data_dir.ancestors().find(|dir| dir.exists())?;
    let text = match user_namespace::create(IdRange::FIRST, UnshareFlags::empty()) {
        Ok(new) => try_mapped_overlay(dir, new.user.as_fd()).ok()??,
        Err(error) => match error.raw_os_error()? {
            libc::ENOSPC => "user namespaces are turned off; raise the kernel parameter user.max_user_namespaces",
            libc::EPERM | libc::EINVAL => "the daemon cannot create user namespaces; run it outside of a container",
            _ => return None,
        },
    };
    Some(text.to_owned())
}

/// Returns a warning if the kernel has AppArmor, but containers would run without its protection.
/// The use of SELinux depends on the label of the daemon's process, so only the daemon can judge it.
#[must_use]
pub fn apparmor_warning() -> Option<String> {
    Some(SecurityModules::detect(Path::new("/"))).filter(|modules| modules.has_apparmor)?.warning()
}

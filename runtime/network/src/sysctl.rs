//! Writes the kernel parameters of a network namespace.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;

use rustix::fs::{Mode, OFlags, openat};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

/// Opens `/proc` for a thread that is in the network namespace of a container.
///
/// Uses a temporary mount if possible. The machine's `/proc` caches the directories of all
/// namespaces under the same names, so each container would make all lookups there slower.
pub(crate) fn open_proc() -> io::Result<OwnedFd> {
    mount("proc").or_else(|_| File::open("/proc").map(OwnedFd::from))
}

/// Returns a new mount of `proc` or `sysfs` for the thread's namespaces. It has no mount point.
pub(crate) fn mount(filesystem: &str) -> io::Result<OwnedFd> {
    let context = fsopen(filesystem, FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?)
}

/// Writes `value` to an existing file. `path` is relative to `directory`.
pub(crate) fn write_below(directory: &OwnedFd, path: &str, value: &str) -> io::Result<()> {
    File::from(openat(directory, path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?).write_all(value.as_bytes())
}

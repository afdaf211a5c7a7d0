//! Runs the steps that [`crate::rootfs::prepared`] selects. This happens in the daemon.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Mode, chmodat, makedev, mkdirat, mknodat, symlinkat};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount, fsopen};
use skep_network::sysctl::{open_proc, write_below};

use super::{DEVICE_MODE, DIRECTORY_MODE, is_dangling_link};
use crate::cgroup::ControlGroup;
use crate::rootfs::RootStep;
use crate::rootfs::mounts::MountRestrictions;
use crate::rootfs::prepared::{default_steps, is_prepared};

/// Creates the filesystems for one container, and returns them as detached mounts. The calling
/// thread must be in the network namespace of this container. `groups` has one cgroup for each
/// hierarchy of the machine.
pub(crate) fn prepare_filesystems(groups: &[ControlGroup]) -> io::Result<Vec<OwnedFd>> {
    let (steps, proc) = (default_steps(groups), open_proc()?);
    let mut mounts: Vec<(&Path, OwnedFd)> = Vec::new();
    for step in steps.iter().filter(|step| is_prepared(step)) {
        match step {
            RootStep::Mount { kind, at, options, restrict } => {
                mounts.push((Path::new(at), create_filesystem(kind, options, *restrict)?));
            }
            RootStep::Parameter { at, value } => match write_below(&proc, at.trim_start_matches("/proc/"), value) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                written => written?,
            },
            step => create_file(step, &mounts)?,
        }
    }
    Ok(mounts.into_iter().map(|(_, mount)| mount).collect())
}

/// Creates a filesystem and its mount. Only the mount can be read-only. All mounts of `sysfs` in one
/// network namespace share one filesystem, so a privileged container would otherwise get a
/// read-only `/sys`.
fn create_filesystem(kind: &str, options: &str, restrict: MountRestrictions) -> io::Result<OwnedFd> {
    let context = fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", kind)?;
    for option in options.split_terminator(',') {
        let (key, value) = option.split_once('=').ok_or(io::ErrorKind::InvalidInput)?;
        fsconfig_set_string(&context, key, value)?;
    }
    fsconfig_create(&context)?;
    let mut attributes = MountAttrFlags::MOUNT_ATTR_NOSUID;
    attributes.set(MountAttrFlags::MOUNT_ATTR_NOEXEC, restrict.no_exec);
    attributes.set(MountAttrFlags::MOUNT_ATTR_NODEV, restrict.no_dev);
    attributes.set(MountAttrFlags::MOUNT_ATTR_RDONLY, restrict.read_only);
    Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?)
}

/// Creates a directory, a device or a link in one of `mounts`. Sets the mode separately, because
/// the daemon's umask can be anything.
fn create_file(step: &RootStep, mounts: &[(&Path, OwnedFd)]) -> io::Result<()> {
    match step {
        RootStep::Directory { at } => {
            let (mount, name) = locate(at, mounts)?;
            mkdirat(mount, name, Mode::empty())?;
            Ok(chmodat(mount, name, DIRECTORY_MODE, AtFlags::empty())?)
        }
        RootStep::Device { at, numbers: (major, minor) } => {
            let (mount, name) = locate(at, mounts)?;
            mknodat(mount, name, FileType::CharacterDevice, Mode::empty(), makedev(*major, *minor))?;
            Ok(chmodat(mount, name, DEVICE_MODE, AtFlags::empty())?)
        }
        RootStep::Link { to, .. } if is_dangling_link(to) => Ok(()),
        RootStep::Link { at, to } => locate(at, mounts).and_then(|(mount, name)| Ok(symlinkat(to, mount, name)?)),
        _ => Err(io::ErrorKind::Unsupported.into()),
    }
}

/// Returns the innermost mount that contains a path, and the path relative to this mount.
fn locate<'a>(at: &'a str, mounts: &'a [(&Path, OwnedFd)]) -> io::Result<(BorrowedFd<'a>, &'a Path)> {
    let inside = |(root, mount): &'a (&Path, OwnedFd)| Some((mount.as_fd(), Path::new(at).strip_prefix(root).ok()?));
    mounts.iter().rev().find_map(inside).ok_or_else(|| io::ErrorKind::NotFound.into())
}

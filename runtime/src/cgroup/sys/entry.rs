//! Opens v2 groups, so that new processes can start in them.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{CWD, Mode, OFlags, openat};

use crate::cgroup::group::nested_dir;
use crate::cgroup::{ControlGroup, Version};

/// Opens the v2 group that contains process `pid` of a container. This is the container's group or
/// a group below it.
///
/// # Errors
/// If the process is not in a group of this container, or if a system call fails.
pub fn nested_group(groups: &[ControlGroup], pid: u32) -> io::Result<OwnedFd> {
    let memberships = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    let group = groups.iter().find(|group| group.version == Version::V2);
    let dir = group.and_then(|group| nested_dir(group, &memberships)).ok_or(io::ErrorKind::NotFound)?;
    open_dir(&dir)
}

/// Opens the directory of a v2 group, so that a process can be created in this group.
///
/// # Errors
/// If the system call fails.
pub fn open_dir(dir: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(openat(CWD, dir, flags, Mode::empty())?)
}

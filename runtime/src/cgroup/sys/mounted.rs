//! Finds the mounted cgroup hierarchies, and mounts missing hierarchies for the daemon.

use std::path::Path;
use std::sync::OnceLock;
use std::{fs, io};

use nix::sched::{CloneFlags, unshare};
use rustix::fs::statfs;
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};

use super::{CgroupError, file_error};
use crate::cgroup::hidden::{HiddenHierarchy, hidden_hierarchies};
use crate::cgroup::{Hierarchy, Version, find_hierarchies};

/// The usual mount point of the cgroup hierarchies.
const ROOT: &str = "/sys/fs/cgroup";

/// Magic numbers of the filesystem types `cgroup` and `cgroup2`. *Source:* `linux/magic.h`.
const MAGIC: [u64; 2] = [0x0027_e0eb, 0x6367_7270];

/// Returns the cgroup hierarchies that are mounted for this process and not hidden by other mounts.
///
/// # Errors
/// If the mount table cannot be read.
pub fn mounted() -> Result<Vec<Hierarchy>, CgroupError> {
    let read_controllers = |mount: &str| {
        let kind = statfs(mount).ok()?.f_type;
        let is_cgroup = u64::try_from(kind).is_ok_and(|kind| MAGIC.contains(&kind));
        let controllers = || fs::read_to_string(Path::new(mount).join("cgroup.controllers")).unwrap_or_default();
        is_cgroup.then(controllers)
    };
    Ok(find_hierarchies(&read("/proc/self/mountinfo")?, &read_controllers))
}

/// If a needed cgroup hierarchy is not visible, creates a mount namespace and mounts all
/// hierarchies in it. Returns whether the namespace was created. The machine's mount table does not
/// change. Filesystems that the machine mounts later also appear in the new namespace.
///
/// The process must have a single thread, because other threads would stay in the old namespace.
///
/// # Errors
/// If a system call fails. The process may then already be in the new namespace, where some
/// hierarchies are not mounted.
pub fn ensure_mounted() -> Result<bool, CgroupError> {
    let hidden = hidden_hierarchies(&mounted()?, &read("/proc/self/cgroup")?);
    if hidden.is_empty() {
        return Ok(false);
    }
    let refused = |source| file_error("mount a cgroup hierarchy at", Path::new(ROOT))(source);
    own_namespace().map_err(refused)?;
    if hidden.iter().all(|hierarchy| !hierarchy.name.is_empty()) {
        let restricted = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        mount("tmpfs", ROOT, "tmpfs", restricted, Some(c"mode=755")).map_err(|e| refused(e.into()))?;
    }
    for hierarchy in &hidden {
        let path = Path::new(ROOT).join(&hierarchy.name);
        attach(hierarchy, &path).map_err(file_error("mount a cgroup hierarchy at", &path))?;
    }
    Ok(true)
}

fn read(path: &str) -> Result<String, CgroupError> {
    fs::read_to_string(path).map_err(file_error("open", Path::new(path)))
}

/// Creates a mount namespace with one-way propagation: the machine's mounts appear in the
/// namespace, but the namespace's mounts do not appear on the machine.
fn own_namespace() -> io::Result<()> {
    // Keep the old namespace open. If it were destroyed, `/proc/self/exe` could show a wrong path,
    // and the runtime could not write-protect the shim's executable.
    static OLD_NAMESPACE: OnceLock<fs::File> = OnceLock::new();
    let old = fs::File::open("/proc/thread-self/ns/mnt")?;
    OLD_NAMESPACE.get_or_init(|| old);
    unshare(CloneFlags::CLONE_NEWNS)?;
    Ok(mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::DOWNSTREAM)?)
}

fn attach(hierarchy: &HiddenHierarchy, path: &Path) -> io::Result<()> {
    let kind = match hierarchy.version {
        Version::V1 => "cgroup",
        Version::V2 => "cgroup2",
    };
    fs::create_dir_all(path)?;
    let options = std::ffi::CString::new(hierarchy.options.as_str())?;
    let restricted = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    Ok(mount(kind, path, kind, restricted, Some(options.as_c_str()))?)
}

//! Runs the steps that set up the root filesystem. This happens in the container's init process,
//! which is single-threaded, still has all privileges, and has its own mount namespace.

use std::ffi::CString;
use std::fs;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::symlink;
use std::path::Path;

use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags, XattrFlags, lsetxattr, makedev, mknodat, openat2};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount, mount_bind_recursive,
    mount_change, mount_remount, move_mount, open_tree, unmount,
};
use rustix::pipe::PipeFlags;
use rustix::process::{chdir, fchdir, getcwd, pivot_root};

use super::mounts::FILES;
use super::{OverlayDirs, RootStep};
use crate::cgroup::{ControlGroup, Version};
use crate::security::modules::LABEL_ATTRIBUTE;

mod attach;
mod attributes;
mod copy_up;
mod devices;
mod generated;
mod mapped;
mod overlay;
mod paths;
mod terminal;
mod view;

pub(crate) use attach::check_sources;
pub use attach::{MountSources, attach_tree};
use attach::{clone_tree, move_tree};
pub(crate) use attributes::make_tree_readonly;
pub use generated::make_files;
pub(crate) use generated::store_files;
pub(crate) use mapped::{map_sources, try_mapped_overlay};
pub use terminal::{attach_console, open_terminal};
pub use view::{MountedRoot, mount_root, open_root_only};

/// Modes of the standard devices, and of directories that are created as mount points.
const DEVICE_MODE: Mode = Mode::from_raw_mode(0o666);
const DIRECTORY_MODE: Mode = Mode::from_raw_mode(0o755);

/// Makes all mounts private, so that later mounts and unmounts do not affect the machine.
///
/// # Errors
/// If a system call fails.
pub(crate) fn make_private() -> io::Result<()> {
    Ok(mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::PRIVATE)?)
}

/// Mounts that are created before `pivot_root`, and that [`run_step`] attaches afterwards.
#[derive(Debug, Default)]
pub struct DetachedMounts {
    /// The result of [`make_files`].
    pub files: Vec<OwnedFd>,
    /// The result of [`open_cgroups`].
    pub cgroups: Vec<OwnedFd>,
}

/// Returns the directory of each v1 cgroup as a mount that can be attached after `pivot_root`. All
/// mounts must already be private.
///
/// # Errors
/// If a system call fails.
pub(crate) fn open_cgroups(groups: &[ControlGroup], is_writable: bool) -> io::Result<Vec<OwnedFd>> {
    let open = |group: &ControlGroup| {
        let tree = open_tree(CWD, &group.dir, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
        attributes::restrict_to_data(tree.as_fd(), is_writable).map(|()| tree)
    };
    groups.iter().filter(|group| group.version == Version::V1).map(open).collect()
}

/// Mounts the overlay, makes it the root filesystem, and unmounts the old root. `label` is the
/// SELinux label of all files.
///
/// # Errors
/// If a system call fails.
pub(crate) fn enter_root(overlay: &OverlayDirs, label: Option<&str>) -> io::Result<()> {
    let mounted = overlay::mount_overlay(overlay, label, copy_up::options_for(&overlay.upper));
    mounted.map_err(|error| crate::kernel::explain(error, &[libc::ENODEV]))?;
    switch_root(&overlay.target)
}

/// Makes the mount at `target` the root filesystem, and unmounts the old root.
fn switch_root(target: &Path) -> io::Result<()> {
    chdir(target)?;
    pivot_root(".", ".")?;
    // The old root is now mounted over the new one. The new root becomes visible when the old root
    // is unmounted.
    unmount(".", UnmountFlags::DETACH)?;
    Ok(chdir("/")?)
}

/// Runs one step.
///
/// # Errors
/// If a system call fails.
pub fn run_step(step: &RootStep, detached: &DetachedMounts) -> io::Result<()> {
    match step {
        RootStep::Mount { kind, at, options, restrict } => mount_filesystem(kind, at, options, *restrict),
        RootStep::Directory { at } => Ok(rustix::fs::mkdir(at, DIRECTORY_MODE)?),
        RootStep::Device { at, numbers } => make_device(at, *numbers),
        RootStep::Node(node) => devices::make_node(node),
        RootStep::Link { to, .. } if is_dangling_link(to) => Ok(()),
        RootStep::Link { at, to } => Ok(symlink(to, at)?),
        RootStep::Parameter { at, value } => set_parameter(at, value),
        RootStep::Sysctl { path, value } => fs::write(Path::new("/proc/sys").join(path), value),
        RootStep::File { at, read_only } => attach_file(at, *read_only, &detached.files),
        RootStep::Cgroup { at, position } => attach_mount(at, detached.cgroups.get(*position)),
        RootStep::ReadonlyPath { at } => make_readonly(at),
        RootStep::RemountReadonly { at } => Ok(mount_remount(*at, READONLY, "")?),
        RootStep::Label { at, label } => Ok(lsetxattr(*at, LABEL_ATTRIBUTE, label.as_bytes(), XattrFlags::empty())?),
        RootStep::Mask { at } => mask(at, "/dev/null"),
    }
}

/// Makes the root read-only. Other mounts inside it do not change.
///
/// # Errors
/// If a system call fails.
pub(crate) fn make_root_readonly() -> io::Result<()> {
    Ok(mount_remount("/", MountFlags::BIND | MountFlags::RDONLY, "")?)
}

/// Returns whether a link's target is missing. Some kernels have no `/proc/kcore`. All other link
/// targets always exist.
fn is_dangling_link(to: &str) -> bool {
    to == "/proc/kcore" && !Path::new(to).exists()
}

/// Creates a mount point if it is missing. Refuses a mount point that is a symlink. A filesystem
/// would be mounted at the link's target, where later steps would not protect it. For example, if
/// `/proc` were a link to `/`, the container could change the machine's kernel parameters.
fn ensure_mount_point(at: &str) -> io::Result<()> {
    match fs::symlink_metadata(at) {
        Ok(found) if found.is_dir() => Ok(()),
        Ok(_) => Err(io::Error::other("the image has a link or a file there, but a directory is needed")),
        Err(e) if e.kind() == io::ErrorKind::NotFound => paths::make_directory(Path::new(at)),
        Err(e) => Err(e),
    }
}

fn mount_filesystem(kind: &str, at: &str, options: &str, restrict: MountFlags) -> io::Result<()> {
    ensure_mount_point(at)?;
    let text = CString::new(options)?;
    let data = (!options.is_empty()).then_some(text.as_c_str());
    Ok(mount(kind, at, kind, restrict | MountFlags::NOSUID, data)?)
}

fn make_device(at: &str, (major, minor): (u32, u32)) -> io::Result<()> {
    // The umask is 0 here, so the device gets exactly this mode.
    Ok(mknodat(CWD, at, FileType::CharacterDevice, DEVICE_MODE, makedev(major, minor))?)
}

fn set_parameter(at: &str, value: &str) -> io::Result<()> {
    match fs::write(at, value) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn attach_file(at: &str, read_only: bool, files: &[OwnedFd]) -> io::Result<()> {
    let Some(file) = FILES.iter().position(|f| *f == at).and_then(|i| files.get(i)) else { return Ok(()) };
    let target = paths::open_file(Path::new(at))?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    match move_mount(file.as_fd(), "", target.as_fd(), "", flags) {
        Err(Errno::INVAL | Errno::NOTDIR) => {
            return Err(io::Error::other("the image has a directory there, but a file is needed"));
        }
        other => other?,
    }
    if read_only { Ok(mount_remount(at, MountFlags::BIND | MountFlags::RDONLY, "")?) } else { Ok(()) }
}

/// Attaches a detached mount. The caller must ensure that `at` contains no symlink.
fn attach_mount(at: &str, tree: Option<&OwnedFd>) -> io::Result<()> {
    Ok(move_mount(tree.ok_or(Errno::NOENT)?, "", CWD, at, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

const READONLY: MountFlags = MountFlags::BIND
    .union(MountFlags::RDONLY)
    .union(MountFlags::NOSUID)
    .union(MountFlags::NOEXEC)
    .union(MountFlags::NODEV);

fn make_readonly(at: &str) -> io::Result<()> {
    match mount_bind_recursive(at, at) {
        Err(Errno::NOENT) => Ok(()),
        Err(e) => Err(e.into()),
        Ok(()) => Ok(mount_remount(at, READONLY, "")?),
    }
}

/// Hides a path. Mounts an empty tmpfs over a directory, and the null device at the path `null`
/// over a file. Checks the file type first instead of trying both mounts, because a failed mount is
/// slow: the kernel then waits for all CPUs.
fn mask(at: &str, null: &str) -> io::Result<()> {
    match fs::symlink_metadata(at) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Ok(found) if found.is_dir() => Ok(mount("tmpfs", at, "tmpfs", READONLY - MountFlags::BIND, c"size=0k")?),
        _ => Ok(rustix::mount::mount_bind(null, at)?),
    }
}

/// Enters the working directory. Creates the directory first if it is missing and `may_create` is
/// true. A new directory is owned by the user root, as in Docker.
///
/// # Errors
/// If a system call fails, for example because the path is a file.
pub(crate) fn enter_workdir(path: &str, may_create: bool) -> io::Result<()> {
    let path = Path::new(path);
    fchdir(if may_create { paths::open_directory(path)? } else { paths::open_existing_directory(path)? })?;
    // If the directory is outside the root, the kernel returns a path without a leading `/`.
    // *Source:* CVE-2024-21626.
    match getcwd(Vec::new())?.as_bytes().first() {
        Some(b'/') => Ok(()),
        _ => Err(io::Error::other("it is outside the container")),
    }
}

/// Creates a volume's directory if the image lacks it. If the root filesystem is read-only, also
/// bind-mounts the directory onto itself, so that the directory stays writable. A directory outside
/// the root filesystem gets no bind mount. For example, a second mount of `/proc` would undo the
/// protection of `/proc`.
///
/// # Errors
/// If a system call fails, for example because the path is a file.
pub(crate) fn make_volume(path: &str, read_only_root: bool) -> io::Result<()> {
    let dir = paths::open_directory(Path::new(path))?;
    let (root, found) = (rustix::fs::stat("/")?, rustix::fs::fstat(&dir)?);
    if !read_only_root || found.st_dev != root.st_dev || found.st_ino == root.st_ino {
        return Ok(());
    }
    // The flag `AT_RECURSIVE` includes the mounts inside the directory. For example, `/etc`
    // contains mounts of generated files.
    move_tree(&clone_tree(&dir, true)?, &dir)
}

/// Reads the passwd or group file from the container's root filesystem. Returns an empty string if
/// the file is missing or is not a regular file.
///
/// # Errors
/// If the file has more than `bound` bytes. A truncated file could give the wrong user id.
pub fn read_text(path: &str, bound: u64) -> io::Result<String> {
    let Some(file) = open_regular_file(path) else { return Ok(String::new()) };
    let mut bytes = Vec::new();
    file.take(bound + 1).read_to_end(&mut bytes)?;
    if u64::try_from(bytes.len()).is_ok_and(|length| length > bound) {
        return Err(io::Error::other(format!("{path} of the image has more than {} MiB", bound >> 20)));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Opens a regular file in the image. Refuses files outside the root filesystem, because a symlink
/// in the image could make this privileged process read, for example, the kernel log. Never blocks,
/// even if the path is a pipe.
fn open_regular_file(path: &str) -> Option<fs::File> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::NO_XDEV | ResolveFlags::NO_MAGICLINKS;
    let open = |flags| {
        let file = fs::File::from(openat2(CWD, path, flags, Mode::empty(), resolve).ok()?);
        file.metadata().is_ok_and(|found| found.is_file()).then_some(file)
    };
    // Check the type first, because an image can contain devices, and opening one has side effects.
    open(OFlags::PATH | OFlags::CLOEXEC).and_then(|_| open(flags))
}

/// Opens `/dev/null` of the container for reading and writing. The machine's `/dev/null` is not
/// used, because the program could change the mode of that device.
///
/// A program in the container may have replaced its `/dev/null` by a file. In this case, this
/// function returns the read end of an empty pipe instead, so that exec programs can still be
/// started.
///
/// # Errors
/// If a system call fails.
pub(crate) fn open_null() -> io::Result<OwnedFd> {
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
    let null = openat2(CWD, "/dev/null", flags, Mode::empty(), resolve);
    let is_device = |null: &OwnedFd| {
        let found = rustix::fs::fstat(null);
        found.is_ok_and(|found| {
            FileType::from_raw_mode(found.st_mode) == FileType::CharacterDevice && found.st_rdev == makedev(1, 3)
        })
    };
    match null.ok().filter(is_device) {
        Some(null) => {
            rustix::fs::fcntl_setfl(&null, OFlags::RDWR)?;
            Ok(null)
        }
        None => Ok(rustix::pipe::pipe_with(PipeFlags::CLOEXEC)?.0),
    }
}

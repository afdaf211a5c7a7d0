//! Attaches the mounts that a user has requested for a container. The sources of the mounts are
//! opened before `pivot_root`. The targets are opened afterwards.

use std::ffi::CString;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use rustix::fs::{
    CWD, FileType, Mode, OFlags, ResolveFlags, StatVfsMountFlags, fstat, fstatfs, fstatvfs, openat, openat2,
};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount, mount_change, mount_remount,
    move_mount, open_tree, unmount,
};

use super::attributes::make_tree_readonly;
use super::overlay::{mount_overlay, open_in_layers};
use super::{DetachedMounts, mask, paths, run_step};
use crate::container::{Mount, MountAccess, MountSource, Propagation};
use crate::disk::check_responds;
use crate::files::file::magic_path;
use crate::rootfs::{OverlayDirs, RootExtras, RootStep, targets, tmpfs};
use crate::security::selinux;

const HANDLE: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// Magic number of the filesystem `proc`, and the inode number of its root. *Source:*
/// `linux/magic.h`, `linux/proc_fs.h`.
const PROC: (i64, u64) = (0x9fa0, 1);

/// The opened mount sources, in mount order. The entry is `None` for a mount that creates a new
/// filesystem.
#[derive(Debug, Default)]
pub struct MountSources(Vec<Option<OwnedFd>>);

impl MountSources {
    /// Opens the sources of mounts with shared or slave propagation. Call this before
    /// `make_private`, which turns off propagation for all mounts. If a source were opened after
    /// that, new host mounts below the source would not appear in the container.
    ///
    /// # Errors
    /// If a source cannot be opened, or if it is on a mount without the requested propagation.
    pub(crate) fn open_shared(mounts: &[Mount]) -> io::Result<Self> {
        let open = |mount: &Mount| match &mount.source {
            MountSource::Path { path, subpath, recursive } if is_shared(mount.propagation) => {
                let source = open_path(path, subpath)?;
                check_propagation(&source, mount.propagation)?;
                clone_tree(&source, *recursive).map(Some)
            }
            _ => Ok(None),
        };
        mounts.iter().map(|mount| open(mount).map_err(|e| describe(mount, &e))).collect::<io::Result<_>>().map(Self)
    }

    /// Opens the remaining sources that are paths, and calls `prepare` for all paths. All mounts must already be
    /// private.
    pub(super) fn open_paths(
        &mut self,
        mounts: &[Mount],
        prepare: impl Fn(&Path, BorrowedFd<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        for (mount, source) in mounts.iter().zip(&mut self.0) {
            let MountSource::Path { path, subpath, recursive } = &mount.source else { continue };
            let opened = source.take().map_or_else(|| clone_tree(&open_path(path, subpath)?, *recursive), Ok);
            opened
                .and_then(|tree| prepare(path, OwnedFd::as_fd(source.insert(tree))))
                .map_err(|e| describe(mount, &e))?;
        }
        Ok(())
    }

    /// Opens the sources that [`Self::open_shared`] has not opened. All mounts must already be
    /// private. `scratch` is a temporary mount point for images.
    ///
    /// # Errors
    /// If a source cannot be opened.
    pub(crate) fn open_private(&mut self, mounts: &[Mount], scratch: &Path) -> io::Result<()> {
        for (mount, source) in mounts.iter().zip(&mut self.0).filter(|(_, source)| source.is_none()) {
            let opened = match &mount.source {
                MountSource::Path { path, subpath, recursive } => {
                    open_path(path, subpath).and_then(|source| clone_tree(&source, *recursive)).map(Some)
                }
                MountSource::Layers { layers, subpath } => open_image(layers, subpath, scratch)
                    .and_then(|tree| {
                        if mount.access == MountAccess::Writable && !is_directory(&tree)? {
                            return open_ownable(layers, subpath, scratch);
                        }
                        Ok(tree)
                    })
                    .map(Some),
                MountSource::Tmpfs { .. } => Ok(None),
            };
            *source = opened.map_err(|e| describe(mount, &e))?;
        }
        Ok(())
    }

    /// Attaches all mounts in the new root. If a mount covers a masked or read-only system path,
    /// the protection is applied again.
    ///
    /// # Errors
    /// If a target is protected or cannot be created, or if a system call fails.
    pub fn attach(self, extras: &RootExtras) -> io::Result<()> {
        let (mounts, is_protected) = (&extras.mounts, !extras.shows_system_paths);
        // Open the null device first, because a mount can cover `/dev`.
        let null = if mounts.is_empty() { None } else { Some(openat(CWD, "/dev/null", HANDLE, Mode::empty())?) };
        for (mount, source) in mounts.iter().zip(self.0) {
            let real = attach(mount, source, extras.mount_label.as_deref()).map_err(|e| describe(mount, &e))?;
            for step in targets::protection_steps(&real).iter().filter(|_| is_protected) {
                match (step, &null) {
                    (RootStep::Mask { at }, Some(null)) => mask(at, &magic_path(null)),
                    _ => run_step(step, &DetachedMounts::default()),
                }
                .map_err(|e| io::Error::other(format!("{step}: {e}")))?;
            }
        }
        Ok(())
    }
}

fn describe(mount: &Mount, error: &io::Error) -> io::Error {
    io::Error::other(format!("{}: {error}", mount.target))
}

fn is_shared(propagation: Propagation) -> bool {
    !matches!(propagation, Propagation::Private | Propagation::Rprivate)
}

/// Opens `subpath` below the host path `path`. The kernel ensures that the result stays within
/// `path`.
fn open_path(path: &Path, subpath: &str) -> io::Result<OwnedFd> {
    let base = openat(CWD, path, HANDLE, Mode::empty())
        .map_err(|e| io::Error::other(format!("{} on the machine: {}", path.display(), io::Error::from(e))))?;
    if subpath.is_empty() { Ok(base) } else { open_below(&base, subpath, ResolveFlags::BENEATH) }
}

fn open_below(base: &OwnedFd, subpath: &str, within: ResolveFlags) -> io::Result<OwnedFd> {
    let opened = paths::retry_interrupted(|| {
        openat2(base, subpath, HANDLE, Mode::empty(), within | ResolveFlags::NO_MAGICLINKS)
    });
    opened.map_err(|e| match e {
        Errno::XDEV | Errno::LOOP => io::Error::other(format!("the path {subpath:?} leads out of the source")),
        other => io::Error::other(format!("the path {subpath:?} in the source: {}", io::Error::from(other))),
    })
}

pub(super) fn clone_tree(source: &OwnedFd, is_recursive: bool) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    let recursive = if is_recursive { OpenTreeFlags::AT_RECURSIVE } else { OpenTreeFlags::empty() };
    Ok(open_tree(source, "", flags | recursive)?)
}

/// Returns an error if the mount that contains `source` does not support the requested propagation.
/// Without this check, the container would start, but the option would have no effect.
fn check_propagation(source: &OwnedFd, propagation: Propagation) -> io::Result<()> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", source.as_raw_fd()))?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:")).map_or("", str::trim);
    let table = fs::read_to_string("/proc/self/mountinfo")?;
    let line = table.lines().find(|line| line.split(' ').next() == Some(id)).unwrap_or_default();
    let has = |field: &str| line.split(' ').skip(6).take_while(|f| *f != "-").any(|f| f.starts_with(field));
    let (is_possible, wanted) = match propagation {
        Propagation::Shared | Propagation::Rshared => (has("shared:"), "shared"),
        _ => (has("shared:") || has("master:"), "shared or slave"),
    };
    if is_possible {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "its source is not on a {wanted} mount; use mount --make-shared on the machine first"
    )))
}

/// Opens an image's root filesystem, or a path in it. Symbolic links are resolved relative to the
/// image's root.
fn open_image(layers: &[PathBuf], subpath: &str, scratch: &Path) -> io::Result<OwnedFd> {
    let open = |root: &Path| {
        let root = openat(CWD, root, HANDLE, Mode::empty())?;
        let path = if subpath.is_empty() { root } else { open_below(&root, subpath, ResolveFlags::IN_ROOT)? };
        clone_tree(&path, false)
    };
    open_in_layers(layers, scratch, open)
}

/// Opens a file of an image, so that a container can change its owner and mode, as many entrypoints do.
/// The writable layer is a full tmpfs: it takes metadata, but no write that would be lost with the container.
fn open_ownable(layers: &[PathBuf], subpath: &str, scratch: &Path) -> io::Result<OwnedFd> {
    mount("tmpfs", scratch, "tmpfs", MountFlags::empty(), Some(c"nr_blocks=1,huge=never"))?;
    let open = || {
        let [upper, work, target] = ["upper", "work", "root"].map(|name| scratch.join(name));
        [&upper, &work, &target].into_iter().try_for_each(fs::create_dir)?;
        let dirs = OverlayDirs { layers: layers.to_vec(), upper, work, is_durable: true, target };
        // A user namespace does not allow this option. The owner cannot change then.
        mount_overlay(&dirs, None, &[("metacopy", "on")]).or_else(|_| mount_overlay(&dirs, None, &[]))?;
        fs::write(scratch.join("filler"), "x")?;
        let root = openat(CWD, &dirs.target, HANDLE, Mode::empty())?;
        clone_tree(&open_below(&root, subpath, ResolveFlags::IN_ROOT)?, false)
    };
    let opened = open();
    unmount(scratch, UnmountFlags::DETACH)?;
    opened
}

/// Attaches the mount `tree` at the directory `at` in the new root. `tree` is a detached mount that
/// was opened before `pivot_root`.
///
/// # Errors
/// If a system call fails.
pub fn attach_tree(tree: &OwnedFd, at: &str) -> io::Result<()> {
    let (target, _) = paths::open_mount_point(Path::new(at), true)?;
    move_tree(tree, &target)
}

pub(super) fn move_tree(tree: &OwnedFd, target: &OwnedFd) -> io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(move_mount(tree.as_fd(), "", target.as_fd(), "", flags)?)
}

/// Attaches one mount. Returns the path of the target, with all links resolved.
fn attach(mount: &Mount, source: Option<OwnedFd>, label: Option<&str>) -> io::Result<String> {
    let is_directory = source.as_ref().map_or(Ok(true), is_directory)?;
    let (mut target, is_new) = paths::open_mount_point(Path::new(&mount.target), is_directory)?;
    let real = fs::read_link(magic_path(&target))?.to_string_lossy().into_owned();
    let is_proc = source.as_ref().map_or(Ok(false), is_proc_root)?;
    if let Some(reason) = targets::refusal(&mount.target, &real, is_proc) {
        return Err(io::Error::other(reason));
    }
    // An earlier run may have left an empty mount point, if it got a directory instead of the socket.
    let is_socket = |fd| fstat(fd).is_ok_and(|file| file.st_mode & libc::S_IFMT == libc::S_IFSOCK);
    if source.as_ref().is_some_and(is_socket) && fs::remove_dir(&real).is_ok() {
        (target, _) = paths::open_mount_point(Path::new(&real), false)?;
    }
    if self::is_directory(&target)? != is_directory {
        let (source, target) = if is_directory { ("directory", "file") } else { ("file", "directory") };
        return Err(io::Error::other(format!("the source is a {source}, but the container has a {target} there")));
    }
    match (&mount.source, source) {
        (MountSource::Tmpfs { options }, _) => mount_tmpfs(options, mount.access, &target, is_new, label)?,
        (_, Some(tree)) => {
            move_tree(&tree, &target)?;
            restrict(mount, &tree)?;
        }
        (_, None) => return Err(io::Error::other("its source was not opened")),
    }
    Ok(real)
}

fn is_directory(fd: &OwnedFd) -> io::Result<bool> {
    Ok(FileType::from_raw_mode(fstat(fd)?.st_mode) == FileType::Directory)
}

fn is_proc_root(source: &OwnedFd) -> io::Result<bool> {
    Ok((fstatfs(source)?.f_type, fstat(source)?.st_ino) == PROC)
}

/// Mounts a new tmpfs. If the options contain no mode, the tmpfs gets the mode of its mount point.
/// *Source:* runc.
fn mount_tmpfs(
    options: &str,
    access: MountAccess,
    target: &OwnedFd,
    is_new: bool,
    label: Option<&str>,
) -> io::Result<()> {
    let mut options = tmpfs::parse(options).map_err(|option| io::Error::other(format!("unknown option {option:?}")))?;
    options
        .flags
        .set(MountFlags::RDONLY, options.flags.contains(MountFlags::RDONLY) || access != MountAccess::Writable);
    if !options.has_mode && !is_new {
        let mode = format!("mode={:o}", fstat(target)?.st_mode & 0o7777);
        options.data = if options.data.is_empty() { mode } else { format!("{},{mode}", options.data) };
    }
    let data = CString::new(selinux::mount_options(&options.data, label))?;
    mount("tmpfs", magic_path(target), "tmpfs", options.flags, Some(&*data))
        .map_err(|e| io::Error::other(format!("mount a tmpfs with the options {data:?}: {}", io::Error::from(e))))
}

/// Applies the access mode and the propagation of an attached mount.
fn restrict(mount: &Mount, tree: &OwnedFd) -> io::Result<()> {
    if matches!(mount.propagation, Propagation::Slave | Propagation::Rslave) {
        mount_change(magic_path(tree), MountPropagationFlags::REC | MountPropagationFlags::DOWNSTREAM)?;
    }
    let access = match mount.source {
        MountSource::Layers { .. } if is_directory(tree)? => MountAccess::ReadOnly,
        _ => mount.access,
    };
    let is_old = |e: &io::Error| e.raw_os_error() == Some(libc::ENOSYS);
    match access {
        MountAccess::Writable => Ok(()),
        MountAccess::ReadOnlyTop => make_top_readonly(tree),
        MountAccess::ReadOnly => match make_tree_readonly(tree.as_fd(), true) {
            Err(e) if is_old(&e) => make_top_readonly(tree),
            other => other,
        },
        MountAccess::ReadOnlyStrict => make_tree_readonly(tree.as_fd(), true).map_err(|e| match is_old(&e) {
            true => io::Error::other("the mounts below it cannot be read-only, because the kernel is older than 5.12"),
            false => e,
        }),
    }
}

/// Makes the mount read-only, but not its submounts. This works on all kernels. A remount replaces
/// all mount flags, so this function passes the current `nosuid`, `nodev` and `noexec` flags again.
fn make_top_readonly(tree: &OwnedFd) -> io::Result<()> {
    let found = fstatvfs(tree)?.f_flag;
    let mut flags = MountFlags::BIND | MountFlags::RDONLY;
    flags.set(MountFlags::NOSUID, found.contains(StatVfsMountFlags::NOSUID));
    flags.set(MountFlags::NODEV, found.contains(StatVfsMountFlags::NODEV));
    flags.set(MountFlags::NOEXEC, found.contains(StatVfsMountFlags::NOEXEC));
    Ok(mount_remount(magic_path(tree), flags, "")?)
}

/// Calls [`check_responds`] for each source that is a path of this machine.
pub(crate) fn check_sources(mounts: &[Mount], limit: Duration) -> io::Result<()> {
    mounts.iter().try_for_each(|mount| match &mount.source {
        MountSource::Path { path, .. } => check_responds(path, limit),
        MountSource::Tmpfs { .. } | MountSource::Layers { .. } => Ok(()),
    })
}

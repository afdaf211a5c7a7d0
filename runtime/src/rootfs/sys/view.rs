//! Makes the root filesystem of a container accessible to the daemon, without running the
//! container.
//!
//! A short-lived thread mounts the layers and the volumes in a mount namespace of its own. Nothing
//! on the machine changes. The namespace exists only while its descriptor is open, so the kernel
//! removes the mounts even if the daemon is killed.

use std::fs::{self, File, Permissions};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::{io, thread};

use nix::sched::CloneFlags;
use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags, fstat, openat, openat2};
use rustix::mount::{MountFlags, OpenTreeFlags, mount, open_tree};

use super::attributes::make_tree_readonly;
use super::overlay::{mount_overlay, open_in_layers};
use super::{check_sources, clone_tree, copy_up, make_private, make_root_readonly, move_tree, paths, switch_root};
use crate::container::{Mount, MountAccess, MountSource};
use crate::disk::RESPONSE_TIME_MAX;
use crate::rootfs::OverlayDirs;

const HANDLE: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// Mount point for a temporary filesystem in the new namespace. `/sys` is used because it exists on
/// every machine, and because a mount there cannot hide any image layers.
pub(super) const SCRATCH: &str = "/sys";

/// A mounted root filesystem that only this process can reach.
#[derive(Debug)]
pub struct MountedRoot {
    /// The root directory. The volumes are mounted below it.
    pub root: OwnedFd,
    /// The mount namespace. The mounts exist until this descriptor is closed.
    _namespace: OwnedFd,
}

/// Mounts the root filesystem of a container, and then its volumes and other mounts. In `mounts`,
/// parent directories must come before their subdirectories. `overlay.target` is ignored. If
/// `overlay` has no writable layer, missing mount points are created in memory.
///
/// A tmpfs mount is skipped, because it is empty while the container is stopped. The image's files
/// at that path are visible instead.
///
/// The directory `workdir` is created if it is missing, in the same layer as the mount points.
///
/// # Errors
/// If a source does not exist, or if a system call fails. The error says which step has failed.
pub fn mount_root(
    mut overlay: OverlayDirs,
    mounts: &[Mount],
    workdir: Option<&str>,
    is_read_only: bool,
) -> io::Result<MountedRoot> {
    check_sources(mounts, RESPONSE_TIME_MAX)?;
    // A read-only view keeps the kernel's defaults, because its highest layer may have references.
    let options = if overlay.upper.as_os_str().is_empty() { &[] } else { copy_up::options_for(&overlay.upper) };
    on_own_thread(|| {
        nix::sched::unshare(CloneFlags::CLONE_NEWNS)?;
        let namespace = File::open("/proc/thread-self/ns/mnt")?;
        make_private()?;
        let opened = open_paths(mounts)?;
        let scratch = Path::new(SCRATCH);
        make_scratch(scratch)?;
        let sources = open_images(mounts, opened, &scratch.join("image"))?;
        if overlay.upper.as_os_str().is_empty() {
            (overlay.upper, overlay.work) = (scratch.join("upper"), scratch.join("work"));
        }
        overlay.target = scratch.join("root");
        let entered = mount_overlay(&overlay, None, options).and_then(|()| switch_root(&overlay.target));
        entered.map_err(|error| failed("mount the layers", &error))?;
        // A thread with its own mount namespace also has its own umask.
        rustix::process::umask(Mode::empty());
        if let Some(workdir) = workdir {
            // Ignore errors. The other files are still usable, and starting the container will
            // report the same problem.
            let _ = paths::open_directory(Path::new(workdir));
        }
        for (mount, source) in mounts.iter().zip(sources) {
            source.map_or(Ok(()), |source| attach(mount, &source)).map_err(|error| failed(&mount.target, &error))?;
        }
        if is_read_only {
            make_root_readonly()?;
        }
        let root = openat(CWD, "/", HANDLE | OFlags::DIRECTORY, Mode::empty())?;
        Ok(MountedRoot { root, _namespace: namespace.into() })
    })
}

/// Opens the root filesystem of a running container. Volumes and other mounts are not included.
/// `pid` is a process of the container.
///
/// # Errors
/// If the process has ended, or if a system call fails.
pub fn open_root_only(pid: u32) -> io::Result<OwnedFd> {
    let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
    on_own_thread(|| {
        // Only a thread with its own root and working directory can enter a mount namespace.
        nix::sched::unshare(CloneFlags::CLONE_FS)?;
        nix::sched::setns(&namespace, CloneFlags::CLONE_NEWNS)?;
        Ok(open_tree(CWD, "/", OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?)
    })
}

fn failed(step: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{step}: {error}"))
}

/// Runs `work` on a new thread, because `work` changes the namespaces of its thread.
pub(super) fn on_own_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| scope.spawn(work).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

pub(super) fn make_scratch(scratch: &Path) -> io::Result<()> {
    mount("tmpfs", scratch, "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, Some(c"mode=700,size=16m"))?;
    for name in ["upper", "work", "root", "image"] {
        fs::create_dir(scratch.join(name))?;
    }
    // This mode becomes the mode of the root directory.
    fs::set_permissions(scratch.join("upper"), Permissions::from_mode(0o755))
}

/// Opens the mount sources that are paths on this machine. The result is in the order of the
/// mounts.
fn open_paths(mounts: &[Mount]) -> io::Result<Vec<Option<OwnedFd>>> {
    let open = |mount: &Mount| match &mount.source {
        MountSource::Path { path, subpath, recursive } => open_source(path, subpath, *recursive).map(Some),
        MountSource::Tmpfs { .. } | MountSource::Layers { .. } => Ok(None),
    };
    mounts.iter().map(|mount| open(mount).map_err(|error| failed(&mount.target, &error))).collect()
}

/// Opens the sources of image mounts, and adds them to `opened`.
fn open_images(mounts: &[Mount], mut opened: Vec<Option<OwnedFd>>, scratch: &Path) -> io::Result<Vec<Option<OwnedFd>>> {
    for (mount, source) in mounts.iter().zip(&mut opened) {
        if let MountSource::Layers { layers, subpath } = &mount.source {
            let image = open_in_layers(layers, scratch, |root| open_source(root, subpath, false));
            *source = Some(image.map_err(|error| failed(&mount.target, &error))?);
        }
    }
    Ok(opened)
}

/// Creates a bind mount of a file or directory. `subpath` cannot escape from `base`.
fn open_source(base: &Path, subpath: &str, is_recursive: bool) -> io::Result<OwnedFd> {
    let mut source = openat(CWD, base, HANDLE, Mode::empty())?;
    if !subpath.is_empty() {
        let within = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        source = paths::retry_interrupted(|| openat2(&source, subpath, HANDLE, Mode::empty(), within))?;
    }
    clone_tree(&source, is_recursive)
}

/// Attaches a mount in the new root.
fn attach(mount: &Mount, source: &OwnedFd) -> io::Result<()> {
    let is_directory = FileType::from_raw_mode(fstat(source)?.st_mode) == FileType::Directory;
    let (target, _) = paths::open_mount_point(Path::new(&mount.target), is_directory)?;
    move_tree(source, &target)?;
    let is_image = matches!(mount.source, MountSource::Layers { .. });
    match mount.access {
        MountAccess::Writable if !is_image => Ok(()),
        MountAccess::ReadOnlyTop => make_tree_readonly(source.as_fd(), false),
        _ => make_tree_readonly(source.as_fd(), true),
    }
}

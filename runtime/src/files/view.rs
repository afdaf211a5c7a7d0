//! Opens the root filesystem of a running or stopped container.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, Mode, OFlags, flock, fstat, open};
use rustix::io::Errno;
use skep_common::disk::remove_tree;

use crate::container::Mount;
use crate::files::{ContainerFiles, FilesError};
use crate::rootfs::OverlayDirs;
use crate::rootfs::sys::{MountedRoot, mount_root, open_root_only};

/// Directory that overlayfs creates in its work directory for a volatile mount. The kernel refuses
/// the next mount until this directory is removed. *Source:* the kernel's
/// Documentation/filesystems/overlayfs.rst.
const VOLATILE_MARK: &str = "work/incompat/volatile";

/// The root filesystem of a container.
#[derive(Debug)]
pub(crate) enum RootView {
    /// The root filesystem of a running container.
    Running(OwnedFd),
    /// A read-only root filesystem that was mounted from layers.
    ReadOnly(MountedRoot),
    /// The writable root filesystem of a stopped container. The container cannot start while the
    /// lock is held.
    Locked { mounted: MountedRoot, _lock: HomeLock },
}

/// The lock on a container's home directory, which holds its writable layer.
#[derive(Debug)]
pub(crate) struct HomeLock(File);

impl Drop for HomeLock {
    fn drop(&mut self) {
        // Unlock explicitly, because closing the file may not release the lock. If another thread
        // has just forked, the child process has a copy of the descriptor, and this copy would keep
        // the lock.
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

impl RootView {
    pub(crate) fn root(&self) -> BorrowedFd<'_> {
        match self {
            Self::Running(root) => root.as_fd(),
            Self::ReadOnly(mounted) | Self::Locked { mounted, .. } => mounted.root.as_fd(),
        }
    }

    /// Opens the root filesystem for reading.
    pub(crate) fn for_reading(files: &ContainerFiles) -> Result<Self, FilesError> {
        if let Some(pid) = files.pid {
            return Self::of_process(pid);
        }
        // The writable layer becomes the highest read-only layer, so that reading never changes it.
        let upper = Some(files.home.join("upper")).filter(|upper| upper.is_dir());
        let layers = lower_layers(files).into_iter().chain(upper).collect();
        Self::read_only(layers, &files.mounts, files.workdir.as_deref())
    }

    /// Opens the root filesystem for reading. Volumes and other mounts are not included.
    pub(crate) fn without_mounts(files: &ContainerFiles) -> Result<Self, FilesError> {
        match files.pid {
            Some(pid) => open_root_only(pid).map(Self::Running).map_err(failed("enter the container")),
            None => Self::for_reading(&ContainerFiles { mounts: Vec::new(), ..files.clone() }),
        }
    }

    /// Opens the root filesystem for writing.
    pub(crate) fn for_writing(files: &ContainerFiles) -> Result<Self, FilesError> {
        if let Some(pid) = files.pid {
            return Self::of_process(pid);
        }
        let lock = lock_home(&files.home)?;
        let (upper, work) = (files.home.join("upper"), files.home.join("work"));
        let is_durable = prepare_home(&upper, &work).map_err(failed("prepare the writable layer"))?;
        let overlay = OverlayDirs { layers: lower_layers(files), upper, work, is_durable, target: PathBuf::new() };
        let mounted = mount_root(overlay, &files.mounts, files.workdir.as_deref(), files.is_read_only)
            .map_err(failed("mount it"))?;
        Ok(Self::Locked { mounted, _lock: lock })
    }

    /// Mounts a read-only root filesystem from `layers` (lowest layer first). Also mounts the
    /// volumes and other mounts in `mounts`.
    pub(crate) fn of_layers(layers: Vec<PathBuf>, mounts: &[Mount]) -> Result<Self, FilesError> {
        Self::read_only(layers, mounts, None)
    }

    fn read_only(layers: Vec<PathBuf>, mounts: &[Mount], workdir: Option<&str>) -> Result<Self, FilesError> {
        let (upper, work) = (PathBuf::new(), PathBuf::new());
        let overlay = OverlayDirs { layers, upper, work, is_durable: false, target: PathBuf::new() };
        mount_root(overlay, mounts, workdir, true).map(Self::ReadOnly).map_err(failed("mount it"))
    }

    fn of_process(pid: u32) -> Result<Self, FilesError> {
        let open_dir = |path: &str| {
            let dir = open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
            let stat = fstat(&dir)?;
            Ok((dir, (stat.st_dev, stat.st_ino)))
        };
        let found = open_dir(&format!("/proc/{pid}/root")).and_then(|(root, identity)| {
            // If the container has exited, a host process may have reused its process id. So return
            // an error if the opened directory is the host's root directory.
            if identity == open_dir("/")?.1 { Err(Errno::SRCH) } else { Ok(root) }
        });
        found.map(Self::Running).map_err(failed("find the container's process"))
    }
}

fn failed<E: Into<io::Error>>(step: &'static str) -> impl FnOnce(E) -> FilesError {
    move |error| FilesError::Root { step, source: error.into() }
}

fn lower_layers(files: &ContainerFiles) -> Vec<PathBuf> {
    [&files.base].into_iter().chain(&files.layers).cloned().collect()
}

/// Locks the directory that holds a container's writable layer. The shim takes the same lock,
/// because two mounts must never write to the same layer.
fn lock_home(home: &Path) -> Result<HomeLock, FilesError> {
    let step = "lock the home directory";
    let dir = fs::create_dir_all(home).and_then(|()| File::open(home)).map_err(failed(step))?;
    match flock(&dir, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => Err(failed(step)(io::Error::other(
            "the container has just started, or another client writes files to it; try again",
        ))),
        locked => locked.map(|()| HomeLock(dir)).map_err(failed(step)),
    }
}

/// Creates the directories of the writable layer if the container was never started. Returns
/// whether the layer is durable. The result is false if overlayfs last mounted the layer with the
/// `volatile` option, which does not sync to disk.
fn prepare_home(upper: &Path, work: &Path) -> io::Result<bool> {
    // Create the `work` directory last, as the runtime does. If `work` exists, `upper` is then
    // guaranteed to exist and to have the right mode.
    if !work.exists() {
        fs::create_dir_all(upper)?;
        // This mode becomes the mode of the container's root directory, so it must not depend on
        // the umask.
        fs::set_permissions(upper, Permissions::from_mode(0o755))?;
        fs::create_dir(work)?;
    }
    match remove_tree(&work.join(VOLATILE_MARK)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        // The last mount of the layer was volatile (not synced to disk). No data was lost, because
        // the machine has not restarted since then.
        removed => removed.map(|()| false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicated_file_descriptor_does_not_keep_the_directory_locked() {
        let home = tempfile::tempdir().unwrap();
        let lock = lock_home(home.path()).unwrap();
        // Simulate a fork: duplicate the descriptor.
        let _copy = lock.0.try_clone().unwrap();
        assert!(lock_home(home.path()).is_err());
        drop(lock);
        lock_home(home.path()).unwrap();
    }
}

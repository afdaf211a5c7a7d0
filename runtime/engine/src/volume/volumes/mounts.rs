//! Mounts volumes that have options. Such a volume is mounted while a running container uses it.

use std::ffi::CString;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_change, mount_remount, unmount};
use skep_runtime::disk::{RESPONSE_TIME_MAX, check_responds};

use super::{StoredVolume, Volumes};
use crate::volume::VolumeError;
use crate::volume::directories::{file_error, mount_points};
use crate::volume::options::{self, VolumeSource};

/// Per-mount flags, as opposed to flags of the whole filesystem. The kernel ignores them when it
/// creates a bind mount, so a second system call sets them.
const MOUNT_FLAGS: MountFlags = MountFlags::RDONLY
    .union(MountFlags::NOSUID)
    .union(MountFlags::NODEV)
    .union(MountFlags::NOEXEC)
    .union(MountFlags::NOATIME)
    .union(MountFlags::NODIRATIME)
    .union(MountFlags::RELATIME);

/// Time for a filesystem to finish an unmount. After that, it finishes in the background.
const UNMOUNT_WAIT: Duration = Duration::from_secs(2);

impl Volumes {
    /// Mounts a volume when a container starts, and returns the directory with the volume's files.
    /// A volume that is a plain directory needs no mount.
    ///
    /// # Errors
    /// If the volume does not exist, cannot be mounted or does not respond.
    pub fn mount(&self, name: &str, container: &str) -> Result<PathBuf, VolumeError> {
        let data = self.inner.dir.data(name);
        // Check before the lock is taken, because its holder may hang on the same filesystem.
        let bound = self.source(name, &self.existing(name)?)?.filter(VolumeSource::is_bind);
        for path in bound.iter().map(|source| Path::new(&source.device)).chain([data.as_path()]) {
            let hung = |source| VolumeError::NoResponse { name: name.to_owned(), source };
            check_responds(path, RESPONSE_TIME_MAX).map_err(hung)?;
        }
        let _lock = self.lock(name);
        self.check_unmarked(name)?;
        self.check_no_placeholder(name)?;
        if let Some(source) = self.source(name, &self.existing(name)?)? {
            mount_once(name, &source, &data)?;
            self.adopt(name, container);
        }
        self.complete_filling(name, &data)?;
        Ok(data)
    }

    /// Records that a running container uses the mount of a volume. After a restart, the daemon must
    /// call this for all running containers. The call does not access the volume's filesystem.
    pub fn adopt(&self, name: &str, container: &str) {
        if let Some(volume) = self.inner.state.lock().volumes.get_mut(name).filter(|volume| !volume.is_plain()) {
            volume.mounted_by.insert(container.to_owned());
        }
    }

    /// Records that a container has ended. Unmounts the container's volumes, unless another
    /// container uses them.
    pub fn unmount(&self, container: &str) {
        let mut unused = Vec::new();
        // Wait only for the locks of unused volumes, because another user may hang with the lock.
        for (name, volume) in &mut self.inner.state.lock().volumes {
            if volume.mounted_by.remove(container) && volume.mounted_by.is_empty() {
                unused.push(name.clone());
            }
        }
        unused.iter().for_each(|name| self.unmount_if_unused(name));
    }

    /// Unmounts unused volumes that the previous daemon left mounted. Call [`Self::adopt`] for all
    /// running containers first. Otherwise, their volumes look unused.
    pub fn unmount_unused(&self) {
        for name in self.names(|volume| volume.mounted_by.is_empty() && !volume.is_plain()) {
            self.unmount_if_unused(&name);
        }
    }

    fn unmount_if_unused(&self, name: &str) {
        let _lock = self.lock(name);
        let Some(volume) = self.stored(name) else { return };
        if !volume.mounted_by.is_empty() {
            return;
        }
        if let Err(error) = self.unmount_data(name, &volume) {
            tracing::warn!(volume = name, %error, source = ?std::error::Error::source(&error), "an unused volume is still mounted");
        }
    }

    /// Returns what must be mounted for a volume, according to the volume's options. Returns `None`
    /// if the volume is a plain directory.
    pub(super) fn source(&self, name: &str, volume: &StoredVolume) -> Result<Option<VolumeSource>, VolumeError> {
        let invalid = |reason| VolumeError::InvalidOptions { name: name.to_owned(), reason };
        options::parse(&volume.record.options).map_err(invalid)
    }

    /// Unmounts a volume with options. The caller must hold the lock of the volume.
    ///
    /// The unmount is lazy: the mount point becomes free immediately. The kernel releases the
    /// device or the server when the last open file on the volume is closed.
    pub(super) fn unmount_data(&self, name: &str, volume: &StoredVolume) -> Result<(), VolumeError> {
        let data = self.inner.dir.data(name);
        if self.source(name, volume)?.is_none() || !is_mounted(&data)? {
            return Ok(());
        }
        detach(&data)
    }
}

/// Removes a mount from the mount table. The system call then waits until the filesystem has written
/// its data. So it runs on its own thread, and a dead server blocks only this thread.
fn detach(data: &Path) -> Result<(), VolumeError> {
    let ((sender, result), target) = (mpsc::channel(), data.to_owned());
    let call = move || sender.send(unmount(&target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW));
    thread::Builder::new().spawn(call).map_err(file_error("unmount", data))?;
    loop {
        match result.recv_timeout(UNMOUNT_WAIT) {
            Ok(unmounted) => return unmounted.map_err(|error| file_error("unmount", data)(error.into())),
            Err(_) if is_mounted(data)? => {}
            Err(_) => {
                tracing::warn!(path = %data.display(), "the filesystem of an unmounted volume is slow or does not respond");
                return Ok(());
            }
        }
    }
}

pub(super) fn is_mounted(data: &Path) -> Result<bool, VolumeError> {
    Ok(mount_points(data)?.iter().any(|point| point == data))
}

/// Mounts a volume, unless it is already mounted. The previous daemon may have mounted it, or this
/// daemon may have mounted it for another container.
fn mount_once(name: &str, source: &VolumeSource, data: &Path) -> Result<(), VolumeError> {
    if is_mounted(data)? {
        return Ok(());
    }
    let address = match &source.server {
        Some(server) => Some(address_of(&server.host).map_err(|error| VolumeError::NoAddress {
            name: name.to_owned(),
            host: server.host.clone(),
            source: error,
        })?),
        None => None,
    };
    // Leave the options of the filesystem out of the error, because they can contain a password.
    make_mount(source, &source.data(address), data).map_err(|error| VolumeError::Mount {
        name: name.to_owned(),
        filesystem: source.filesystem.clone(),
        device: source.device.clone(),
        source: error,
    })
}

fn address_of(host: &str) -> io::Result<IpAddr> {
    if let Ok(address) = host.parse() {
        return Ok(address);
    }
    (host, 0).to_socket_addrs()?.next().map(|found| found.ip()).ok_or_else(|| io::ErrorKind::NotFound.into())
}

fn make_mount(source: &VolumeSource, data: &str, target: &Path) -> io::Result<()> {
    let text = CString::new(data)?;
    let mounted = mount(&source.device, target, &source.filesystem, source.flags, Some(text.as_c_str()));
    mounted.map_err(|error| match error {
        Errno::NODEV => io::Error::other("the kernel does not support this filesystem; load its module"),
        error => error.into(),
    })?;
    let finished = finish_mount(source, target);
    if finished.is_err() {
        // Undo the mount, because containers must not use it without the requested flags, such as
        // `ro`.
        unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    }
    Ok(finished?)
}

fn finish_mount(source: &VolumeSource, target: &Path) -> rustix::io::Result<()> {
    let flags = source.flags & MOUNT_FLAGS;
    if source.is_bind() && !flags.is_empty() {
        mount_remount(target, MountFlags::BIND | flags, "")?;
    }
    source.propagation.map_or(Ok(()), |propagation| mount_change(target, propagation))
}

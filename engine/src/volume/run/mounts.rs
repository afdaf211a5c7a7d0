//! Mounts volumes that have options. Such a volume is mounted while a running container uses it.

use std::ffi::CString;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_change, mount_remount, unmount};

use super::{StoredVolume, Volumes};
use crate::volume::VolumeError;
use crate::volume::disk::{file_error, mount_points};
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

impl Volumes {
    /// Mounts a volume when a container starts, and returns the directory with the volume's files.
    /// A volume that is a plain directory needs no mount.
    ///
    /// After a restart, the daemon must repeat this call for all running containers.
    ///
    /// # Errors
    /// If the volume does not exist or cannot be mounted.
    pub fn mount(&self, name: &str, container: &str) -> Result<PathBuf, VolumeError> {
        let _lock = self.lock(name);
        let volume = self.existing(name)?;
        let data = self.inner.dir.data(name);
        if let Some(source) = self.source(name, &volume)? {
            mount_once(name, &source, &data)?;
            if let Some(volume) = self.inner.state.lock().volumes.get_mut(name) {
                volume.mounted_by.insert(container.to_owned());
            }
            self.complete_filling(name, &data)?;
        }
        Ok(data)
    }

    /// Records that a container has ended. Unmounts the container's volumes, unless another
    /// container uses them.
    pub fn unmount(&self, container: &str) {
        let uses = |volume: &StoredVolume| volume.mounted_by.contains(container);
        for name in self.names(uses) {
            self.unmount_if_unused(&name, Some(container));
        }
    }

    /// Unmounts unused volumes that the previous daemon left mounted. Call [`Self::mount`] for all
    /// running containers first. Otherwise, their volumes look unused.
    pub fn unmount_unused(&self) {
        for name in self.names(|volume| volume.mounted_by.is_empty() && !volume.is_plain()) {
            self.unmount_if_unused(&name, None);
        }
    }

    fn unmount_if_unused(&self, name: &str, container: Option<&str>) {
        let _lock = self.lock(name);
        let volume = {
            let mut state = self.inner.state.lock();
            let Some(volume) = state.volumes.get_mut(name) else { return };
            container.map(|container| volume.mounted_by.remove(container));
            volume.clone()
        };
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
        let unmounted = unmount(&data, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
        unmounted.map_err(|error| file_error("unmount", &data)(error.into()))
    }
}

fn is_mounted(data: &Path) -> Result<bool, VolumeError> {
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

//! Finds and changes `/etc/hosts` and `/etc/resolv.conf` of a container that already exists.

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, fstatfs, openat, openat2};

use super::registry::{Container, ContainerDirs};
use super::runtime::Runtime;
use crate::container::ContainerId;
use crate::rootfs::mounts::{FILES, generated_path};
use crate::rootfs::targets;
use crate::shim::state::is_alive;

/// Maximum size of a file in bytes. A larger file is not changed.
const FILE_MAX: u64 = 1 << 20;

/// The magic number of the filesystem type tmpfs. *Source:* statfs(2).
const TMPFS: u64 = 0x0102_1994;

impl Runtime {
    /// Returns the paths on this machine of a container's `/etc/hostname`, `/etc/hosts` and
    /// `/etc/resolv.conf`. `home` is the directory of its writable layer. A path is `None` if the
    /// container has never run, or has the file only in memory.
    #[must_use]
    pub fn generated_files(&self, id: &ContainerId, home: &Path) -> [Option<PathBuf>; FILES.len()] {
        let dirs = ContainerDirs { home: Some(home.to_owned()), ..ContainerDirs::new(&self.config, id.as_str()) };
        FILES.map(|at| Some(generated_path(dirs.generated_files(), at)).filter(|path| path.exists()))
    }
}

/// Rewrites a generated file, such as `/etc/hosts`. Does nothing if the file is read-only or the
/// user has mounted another file over it. Errors are only logged, because the container may have
/// replaced the file on purpose.
pub(super) fn edit(container: &Container, path: &str, change: impl FnOnce(String) -> String) {
    let spec = &container.record.spec;
    if spec.read_only || targets::is_covered(&spec.mounts, path) {
        return;
    }
    let edited = open(container, path).and_then(|mut file| {
        let mut text = String::new();
        (&mut file).take(FILE_MAX).read_to_string(&mut text)?;
        let text = change(text);
        file.write_all_at(text.as_bytes(), 0)?;
        file.set_len(text.len() as u64)
    });
    if let Err(error) = edited {
        tracing::warn!(container.id = %container.id, path, %error, "a file for name resolution cannot be updated");
    }
}

/// Opens a generated file, such as `/etc/hosts`.
fn open(container: &Container, path: &str) -> io::Result<File> {
    match OpenOptions::new().read(true).write(true).open(generated_path(container.dirs.generated_files(), path)) {
        Ok(file) if file.metadata()?.len() > FILE_MAX => Err(io::ErrorKind::FileTooLarge.into()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => open_in_memory(container, path),
        other => other,
    }
}

/// Opens a generated file that exists only inside the container. The container could have replaced
/// it with a link or a device. To be safe, the path is resolved within the container's root, and the
/// file is checked before it is opened.
fn open_in_memory(container: &Container, path: &str) -> io::Result<File> {
    let init = container.live_state.lock().init.ok_or(io::ErrorKind::NotFound)?;
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let root = openat(CWD, format!("/proc/{}/root", init.pid), flags | OFlags::DIRECTORY, Mode::empty())?;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let found = File::from(openat2(&root, path, flags, Mode::empty(), resolve)?);
    let metadata = found.metadata()?;
    let is_in_memory = i128::from(fstatfs(&found)?.f_type) == i128::from(TMPFS);
    if !is_alive(init) || !metadata.is_file() || metadata.len() > FILE_MAX || !is_in_memory {
        return Err(io::Error::other("it is not the generated file"));
    }
    OpenOptions::new().read(true).write(true).open(format!("/proc/self/fd/{}", found.as_raw_fd()))
}

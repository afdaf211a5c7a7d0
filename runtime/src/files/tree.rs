//! Writes directory trees of a container to an archive.

use std::os::fd::BorrowedFd;

use rustix::fs::fstatfs;

use super::file::FileHandle;
use super::tar_writer::TarWriter;
use super::walk::Walk;
use crate::files::FilesError;

/// Magic numbers of the kernel's virtual filesystems: proc, sysfs, cgroup, cgroup2, devpts, mqueue,
/// debugfs, tracefs, securityfs, bpf, configfs, efivarfs, binfmt_misc, fusectl and nsfs. Archives
/// omit the content of these filesystems, because reading some of their files blocks or never ends.
/// *Source:* statfs(2).
const KERNEL_FILESYSTEMS: [i64; 15] = [
    0x9fa0,
    0x6265_6572,
    0x0027_e0eb,
    0x6367_7270,
    0x1cd1,
    0x1980_0202,
    0x6462_6720,
    0x7472_6163,
    0x7363_6673,
    0xcafe_4a11,
    0x6265_6570,
    0xde5e_81e4,
    0x4249_4e4d,
    0x6573_5543,
    0x6e73_6673,
];

/// How much of a file or directory is added to an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Inclusion {
    /// The file and everything below it.
    All,
    /// The directory without its content.
    OnlyDirectory,
    /// Nothing.
    Nothing,
}

/// Adds the files below the directory `start` to the archive. Each name in the archive begins with
/// `prefix`. The callback `select` gets the path of each file, relative to `start`, and decides how
/// much of the file is added.
pub(crate) fn add_content(
    tar: &mut TarWriter<'_>,
    start: &FileHandle,
    prefix: &[u8],
    mut select: impl FnMut(&[u8], &FileHandle) -> Inclusion,
) -> Result<(), FilesError> {
    let dir = start.open_dir().map_err(|error| FilesError::File {
        action: "open",
        path: super::walk::shown(prefix),
        source: error.into(),
    })?;
    let mut walk = Walk::new(dir)?;
    while let Some(file) = walk.next()? {
        let inclusion = select(walk.path(), &file);
        if inclusion == Inclusion::Nothing {
            continue;
        }
        tar.add(&[prefix, walk.path()].concat(), &file)?;
        if file.is_dir() && inclusion == Inclusion::All {
            walk.enter(&file)?;
        }
    }
    Ok(())
}

/// Recognises system directories: `/dev`, and kernel filesystems such as `/proc`. As in Docker, a
/// copy omits the content of any system directory inside the copied tree.
pub(crate) struct SystemMounts {
    /// Device number of the directory that is copied.
    outside: u64,
    /// Device and inode number of `/dev`. `None` if nothing is mounted there.
    devices: Option<(u64, u64)>,
}

impl SystemMounts {
    /// Creates the filter for copying the directory `start`. The argument `root` is the container's
    /// root directory.
    pub(crate) fn new(start: &FileHandle, root: BorrowedFd<'_>) -> Self {
        let devices = FileHandle::open(root, "dev").ok().filter(|dev| dev.stat.st_dev != start.stat.st_dev);
        Self { outside: start.stat.st_dev, devices: devices.map(|dev| (dev.stat.st_dev, dev.stat.st_ino)) }
    }

    pub(crate) fn select(&self, file: &FileHandle) -> Inclusion {
        if !file.is_dir() || file.stat.st_dev == self.outside {
            return Inclusion::All;
        }
        let is_device_dir = self.devices == Some((file.stat.st_dev, file.stat.st_ino));
        let is_kernel = || fstatfs(&file.fd).is_ok_and(|found| KERNEL_FILESYSTEMS.contains(&found.f_type));
        if is_device_dir || is_kernel() { Inclusion::OnlyDirectory } else { Inclusion::All }
    }
}

//! Decides whether the writes to a filesystem can be traced, and finds its disk.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FsWord, fstatfs, major, minor};

use super::lapse::TrackingObstacle;

/// The unit of the block layer, whatever the disk.
pub(super) const SECTOR_BYTES: u64 = 512;

/// *Source:* `statfs(2)`.
const EXT4: FsWord = 0xef53;
const XFS: FsWord = 0x5846_5342;

/// A whole disk, or a device of LVM or md.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TracedDisk {
    /// Its folder in sysfs.
    folder: PathBuf,
    /// Its number, as the kernel writes it in events.
    pub(super) number: u32,
    /// The events for its writes. A device without a queue of its own has no requests, and may split a write.
    pub(super) events: &'static [&'static str],
}

/// A filesystem whose writes can be traced.
pub(super) struct TracedFilesystem {
    pub(super) disk: TracedDisk,
    /// The byte of the disk at which it begins.
    pub(super) start: u64,
    /// The events of the calls that move extents without a write. Two such calls can restore the map of a file.
    pub(super) shift_events: [&'static str; 2],
}

impl TracedFilesystem {
    pub(super) fn of(root: &File) -> Result<Self, TrackingObstacle> {
        let unknown = || TrackingObstacle::of_call::<io::Error>("find its disk");
        let kind = fstatfs(root).map_err(io::Error::from).map_err(unknown())?.f_type;
        let shift_events = match kind {
            EXT4 => ["ext4/ext4_collapse_range", "ext4/ext4_insert_range"],
            XFS => ["xfs/xfs_collapse_file_space", "xfs/xfs_insert_file_space"],
            _ => return Err(TrackingObstacle::Filesystem),
        };
        let device = root.metadata().map_err(unknown())?.dev();
        let number = format!("{}:{}", major(device), minor(device));
        let folder = fs::canonicalize(format!("/sys/dev/block/{number}")).map_err(unknown())?;
        let options = mount_options(kind, &number, &folder).map_err(unknown())?;
        if let Some(option) = options.split([',', '\n']).find(|option| hides_writes(option)) {
            return Err(TrackingObstacle::MountOption(option.to_owned()));
        }
        let (disk, start) = TracedDisk::of_device(folder).map_err(unknown())?;
        Ok(Self { disk, start, shift_events })
    }
}

impl TracedDisk {
    /// Returns the disk of a device in sysfs, and the byte at which the device begins on it.
    fn of_device(mut folder: PathBuf) -> io::Result<(Self, u64)> {
        let mut start = 0;
        if folder.join("partition").exists() {
            start = parsed::<u64>(&fs::read_to_string(folder.join("start"))?)? * SECTOR_BYTES;
            folder.pop();
        }
        let text = fs::read_to_string(folder.join("dev"))?;
        let (major, minor) = text.split_once(':').ok_or(io::ErrorKind::InvalidData)?;
        let events: &[_] = if folder.join("mq").exists() {
            &["block_rq_complete"]
        } else {
            &["block_bio_complete", "block_bio_queue"]
        };
        Ok((Self { number: parsed::<u32>(major)? << 20 | parsed::<u32>(minor)?, folder, events }, start))
    }

    /// Returns the sectors that the disk has written, by its own counter. *Source:* `Documentation/block/stat.rst`.
    pub(super) fn written_sectors(&self) -> io::Result<u64> {
        parsed(fs::read_to_string(self.folder.join("stat"))?.split_whitespace().nth(6).unwrap_or_default())
    }
}

/// Returns the options of a filesystem. The list of mounts lacks those that ext4 has in its superblock.
fn mount_options(kind: FsWord, number: &str, device: &Path) -> io::Result<String> {
    if kind == EXT4 {
        return fs::read_to_string(
            Path::new("/proc/fs/ext4").join(device.file_name().unwrap_or_default()).join("options"),
        );
    }
    let mounts = String::from_utf8_lossy(&fs::read("/proc/self/mountinfo")?).into_owned();
    let mount = mounts.lines().find(|line| line.split(' ').nth(2) == Some(number));
    Ok(mount.and_then(|line| line.rsplit(' ').next()).ok_or(io::ErrorKind::NotFound)?.to_owned())
}

fn hides_writes(option: &str) -> bool {
    matches!(option, "data=journal" | "dax" | "dax=always") || option.starts_with("rtdev=")
}

fn parsed<T: std::str::FromStr>(text: &str) -> io::Result<T> {
    text.trim().parse().map_err(|_| io::ErrorKind::InvalidData.into())
}

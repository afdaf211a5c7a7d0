//! Reserves disk blocks, so that the Raft log can still grow when the disk is full.
//!
//! Removing a service releases disk space, but the removal must first be written to the log. So a
//! manager with a full disk needs reserved space to accept removals. The reserve is a file of zeros
//! beside the log files. When there is no space for a new log file, the reserve file is renamed and
//! becomes the new log file. While the reserve exists, the log accepts every change. After the
//! reserve has been used, the log accepts only changes that release disk space.
#![expect(clippy::disallowed_methods, reason = "driver: owns the log's files")]

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use skep_proto::disk::allocate;

/// Size of the reserve in bytes. The removal of a task takes about 200 bytes of the log, so the
/// reserve is enough to remove 20,000 tasks.
pub(super) const RESERVE_BYTES: u64 = 4 << 20;

/// Name of the reserve file. It is different from the names of log files, so a starting manager
/// does not read this file.
const NAME: &str = "reserve";

/// The reserve file of the log.
#[derive(Debug)]
pub(super) struct Reserve {
    path: PathBuf,
    is_kept: bool,
}

impl Reserve {
    /// Opens or creates the reserve in the directory of the log files. If the disk is too full, the
    /// log has no reserve.
    pub(super) fn open(dir: &Path) -> Self {
        let mut reserve = Self { path: dir.join(NAME), is_kept: false };
        reserve.is_kept = fs::metadata(&reserve.path).is_ok_and(|file| file.len() == RESERVE_BYTES);
        reserve.refill();
        reserve
    }

    /// Returns whether the reserve file exists.
    pub(super) fn is_kept(&self) -> bool {
        self.is_kept
    }

    /// Recreates the reserve file if the log has used it. Returns whether the file exists now.
    pub(super) fn refill(&mut self) -> bool {
        if !self.is_kept {
            self.is_kept = self.make().is_ok();
            if !self.is_kept {
                // Delete the unfinished file, because it still uses disk space.
                drop(fs::remove_file(&self.path));
            }
        }
        self.is_kept
    }

    fn make(&self) -> io::Result<()> {
        let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&self.path)?;
        allocate(&file, RESERVE_BYTES)?;
        file.sync_all()
    }

    /// Renames the reserve file to `path` and opens the file. Its disk blocks stay allocated and
    /// contain zeros.
    pub(super) fn use_as(&mut self, path: &Path) -> io::Result<File> {
        fs::rename(&self.path, path)?;
        self.is_kept = false;
        OpenOptions::new().write(true).open(path)
    }
}

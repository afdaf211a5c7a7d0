//! Gives unpacked files their exact times. An archive has whole seconds, with which `make` can miss
//! that a source is newer than its result in a cache mount.

use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, utimensat};

use super::FileList;

/// Sets the times in `dir`, into which the archive of `files` was unpacked.
pub(crate) fn restore_times(files: &FileList, dir: &Path) {
    let Ok(dir) = fs::File::open(dir) else { return };
    for (path, node) in files.iter().filter(|(_, node)| node.content().is_some()) {
        set_time(&dir, path, node.modified_s, node.modified_subsec_ns);
    }
}

/// Sets the times in `copy`, into which the archive of the directory `original` was unpacked.
pub(crate) fn copy_times(original: &Path, copy: &Path) -> io::Result<()> {
    for entry in fs::read_dir(original)? {
        let entry = entry?;
        let (metadata, place) = (entry.metadata()?, copy.join(entry.file_name()));
        if metadata.is_dir() {
            copy_times(&entry.path(), &place)?;
        } else if metadata.is_file() {
            set_time(CWD, &place, metadata.mtime(), metadata.mtime_nsec());
        }
    }
    Ok(())
}

fn set_time(dir: impl AsFd, path: &Path, tv_sec: i64, tv_nsec: i64) {
    if tv_nsec != 0 {
        let time = Timespec { tv_sec, tv_nsec };
        // The unpacking skips some names, such as those of whiteouts.
        let _ =
            utimensat(dir, path, &Timestamps { last_access: time, last_modification: time }, AtFlags::SYMLINK_NOFOLLOW);
    }
}

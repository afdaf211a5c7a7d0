//! Finds out whether a restored copy has the same files as the data that it would replace.
//!
//! The writers still run, so any doubt counts as a difference, and the restore goes on.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};

/// The contents are read for this long, because the job shows no progress meanwhile. The sizes and times of the
/// remaining files then decide.
const READ_TIME_MAX: Duration = Duration::from_secs(30);

const BLOCK_BYTES: u64 = 1 << 20;

/// Returns whether two folders or files are the same. `skipped` has paths below them that do not count.
pub(super) fn is_same(copy: &Path, present: &Path, skipped: &[String]) -> bool {
    let skipped = Vec::from_iter(skipped.iter().flat_map(|inner| [copy.join(inner), present.join(inner)]));
    let Ok(Some(files)) = alike_files(copy, present, &skipped) else { return false };
    let deadline = Instant::now() + READ_TIME_MAX;
    files.iter().all(|pair| has_same_content(pair, deadline).unwrap_or(false))
}

/// Returns the pairs of regular files, or `None` if a name or an attribute differs.
fn alike_files(copy: &Path, present: &Path, skipped: &[PathBuf]) -> io::Result<Option<Vec<[PathBuf; 2]>>> {
    // The snapshot of a single mounted file does not have its time.
    let has_times = copy.is_dir();
    let mut files = Vec::new();
    let mut open = vec![[copy.to_owned(), present.to_owned()]];
    while let Some([copy, present]) = open.pop() {
        let found = fs::symlink_metadata(&copy)?;
        if !has_same_attributes(&found, &fs::symlink_metadata(&present)?, has_times) {
            return Ok(None);
        }
        if found.is_dir() {
            let (own, others) = (entries(&copy, skipped)?, entries(&present, skipped)?);
            if !own.keys().eq(others.keys()) {
                return Ok(None);
            }
            open.extend(own.into_values().zip(others.into_values()).map(<[PathBuf; 2]>::from));
        } else if found.is_file() {
            files.push([copy, present]);
        } else if found.is_symlink() && fs::read_link(&copy)? != fs::read_link(&present)? {
            return Ok(None);
        }
    }
    Ok(Some(files))
}

fn has_same_attributes(copy: &Metadata, present: &Metadata, has_times: bool) -> bool {
    let access = |it: &Metadata| (it.mode(), it.uid(), it.gid(), it.rdev());
    let version = |it: &Metadata| (it.len(), has_times.then(|| (it.mtime(), it.mtime_nsec())));
    access(copy) == access(present) && (!copy.is_file() || version(copy) == version(present))
}

/// Returns the entries that a snapshot of a folder has.
fn entries(folder: &Path, skipped: &[PathBuf]) -> io::Result<BTreeMap<OsString, PathBuf>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if !entry.file_type()?.is_socket() && !skipped.contains(&entry.path()) {
            all.insert(entry.file_name(), entry.path());
        }
    }
    Ok(all)
}

fn has_same_content([copy, present]: &[PathBuf; 2], deadline: Instant) -> io::Result<bool> {
    // A container may have put a link or a pipe in the place of the file.
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let open = |path: &Path| rustix::fs::open(path, flags, Mode::empty()).map(File::from);
    let next_block = |file: &File| {
        let mut block = Vec::new();
        file.take(BLOCK_BYTES).read_to_end(&mut block).map(|_| block)
    };
    let (copy, present) = (open(copy)?, open(present)?);
    while Instant::now() < deadline {
        let block = next_block(&copy)?;
        if block != next_block(&present)? {
            return Ok(false);
        }
        if block.is_empty() {
            break;
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::os::unix::net::UnixListener;
    use std::time::UNIX_EPOCH;

    use super::*;

    fn write(folder: &Path, text: &str) {
        fs::write(folder.join("deep/rows"), text).unwrap();
        File::open(folder.join("deep/rows")).unwrap().set_modified(UNIX_EPOCH).unwrap();
    }

    #[test]
    fn each_change_that_a_restore_would_undo_is_a_difference() {
        type Edit = fn(&Path) -> io::Result<()>;
        let cases: [(Edit, bool); 8] = [
            (|_| Ok(()), true),
            (|it| UnixListener::bind(it.join("socket")).map(drop), true),
            (|it| fs::create_dir(it.join("deep/inner")), true),
            (|it| fs::write(it.join("new"), ""), false),
            (|it| fs::remove_file(it.join("deep/rows")), false),
            (|it| fs::set_permissions(it.join("deep/rows"), PermissionsExt::from_mode(0o400)), false),
            (|it| fs::remove_file(it.join("link")).and_then(|()| symlink("other", it.join("link"))), false),
            (
                |it| {
                    write(it, "evil");
                    Ok(())
                },
                false,
            ),
        ];
        for (number, (edit, expected)) in cases.into_iter().enumerate() {
            let dir = tempfile::tempdir().unwrap();
            let [copy, present] = ["copy", "present"].map(|name| dir.path().join(name));
            for folder in [&copy, &present] {
                fs::create_dir_all(folder.join("deep")).unwrap();
                symlink("deep", folder.join("link")).unwrap();
                write(folder, "good");
            }
            edit(&present).unwrap();
            assert_eq!(is_same(&copy, &present, &["deep/inner".to_owned()]), expected, "case {number}");
        }
    }
}

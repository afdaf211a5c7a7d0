//! Writes the backup file. The file gets its final name only when it is complete and on the disk.

use std::fs::{self, File, OpenOptions};
use std::io::{BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use skep_proto::disk::sync_parent;

/// A file that is written under a temporary name. If this struct is dropped before `finish` is
/// called, the temporary file is removed.
#[derive(Debug)]
pub(crate) struct AtomicFile {
    path: PathBuf,
    temporary: PathBuf,
    out: Option<BufWriter<File>>,
    force: bool,
}

impl AtomicFile {
    /// Creates the temporary file in the directory of `path`. Only the owner can read the file.
    ///
    /// # Errors
    /// If `path` exists and `force` is not set, or if the disk returns an error.
    pub(crate) fn create(path: &Path, force: bool) -> anyhow::Result<Self> {
        if path.is_dir() {
            bail!("write the backup {}: the path is a directory; give the name of a file", path.display());
        }
        if path.exists() && !force {
            bail!("{}", already_exists(path));
        }
        let name = path
            .file_name()
            .with_context(|| format!("write the backup {}: the path has no file name", path.display()))?;
        let temporary = path.with_file_name(format!(".{}.{}.part", name.to_string_lossy(), std::process::id()));
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary);
        let file = file.with_context(|| format!("write the backup {}", path.display()))?;
        Ok(Self { path: path.to_owned(), temporary, out: Some(BufWriter::new(file)), force })
    }

    /// Writes all data to the disk, and renames the file to its final name. Returns the file size
    /// in bytes.
    ///
    /// # Errors
    /// If the disk returns an error, or if another process has created a file with this name.
    pub(crate) fn finish(mut self) -> anyhow::Result<u64> {
        let writing = || format!("write the backup {}", self.path.display());
        let out = self.out.take().context("write the backup: the file is already finished")?;
        let file = out.into_inner().map_err(|error| error.into_error()).with_context(writing)?;
        file.sync_all().with_context(writing)?;
        let bytes = file.metadata().with_context(writing)?.len();
        self.move_into_place()?;
        sync_parent(&self.path).with_context(writing)?;
        Ok(bytes)
    }

    fn move_into_place(&self) -> anyhow::Result<()> {
        let writing = || format!("write the backup {}", self.path.display());
        if self.force {
            return fs::rename(&self.temporary, &self.path).with_context(writing);
        }
        match renameat_with(CWD, &self.temporary, CWD, &self.path, RenameFlags::NOREPLACE) {
            Ok(()) => Ok(()),
            Err(Errno::EXIST) => bail!("{}", already_exists(&self.path)),
            // Some file systems do not support NOREPLACE. A normal rename is acceptable, because
            // the destination did not exist when the temporary file was created.
            Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => {
                fs::rename(&self.temporary, &self.path).with_context(writing)
            }
            Err(error) => Err(error).with_context(writing),
        }
    }
}

impl Write for AtomicFile {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.out.as_mut().map_or(Ok(0), |out| out.write(bytes))
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.out.as_mut().map_or(Ok(()), Write::flush)
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        // After `finish`, the temporary file no longer exists, so an error does not matter.
        let _ = fs::remove_file(&self.temporary);
    }
}

fn already_exists(path: &Path) -> String {
    format!(
        "write the backup {}: the file already exists; choose another name, or use --force to replace it",
        path.display()
    )
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn unfinished_backup_file_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let mut file = AtomicFile::create(&path, false).unwrap();
        file.write_all(b"half").unwrap();
        assert!(!path.exists());
        drop(file);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        let mut file = AtomicFile::create(&path, false).unwrap();
        file.write_all(b"whole").unwrap();
        assert_eq!(file.finish().unwrap(), 5);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(AtomicFile::create(&path, false).unwrap_err().to_string().contains("--force"));
        let mut file = AtomicFile::create(&path, true).unwrap();
        file.write_all(b"other").unwrap();
        file.finish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"other");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn backup_does_not_overwrite_a_concurrently_created_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let file = AtomicFile::create(&path, false).unwrap();
        fs::write(&path, b"mine").unwrap();
        assert!(file.finish().unwrap_err().to_string().contains("already exists"));
        assert_eq!(fs::read(&path).unwrap(), b"mine");
        assert!(AtomicFile::create(dir.path(), true).unwrap_err().to_string().contains("is a directory"));
        assert!(AtomicFile::create(&dir.path().join("no/such"), false).is_err());
    }
}

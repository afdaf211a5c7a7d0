//! The local files of a capture. They never take the last free space from the application.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::PathBuf;

use redb::{BackendError, Database, Key, StorageBackend, Table, TableDefinition, Value, WriteTransaction};
use rustix::fs::fstatvfs;

use crate::error::{RepoError, RepoErrorKind, Result};

/// A capture fails before it leaves less free space than this, or than half of what it found.
const RESERVE_BYTES: u64 = 2 << 30;
/// A capture fails before one of its files grows larger.
const FILE_BYTES_MAX: u64 = 4 << 30;

/// The folder for one volume, locked against a second capture.
pub(super) struct WorkFolder {
    pub(super) path: PathBuf,
    lock: File,
    reserve: u64,
}

impl WorkFolder {
    pub(super) fn open(path: PathBuf) -> Result<Self> {
        let failed = |error| RepoError::file("use", &path, error);
        DirBuilder::new().recursive(true).mode(0o700).create(&path).map_err(failed)?;
        let lock = File::create(path.join("lock")).map_err(failed)?;
        lock.try_lock().map_err(|error| match error {
            fs::TryLockError::WouldBlock => {
                RepoError::new(RepoErrorKind::Locked, "another snapshot of this data is running")
            }
            fs::TryLockError::Error(error) => failed(error),
        })?;
        let reserve = RESERVE_BYTES.min(free_bytes(&lock).map_err(failed)? / 2);
        Ok(Self { path, lock, reserve })
    }

    pub(super) fn create(&self, name: &str) -> Result<ScratchFile> {
        let path = self.path.join(name);
        let opened = File::options().read(true).write(true).create(true).truncate(true).open(&path);
        let file = opened.map_err(|error| RepoError::file("create", &path, error))?;
        Ok(ScratchFile {
            output: BufWriter::with_capacity(64 << 10, GuardedFile { file, reserve: self.reserve }),
            length: 0,
        })
    }

    /// Returns a file without a name, which also disappears after a crash.
    pub(super) fn unnamed(&self) -> Result<ScratchFile> {
        let file = self.create("scratch")?;
        fs::remove_file(self.path.join("scratch")).map_err(scratch_error)?;
        Ok(file)
    }
}

impl Drop for WorkFolder {
    fn drop(&mut self) {
        // Closing is not enough while a new child process still has a copy of the descriptor.
        let _ = self.lock.unlock();
    }
}

/// A file that only grows.
pub(super) struct ScratchFile {
    output: BufWriter<GuardedFile>,
    length: u64,
}

impl ScratchFile {
    /// Appends bytes, and returns their offset.
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<u64> {
        let offset = self.length;
        self.length += bytes.len() as u64;
        check_length(self.length)?;
        self.output.write_all(bytes).map(|()| offset)
    }

    /// Returns the file with all that was appended.
    pub(super) fn file(&mut self) -> io::Result<&File> {
        self.output.flush()?;
        Ok(&self.output.get_ref().file)
    }

    pub(super) fn read(&mut self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.file()?.read_exact_at(&mut bytes, offset).map(|()| bytes)
    }

    /// Returns the empty file with this many bytes of memory before it.
    pub(super) fn with_buffer(self, bytes: usize) -> Self {
        Self { output: BufWriter::with_capacity(bytes, self.output.into_parts().0), ..self }
    }

    pub(super) fn check_room(&self) -> io::Result<()> {
        self.output.get_ref().check_room(0)
    }

    /// Fails if this many further bytes could not be appended.
    pub(super) fn check_fits(&self, bytes: u64) -> io::Result<()> {
        check_length(self.length + bytes)?;
        self.output.get_ref().check_room(bytes)
    }
}

/// A database in a file without a name. Its one transaction never commits, so memory holds only its cache.
pub(super) struct ScratchTables {
    transaction: WriteTransaction,
    _database: Database,
}

impl ScratchTables {
    const CACHE_BYTES: usize = 4 << 20;

    pub(super) fn new(work: &WorkFolder) -> Result<Self> {
        let file = work.unnamed()?.output.into_parts().0;
        let database = Database::builder().set_cache_size(Self::CACHE_BYTES).create_with_backend(file);
        let database = database.map_err(table_error)?;
        Ok(Self { transaction: database.begin_write().map_err(table_error)?, _database: database })
    }

    pub(super) fn with<K: Key + 'static, V: Value + 'static, T>(
        &self,
        table: TableDefinition<'static, K, V>,
        work: impl FnOnce(&mut Table<'_, K, V>) -> redb::Result<T>,
    ) -> Result<T> {
        work(&mut self.transaction.open_table(table).map_err(table_error)?).map_err(table_error)
    }
}

fn table_error(error: impl ToString) -> RepoError {
    RepoError::new(RepoErrorKind::Local, error.to_string())
}

/// Returns the keys of one directory, in a table whose keys are a directory and a name.
pub(super) fn names_in(folder: u64) -> Range<(u64, &'static [u8])> {
    (folder, &[][..])..(folder + 1, &[][..])
}

fn check_length(bytes: u64) -> io::Result<()> {
    if bytes <= FILE_BYTES_MAX {
        return Ok(());
    }
    let message = format!("more than {} GiB changed while the snapshot was prepared", FILE_BYTES_MAX >> 30);
    Err(RepoError::new(RepoErrorKind::SpoolFull, message).into())
}

#[derive(Debug)]
struct GuardedFile {
    file: File,
    reserve: u64,
}

impl GuardedFile {
    fn check_room(&self, bytes: u64) -> io::Result<()> {
        if free_bytes(&self.file)? >= self.reserve + bytes {
            return Ok(());
        }
        let message = "the local disk has too little free space for the changes during the snapshot";
        Err(RepoError::new(RepoErrorKind::SpoolFull, message).into())
    }
}

impl Write for GuardedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check_room(bytes.len() as u64)?;
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl StorageBackend for GuardedFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.file.read_exact_at(out, offset)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.check_room(len.saturating_sub(self.file.metadata()?.len()))?;
        Ok(self.file.set_len(len)?)
    }

    /// The file ends with the process, so it needs no sync.
    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.file.write_all_at(data, offset)?)
    }
}

fn free_bytes(file: &File) -> io::Result<u64> {
    let disk = fstatvfs(file)?;
    // A filesystem without a size limit reports no blocks at all.
    Ok(if disk.f_blocks == 0 { u64::MAX } else { disk.f_bavail.saturating_mul(disk.f_frsize) })
}

pub(super) fn scratch_error(error: io::Error) -> RepoError {
    RepoError::local("use a temporary file of the snapshot", error)
}

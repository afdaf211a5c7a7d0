//! Describes one file, wherever its content is stored.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ring::digest::{Context, SHA256};
use rustix::fs::FileType;
use skep_wire::build::read_xattrs;
use tokio_util::sync::CancellationToken;

use crate::cancel::Cancellable;

/// The size of one read or write.
pub(super) const BUFFER_BYTES: usize = 64 << 10;

/// A SHA-256.
pub(crate) type FileHash = [u8; 32];

/// Files with their paths, each directory before its content.
pub(crate) type FileList = Vec<(PathBuf, Arc<FileNode>)>;

/// A file, directory or link without its name.
#[derive(Clone, Debug)]
pub(crate) struct FileNode {
    pub(crate) kind: FileKind,
    /// The user and the group.
    pub(crate) owner: (u32, u32),
    pub(crate) mode: u32,
    pub(crate) modified_s: i64,
    pub(crate) modified_subsec_ns: i64,
    pub(crate) xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

#[derive(Clone, Debug)]
pub(crate) enum FileKind {
    Regular(FileContent),
    Directory,
    Symlink(PathBuf),
    /// A pipe, a socket or a device with its number.
    Special(FileType, u64),
}

/// A range of a file on this machine.
#[derive(Clone, Debug)]
pub(crate) struct FileContent {
    pub(crate) file: Arc<Path>,
    pub(crate) offset: u64,
    pub(crate) size_bytes: u64,
    /// The hash, if it is known already.
    pub(crate) hash: Option<FileHash>,
    /// The device and the inode of a file that has hard links.
    pub(crate) inode: Option<(u64, u64)>,
}

impl FileContent {
    pub(crate) fn whole(file: &Path, size_bytes: u64) -> Self {
        Self { file: file.into(), offset: 0, size_bytes, hash: None, inode: None }
    }

    pub(crate) fn open(&self) -> io::Result<io::Take<File>> {
        let mut file = File::open(&self.file)?;
        file.seek(SeekFrom::Start(self.offset))?;
        Ok(file.take(self.size_bytes))
    }

    fn hash(&self, cancel: &CancellationToken) -> io::Result<FileHash> {
        if let Some(hash) = self.hash {
            return Ok(hash);
        }
        let mut hash = HashWriter::new();
        io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, self.open()?), &mut Cancellable(&mut hash, cancel))?;
        Ok(hash.finish())
    }
}

impl FileNode {
    /// Returns a new file of the user root.
    pub(crate) fn new(kind: FileKind, mode: u32) -> Self {
        let now = jiff::Timestamp::now();
        let (modified_s, modified_subsec_ns) = (now.as_second(), now.subsec_nanosecond().into());
        Self { kind, owner: (0, 0), mode, modified_s, modified_subsec_ns, xattrs: Vec::new() }
    }

    pub(crate) fn directory() -> Self {
        Self::new(FileKind::Directory, 0o755)
    }

    /// Returns the file with this Unix time, if there is one.
    pub(crate) fn dated(self, seconds: Option<i64>) -> Self {
        match seconds {
            Some(modified_s) => Self { modified_s, modified_subsec_ns: 0, ..self },
            None => self,
        }
    }

    /// Describes a file of this machine without following a link.
    pub(crate) fn read(path: &Path, metadata: &Metadata) -> io::Result<Self> {
        let kind = match FileType::from_raw_mode(metadata.mode()) {
            FileType::Directory => FileKind::Directory,
            FileType::Symlink => FileKind::Symlink(fs::read_link(path)?),
            FileType::RegularFile => {
                let inode = (metadata.nlink() > 1).then(|| (metadata.dev(), metadata.ino()));
                FileKind::Regular(FileContent { inode, ..FileContent::whole(path, metadata.len()) })
            }
            other => FileKind::Special(other, metadata.rdev()),
        };
        let (owner, mode) = ((metadata.uid(), metadata.gid()), metadata.mode() & 0o7777);
        let (modified_s, modified_subsec_ns) = (metadata.mtime(), metadata.mtime_nsec());
        Ok(Self { kind, owner, mode, modified_s, modified_subsec_ns, xattrs: read_xattrs(path)? })
    }

    pub(crate) fn is_dir(&self) -> bool {
        matches!(self.kind, FileKind::Directory)
    }

    pub(crate) fn content(&self) -> Option<&FileContent> {
        if let FileKind::Regular(content) = &self.kind { Some(content) } else { None }
    }

    /// Returns a hard link to a file that has no inode of its own. No real device has the number 0.
    pub(crate) fn link(node: &mut Arc<Self>) -> Arc<Self> {
        static NEXT_INODE: AtomicU64 = AtomicU64::new(0);
        if let FileKind::Regular(content) = &mut Arc::make_mut(node).kind {
            content.inode.get_or_insert_with(|| (0, NEXT_INODE.fetch_add(1, Ordering::Relaxed)));
        }
        Arc::clone(node)
    }

    /// Returns a hash of everything except the time.
    pub(crate) fn fingerprint(&self, cancel: &CancellationToken) -> io::Result<FileHash> {
        let mut hash = HashWriter::new();
        match &self.kind {
            FileKind::Regular(content) => hash.field(b"file").field(&content.hash(cancel)?),
            FileKind::Directory => hash.field(b"directory"),
            FileKind::Symlink(target) => hash.field(b"link").field(target.as_os_str().as_bytes()),
            FileKind::Special(kind, number) => {
                hash.field(&kind.as_raw_mode().to_le_bytes()).field(&number.to_le_bytes())
            }
        };
        hash.field([self.owner.0, self.owner.1, self.mode].map(u32::to_le_bytes).as_flattened());
        for (name, value) in &self.xattrs {
            hash.field(name).field(value);
        }
        Ok(hash.finish())
    }
}

pub(crate) fn path_of(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// Computes a [`FileHash`].
pub(crate) struct HashWriter(Context);

impl HashWriter {
    pub(crate) fn new() -> Self {
        Self(Context::new(&SHA256))
    }

    /// Adds bytes with their length, so that they cannot be confused with the next field.
    pub(crate) fn field(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.update(&(bytes.len() as u64).to_le_bytes());
        self.0.update(bytes);
        self
    }

    pub(crate) fn finish(self) -> FileHash {
        self.0.finish().as_ref().try_into().expect("a SHA-256 has 32 bytes")
    }
}

impl Write for HashWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

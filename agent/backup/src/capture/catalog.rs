//! Remembers the pieces of each file that was read: for the pause, and for the next run.
//!
//! The records are in a file, and memory holds 16 bytes for each. A catalog is valid only until the
//! machine restarts, because a power cut can keep the new content of a file and lose its change time.

use std::fs::{self, File, Metadata};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::LazyLock;

use bytes::{Buf, BufMut};
use rustix::fs::{Statx, makedev};
use twox_hash::XxHash3_128;

use super::scratch::{ScratchFile, WorkFolder, scratch_error};
use crate::error::Result;
use crate::format::{ContentId, TreeNode, random};

const NAME: &str = "catalog";
const NEW_NAME: &str = "catalog.new";
const HEAD_BYTES: usize = 40;
const PIECE_RECORD_BYTES: usize = 48;

/// A hash that is quick enough for the pause. Its seed is secret, so applications cannot plan collisions.
#[derive(Clone, Copy)]
pub(super) struct QuickHasher(u64);

impl QuickHasher {
    pub(super) fn hash(self, bytes: &[u8]) -> u128 {
        XxHash3_128::oneshot_with_seed(self.0, bytes)
    }
}

/// One state of a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct FileVersion {
    /// Finds the record. Two files with the same key only cause more work.
    key: u64,
    /// Differs after every change. Zero equals no state.
    stamp: u128,
}

impl FileVersion {
    pub(super) fn of(file: &Metadata) -> Self {
        Self::new(
            [file.ctime(), file.ctime_nsec(), file.mtime(), file.mtime_nsec()],
            file.dev(),
            file.ino(),
            file.len(),
        )
    }

    pub(super) fn of_statx(file: &Statx) -> Self {
        let [changed, modified] = [file.stx_ctime, file.stx_mtime];
        let times = [changed.tv_sec, changed.tv_nsec.into(), modified.tv_sec, modified.tv_nsec.into()];
        let device = makedev(file.stx_dev_major, file.stx_dev_minor);
        Self::new(times, device, file.stx_ino, file.stx_size)
    }

    fn new(times: [i64; 4], device: u64, inode: u64, size: u64) -> Self {
        let place = [device, inode, size, 0].map(u64::to_le_bytes);
        let stamp = XxHash3_128::oneshot([times.map(i64::to_le_bytes), place].as_flattened().as_flattened());
        Self { key: inode ^ device.reverse_bits(), stamp }
    }

    pub(super) fn stamp(self) -> [u8; 16] {
        self.stamp.to_le_bytes()
    }

    pub(super) fn number(self) -> u128 {
        self.stamp
    }

    pub(super) fn of_immutable(name: &str) -> Self {
        let mut hash = &ContentId::of(name.as_bytes()).0[..];
        Self { key: hash.get_u64(), stamp: hash.get_u128() }
    }

    /// Returns the version for a file that can change without a new change time.
    pub(super) fn uncertain(self) -> Self {
        Self { stamp: 0, ..self }
    }
}

/// The content of a file, as it was uploaded.
#[derive(Default)]
pub(super) struct FileContent {
    pub(super) size: u64,
    pub(super) piece_bytes: u32,
    pub(super) ids: Vec<ContentId>,
    /// The quick hash of each piece, if a catalog will get the content.
    pub(super) hashes: Vec<u128>,
}

impl FileContent {
    pub(super) fn move_into(self, node: &mut TreeNode) {
        node.size = self.size;
        node.content = Some(self.ids);
    }
}

/// The start of a record. The pieces follow it.
pub(super) struct CatalogRecord {
    pub(super) version: FileVersion,
    pub(super) offset: u64,
    size: u64,
    piece_bytes: u32,
    pieces: u32,
}

impl CatalogRecord {
    fn decode(mut head: &[u8], offset: u64) -> Self {
        let version = FileVersion { key: head.get_u64(), stamp: head.get_u128() };
        Self { version, offset, size: head.get_u64(), piece_bytes: head.get_u32(), pieces: head.get_u32() }
    }

    fn body_bytes(&self) -> usize {
        self.pieces as usize * PIECE_RECORD_BYTES
    }
}

pub(super) struct Catalog {
    file: File,
    pub(super) hasher: QuickHasher,
    /// The key and the offset of each record, sorted.
    offsets: Vec<(u64, u64)>,
}

impl Catalog {
    pub(super) fn load(work: &WorkFolder) -> io::Result<Self> {
        let file = File::open(work.path.join(NAME))?;
        let mut input = BufReader::new(&file);
        let mut head = [0; HEAD_BYTES];
        input.read_exact(&mut head)?;
        let mut seed = head.strip_prefix(&signature().0).ok_or(io::ErrorKind::InvalidData)?;
        let hasher = QuickHasher(seed.get_u64());
        let mut offsets = Vec::new();
        let mut offset = HEAD_BYTES as u64;
        while !input.fill_buf()?.is_empty() {
            input.read_exact(&mut head)?;
            let record = CatalogRecord::decode(&head, offset);
            offsets.push((record.version.key, offset));
            offset += (HEAD_BYTES + record.body_bytes()) as u64;
            input.seek_relative((record.body_bytes() as u64).cast_signed())?;
        }
        if offset != file.metadata()?.len() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        offsets.sort_unstable();
        Ok(Self { file, hasher, offsets })
    }

    /// Returns the record of a file, which may describe another version of it.
    pub(super) fn find(&self, version: FileVersion) -> io::Result<Option<CatalogRecord>> {
        let found = self.offsets.binary_search_by_key(&version.key, |(key, _)| *key);
        found.ok().map(|position| self.record(self.offsets[position].1)).transpose()
    }

    pub(super) fn record(&self, offset: u64) -> io::Result<CatalogRecord> {
        let mut head = [0; HEAD_BYTES];
        self.file.read_exact_at(&mut head, offset)?;
        Ok(CatalogRecord::decode(&head, offset))
    }

    pub(super) fn content(&self, record: &CatalogRecord) -> io::Result<FileContent> {
        let mut body = vec![0; record.body_bytes()];
        self.file.read_exact_at(&mut body, record.offset + HEAD_BYTES as u64)?;
        let decode = |mut piece: &[u8]| (piece.get_u128(), ContentId(piece.as_chunks().0[0]));
        let (hashes, ids) = body.chunks(PIECE_RECORD_BYTES).map(decode).unzip();
        Ok(FileContent { size: record.size, piece_bytes: record.piece_bytes, ids, hashes })
    }
}

/// Writes the next catalog, and reads the previous one.
pub(super) struct CatalogWriter<'a> {
    work: &'a WorkFolder,
    previous: Option<Catalog>,
    output: ScratchFile,
    pub(super) hasher: QuickHasher,
}

impl<'a> CatalogWriter<'a> {
    pub(super) fn new(work: &'a WorkFolder) -> Result<Self> {
        let previous = Catalog::load(work).ok();
        let hasher = previous.as_ref().map_or_else(|| QuickHasher(u64::from_be_bytes(random())), |old| old.hasher);
        let mut output = work.create(NEW_NAME)?;
        output.append(&[&signature().0[..], &hasher.0.to_be_bytes()].concat()).map_err(scratch_error)?;
        Ok(Self { work, previous, output, hasher })
    }

    /// Returns the content that an earlier run has read for this version.
    pub(super) fn unchanged(&self, version: FileVersion) -> Option<FileContent> {
        let previous = self.previous.as_ref()?;
        previous.content(&previous.find(version).ok()?.filter(|record| record.version == version)?).ok()
    }

    /// Returns the content that an earlier run has read for any version of this file.
    pub(super) fn earlier(&self, version: FileVersion) -> Option<FileContent> {
        let previous = self.previous.as_ref()?;
        previous.content(&previous.find(version).ok()??).ok()
    }

    /// Adds a record, and returns its offset.
    pub(super) fn add(&mut self, version: FileVersion, content: &FileContent) -> io::Result<u64> {
        let mut head = Vec::with_capacity(HEAD_BYTES);
        head.put_u64(version.key);
        head.put_u128(version.stamp);
        head.put_u64(content.size);
        head.put_u32(content.piece_bytes);
        head.put_u32(content.ids.len().try_into().map_err(io::Error::other)?);
        let offset = self.output.append(&head)?;
        for (hash, id) in content.hashes.iter().zip(&content.ids) {
            self.output.append(&hash.to_be_bytes())?;
            self.output.append(&id.0)?;
        }
        Ok(offset)
    }

    pub(super) fn finish(mut self) -> Result<Catalog> {
        drop(self.previous);
        let folder = &self.work.path;
        let saved = self.output.file().and_then(|_| fs::rename(folder.join(NEW_NAME), folder.join(NAME)));
        saved.and_then(|()| Catalog::load(self.work)).map_err(scratch_error)
    }
}

/// Identifies the format of the catalog, and the current boot of this machine.
fn signature() -> ContentId {
    static SIGNATURE: LazyLock<ContentId> = LazyLock::new(|| {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id");
        boot.map_or_else(|_| ContentId::random(), |boot| ContentId::of(format!("catalog 1 {boot}").as_bytes()))
    });
    *SIGNATURE
}

//! Stores the content of a transfer, and finds the files of earlier transfers.
//!
//! The folder of a pack has the file `content`, and the file `table` with one row for each file
//! that a later build may reuse: its version, the hash of its content, and its offset.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use tokio::sync::mpsc;

use crate::cache::{BuildCache, CacheEntry, CacheKind, EntryHeader, Folder, digest_of};
use crate::error::{BuildError, Result};
use crate::files::{FileContent, FileHash, HashWriter, path_of};
use crate::{ChangeStamp, FileChunk, FolderEntry, FolderEntryKind};

const CONTENT: &str = "content";
const TABLE: &str = "table";
const ROW_BYTES: usize = 2 * size_of::<FileHash>() + size_of::<u64>();

/// Without stamps, size and time are the only sign of a change. So a folder up to these limits is
/// always fetched again.
const SMALL_FILES_MAX: usize = 500;
const SMALL_BYTES_MAX: u64 = 8 << 20;

/// The state of one transfer.
pub(super) struct PackWriter {
    pub(super) entries: Vec<FolderEntry>,
    /// The content of each entry. It has no hash until all bytes have arrived.
    pub(super) contents: Vec<FileContent>,
    /// The packs that `contents` refers to.
    pub(super) packs: Vec<Arc<CacheEntry>>,
    /// The new pack, unless the cache has it.
    pub(super) folder: Option<Folder>,
    /// The positions of the entries that must be fetched.
    pub(super) wanted: Vec<u32>,
    /// The positions of the wanted entries that have a version.
    versions: BTreeMap<FileHash, usize>,
    file: File,
}

/// Returns a value that changes with the content of a file, if the entry proves that.
fn version(entry: &FolderEntry, is_small_folder: bool, scope: &str) -> Option<FileHash> {
    let (inode, changed_ns) = match entry.stamp {
        ChangeStamp::Inode { number, changed_ns } => (number, changed_ns),
        // Archives and reproducible builds give different files the same whole second.
        ChangeStamp::Unknown if !is_small_folder && entry.modified_ns % 1_000_000_000 != 0 => (0, 0),
        ChangeStamp::Unknown | ChangeStamp::Recent => return None,
    };
    let numbers =
        [inode, changed_ns.cast_unsigned(), entry.modified_ns.cast_unsigned(), entry.size_bytes, entry.mode.into()];
    let mut hash = HashWriter::new();
    hash.field(scope.as_bytes()).field(&entry.path).field(numbers.map(u64::to_le_bytes).as_flattened());
    Some(hash.finish())
}

fn parse_row(row: &[u8]) -> Option<(&FileHash, FileHash, u64)> {
    let (version, rest) = row.split_first_chunk()?;
    let (hash, offset) = rest.split_first_chunk()?;
    Some((version, *hash, u64::from_le_bytes(offset.try_into().ok()?)))
}

impl PackWriter {
    /// Finds the files that the cache has, and gives the others a place in a new pack.
    pub(super) fn new(cache: &BuildCache, entries: Vec<FolderEntry>, trusts_times: bool, scope: &str) -> Result<Self> {
        let folder = cache.new_folder()?;
        let empty =
            FileContent { hash: Some(HashWriter::new().finish()), ..FileContent::whole(&folder.path.join(CONTENT), 0) };
        let file = File::create_new(&empty.file)?;
        let total_bytes = entries.iter().map(|entry| entry.size_bytes).fold(0, u64::saturating_add);
        let is_small = entries.len() <= SMALL_FILES_MAX && total_bytes <= SMALL_BYTES_MAX;
        let (mut contents, mut versions) = (vec![empty; entries.len()], BTreeMap::new());
        for (position, entry) in entries.iter().enumerate() {
            if entry.kind == FolderEntryKind::File && entry.size_bytes > 0 {
                (contents[position].size_bytes, contents[position].hash) = (entry.size_bytes, None);
                versions.extend(version(entry, is_small, scope).map(|version| (version, position)));
            }
        }
        let mut writer =
            Self { entries, contents, packs: Vec::new(), folder: Some(folder), wanted: Vec::new(), versions, file };
        let may_reuse = trusts_times || writer.entries.iter().all(|entry| entry.stamp != ChangeStamp::Unknown);
        let mut packs = cache.find(|entry| may_reuse && entry.header.kind == CacheKind::Context);
        // A file that was fetched again is in two packs, and the newer one is right.
        packs.sort_by_key(|pack| Reverse(pack.header.created_ns));
        for pack in packs {
            if !writer.versions.is_empty() && writer.reuse(&pack) {
                cache.touch(&pack);
                writer.packs.push(pack);
            }
        }
        let mut end = 0_u64;
        for (position, content) in (0..).zip(&mut writer.contents).filter(|(_, content)| content.hash.is_none()) {
            (content.offset, end) = (end, end.saturating_add(content.size_bytes));
            writer.wanted.push(position);
        }
        Ok(writer)
    }

    /// Takes files from an earlier pack. Returns whether it had any.
    fn reuse(&mut self, pack: &CacheEntry) -> bool {
        let (file, before) = (Arc::<Path>::from(pack.file(CONTENT)), self.versions.len());
        let table = fs::read(pack.file(TABLE)).unwrap_or_default();
        for (version, hash, offset) in table.chunks(ROW_BYTES).filter_map(parse_row) {
            if let Some(position) = self.versions.remove(version) {
                let content = &mut self.contents[position];
                (content.file, content.offset, content.hash) = (Arc::clone(&file), offset, Some(hash));
            }
        }
        self.versions.len() < before
    }

    /// Writes the chunks until the channel closes. `report` gets the size of each chunk.
    pub(super) fn write(&mut self, mut chunks: mpsc::Receiver<FileChunk>, mut report: impl FnMut(u64)) -> Result<()> {
        let mut partial = BTreeMap::new();
        while let Some(FileChunk { index, data }) = chunks.blocking_recv() {
            let (position, length) = (index as usize, data.len() as u64);
            let Some(content) = self.contents.get_mut(position).filter(|_| length > 0) else { continue };
            let (written, mut hash) = partial.remove(&index).unwrap_or_else(|| (0, HashWriter::new()));
            if content.hash.is_some() || written + length > content.size_bytes {
                return Err(self.wrong_size(position));
            }
            self.file.write_all_at(&data, content.offset.saturating_add(written))?;
            hash.write_all(&data)?;
            if written + length == content.size_bytes {
                content.hash = Some(hash.finish());
            } else {
                partial.insert(index, (written + length, hash));
            }
            report(length);
        }
        Ok(())
    }

    /// Checks that all files have arrived, and gives the pack to the cache if it can be reused.
    pub(super) fn finish(&mut self, cache: &BuildCache, name: &str) -> Result<()> {
        if let Some(position) = self.contents.iter().position(|content| content.hash.is_none()) {
            return Err(self.wrong_size(position));
        }
        let Some(folder) = self.folder.take_if(|_| !self.versions.is_empty()) else { return Ok(()) };
        let mut table = Vec::with_capacity(self.versions.len() * ROW_BYTES);
        for (version, position) in std::mem::take(&mut self.versions) {
            let content = &self.contents[position];
            table.extend_from_slice([version, content.hash.unwrap_or_default()].as_flattened());
            table.extend_from_slice(&content.offset.to_le_bytes());
        }
        fs::write(folder.path.join(TABLE), table)?;
        let key = digest_of(&folder.path.as_os_str());
        let header = EntryHeader::new(key, CacheKind::Context, &format!("local source for {name}"));
        self.packs.push(cache.insert(header, None, Some(folder)));
        Ok(())
    }

    fn wrong_size(&self, position: usize) -> BuildError {
        let path = path_of(&self.entries[position].path);
        BuildError::failed(format!("{path:?} cannot be read, or changed while it was sent; check it and build again"))
    }
}

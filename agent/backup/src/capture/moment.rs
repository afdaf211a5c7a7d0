//! Records a directory during the pause, on the local disk, and uploads the record afterwards.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek};

use rustix::fs::ioctl_ficlone;
use serde::{Deserialize, Serialize};

use super::CapturedFolder;
use super::catalog::{Catalog, FileContent, FileVersion};
use super::direct::bypass_cache;
use super::pause::PauseLimit;
use super::scratch::{ScratchFile, WorkFolder, scratch_error};
use super::settled::{SettledFiles, SettledIndex};
use super::upload::{LARGE_PIECE_BYTES, Uploader, piece_bytes};
use super::walk::{FilePart, FoundEntry, WalkStep, each_part, walk_unsettled};
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::format::{ContentId, TreeNode, is_zero};

/// Comparing a smaller file is faster than cloning it, because a clone waits for the disk.
pub(super) const CLONE_BYTES_MIN: u64 = 32 << 20;
/// Each clone needs a descriptor. Further files are compared.
pub(super) const CLONES_MAX: usize = 512;

/// Describes a change in a pause.
pub(super) fn not_frozen(root: &CapturedFolder) -> RepoError {
    let message = format!("a program that was not paused has changed {}", root.path.display());
    RepoError::new(RepoErrorKind::PauseExpired, message)
}

/// One line of the listing.
#[derive(Serialize, Deserialize)]
enum ListingLine {
    Entry(Box<TreeNode>, Option<FrozenContent>),
    /// The name of a file, and its position among the settled files.
    Settled(Vec<u8>, u64),
    EndOfDirectory,
}

#[derive(Serialize, Deserialize)]
enum FrozenContent {
    /// The offset of the file's record in the catalog.
    Unchanged(u64),
    /// The file is the next clone.
    Cloned {
        piece_bytes: u32,
    },
    Compared {
        size: u64,
        pieces: Vec<FrozenPiece>,
    },
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum FrozenPiece {
    Stored(ContentId),
    Spooled { offset: u64, length: usize },
    Zeros(usize),
}

pub(super) struct FrozenTree {
    pub(super) root: CapturedFolder,
    pub(super) catalog: Catalog,
    settled: SettledFiles,
    pub(super) index: SettledIndex,
    listing: ScratchFile,
    spool: ScratchFile,
    clones: VecDeque<ScratchFile>,
    buffer: Vec<u8>,
}

impl FrozenTree {
    pub(super) fn new(
        root: CapturedFolder,
        catalog: Catalog,
        mut settled: SettledFiles,
        work: &WorkFolder,
    ) -> Result<Self> {
        let index = settled.take_index();
        let buffer = vec![0; LARGE_PIECE_BYTES as usize];
        Ok(Self {
            root,
            catalog,
            settled,
            index,
            listing: work.unnamed()?,
            spool: work.unnamed()?,
            clones: VecDeque::new(),
            buffer,
        })
    }

    /// Records the directory. Its writers must be frozen.
    pub(super) fn record(&mut self, work: &WorkFolder, limit: &PauseLimit<'_>) -> Result<()> {
        let mut json = Vec::new();
        let index = std::mem::take(&mut self.index);
        walk_unsettled(&self.root.clone(), &index, &mut |step| {
            limit.check()?;
            let line = match step {
                WalkStep::Settled { name, position } => ListingLine::Settled(name.to_vec(), position),
                WalkStep::Entry(entry) if entry.metadata.is_file() => {
                    ListingLine::Entry(entry.node()?.into(), Some(self.record_file(entry, work, limit)?))
                }
                WalkStep::Entry(entry) => ListingLine::Entry(entry.node()?.into(), None),
                WalkStep::EndOfDirectory => ListingLine::EndOfDirectory,
                WalkStep::Vanished => return Err(not_frozen(&self.root).into()),
            };
            json.clear();
            serde_json::to_writer(&mut json, &line)?;
            json.push(b'\n');
            self.listing.append(&json).map(drop)
        })
    }

    fn record_file(
        &mut self,
        entry: &FoundEntry<'_>,
        work: &WorkFolder,
        limit: &PauseLimit<'_>,
    ) -> io::Result<FrozenContent> {
        let version = FileVersion::of(&entry.metadata);
        let earlier = match self.catalog.find(version)? {
            Some(record) if record.version == version => return Ok(FrozenContent::Unchanged(record.offset)),
            Some(record) => self.catalog.content(&record)?,
            None => FileContent { piece_bytes: piece_bytes(entry.metadata.len()), ..FileContent::default() },
        };
        let file = entry.open()?;
        if entry.metadata.len() >= CLONE_BYTES_MIN && self.clones.len() < CLONES_MAX {
            let mut clone = work.unnamed()?;
            if ioctl_ficlone(clone.file()?, &file).is_ok() {
                self.clones.push_back(clone);
                return Ok(FrozenContent::Cloned { piece_bytes: earlier.piece_bytes });
            }
        }
        self.compare(&file, entry, &earlier, limit)
    }

    fn compare(
        &mut self,
        file: &File,
        entry: &FoundEntry<'_>,
        earlier: &FileContent,
        limit: &PauseLimit<'_>,
    ) -> io::Result<FrozenContent> {
        let step = earlier.piece_bytes as usize;
        let hasher = self.catalog.hasher;
        let mut pieces = Vec::new();
        let size = each_part(file, &entry.metadata, &mut self.buffer[..step], &mut |part| {
            let number = pieces.len();
            pieces.push(match part {
                FilePart::Hole => FrozenPiece::Zeros(step),
                FilePart::Data(bytes) if is_zero(bytes) => FrozenPiece::Zeros(bytes.len()),
                FilePart::Data(bytes) if earlier.hashes.get(number).is_some_and(|hash| *hash == hasher.hash(bytes)) => {
                    FrozenPiece::Stored(earlier.ids[number])
                }
                FilePart::Data(bytes) => {
                    FrozenPiece::Spooled { offset: self.spool.append(bytes)?, length: bytes.len() }
                }
            });
            Ok(limit.check()?)
        })?;
        if FileVersion::of(&file.metadata()?) != FileVersion::of(&entry.metadata) {
            return Err(not_frozen(&self.root).into());
        }
        Ok(FrozenContent::Compared { size, pieces })
    }

    /// Uploads the recorded changes and the trees.
    pub(super) fn store(mut self, uploader: &mut Uploader) -> Result<()> {
        self.store_listing(uploader).map_err(scratch_error)
    }

    fn store_listing(&mut self, uploader: &mut Uploader) -> io::Result<()> {
        let mut listing = self.listing.file()?.try_clone()?;
        listing.rewind()?;
        for json in BufReader::new(listing).lines() {
            let (mut node, content) = match serde_json::from_str(&json?)? {
                ListingLine::Entry(node, content) => (*node, content),
                ListingLine::Settled(name, position) => {
                    let (mut node, record) = self.settled.read(position)?;
                    node.name = name;
                    (node, Some(FrozenContent::Unchanged(record)))
                }
                ListingLine::EndOfDirectory => {
                    uploader.end_directory()?;
                    continue;
                }
            };
            if let Some(content) = content {
                self.store_content(content, uploader)?.move_into(&mut node);
            }
            uploader.add_node(node)?;
        }
        Ok(())
    }

    fn store_content(&mut self, content: FrozenContent, uploader: &mut Uploader) -> io::Result<FileContent> {
        match content {
            FrozenContent::Unchanged(offset) => self.catalog.content(&self.catalog.record(offset)?),
            FrozenContent::Cloned { piece_bytes } => {
                let mut clone = self.clones.pop_front().ok_or(io::ErrorKind::InvalidData)?;
                let file = clone.file()?;
                // While a clone exists, each write of the application takes new space.
                bypass_cache(file);
                let earlier = FileContent { piece_bytes, ..FileContent::default() };
                uploader.store_file(file, &file.metadata()?, &earlier, &|_| self.spool.check_room())
            }
            FrozenContent::Compared { size, pieces } => {
                // No recorded piece is longer, so each stays one piece.
                let mut content = FileContent { piece_bytes: LARGE_PIECE_BYTES, ..FileContent::default() };
                for (number, &piece) in pieces.iter().enumerate() {
                    match piece {
                        _ if number > 0 && piece == pieces[number - 1] => content.ids.push(content.ids[number - 1]),
                        FrozenPiece::Stored(id) => content.ids.push(id),
                        FrozenPiece::Spooled { offset, length } => {
                            uploader.append(&mut content, &self.spool.read(offset, length)?)?
                        }
                        FrozenPiece::Zeros(length) => uploader.append(&mut content, &vec![0; length])?,
                    }
                }
                Ok(FileContent { size, ..content })
            }
        }
    }
}

//! Reads the stale pieces of a file, and gives them to the targets, to the spool of a pause, or to a standby.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::extents::ExtentMap;
use super::index::{InodeRecord, TrackerUse};
use super::lapse::Tracked;
use super::pass::TrackerPass;
use super::standby::MirrorSink;
use super::tracker::Tracker;
use crate::capture::direct::{AlignedBuffer, read_at};
use crate::capture::scratch::{ScratchFile, WorkFolder, scratch_error};
use crate::capture::upload::{BATCH_BYTES, LARGE_PIECE_BYTES, Uploader};
use crate::error::Result;
use crate::format::ContentId;
use crate::job::parallel;

/// Scattered pieces wait for the disk, and not for a processor.
const READERS: usize = 4;
/// A pause writes to the local disk only if it has read more than this.
const SPOOL_MEMORY_BYTES: usize = 8 << 20;

/// An open file, with the record and the map that a pass has just taken.
pub(super) struct MappedFile {
    pub(super) inode: u64,
    pub(super) file: File,
    pub(super) record: InodeRecord,
    pub(super) map: ExtentMap,
}

/// Reads some pieces of a file, in runs of neighbors. Returns each run with its first byte. Bytes beyond the present
/// end of the file are zeros.
pub(super) fn read_pieces(file: &File, record: &InodeRecord, numbers: &[u64]) -> io::Result<Vec<(u64, AlignedBuffer)>> {
    // A direct read makes the writers of its file wait, so it must be short.
    let run_max = (LARGE_PIECE_BYTES / record.piece_bytes) as usize;
    let runs = numbers.chunk_by(|first, next| first + 1 == *next).flat_map(|run| run.chunks(run_max));
    let runs = Vec::from_iter(runs.map(|run| record.bytes_of(run[0]..run[0] + run.len() as u64)));
    let read = |run: &Range<u64>| {
        let mut buffer = AlignedBuffer::new((run.end - run.start).try_into().map_err(io::Error::other)?);
        read_at(file, buffer.whole_blocks(), run.start).map(|_| (run.start, buffer))
    };
    parallel(&runs, READERS, read).into_iter().collect()
}

/// Returns the number of pieces that are read at once.
pub(super) fn batch_length(record: &InodeRecord) -> usize {
    BATCH_BYTES / record.piece_bytes as usize
}

pub(super) enum PieceSink<'a> {
    Upload {
        uploader: &'a mut Uploader,
        /// The time for hashing and sending, which a pause does not need.
        waited: &'a mut Duration,
    },
    Spool(&'a mut Spool),
    Standby(MirrorSink<'a>),
    /// The pieces stay stale.
    Later,
}

impl<'a> PieceSink<'a> {
    pub(super) fn standby(&mut self) -> Option<&mut MirrorSink<'a>> {
        if let Self::Standby(sink) = self { Some(sink) } else { None }
    }

    pub(super) fn is_paused(&self) -> bool {
        match self {
            Self::Standby(sink) => sink.mirror.is_paused(),
            sink => matches!(sink, Self::Spool(_)),
        }
    }
}

/// The pieces that were read in a pause. They stay stale until they are uploaded.
pub(in crate::capture) struct Spool {
    file: ScratchFile,
    /// The inode, the number and the length of each piece in the file.
    pieces: Vec<(u64, u64, usize)>,
}

impl Spool {
    pub(in crate::capture) fn new(work: &WorkFolder) -> Result<Self> {
        Ok(Self { file: work.unnamed()?.with_buffer(SPOOL_MEMORY_BYTES), pieces: Vec::new() })
    }
}

impl TrackerPass<'_> {
    pub(super) fn read_stale(&mut self, file: &MappedFile, sink: &mut PieceSink<'_>) -> Tracked<()> {
        let MappedFile { inode, record, map, .. } = file;
        let tracker = &mut *self.tracker;
        let stale = tracker.stale.get(inode).filter(|_| !matches!(sink, PieceSink::Later)).cloned();
        let mut stale = stale.into_iter().flatten().peekable();
        while stale.peek().is_some() {
            (self.check)()?;
            let batch = stale.by_ref().take(batch_length(record));
            let (numbers, holes): (Vec<_>, Vec<_>) = batch.partition(|it| map.has_data(record.bytes_of(*it..it + 1)));
            holes.into_iter().try_for_each(|number| tracker.settle(*inode, number, None))?;
            let mut runs = read_pieces(&file.file, record, &numbers).map_err(|error| tracker.failure(*inode, error))?;
            runs.iter_mut().for_each(|(offset, bytes)| map.clear_holes(*offset, bytes));
            let pieces = Vec::from_iter(runs.iter().flat_map(|(_, bytes)| bytes.chunks(record.piece_bytes as usize)));
            match sink {
                PieceSink::Upload { uploader, waited } => {
                    let start = Instant::now();
                    let ids = uploader.store_pieces(&pieces)?;
                    uploader.job.count_bytes(pieces.iter().map(|piece| piece.len() as u64).sum());
                    numbers
                        .into_iter()
                        .zip(ids)
                        .try_for_each(|(number, id)| tracker.settle(*inode, number, Some(id)))?;
                    **waited += start.elapsed();
                }
                PieceSink::Spool(spool) => {
                    for (number, piece) in numbers.into_iter().zip(pieces) {
                        spool.file.append(piece).map_err(scratch_error)?;
                        spool.pieces.push((*inode, number, piece.len()));
                    }
                }
                PieceSink::Standby(sink) => {
                    runs.iter().try_for_each(|(offset, bytes)| sink.write(file, *offset, bytes))?;
                    numbers.into_iter().try_for_each(|number| tracker.settle(*inode, number, None))?;
                }
                PieceSink::Later => {}
            }
        }
        Ok(())
    }
}

impl Tracker {
    /// Stores the content of a stale piece.
    fn settle(&mut self, inode: u64, number: u64, id: Option<ContentId>) -> Tracked<()> {
        if self.index.consumer == TrackerUse::Snapshots {
            self.index.put_piece(inode, number, id)?;
        }
        if self.stale.get_mut(&inode).is_some_and(|stale| stale.remove(number) && stale.is_empty()) {
            self.stale.remove(&inode);
        }
        Ok(())
    }

    pub(super) fn store_spool(&mut self, mut spool: Spool, uploader: &mut Uploader) -> Tracked<()> {
        let mut offset = 0;
        for (inode, number, length) in spool.pieces {
            let ids = uploader.store_pieces(&[&spool.file.read(offset, length).map_err(scratch_error)?])?;
            self.settle(inode, number, Some(ids[0]))?;
            offset += length as u64;
        }
        Ok(())
    }
}

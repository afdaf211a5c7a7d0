//! Describes all files of a standby, with the hashes of their blocks, on a thread of its own.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use super::wire::{
    EntryId, EntryShape, ListedPart, ROW_BLOCKS, ROW_BYTES, TOP, append, attributes, block_hashes, content_bytes,
};
use crate::capture::direct::{AlignedBuffer, bypass_cache};
use crate::capture::walk::{FilePart, FoundEntry, WalkStep, each_part, walk};
use crate::job::STACK_BYTES;

/// An answer ends at this size, or after this time.
const PAGE_BYTES: usize = 4 << 20;
const PAGE_TIME: Duration = Duration::from_secs(2);

/// The thread waits while this many parts are not fetched.
const PARTS_MAX: usize = 4096;

/// The rows that are read at once.
const READ_ROWS: usize = 4;

/// A running listing. Dropping it ends its thread.
pub(super) struct StandbyListing(Receiver<io::Result<ListedPart>>);

impl StandbyListing {
    pub(super) fn start(trees: PathBuf, seed: u64) -> io::Result<Self> {
        let (parts, receiver) = sync_channel(PARTS_MAX);
        let buffer = AlignedBuffer::new(READ_ROWS * usize::try_from(ROW_BYTES).map_err(io::Error::other)?);
        let list = move || {
            let mut lister = Lister { parts, seed, open: Vec::new(), linked: BTreeMap::new(), last: TOP, buffer };
            let walked = walk(&trees.into(), &mut |step| lister.visit(&step));
            drop(lister.parts.send(walked.map(|()| ListedPart::End).map_err(Into::into)));
        };
        thread::Builder::new().name("standby".into()).stack_size(STACK_BYTES).spawn(list)?;
        Ok(Self(receiver))
    }

    pub(super) fn next_page(&self) -> io::Result<Vec<u8>> {
        let (mut page, end) = (Vec::new(), Instant::now() + PAGE_TIME);
        while page.len() < PAGE_BYTES && Instant::now() < end {
            match self.0.recv_timeout(end.saturating_duration_since(Instant::now())) {
                Ok(part) => append(&mut page, &part?),
                Err(RecvTimeoutError::Disconnected) if page.is_empty() => return Err(io::ErrorKind::BrokenPipe.into()),
                Err(_) => break,
            }
        }
        Ok(page)
    }
}

struct Lister {
    parts: SyncSender<io::Result<ListedPart>>,
    seed: u64,
    /// The directories that lead to the current entry.
    open: Vec<EntryId>,
    /// The entries with several names, by their inodes.
    linked: BTreeMap<u64, EntryId>,
    last: EntryId,
    buffer: AlignedBuffer,
}

fn send(parts: &SyncSender<io::Result<ListedPart>>, part: ListedPart) -> io::Result<()> {
    parts.send(Ok(part)).map_err(|_| io::ErrorKind::BrokenPipe.into())
}

impl Lister {
    fn visit(&mut self, step: &WalkStep<'_>) -> io::Result<()> {
        match (step, self.open.last().copied()) {
            (WalkStep::Entry(_), None) => self.open.push(TOP),
            (WalkStep::Entry(found), Some(folder)) => {
                let known = self.linked.get(&found.metadata.ino()).copied();
                let entry = known.map_or_else(|| self.add(found), Ok)?;
                send(&self.parts, ListedPart::Name { folder, name: found.name.into(), entry })?;
            }
            (WalkStep::EndOfDirectory, _) => drop(self.open.pop()),
            (WalkStep::Vanished | WalkStep::Settled { .. }, _) => return Err(io::ErrorKind::NotFound.into()),
        }
        Ok(())
    }

    fn add(&mut self, found: &FoundEntry<'_>) -> io::Result<EntryId> {
        self.last += 1;
        let (entry, size) = (self.last, content_bytes(&found.metadata));
        let (shape, attributes) = (EntryShape::of(found)?, attributes(found.node()?, size));
        send(&self.parts, ListedPart::Entry { entry, shape, attributes, size })?;
        if found.metadata.is_dir() {
            self.open.push(entry);
        } else if found.metadata.nlink() > 1 {
            self.linked.insert(found.metadata.ino(), entry);
        }
        if size > 0 {
            self.add_rows(entry, found)?;
        }
        Ok(entry)
    }

    fn add_rows(&mut self, entry: EntryId, found: &FoundEntry<'_>) -> io::Result<()> {
        let file = found.open()?;
        bypass_cache(&file);
        let mut first = 0;
        let mut visit = |part: FilePart<'_>| {
            let FilePart::Data(bytes) = part else {
                first += READ_ROWS as u64;
                return Ok(());
            };
            for hashes in block_hashes(self.seed, bytes).chunks(ROW_BLOCKS) {
                if hashes.iter().any(|hash| *hash != 0) {
                    send(&self.parts, ListedPart::Row { entry, row: first, hashes: hashes.into() })?;
                }
                first += 1;
            }
            Ok(())
        };
        each_part(&file, &found.metadata, &mut self.buffer, &mut visit).map(drop)
    }
}

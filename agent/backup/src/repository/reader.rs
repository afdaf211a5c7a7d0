//! Finds blobs in their packs, and reads them with few requests.

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::num::NonZeroU32;
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use super::RepoFiles;
use super::files::{REQUESTS, Section};
use super::inventory::{IndexFaults, Inventory};
use crate::error::{RepoError, RepoErrorKind, Result, unless_lost};
use crate::format::{BlobKey, BlobKind, ContentId, DEPTH_MAX, PIECE_BYTES_MAX, TreeNode, decompress, each_node};
use crate::job::parallel;

/// One request covers neighbours in a pack, up to this gap and this length.
const GAP_BYTES_MAX: u64 = 256 << 10;
const REQUEST_BYTES_MAX: u64 = 2 << 20;
/// The number of cached packs of trees. The oldest one makes room.
const CACHED_PACKS: usize = 12;
/// A restore that has begun fails only after a longer outage, because it would have to start again.
const OUTAGE_MAX: Duration = Duration::from_secs(5 * 60);

/// One copy of a blob. The index needs these 32 bytes of memory for each.
#[derive(Clone, Copy)]
pub(super) struct BlobPlace {
    pub(super) key: BlobKey,
    /// The position in [`BlobReader::packs`].
    pub(super) pack: u32,
    offset: u32,
    pub(super) length: u32,
    uncompressed_length: Option<NonZeroU32>,
}

impl BlobPlace {
    /// Returns an upper limit for the length of the piece.
    fn piece_bytes(&self) -> usize {
        self.uncompressed_length.map_or(self.length, NonZeroU32::get).min(PIECE_BYTES_MAX) as usize
    }

    fn range(&self) -> Range<u64> {
        u64::from(self.offset)..u64::from(self.offset) + u64::from(self.length)
    }
}

pub(super) struct PackFacts {
    pub(super) id: ContentId,
    pub(super) size: u64,
    /// The size without the header.
    pub(super) blob_bytes: u64,
    pub(super) has_trees: bool,
    pub(super) is_sound: bool,
    pub(super) is_indexed: bool,
}

/// A verified piece, or the reason for its loss.
type ReadPiece<'a> = Result<(ContentId, &'a [u8])>;

/// A decrypted tree, and its length after decompression.
pub(crate) type PackedTree = (Bytes, Option<NonZeroU32>);

pub(super) struct BlobReader {
    pub(super) files: RepoFiles,
    pub(super) packs: Vec<PackFacts>,
    /// Sorted by key. The best copy of a blob is the first.
    pub(super) places: Vec<BlobPlace>,
    pub(super) faults: IndexFaults,
    cache: Mutex<VecDeque<(u32, Bytes)>>,
    /// The packs that are missing or archived. They are requested only once.
    gone: Mutex<BTreeMap<u32, RepoError>>,
}

impl BlobReader {
    pub(super) fn new(files: &RepoFiles, inventory: &Inventory) -> Result<Self> {
        let mut packs = Vec::new();
        let mut places = Vec::new();
        let faults = inventory.each_pack(files, &mut |pack, is_indexed| {
            let number = u32::try_from(packs.len()).map_err(|_| RepoError::damaged("the index"))?;
            places.extend(pack.blobs.iter().map(|blob| BlobPlace {
                key: blob.key(),
                pack: number,
                offset: blob.offset,
                length: blob.length,
                uncompressed_length: blob.uncompressed_length,
            }));
            packs.push(PackFacts {
                id: pack.id,
                size: pack.size(),
                blob_bytes: pack.blobs.iter().map(|blob| u64::from(blob.length)).sum(),
                has_trees: pack.blobs.iter().any(|blob| blob.kind == BlobKind::Tree),
                is_sound: inventory.is_sound(&pack),
                is_indexed,
            });
            Ok(())
        })?;
        let rank = |place: &BlobPlace| {
            let pack = &packs[place.pack as usize];
            (!pack.is_sound, !pack.is_indexed, inventory.notes.marked.contains_key(&pack.id), pack.id)
        };
        places.sort_unstable_by(|a, b| a.key.cmp(&b.key).then_with(|| rank(a).cmp(&rank(b))));
        Ok(Self { files: files.clone(), packs, places, faults, cache: Mutex::default(), gone: Mutex::default() })
    }

    /// Returns the position of a blob's best copy in `places`.
    pub(super) fn find(&self, kind: BlobKind, id: ContentId) -> Result<usize> {
        let key = BlobKey::new(kind, id);
        let position = self.places.partition_point(|place| place.key < key);
        if self.places.get(position).is_some_and(|place| place.key == key) {
            return Ok(position);
        }
        Err(RepoError::lost(format_args!("the blob {} of {}", id.short(), self.files.path())))
    }

    pub(super) fn pack(&self, place: &BlobPlace) -> &PackFacts {
        &self.packs[place.pack as usize]
    }

    /// Returns about how much memory a piece needs.
    pub(super) fn piece_bytes(&self, id: ContentId) -> Result<u64> {
        Ok(self.places[self.find(BlobKind::Data, id)?].piece_bytes() as u64)
    }

    /// Calls `visit` for each entry of a tree that lies at this depth.
    pub(super) fn each_node(
        &self,
        id: ContentId,
        depth: usize,
        visit: &mut dyn FnMut(TreeNode) -> Result<()>,
    ) -> Result<()> {
        each_entry(id, self.tree(id)?, depth, visit)
    }

    pub(super) fn tree(&self, id: ContentId) -> Result<PackedTree> {
        self.files.job.check()?;
        self.any_copy(BlobKind::Tree, id, |place| {
            let plain = self.sealed_tree(place)?.and_then(|sealed| self.files.key().open(sealed));
            Ok(plain.map(|plain| (plain, place.uncompressed_length)))
        })
    }

    /// Gives the intact ones of these pieces to `accept`, and then fails if one is lost. They lie in `buffer`,
    /// because the allocator is slow to reuse the memory of threads that have ended.
    pub(super) fn pieces<'b>(
        &self,
        ids: &[ContentId],
        buffer: &'b mut Vec<u8>,
        accept: &mut dyn FnMut(ContentId, &'b [u8]),
    ) -> Result<()> {
        let mut loss = None;
        let mut wanted = Vec::new();
        for &id in ids {
            match self.find(BlobKind::Data, id) {
                Ok(position) => wanted.push((id, self.places[position])),
                Err(error) => loss = Some(error),
            }
        }
        wanted.sort_unstable_by_key(|(_, place)| (place.pack, place.offset));
        wanted.dedup_by_key(|(id, _)| *id);
        let window = |place: &BlobPlace| (place.pack, place.range().start / REQUEST_BYTES_MAX);
        let is_near =
            |a: &BlobPlace, b: &BlobPlace| window(a) == window(b) && b.range().start <= a.range().end + GAP_BYTES_MAX;
        let total = |pieces: &[(ContentId, BlobPlace)]| pieces.iter().map(|(_, place)| place.piece_bytes()).sum();
        buffer.resize(total(&wanted), 0);
        let mut rest = &mut buffer[..];
        let mut requests = Vec::new();
        for request in wanted.chunk_by(|(_, a), (_, b)| is_near(a, b)) {
            requests.push((request, Mutex::new(rest.split_off_mut(..total(request)).unwrap_or_default())));
        }
        for batch in requests.chunks(2 * REQUESTS) {
            for found in parallel(batch, REQUESTS, |(request, room)| self.neighbours(request, take(&mut *room.lock())))
            {
                for piece in found? {
                    match piece {
                        Ok((id, bytes)) => accept(id, bytes),
                        Err(error) => loss = Some(error),
                    }
                }
            }
        }
        loss.map_or(Ok(()), Err)
    }

    fn neighbours<'b>(&self, wanted: &[(ContentId, BlobPlace)], mut room: &'b mut [u8]) -> Result<Vec<ReadPiece<'b>>> {
        let first = &wanted[0].1;
        let range = first.range().start..wanted[wanted.len() - 1].1.range().end;
        let bytes = unless_lost(self.read(first, range))?.unwrap_or_default();
        let mut pieces = Vec::new();
        for &(id, place) in wanted {
            let sealed = cut(&bytes, place.offset - first.offset, place.length);
            match sealed.and_then(|sealed| self.decode(id, &place, sealed)).map_or_else(|| self.piece(id), Ok) {
                Ok(piece) => {
                    let copy = room.split_off_mut(..piece.len()).ok_or_else(|| RepoError::damaged("the index"))?;
                    copy.copy_from_slice(&piece);
                    pieces.push(Ok((id, &*copy)));
                }
                Err(error) if error.is_loss() => pieces.push(Err(error)),
                Err(error) => return Err(error),
            }
        }
        Ok(pieces)
    }

    pub(super) fn piece(&self, id: ContentId) -> Result<Bytes> {
        self.any_copy(BlobKind::Data, id, |place| Ok(self.decode(id, place, self.read(place, place.range())?.into())))
    }

    fn decode(&self, id: ContentId, place: &BlobPlace, sealed: Vec<u8>) -> Option<Bytes> {
        decompress(id, self.files.key().open(sealed)?, place.uncompressed_length)
    }

    /// Tries the copies of a blob until `read` finds one without damage.
    fn any_copy<T>(&self, kind: BlobKind, id: ContentId, read: impl Fn(&BlobPlace) -> Result<Option<T>>) -> Result<T> {
        let places = &self.places[self.find(kind, id)?..];
        let mut archived = None;
        for place in places.iter().take_while(|place| place.key == places[0].key) {
            match read(place) {
                Ok(Some(found)) => return Ok(found),
                Err(error) if error.is_archived() => archived = Some(error),
                Err(error) if !error.is_loss() => return Err(error),
                _ => {}
            }
        }
        Err(archived.unwrap_or_else(|| RepoError::lost(self.files.name(Section::Data, self.pack(&places[0]).id))))
    }

    /// Returns a part of the pack of `place`.
    fn read(&self, place: &BlobPlace, range: Range<u64>) -> Result<Bytes> {
        if let Some(error) = self.gone.lock().get(&place.pack) {
            return Err(error.clone());
        }
        let start = Instant::now();
        loop {
            match self.files.get(Section::Data, self.pack(place).id, Some(range.clone())) {
                Err(error) if error.is_loss() => {
                    self.gone.lock().insert(place.pack, error.clone());
                    return Err(error);
                }
                // The storage has already waited between its own attempts.
                Err(error) if error.kind() == RepoErrorKind::Unreachable && start.elapsed() < OUTAGE_MAX => {}
                result => return result,
            }
        }
    }

    fn sealed_tree(&self, place: &BlobPlace) -> Result<Option<Vec<u8>>> {
        let size = self.pack(place).size;
        if size > REQUEST_BYTES_MAX {
            return Ok(Some(self.read(place, place.range())?.into()));
        }
        let mut cache = self.cache.lock();
        let cached = cache.iter().position(|(pack, _)| *pack == place.pack).and_then(|position| cache.remove(position));
        let bytes = cached.map_or_else(|| self.read(place, 0..size), |(_, bytes)| Ok(bytes))?;
        cache.push_front((place.pack, bytes.clone()));
        cache.truncate(CACHED_PACKS);
        Ok(cut(&bytes, place.offset, place.length))
    }
}

/// Calls `visit` for each entry of a tree that lies at this depth.
pub(crate) fn each_entry(
    id: ContentId,
    (bytes, length): PackedTree,
    depth: usize,
    visit: &mut dyn FnMut(TreeNode) -> Result<()>,
) -> Result<()> {
    if depth > DEPTH_MAX {
        return Err(RepoError::damaged(format_args!("the directory list {}", id.short())));
    }
    each_node(id, bytes, length, visit)
}

fn cut(bytes: &[u8], offset: u32, length: u32) -> Option<Vec<u8>> {
    bytes.get(offset as usize..)?.get(..length as usize).map(Vec::from)
}

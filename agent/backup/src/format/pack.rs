//! Blobs, the packs that hold them, and the index files that list the packs.

use std::borrow::Cow;
use std::cell::RefCell;
use std::num::NonZeroU32;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use zstd::bulk::{Compressor, Decompressor};

use super::key::SEAL_BYTES;
use super::{ContentId, RepositoryKey};
use crate::error::{RepoError, Result};

const ZSTD_LEVEL: i32 = 1;
/// A larger piece counts as damaged. The pieces of restic have up to 8 MiB.
pub(crate) const PIECE_BYTES_MAX: u32 = 16 << 20;
/// The bits in the first byte of an entry in a pack's header.
const TREE_BIT: u8 = 1;
const COMPRESSED_BIT: u8 = 2;

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum BlobKind {
    Data,
    Tree,
}

/// The kind of a blob and half of its id. Tables use it to save memory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BlobKey(u128);

impl BlobKey {
    pub(crate) fn new(kind: BlobKind, id: ContentId) -> Self {
        Self(u128::from_be_bytes(id.0.as_chunks().0[0]) ^ u128::from(kind == BlobKind::Tree))
    }
}

/// A blob before its encryption.
pub(crate) struct Blob<'a> {
    pub(crate) kind: BlobKind,
    pub(crate) id: ContentId,
    pub(crate) bytes: Cow<'a, [u8]>,
    /// Present if `bytes` are compressed.
    pub(crate) uncompressed_length: Option<NonZeroU32>,
}

impl<'a> Blob<'a> {
    /// Compresses `plain`, if that makes it smaller.
    pub(crate) fn new(kind: BlobKind, id: ContentId, plain: &'a [u8]) -> Self {
        let packed = compress(plain);
        let length = u32::try_from(plain.len()).ok().and_then(NonZeroU32::new).filter(|_| packed.len() < plain.len());
        Self {
            kind,
            id,
            bytes: if length.is_some() { packed.into() } else { plain.into() },
            uncompressed_length: length,
        }
    }
}

pub(super) fn compress(plain: &[u8]) -> Vec<u8> {
    thread_local! {
        static CONTEXT: RefCell<Compressor<'static>> = Compressor::new(ZSTD_LEVEL).expect("the level is valid").into();
    }
    CONTEXT.with_borrow_mut(|context| context.compress(plain)).expect("the output has room for any input")
}

/// Returns the content of a decrypted blob, if it has this id.
pub(crate) fn decompress(id: ContentId, bytes: Bytes, length: Option<NonZeroU32>) -> Option<Bytes> {
    thread_local! {
        static CONTEXT: RefCell<Decompressor<'static>> = RefCell::default();
    }
    let plain = match length.map(|length| length.get().min(PIECE_BYTES_MAX) as usize) {
        Some(length) => CONTEXT.with_borrow_mut(|context| context.decompress(&bytes, length)).ok()?.into(),
        None => bytes,
    };
    (ContentId::of(&plain) == id).then_some(plain)
}

pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 1024] = [0; 1024];
    bytes.chunks(ZEROS.len()).all(|chunk| *chunk == ZEROS[..chunk.len()])
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct IndexFile {
    pub(crate) packs: Vec<IndexedPack>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct IndexedPack {
    pub(crate) id: ContentId,
    pub(crate) blobs: Vec<IndexedBlob>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct IndexedBlob {
    pub(crate) id: ContentId,
    #[serde(rename = "type")]
    pub(crate) kind: BlobKind,
    pub(crate) offset: u32,
    pub(crate) length: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) uncompressed_length: Option<NonZeroU32>,
}

impl IndexedBlob {
    pub(crate) fn key(&self) -> BlobKey {
        BlobKey::new(self.kind, self.id)
    }

    pub(crate) fn range(&self) -> Range<usize> {
        self.offset as usize..self.offset as usize + self.length as usize
    }
}

impl IndexedPack {
    /// Returns the size that the pack must have: its blobs, its header, and the header's length.
    pub(crate) fn size(&self) -> u64 {
        let with_entry = |blob: &IndexedBlob| u64::from(blob.length) + blob.uncompressed_length.map_or(37, |_| 41);
        self.blobs.iter().map(with_entry).sum::<u64>() + u64::from(SEAL_BYTES) + 4
    }

    /// Reads the header at the end of a pack. It repeats the pack's part of the index.
    pub(crate) fn from_header(id: ContentId, pack: &[u8], key: &RepositoryKey) -> Option<Self> {
        let (front, length) = pack.split_last_chunk()?;
        let header = key.open(front[front.len().checked_sub(u32::from_le_bytes(*length) as usize)?..].into())?;
        let number = |rest: &mut &[u8]| rest.split_off(..4)?.try_into().ok().map(u32::from_le_bytes);
        let mut rest = &header[..];
        let mut blobs = Vec::new();
        let mut offset = 0;
        while let Some(bits) = rest.split_off_first() {
            let kind = if bits & TREE_BIT == 0 { BlobKind::Data } else { BlobKind::Tree };
            let length = number(&mut rest)?;
            let uncompressed_length =
                if bits & COMPRESSED_BIT == 0 { None } else { NonZeroU32::new(number(&mut rest)?) };
            let id = ContentId(rest.split_off(..32)?.try_into().ok()?);
            blobs.push(IndexedBlob { id, kind, offset, length, uncompressed_length });
            offset = offset.checked_add(length)?;
        }
        Some(Self { id, blobs })
    }
}

/// A pack that is being filled. All its blobs have the same kind.
#[derive(Default)]
pub(crate) struct PackBuilder {
    bytes: Vec<u8>,
    blobs: Vec<IndexedBlob>,
}

impl PackBuilder {
    /// A pack is full at one of these limits. Packs of trees are small, because readers cache them.
    const DATA_BYTES: usize = 8 << 20;
    const TREE_BYTES: usize = 1 << 20;
    const BLOBS: usize = 10_000;

    /// Adds a blob, and returns whether the pack is full.
    pub(crate) fn add(&mut self, blob: &Blob<'_>, key: &RepositoryKey) -> Result<bool> {
        let full = if blob.kind == BlobKind::Data { Self::DATA_BYTES } else { Self::TREE_BYTES };
        let start = self.bytes.len();
        if self.bytes.capacity() < start + blob.bytes.len() + SEAL_BYTES as usize {
            // The room for the last blob and the header avoids a copy of the whole pack.
            self.bytes.reserve_exact(full.max(blob.bytes.len()) + (2 << 20));
        }
        key.seal(&blob.bytes, &mut self.bytes);
        let Blob { id, kind, uncompressed_length, .. } = *blob;
        let length = narrow(self.bytes.len() - start)?;
        self.blobs.push(IndexedBlob { id, kind, offset: narrow(start)?, length, uncompressed_length });
        Ok(self.bytes.len() >= full || self.blobs.len() >= Self::BLOBS)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.blobs.is_empty()
    }

    pub(crate) fn finish(mut self, key: &RepositoryKey) -> Result<(IndexedPack, Bytes)> {
        let mut header = Vec::new();
        for blob in &self.blobs {
            let kind = if blob.kind == BlobKind::Tree { TREE_BIT } else { 0 };
            header.push(kind | blob.uncompressed_length.map_or(0, |_| COMPRESSED_BIT));
            header.extend(blob.length.to_le_bytes());
            header.extend(blob.uncompressed_length.iter().flat_map(|length| length.get().to_le_bytes()));
            header.extend(blob.id.0);
        }
        key.seal(&header, &mut self.bytes);
        self.bytes.extend((narrow(header.len())? + SEAL_BYTES).to_le_bytes());
        Ok((IndexedPack { id: ContentId::of(&self.bytes), blobs: self.blobs }, self.bytes.into()))
    }
}

/// Returns a length as the format stores it. Only a tree can be too long.
pub(super) fn narrow(length: usize) -> Result<u32> {
    length.try_into().map_err(|_| RepoError::invalid("a directory has too many entries for a snapshot; split it"))
}

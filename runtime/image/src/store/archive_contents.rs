//! Reads the archive of a saved image in one pass. The manifest may come last, so this module keeps
//! every file that the manifest might need. JSON documents stay in memory, and layers are unpacked
//! to disk.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read};

use super::ImageStore;
use super::commit::StagedLayer;
use super::image_store::ContentLease;
use crate::archive::{ArchiveRefusal, Budget, MemberPath};
use crate::digest::Digest;
use crate::error::{ImageError, printable};
use crate::header::{MemberKind, TarMember, classify};
use crate::layer::compression::{Compression, peek};
use crate::layer::stream::LimitedReader;
use crate::layer::tar_reader::TarReader;
use crate::layer::unpack::BUFFER_BYTES;
use crate::manifest::{is_blob, link_target};

/// Number of bytes that are needed to distinguish a layer from a JSON document. This is the size of
/// a tar header.
const START_BYTES: u64 = 512;
/// Maximum number of links that are followed for one path. Archives from Docker need only 1,
/// because their links never point to other links.
const LINKS_MAX: usize = 8;

/// The contents of a saved image.
pub(super) struct ArchiveContents<'a> {
    store: &'a ImageStore,
    items: BTreeMap<MemberPath, ArchiveItem>,
    json_bytes_left: u64,
    /// False if the archive may be truncated. That is harmless if no needed member is missing.
    pub(super) is_complete: bool,
}

/// An archive member that a manifest may refer to.
pub(super) enum ArchiveItem {
    Json(Vec<u8>),
    /// A JSON document that exceeds the size limit.
    LargeJson,
    /// An unpacked layer, and the digest of the layer file in the archive.
    Layer(StagedLayer, Digest),
    /// A layer that already exists in the store.
    KnownLayer(ContentLease),
    Link(MemberPath),
    /// A layer that was refused. The load fails only if a manifest refers to this layer.
    Refused(ImageError),
}

impl<'a> ArchiveContents<'a> {
    /// Reads the whole archive.
    ///
    /// # Errors
    /// If the archive is refused or damaged, or if the disk is full.
    pub(super) fn read(store: &'a ImageStore, archive: impl Read, budget: &mut Budget<'_>) -> Result<Self, ImageError> {
        let (start, input) = peek(archive, Compression::MAGIC_BYTES).map_err(ImageError::input)?;
        let decoded = Compression::detect(&start).decompress(BufReader::with_capacity(BUFFER_BYTES, input));
        // Limit the size of the decompressed archive, using the limit for unpacked images. The same
        // limit works here, because a layer takes no more space in the archive than after it is
        // unpacked.
        let guard = LimitedReader::new(decoded, budget.limits.image_bytes);
        let json_bytes_left = budget.limits.json_total_bytes;
        let mut contents = Self { store, items: BTreeMap::new(), json_bytes_left, is_complete: false };
        let mut input = BufReader::with_capacity(BUFFER_BYTES, guard);
        contents.read_members(&mut input, budget)?;
        // Read to the end, because the checksum of a compressed stream comes last.
        io::copy(&mut input, &mut io::sink()).map_err(ImageError::input)?;
        Ok(contents)
    }

    /// Returns a JSON document, or `None` if it does not exist.
    ///
    /// # Errors
    /// If the document is too large, or if the path is not a JSON document.
    pub(super) fn json(&self, path: &MemberPath) -> Result<Option<&[u8]>, ImageError> {
        match self.items.get(&self.follow_links(path)) {
            None => Ok(None),
            Some(ArchiveItem::Json(bytes)) => Ok(Some(bytes)),
            Some(ArchiveItem::LargeJson) => {
                let refusal = ArchiveRefusal::TooMuchMetadata(self.store.inner.limits.json_bytes);
                Err(ImageError::member(path.as_bytes(), refusal))
            }
            Some(_) => Err(missing_member(path)),
        }
    }

    /// Follows all links in `path`. Returns the resolved path and the item at that path.
    pub(super) fn layer(&self, path: &MemberPath) -> Option<(MemberPath, &ArchiveItem)> {
        let path = self.follow_links(path);
        self.items.get(&path).map(|item| (path, item))
    }

    /// Removes the item with this path and returns it.
    pub(super) fn take(&mut self, path: &MemberPath) -> Option<ArchiveItem> {
        self.items.remove(path)
    }

    fn follow_links(&self, path: &MemberPath) -> MemberPath {
        let mut path = path;
        for _ in 0..LINKS_MAX {
            match self.items.get(path) {
                Some(ArchiveItem::Link(target)) => path = target,
                _ => break,
            }
        }
        path.clone()
    }

    fn read_members(&mut self, input: impl BufRead, budget: &mut Budget<'_>) -> Result<(), ImageError> {
        let mut reader = TarReader::new(input);
        while let Some(member) = reader.next(budget)? {
            let path = member.path.clone();
            if let Some(item) = self.read_member(member, reader.content(), budget)? {
                self.insert(path, item, budget)?;
            }
        }
        self.is_complete = reader.is_complete();
        Ok(())
    }

    /// Stores an item. If two archive members have the same name, the later member replaces the
    /// earlier member, as usual for tar archives.
    fn insert(&mut self, path: MemberPath, item: ArchiveItem, budget: &mut Budget<'_>) -> Result<(), ImageError> {
        let target = if let ArchiveItem::Link(target) = &item { target.as_bytes().len() } else { 0 };
        let spent = budget.spend_metadata(path.as_bytes().len() + target);
        spent.map_err(|refusal| ImageError::member(path.as_bytes(), refusal))?;
        self.items.insert(path, item);
        Ok(())
    }

    fn read_member(
        &mut self,
        member: TarMember,
        content: impl Read,
        budget: &mut Budget<'_>,
    ) -> Result<Option<ArchiveItem>, ImageError> {
        match &member.kind {
            MemberKind::File => self.read_file(&member, content, budget),
            // Ignore links that lead out of the archive, because no manifest can refer to them. A
            // root filesystem contains many such links.
            MemberKind::Symlink(target) => Ok(link_target(&member.path, target).ok().map(ArchiveItem::Link)),
            MemberKind::HardLink(target) => Ok(Some(ArchiveItem::Link(target.clone()))),
            _ => Ok(None),
        }
    }

    fn read_file(
        &mut self,
        member: &TarMember,
        content: impl Read,
        budget: &mut Budget<'_>,
    ) -> Result<Option<ArchiveItem>, ImageError> {
        if let Some(lease) = self.known_layer(&member.path) {
            return Ok(Some(ArchiveItem::KnownLayer(lease)));
        }
        let (start, content) = peek(content, START_BYTES).map_err(ImageError::input)?;
        if is_layer(&start) {
            return self.unpack_layer(content, budget).map(Some);
        }
        if is_json(&start) { self.read_json(member.size, content).map(Some) } else { Ok(None) }
    }

    /// Checks whether the store already has the layer that is at `path` in the archive. If so,
    /// returns a lease that protects the stored layer from removal. The file's content is not read,
    /// because the file name is the layer's digest.
    fn known_layer(&self, path: &MemberPath) -> Option<ContentLease> {
        let (_, name) = path.parent_and_name().filter(|_| is_blob(path))?;
        let layer = Digest::from_hex(std::str::from_utf8(name).ok()?).ok()?;
        self.store.lease(&layer)
    }

    fn unpack_layer(&self, content: impl Read, budget: &mut Budget<'_>) -> Result<ArchiveItem, ImageError> {
        match self.store.stage(content, budget) {
            Ok((staged, unpacked)) => Ok(ArchiveItem::Layer(staged, unpacked.blob_digest)),
            Err(error) if error.is_local() => Err(error),
            Err(error) => Ok(ArchiveItem::Refused(error)),
        }
    }

    fn read_json(&mut self, size: u64, mut content: impl Read) -> Result<ArchiveItem, ImageError> {
        let left = self.json_bytes_left.checked_sub(size);
        let Some(left) = left.filter(|_| size <= self.store.inner.limits.json_bytes) else {
            return Ok(ArchiveItem::LargeJson);
        };
        self.json_bytes_left = left;
        let mut bytes = Vec::new();
        content.read_to_end(&mut bytes).map_err(ImageError::input)?;
        Ok(ArchiveItem::Json(bytes))
    }
}

/// Creates the error for a file that is listed in a manifest but missing in the archive.
pub(super) fn missing_member(path: &MemberPath) -> ImageError {
    ImageError::MissingMember { name: printable(path.as_bytes()) }
}

fn is_layer(start: &[u8]) -> bool {
    let plain = <&[u8; 512]>::try_from(start).is_ok_and(|block| classify(block).is_ok());
    plain || start.is_empty() || Compression::detect(start) != Compression::None
}

fn is_json(start: &[u8]) -> bool {
    matches!(start.trim_ascii_start().first(), Some(b'{' | b'['))
}

//! Reads the tar archives of layers, and saves images to an archive.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufReader, Read, Write};

use tar::{Builder, EntryType, Header};

use super::ImageStore;
use super::image_store::ContentLease;
use crate::catalogue::Catalogue;
use crate::digest::Digest;
use crate::error::ImageError;
use crate::header::new_header;
use crate::layer::compression::{Compression, peek};
use crate::layer::skeleton::RebuiltArchive;
use crate::layer::stream::CountingReader;
use crate::layer::unpack::BUFFER_BYTES;
use crate::saved::SavedLayout;

/// A reader for the tar archive of a layer. It counts the bytes and computes their digest.
pub(super) type LayerArchive = CountingReader<Box<dyn Read>>;

impl ImageStore {
    /// Returns a reader for a layer's uncompressed archive. After reading, the caller must verify
    /// the digest with [`check_archive`], because the disk may be damaged. The caller must also
    /// hold a lease, which protects the layer from removal.
    pub(super) fn layer_archive(&self, catalogue: &Catalogue, layer: &Digest) -> Result<LayerArchive, ImageError> {
        let dir = &self.inner.dir;
        let skeleton = dir.skeleton(layer);
        let archive: Box<dyn Read> = if skeleton.is_dir() {
            let rebuilt = RebuiltArchive::open(&dir.layers().join(layer.hex()), &skeleton);
            Box::new(rebuilt.map_err(|error| ImageError::disk("read", &skeleton, error))?)
        } else {
            let packed = catalogue.packed(layer).find(|blob| dir.has_blob(blob));
            let path = dir.blob(packed.ok_or_else(|| ImageError::NoArchive { layer: layer.to_string() })?);
            let read = |error| ImageError::disk("read", &path, error);
            let (start, file) = peek(File::open(&path).map_err(read)?, Compression::MAGIC_BYTES).map_err(read)?;
            // An older version may have stored a layer whose window exceeds the limit.
            Compression::detect(&start).decompress_within(BufReader::with_capacity(BUFFER_BYTES, file), u32::MAX)
        };
        Ok(CountingReader::new(archive, true))
    }

    /// Writes images to a tar archive in the format of `docker save`: an OCI layout that also has
    /// the files `manifest.json` and `repositories`. The same images always give the same archive.
    /// A name without a tag selects all tags of this repository. Returns the ids of the saved
    /// images.
    ///
    /// # Errors
    /// If an image does not exist or is damaged, or if `output` fails.
    pub fn save(&self, references: &[String], output: &mut dyn Write) -> Result<Vec<String>, ImageError> {
        for reference in references {
            self.refresh_builtin(reference)?;
        }
        let catalogue = self.catalogue();
        let selected = catalogue.select(references)?;
        let mut layers = BTreeMap::new();
        let mut leases = Vec::new();
        for layer in selected.keys().flat_map(|id| catalogue.diff_ids(id)) {
            if !layers.contains_key(layer) {
                leases.push(self.lease_layer(layer)?);
                layers.insert(layer.clone(), self.archive_bytes(&catalogue, layer)?);
            }
        }
        let mut configs = BTreeMap::new();
        for id in selected.keys() {
            configs.insert(id.clone(), self.inner.dir.read_config(id)?);
        }
        let layout = SavedLayout::new(&selected, &configs, &layers, &catalogue)?;
        self.write_layout(&catalogue, &layout, output)?;
        Ok(selected.keys().map(ToString::to_string).collect())
    }

    pub(super) fn lease_layer(&self, layer: &Digest) -> Result<ContentLease, ImageError> {
        self.lease(layer).ok_or_else(|| ImageError::NoLayer { layer: layer.to_string() })
    }

    /// Returns the size of a layer's archive. Older Skep versions did not store this size, so for
    /// their layers the whole archive is read to measure it.
    fn archive_bytes(&self, catalogue: &Catalogue, layer: &Digest) -> Result<u64, ImageError> {
        match catalogue.size(layer).tar_bytes {
            0 => check_archive(layer, self.layer_archive(catalogue, layer)?),
            known => Ok(known),
        }
    }

    fn write_layout(
        &self,
        catalogue: &Catalogue,
        layout: &SavedLayout,
        output: &mut dyn Write,
    ) -> Result<(), ImageError> {
        let failed = |source| ImageError::Output { source };
        let mut tar = Builder::new(output);
        for directory in ["blobs/", "blobs/sha256/"] {
            tar.append(&header(directory, EntryType::Directory, 0), io::empty()).map_err(failed)?;
        }
        let blobs: BTreeSet<&Digest> = layout.documents.keys().chain(layout.layers.keys()).collect();
        for blob in blobs {
            let path = format!("blobs/sha256/{}", blob.hex());
            match (layout.documents.get(blob), layout.layers.get(blob)) {
                (None, Some(size)) => {
                    let mut source = SourceReader { input: self.layer_archive(catalogue, blob)?, failed: None };
                    let appended = tar.append(&header(&path, EntryType::Regular, *size), source.by_ref().take(*size));
                    source.failed.map_or(Ok(()), |error| Err(ImageError::input(error)))?;
                    appended.map_err(failed)?;
                    check_archive(blob, source.input)?;
                }
                (document, _) => {
                    let bytes = document.map(Vec::as_slice).unwrap_or_default();
                    tar.append(&header(&path, EntryType::Regular, bytes.len() as u64), bytes).map_err(failed)?;
                }
            }
        }
        for (name, bytes) in &layout.files {
            tar.append(&header(name, EntryType::Regular, bytes.len() as u64), &bytes[..]).map_err(failed)?;
        }
        tar.finish().map_err(failed)
    }
}

/// Reads the rest of a layer's archive, checks its digest, and returns its size.
pub(super) fn check_archive(layer: &Digest, archive: LayerArchive) -> Result<u64, ImageError> {
    let (size, found) = archive.finish().map_err(ImageError::input)?;
    layer.verify(&found.expect("the archive is always hashed"), format_args!("the stored layer {layer}"))?;
    Ok(size)
}

/// A reader that records read errors, so that the caller can tell whether a copy failed while
/// reading or while writing.
struct SourceReader<R> {
    input: R,
    failed: Option<io::Error>,
}

impl<R: Read> Read for SourceReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.input.read(buffer).map_err(|error| {
            let kind = error.kind();
            self.failed = Some(error);
            kind.into()
        })
    }
}

fn header(path: &str, kind: EntryType, size: u64) -> Header {
    let mut header = new_header(kind, if kind == EntryType::Directory { 0o755 } else { 0o644 }, size, 0);
    header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
    header.set_cksum();
    header
}

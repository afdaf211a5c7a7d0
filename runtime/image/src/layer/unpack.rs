//! Unpacks a layer in one pass: hashes the compressed bytes, decompresses them, hashes the tar
//! archive, and extracts its files.

use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use super::compression::{Compression, peek};
use super::skeleton::{RecordingReader, SkeletonWriter};
use super::stream::{CountingReader, LimitedReader};
use super::tar_reader::TarReader;
use super::writer::LayerWriter;
use crate::archive::{ArchiveRefusal, Budget, NameKind, name_kind};
use crate::catalogue::LayerSize;
use crate::digest::Digest;
use crate::error::ImageError;
use crate::header::TarMember;

/// Size of one read in bytes. This size fits into the processor cache. Larger reads would not be
/// faster, because hashing one buffer (0.25 ms) already takes much longer than the system call.
pub(crate) const BUFFER_BYTES: usize = 256 << 10;

/// The result of unpacking a layer.
#[derive(Debug)]
pub(crate) struct UnpackedLayer {
    /// Digest of the bytes that were read. If the layer was compressed, these are the compressed
    /// bytes.
    pub(crate) blob_digest: Digest,
    /// Digest of the uncompressed tar archive.
    pub(crate) diff_id: Digest,
    /// Size of all files, and of the uncompressed tar archive.
    pub(crate) size: LayerSize,
    /// Whether the tar archive has a proper end (see [`TarReader::is_complete`]).
    pub(crate) is_complete: bool,
}

/// Unpacks a layer (a tar archive, possibly compressed) into an empty directory. If the path
/// `skeleton` is given, also creates a directory there with the data for rebuilding the archive
/// (see `skeleton.rs`). That path must not exist yet.
///
/// # Errors
/// If the archive is refused or damaged, or if the disk is full. The caller must then remove both
/// directories.
pub(crate) fn unpack(
    input: impl Read,
    directory: &Path,
    budget: &mut Budget<'_>,
    skeleton: Option<&Path>,
) -> Result<UnpackedLayer, ImageError> {
    let (start, input) = peek(input, Compression::MAGIC_BYTES).map_err(ImageError::input)?;
    let compression = Compression::detect(&start);
    let mut blob = CountingReader::new(input, compression != Compression::None);
    let decoded = compression.decompress(BufReader::with_capacity(BUFFER_BYTES, &mut blob));
    let mut tar = CountingReader::new(LimitedReader::new(decoded, budget.layer_bytes()), true);
    let skeleton = skeleton.map(SkeletonWriter::create).transpose()?;
    let input = RecordingReader { input: BufReader::with_capacity(BUFFER_BYTES, &mut tar), skeleton, is_paused: false };
    let written = write_members(input, directory, budget);
    // Subtract the unpacked bytes from the budget even if the layer was refused. Otherwise, an
    // archive with thousands of refused layers could cause unlimited work.
    budget.spend_bytes(tar.count);
    let (file_bytes, is_complete) = written?;
    let (tar_bytes, diff_id) = tar.finish().map_err(ImageError::input)?;
    let (diff_id, size) = (diff_id.expect("the tar is always hashed"), LayerSize { file_bytes, tar_bytes });
    let (_, blob) = blob.finish().map_err(ImageError::input)?;
    Ok(UnpackedLayer { blob_digest: blob.unwrap_or_else(|| diff_id.clone()), diff_id, size, is_complete })
}

/// Hashes an uncompressed archive and writes its skeleton, but no files, because they exist already.
///
/// # Errors
/// Returns the same errors as [`unpack`].
pub(crate) fn record(
    input: impl Read,
    budget: &mut Budget<'_>,
    skeleton: &Path,
) -> Result<(Digest, LayerSize), ImageError> {
    let mut tar = CountingReader::new(LimitedReader::new(input, budget.layer_bytes()), true);
    let (input, skeleton) = (BufReader::with_capacity(BUFFER_BYTES, &mut tar), SkeletonWriter::create(skeleton)?);
    let mut reader = TarReader::new(RecordingReader { input, skeleton: Some(skeleton), is_paused: false });
    let mut file_bytes = 0;
    while let Some(member) = reader.next(budget)? {
        if let Some(skeleton) = reader.input.skeleton.as_mut().filter(|_| member.size > 0) {
            skeleton.add_file(member.path.as_bytes(), member.size);
            reader.input.is_paused = true;
            file_bytes += io::copy(&mut reader.content(), &mut io::sink()).map_err(ImageError::input)?;
            reader.input.is_paused = false;
        }
    }
    reader.input.finish()?;
    let (tar_bytes, diff_id) = tar.finish().map_err(ImageError::input)?;
    Ok((diff_id.expect("the tar is always hashed"), LayerSize { file_bytes, tar_bytes }))
}

fn write_members(
    input: RecordingReader<impl BufRead>,
    directory: &Path,
    budget: &mut Budget<'_>,
) -> Result<(u64, bool), ImageError> {
    let replaced = input.skeleton.as_ref().map(|skeleton| skeleton.directory().to_owned());
    let mut writer = LayerWriter::new(directory, replaced)?;
    let mut reader = TarReader::new(input);
    while let Some(member) = reader.next(budget)? {
        check_size(&member, reader.stored_bytes(), budget)?;
        write_member(&mut writer, member, &mut reader, budget)?;
    }
    let (file_bytes, is_complete) = (writer.finish()?, reader.is_complete());
    reader.input.finish()?;
    Ok((file_bytes, is_complete))
}

/// Returns an error if a member is larger than the size limit. The member is checked before its
/// content is written. Holes do not count, because they need no space.
fn check_size(member: &TarMember, stored_bytes: u64, budget: &Budget<'_>) -> Result<(), ImageError> {
    if stored_bytes > budget.layer_bytes() {
        return Err(ImageError::member(member.path.as_bytes(), ArchiveRefusal::TooManyBytes(budget.layer_bytes())));
    }
    Ok(())
}

fn write_member(
    writer: &mut LayerWriter,
    member: TarMember,
    reader: &mut TarReader<RecordingReader<impl BufRead>>,
    budget: &mut Budget<'_>,
) -> Result<(), ImageError> {
    let path = member.path.clone();
    let name = path.parent_and_name().map_or(&b""[..], |(_, name)| name);
    match name_kind(name).map_err(|refusal| ImageError::member(path.as_bytes(), refusal))? {
        NameKind::Plain => add_member(writer, member, reader, budget),
        NameKind::Whiteout(hidden) => writer.add_whiteout(&path, hidden, budget),
        NameKind::Opaque => writer.add_opaque(&path, budget),
        NameKind::Ignored => Ok(()),
    }
}

/// Writes an archive member that is not a whiteout (deletion marker). Also records the new file,
/// and any files that it replaced, in the skeleton. The skeleton is the data for rebuilding the
/// archive (see `skeleton.rs`).
fn add_member(
    writer: &mut LayerWriter,
    member: TarMember,
    reader: &mut TarReader<RecordingReader<impl BufRead>>,
    budget: &mut Budget<'_>,
) -> Result<(), ImageError> {
    // The skeleton keeps the data of a sparse file, because the unpacked file differs from it.
    let size = if reader.is_sparse() { 0 } else { member.size };
    reader.input.is_paused = size > 0;
    writer.add(member, reader.content(), budget)?;
    reader.input.is_paused = false;
    if let Some(skeleton) = &mut reader.input.skeleton {
        writer.replaced.drain(..).for_each(|(path, number)| skeleton.add_replaced(path.as_bytes(), number));
        if size > 0 {
            skeleton.add_file(writer.last_file.as_bytes(), size);
        }
    }
    Ok(())
}

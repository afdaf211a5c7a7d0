//! Rebuilds the tar archive of a layer from the unpacked files.
//!
//! A push or a save must reproduce the archive byte for byte, because the image refers to the
//! archive by its digest. Keeping a copy of the archive would double the disk usage. Instead, the
//! store keeps a *skeleton*: the tar headers, the padding, and references to the unpacked files.
//! The skeleton is compressed and takes about 100 bytes for each archive member.
//!
//! If a later member of an archive replaces an earlier one, the earlier file is kept beside the
//! skeleton. Almost no archive has such members.
//!
//! Layers from registries need no skeleton, because their compressed archives are stored.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Take, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use rustix::fs::{Mode, OFlags};

use crate::archive::{MemberPath, components};
use crate::error::ImageError;

/// Name of the skeleton file. Its directory also contains the replaced files, each named with a
/// number.
const FILE_NAME: &str = "skeleton";

/// Number of archive bytes that are collected before they are written as one record.
const RECORD_BYTES_MAX: usize = 64 << 10;

/// The record types in a skeleton file. A record has four parts: the type, a number field, the data
/// length, and the data.
mod kind {
    /// A record that contains raw archive bytes. Its number field is the byte count.
    pub(super) const BYTES: u8 = 0;
    /// A record that contains the path of an unpacked file. Its number field is the file size.
    pub(super) const FILE: u8 = 1;
    /// A record that contains the old path of a replaced file. Its number field is the file's new
    /// name.
    pub(super) const REPLACED: u8 = 2;
}

/// Writes a skeleton: the data for rebuilding a layer's tar archive. After a failure, the writer
/// ignores all further calls, and [`Self::finish`] returns the error.
pub(crate) struct SkeletonWriter {
    directory: PathBuf,
    output: GzEncoder<BufWriter<File>>,
    bytes: Vec<u8>,
    failed: Option<io::Error>,
}

impl SkeletonWriter {
    /// Creates the directory for a new skeleton (the data for rebuilding a layer's tar archive).
    ///
    /// # Errors
    /// If a file operation fails.
    pub(crate) fn create(directory: &Path) -> Result<Self, ImageError> {
        let file = fs::create_dir(directory).and_then(|()| File::create_new(directory.join(FILE_NAME)));
        let file = file.map_err(|error| ImageError::disk("create", directory, error))?;
        let output = GzEncoder::new(BufWriter::new(file), Compression::fast());
        Ok(Self { directory: directory.to_owned(), output, bytes: Vec::new(), failed: None })
    }

    /// Returns the directory for replaced files.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Adds bytes of the archive.
    pub(crate) fn add_bytes(&mut self, bytes: &[u8]) {
        self.bytes.extend(bytes);
        if self.bytes.len() >= RECORD_BYTES_MAX {
            self.flush();
        }
    }

    /// Adds a reference to the content of an unpacked file.
    pub(crate) fn add_file(&mut self, path: &[u8], size: u64) {
        self.flush();
        self.write(kind::FILE, size, path);
    }

    /// Records that a later archive member has replaced the file or directory at `path`. The old
    /// file is now in [`Self::directory`], and `number` is its new name.
    pub(crate) fn add_replaced(&mut self, path: &[u8], number: u64) {
        self.flush();
        self.write(kind::REPLACED, number, path);
    }

    /// Completes the skeleton file.
    ///
    /// # Errors
    /// If the disk is full.
    pub(crate) fn finish(mut self) -> Result<(), ImageError> {
        self.flush();
        let written = self.failed.map_or(Ok(()), Err);
        let written = written.and_then(|()| self.output.finish()?.flush());
        written.map_err(|error| ImageError::disk("write", &self.directory, error))
    }

    fn flush(&mut self) {
        if !self.bytes.is_empty() {
            let bytes = std::mem::take(&mut self.bytes);
            self.write(kind::BYTES, bytes.len() as u64, &bytes);
        }
    }

    fn write(&mut self, kind: u8, number: u64, text: &[u8]) {
        if self.failed.is_none() {
            let head = [&[kind][..], &number.to_le_bytes(), &(text.len() as u64).to_le_bytes()].concat();
            self.failed = self.output.write_all(&head).and_then(|()| self.output.write_all(text)).err();
        }
    }
}

/// Reads a tar archive, and records its headers and padding in a [`SkeletonWriter`].
pub(crate) struct RecordingReader<R> {
    pub(crate) input: R,
    pub(crate) skeleton: Option<SkeletonWriter>,
    /// Whether recording is paused because the reader is inside a file's content. The content is
    /// not recorded, because it can be read from the unpacked file.
    pub(crate) is_paused: bool,
}

impl<R: BufRead> RecordingReader<R> {
    /// Reads the rest of the archive and finishes the recording.
    ///
    /// # Errors
    /// If the archive cannot be read, or if the disk is full.
    pub(crate) fn finish(mut self) -> Result<(), ImageError> {
        io::copy(&mut self, &mut io::sink()).map_err(ImageError::input)?;
        self.skeleton.map_or(Ok(()), SkeletonWriter::finish)
    }
}

impl<R: BufRead> BufRead for RecordingReader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.input.fill_buf()
    }

    fn consume(&mut self, count: usize) {
        if let Some(skeleton) = self.skeleton.as_mut().filter(|_| !self.is_paused && count > 0) {
            // The buffer has at least `count` bytes, so this call reads nothing and cannot fail.
            skeleton.add_bytes(&self.input.fill_buf().unwrap_or_default()[..count]);
        }
        self.input.consume(count);
    }
}

impl<R: BufRead> Read for RecordingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}

/// A reader that returns the rebuilt archive of a layer.
pub(crate) struct RebuiltArchive {
    records: RecordReader,
    layer: PathBuf,
    skeleton: PathBuf,
    /// The files that were replaced by later archive members, keyed by their old path. A path has
    /// one pair for each time it was replaced: the position of the `Replaced` record in the
    /// skeleton, and the number that the old file was renamed to.
    replaced: BTreeMap<Vec<u8>, Vec<(u64, u64)>>,
    /// The unread part of the current file.
    file: Option<Take<File>>,
}

impl RebuiltArchive {
    /// Starts rebuilding a layer's tar archive from its stored headers (the skeleton).
    ///
    /// # Errors
    /// If the skeleton cannot be read.
    pub(crate) fn open(layer: &Path, skeleton: &Path) -> io::Result<Self> {
        let mut replaced: BTreeMap<_, Vec<_>> = BTreeMap::new();
        if skeleton.join("0").symlink_metadata().is_ok() {
            let mut records = RecordReader::open(skeleton)?;
            while let Some(record) = records.next()? {
                if let SkeletonRecord::Replaced { path, number } = record {
                    replaced.entry(path).or_default().push((records.position, number));
                }
            }
        }
        let records = RecordReader::open(skeleton)?;
        Ok(Self { records, layer: layer.to_owned(), skeleton: skeleton.to_owned(), replaced, file: None })
    }

    /// Opens the unpacked file for the archive member at `path`.
    fn open_file(&self, path: &[u8]) -> io::Result<File> {
        let place = self.place(path).unwrap_or_else(|| self.layer.join(OsStr::from_bytes(path)));
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(rustix::fs::open(place, flags, Mode::empty())?.into())
    }

    /// Returns the new path of a file that was moved out of the layer, or `None` if the file is
    /// still in the layer. A file is moved when a later archive member replaces the file or one of
    /// its parent directories. If there are several such members, the first one moved the file.
    fn place(&self, path: &[u8]) -> Option<PathBuf> {
        if self.replaced.is_empty() {
            return None;
        }
        let names: Vec<&[u8]> = components(path).collect();
        let moves = (1..=names.len()).filter_map(|depth| {
            let moves = self.replaced.get(MemberPath::from_components(&names[..depth]).as_bytes())?;
            let (position, number) = moves.iter().find(|(position, _)| *position > self.records.position)?;
            Some((position, number, depth))
        });
        let (_, number, depth) = moves.min()?;
        let below = MemberPath::from_components(&names[depth..]);
        let moved = self.skeleton.join(number.to_string());
        Some(if depth == names.len() { moved } else { moved.join(OsStr::from_bytes(below.as_bytes())) })
    }
}

impl Read for RebuiltArchive {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !buffer.is_empty() {
            if let Some(file) = &mut self.file {
                let count = file.read(buffer)?;
                if count == 0 && file.limit() > 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                self.file.take_if(|file| file.limit() == 0);
                return Ok(count);
            }
            if self.records.bytes_left > 0 {
                return self.records.read_bytes(buffer);
            }
            match self.records.next()? {
                None => break,
                Some(SkeletonRecord::File { path, size }) => self.file = Some(self.open_file(&path)?.take(size)),
                Some(SkeletonRecord::Bytes | SkeletonRecord::Replaced { .. }) => {}
            }
        }
        Ok(0)
    }
}

enum SkeletonRecord {
    /// Bytes of the archive. [`RecordReader::read_bytes`] returns them.
    Bytes,
    File {
        path: Vec<u8>,
        size: u64,
    },
    Replaced {
        path: Vec<u8>,
        number: u64,
    },
}

struct RecordReader {
    input: BufReader<GzDecoder<BufReader<File>>>,
    bytes_left: u64,
    /// Number of records that were read.
    position: u64,
}

impl RecordReader {
    fn open(skeleton: &Path) -> io::Result<Self> {
        let input = GzDecoder::new(BufReader::new(File::open(skeleton.join(FILE_NAME))?));
        Ok(Self { input: BufReader::new(input), bytes_left: 0, position: 0 })
    }

    /// Returns the next record. Skips any unread bytes of the previous record.
    fn next(&mut self) -> io::Result<Option<SkeletonRecord>> {
        io::copy(&mut self.input.by_ref().take(self.bytes_left), &mut io::sink())?;
        self.bytes_left = 0;
        if self.input.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let (mut kind, mut number, mut length) = ([0], [0; 8], [0; 8]);
        self.input.read_exact(&mut kind)?;
        self.input.read_exact(&mut number)?;
        self.input.read_exact(&mut length)?;
        let (number, length) = (u64::from_le_bytes(number), u64::from_le_bytes(length));
        self.position += 1;
        if kind[0] == kind::BYTES {
            self.bytes_left = length;
            return Ok(Some(SkeletonRecord::Bytes));
        }
        let mut path = Vec::new();
        self.input.by_ref().take(length).read_to_end(&mut path)?;
        Ok(Some(match kind[0] {
            kind::FILE => SkeletonRecord::File { path, size: number },
            _ => SkeletonRecord::Replaced { path, number },
        }))
    }

    fn read_bytes(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.by_ref().take(self.bytes_left).read(buffer)?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.bytes_left -= count as u64;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::archive::{ArchiveLimits, Budget};
    use crate::layer::unpack::unpack;

    /// Returns the header of a member, and its content with the padding.
    fn member(name: &str, kind: u8, target: &str, content: &[u8]) -> Vec<u8> {
        let mut header = tar::Header::new_ustar();
        header.as_mut_bytes()[..name.len()].copy_from_slice(name.as_bytes());
        header.set_link_name_literal(target).unwrap();
        header.set_mode(0o755);
        header.set_uid(rustix::process::geteuid().as_raw().into());
        header.set_gid(rustix::process::getegid().as_raw().into());
        header.set_mtime(5);
        header.set_size(content.len() as u64);
        header.as_mut_bytes()[156] = kind;
        header.set_cksum();
        let mut bytes = [header.as_bytes(), content].concat();
        bytes.resize(bytes.len().next_multiple_of(512), b'p');
        bytes
    }

    fn rebuild(tar: &[u8]) -> Vec<u8> {
        let temp = tempfile::tempdir().unwrap();
        let (layer, skeleton) = (temp.path().join("layer"), temp.path().join("skeleton"));
        fs::create_dir(&layer).unwrap();
        unpack(tar, &layer, &mut Budget::new(&ArchiveLimits::DEFAULT), Some(&skeleton)).unwrap();
        let mut rebuilt = Vec::new();
        RebuiltArchive::open(&layer, &skeleton).unwrap().read_to_end(&mut rebuilt).unwrap();
        rebuilt
    }

    #[test]
    fn archive_with_overwritten_members_can_be_rebuilt() {
        let members = [
            member("a/", b'5', "", b""),
            member("a/b", b'0', "", b"first"),
            member("hard", b'1', "a/b", b""),
            member("a/b", b'0', "", b"second"),
            member("link", b'2', "a", b""),
            member("link/c", b'0', "", &[7; 70_000]),
            member("a", b'0', "", b"a file replaces the directory"),
            member("a", b'2', "hard", b""),
            member("a", b'0', "", b"last"),
            member(".wh.x", b'0', "", b"content of a whiteout"),
            vec![0; 1024],
            b"bytes after the end".to_vec(),
        ];
        let tar = members.concat();
        assert!(rebuild(&tar) == tar);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn original_archive_can_be_rebuilt_from_an_unpacked_layer(members in proptest::collection::vec(
            ("[ab]{1,2}(/[ab]){0,2}", prop::sample::select(vec![b'0', b'0', b'0', b'1', b'2', b'5']), "[ab]", 0..1_500_usize), 1..12)) {
            let mut tar = Vec::new();
            for (name, kind, target, size) in members {
                let content = if kind == b'0' { vec![b'x'; size] } else { Vec::new() };
                let next = [&tar[..], &member(&name, kind, &target, &content)].concat();
                let temp = tempfile::tempdir().unwrap();
                // Leave out the members that the store refuses.
                if unpack(&next[..], temp.path(), &mut Budget::new(&ArchiveLimits::DEFAULT), None).is_ok() {
                    tar = next;
                }
            }
            tar.extend([0; 1024]);
            prop_assert!(rebuild(&tar) == tar);
        }
    }
}

//! Reads the members of a tar stream in one pass, with limited memory.
//!
//! This module uses only the header type of the `tar` crate. The crate's reader is unsuitable: it
//! keeps extended headers of any size in memory, and it checks neither paths nor links.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, Read};
use std::os::unix::fs::FileExt;

use super::sparse::{Extent, SparseMap};
use crate::archive::{ArchiveRefusal, Budget};
use crate::error::ImageError;
use crate::header::{Extensions, MemberKind, TarMember, classify};

const BLOCK_BYTES: u64 = 512;
/// Maximum length of an extended header in bytes. This is enough for real archives, because the
/// header's values are small: the kernel limits an extended attribute to 64 KiB and a path to 4
/// KiB.
const EXTENSION_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of extended headers of one member, which are all held in memory. A member needs
/// at most one of each of the three types.
const EXTENSIONS_MAX: usize = 8;

/// The content of a hole.
static ZEROS: [u8; 4096] = [0; 4096];

/// Reads the members of an archive. [`Self::next`] returns the next member, and [`Self::content`]
/// reads the content of this member. If the caller does not read all the content, the following
/// call of [`Self::next`] skips the rest.
#[derive(Debug)]
pub struct TarReader<R> {
    pub(crate) input: R,
    content_left: u64,
    padding: u64,
    /// The unread extents of a sparse file. Empty for other members.
    extents: VecDeque<Extent>,
    is_complete: bool,
}

impl<R: BufRead> TarReader<R> {
    /// Creates a reader at the start of an archive.
    pub fn new(input: R) -> Self {
        Self { input, content_left: 0, padding: 0, extents: VecDeque::new(), is_complete: false }
    }

    /// Returns the next member, or `None` at the end of the archive.
    ///
    /// # Errors
    /// If the archive cannot be read, or if the next member is refused.
    pub fn next(&mut self, budget: &mut Budget<'_>) -> Result<Option<TarMember>, ImageError> {
        let (mut extensions, mut count) = (Extensions::default(), 0);
        while let Some((block, kind, size)) = self.read_header()? {
            budget.spend_member().map_err(|refusal| ImageError::Archive { refusal })?;
            let refused = |extensions: &Extensions, refusal| ImageError::member(&extensions.name(&block), refusal);
            match kind {
                b'x' | b'L' | b'K' if count == EXTENSIONS_MAX || size > EXTENSION_BYTES_MAX => {
                    return Err(refused(&extensions, ArchiveRefusal::BadExtension));
                }
                b'x' | b'L' | b'K' => {
                    count += 1;
                    self.begin_content(size)?;
                    let mut content = Vec::new();
                    self.content().read_to_end(&mut content).map_err(ImageError::input)?;
                    extensions.add(kind, &content).map_err(|refusal| refused(&extensions, refusal))?;
                }
                // Skip global headers (from git) and volume labels, because they do not describe
                // members.
                b'g' | b'V' => self.begin_content(size)?,
                _ => return self.read_member(extensions, &block, kind, size).map(Some),
            }
        }
        // An archive that ends after an extended header has lost its last member.
        self.is_complete &= count == 0;
        Ok(None)
    }

    /// Returns whether the archive had an end marker, or ended exactly with the last byte of a file,
    /// as the archives of `umoci` do. Otherwise it may have been truncated between two members.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns whether the current member is a sparse file. Call this before reading its content.
    pub(crate) fn is_sparse(&self) -> bool {
        !self.extents.is_empty()
    }

    /// Returns the number of unread bytes of the current member, without its holes.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.content_left
    }

    /// Returns a reader for the content of the current member.
    pub fn content(&mut self) -> MemberContent<'_, R> {
        MemberContent { reader: self }
    }

    fn read_member(
        &mut self,
        mut extensions: Extensions,
        block: &[u8; 512],
        kind: u8,
        size: u64,
    ) -> Result<TarMember, ImageError> {
        let name = extensions.name(block);
        let refused = |refusal| ImageError::member(&name, refusal);
        let mut member = extensions.member(block, size).map_err(refused)?;
        if kind == b'S' {
            extensions.sparse = Some(SparseMap::read_gnu(block, &mut self.input).map_err(ImageError::input)?);
        }
        self.begin_content(member.size)?;
        if let Some(mut map) = extensions.sparse.filter(|_| member.kind == MemberKind::File) {
            map.read_from_content(self.content()).map_err(ImageError::input)?;
            (member.size, self.extents) = map.extents(self.content_left).map_err(refused)?;
        }
        Ok(member)
    }

    fn read_header(&mut self) -> Result<Option<([u8; 512], u8, u64)>, ImageError> {
        self.skip_content()?;
        if self.input.fill_buf().map_err(ImageError::input)?.is_empty() {
            return Ok(None);
        }
        let mut block = [0; 512];
        self.input.read_exact(&mut block).map_err(ImageError::input)?;
        let entry = classify(&block).map_err(|refusal| ImageError::Archive { refusal })?;
        self.is_complete |= entry.is_none();
        Ok(entry.map(|(kind, size)| (block, kind, size)))
    }

    fn begin_content(&mut self, size: u64) -> Result<(), ImageError> {
        let padded = size
            .checked_next_multiple_of(BLOCK_BYTES)
            .ok_or(ImageError::Archive { refusal: ArchiveRefusal::OutOfRange })?;
        self.content_left = size;
        self.padding = padded - size;
        Ok(())
    }

    /// Skips the rest of the current member. The last member needs no padding.
    fn skip_content(&mut self) -> Result<(), ImageError> {
        let (content, padding) = (std::mem::take(&mut self.content_left), std::mem::take(&mut self.padding));
        self.extents.clear();
        let mut rest = self.input.by_ref().take(content + padding);
        let skipped = io::copy(&mut rest, &mut io::sink()).map_err(ImageError::input)?;
        self.is_complete |= padding > 0 && skipped == content;
        if skipped >= content { Ok(()) } else { Err(ImageError::Archive { refusal: ArchiveRefusal::Truncated }) }
    }
}

/// A reader for the content of one member. Returns an error if the stream ends before the content
/// is complete.
#[derive(Debug)]
pub struct MemberContent<'a, R> {
    reader: &'a mut TarReader<R>,
}

/// The side on which [`MemberContent::write_to`] has failed.
#[derive(Debug)]
pub enum ContentError {
    /// The archive cannot be read.
    Input(io::Error),
    /// The file cannot be written.
    Output(io::Error),
}

impl<R: BufRead> MemberContent<'_, R> {
    /// Writes the content to an empty file. The holes of a sparse file stay holes.
    ///
    /// # Errors
    /// If the archive cannot be read, or if the file cannot be written.
    pub fn write_to(mut self, file: &File) -> Result<(), ContentError> {
        let (mut position, is_sparse) = (0, self.reader.is_sparse());
        loop {
            while let Some(extent) = self.extent().filter(|extent| extent.hole_bytes > 0) {
                position += std::mem::take(&mut extent.hole_bytes);
            }
            let available = self.fill_buf().map_err(ContentError::Input)?;
            let count = available.len();
            if count == 0 {
                return if is_sparse { file.set_len(position).map_err(ContentError::Output) } else { Ok(()) };
            }
            file.write_all_at(available, position).map_err(ContentError::Output)?;
            position += count as u64;
            self.consume(count);
        }
    }

    /// Returns the first extent that has unread bytes.
    fn extent(&mut self) -> Option<&mut Extent> {
        let extents = &mut self.reader.extents;
        while extents.front() == Some(&Extent::default()) {
            extents.pop_front();
        }
        extents.front_mut()
    }
}

impl<R: BufRead> BufRead for MemberContent<'_, R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        let plain = Extent { hole_bytes: 0, data_bytes: self.reader.content_left };
        let (available, left) = match self.extent().map_or(plain, |extent| *extent) {
            Extent { hole_bytes: 0, data_bytes: 0 } => return Ok(&[]),
            Extent { hole_bytes: 0, data_bytes } => (self.reader.input.fill_buf()?, data_bytes),
            Extent { hole_bytes, .. } => (&ZEROS[..], hole_bytes),
        };
        if available.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(&available[..available.len().min(usize::try_from(left).unwrap_or(usize::MAX))])
    }

    fn consume(&mut self, count: usize) {
        match self.extent() {
            Some(extent) if extent.hole_bytes > 0 => return extent.hole_bytes -= count as u64,
            Some(extent) => extent.data_bytes -= count as u64,
            None => {}
        }
        self.reader.input.consume(count);
        self.reader.content_left -= count as u64;
    }
}

impl<R: BufRead> Read for MemberContent<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut available = self.fill_buf()?;
        let count = available.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}

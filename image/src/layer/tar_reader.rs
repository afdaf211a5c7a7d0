//! Reads the members of a tar stream in one pass, with limited memory.
//!
//! This module uses only the header type of the `tar` crate. The crate's reader is unsuitable: it
//! keeps extended headers of any size in memory, and it checks neither paths nor links.

use std::io::{self, BufRead, Read};

use crate::archive::{ArchiveRefusal, Budget};
use crate::error::ImageError;
use crate::header::{Extensions, HeaderBlock, TarMember, classify};

const BLOCK_BYTES: u64 = 512;
/// Maximum length of an extended header in bytes. This is enough for real archives, because the
/// header's values are small: the kernel limits an extended attribute to 64 KiB and a path to 4
/// KiB.
const EXTENSION_BYTES_MAX: u64 = 1 << 20;

/// Reads the members of an archive. [`Self::next`] returns the next member, and [`Self::content`]
/// reads the content of this member. If the caller does not read all the content, the following
/// call of [`Self::next`] skips the rest.
#[derive(Debug)]
pub struct TarReader<R> {
    pub(crate) input: R,
    content_left: u64,
    padding: u64,
    has_end_marker: bool,
}

impl<R: BufRead> TarReader<R> {
    /// Creates a reader at the start of an archive.
    pub fn new(input: R) -> Self {
        Self { input, content_left: 0, padding: 0, has_end_marker: false }
    }

    /// Returns the next member, or `None` at the end of the archive.
    ///
    /// # Errors
    /// If the archive cannot be read, or if the next member is refused.
    pub fn next(&mut self, budget: &mut Budget<'_>) -> Result<Option<TarMember>, ImageError> {
        let mut extensions = Extensions::default();
        while let Some((block, kind, size)) = self.read_header()? {
            budget.spend_member().map_err(|refusal| ImageError::Archive { refusal })?;
            let refused = |extensions: &Extensions, refusal| ImageError::member(&extensions.name(&block), refusal);
            match kind {
                b'x' | b'L' | b'K' => {
                    let content = self
                        .read_extension(size)
                        .map_err(|error| error.unwrap_or_else(|| refused(&extensions, ArchiveRefusal::BadExtension)))?;
                    apply_extension(&mut extensions, kind, &content)
                        .map_err(|refusal| refused(&extensions, refusal))?;
                }
                // Skip global headers (from git) and volume labels, because they do not describe
                // members.
                b'g' | b'V' => self.begin_content(size)?,
                _ => return self.read_member(extensions, &block, size).map(Some),
            }
        }
        Ok(None)
    }

    /// Returns whether the archive had an end marker. If the marker is missing, the archive was
    /// truncated between two members.
    pub(crate) fn has_end_marker(&self) -> bool {
        self.has_end_marker
    }

    /// Returns a reader for the content of the current member.
    pub fn content(&mut self) -> MemberContent<'_, R> {
        MemberContent { reader: self }
    }

    fn read_member(&mut self, extensions: Extensions, block: &[u8; 512], size: u64) -> Result<TarMember, ImageError> {
        let name = extensions.name(block);
        let size = extensions.size_or(size);
        let member = extensions.member(block, size).map_err(|refusal| ImageError::member(&name, refusal))?;
        self.begin_content(member.size)?;
        Ok(member)
    }

    fn read_header(&mut self) -> Result<Option<([u8; 512], u8, u64)>, ImageError> {
        self.skip_content()?;
        if self.input.fill_buf().map_err(ImageError::input)?.is_empty() {
            return Ok(None);
        }
        let mut block = [0; 512];
        self.input.read_exact(&mut block).map_err(ImageError::input)?;
        match classify(&block).map_err(|refusal| ImageError::Archive { refusal })? {
            HeaderBlock::End => {
                self.has_end_marker = true;
                Ok(None)
            }
            HeaderBlock::Entry { kind, size } => Ok(Some((block, kind, size))),
        }
    }

    fn begin_content(&mut self, size: u64) -> Result<(), ImageError> {
        let padded = size
            .checked_next_multiple_of(BLOCK_BYTES)
            .ok_or(ImageError::Archive { refusal: ArchiveRefusal::OutOfRange })?;
        self.content_left = size;
        self.padding = padded - size;
        Ok(())
    }

    fn skip_content(&mut self) -> Result<(), ImageError> {
        let rest = self.content_left.saturating_add(self.padding);
        let skipped = io::copy(&mut self.input.by_ref().take(rest), &mut io::sink()).map_err(ImageError::input)?;
        (self.content_left, self.padding) = (0, 0);
        if skipped == rest { Ok(()) } else { Err(ImageError::Archive { refusal: ArchiveRefusal::Truncated }) }
    }

    /// Reads the content of an extended header. Returns `Err(None)` if the header is too large.
    fn read_extension(&mut self, size: u64) -> Result<Vec<u8>, Option<ImageError>> {
        if size > EXTENSION_BYTES_MAX {
            return Err(None);
        }
        self.begin_content(size)?;
        let mut content = Vec::new();
        self.content().read_to_end(&mut content).map_err(ImageError::input)?;
        Ok(content)
    }
}

fn apply_extension(extensions: &mut Extensions, kind: u8, content: &[u8]) -> Result<(), ArchiveRefusal> {
    match kind {
        b'L' => extensions.set_path(content),
        b'K' => extensions.set_link(content),
        _ => extensions.add_pax(content)?,
    }
    Ok(())
}

/// A reader for the content of one member. Returns an error if the stream ends before the content
/// is complete.
#[derive(Debug)]
pub struct MemberContent<'a, R> {
    reader: &'a mut TarReader<R>,
}

impl<R: BufRead> BufRead for MemberContent<'_, R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.reader.content_left == 0 {
            return Ok(&[]);
        }
        let available = self.reader.input.fill_buf()?;
        if available.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let count = available.len().min(usize::try_from(self.reader.content_left).unwrap_or(usize::MAX));
        Ok(&available[..count])
    }

    fn consume(&mut self, count: usize) {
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

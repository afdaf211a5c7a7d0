//! Reads the maps of sparse files in tar archives. An archive stores only the data of such a file,
//! and a map says where the data belongs. The rest of the file consists of holes.
//!
//! *Source:* the manual of GNU tar, "Storing Sparse Files". The map is in the header (old GNU
//! format), in pax records (versions 0.0 and 0.1), or at the start of the content (version 1.0).

use std::collections::VecDeque;
use std::io::{self, BufRead, Read};

use tar::{GnuExtSparseHeader, GnuSparseHeader, Header};

use crate::archive::ArchiveRefusal;
use crate::header::parse_number;

/// Maximum number of data ranges of one file. Such a map needs 16 MiB of memory.
const RANGES_MAX: usize = 1 << 20;

/// Maximum size of a sparse file. `/var/log/lastlog` has 1.2 TiB for the highest user id.
const FILE_BYTES_MAX: u64 = 2 << 40;

/// Maximum length of a decimal number with its newline.
const LINE_BYTES_MAX: u64 = 21;

/// A hole, and the data that follows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) hole_bytes: u64,
    pub(super) data_bytes: u64,
}

/// The unchecked map of a sparse file.
#[derive(Debug, Default)]
pub(crate) struct SparseMap {
    /// The real path. The header has a placeholder for programs that do not know sparse files.
    pub(crate) path: Option<Vec<u8>>,
    /// Size of the file with its holes.
    file_bytes: u64,
    /// The offset and the length of each data range, alternately.
    numbers: Vec<u64>,
    is_in_content: bool,
}

impl SparseMap {
    /// Adds the pax record `GNU.sparse.KEY`.
    pub(crate) fn set(&mut self, key: &[u8], value: &[u8]) -> Result<(), ArchiveRefusal> {
        match (key, value) {
            (b"name", _) => self.path = Some(value.to_vec()),
            (b"size" | b"realsize", _) => self.file_bytes = parse_number(value)?,
            (b"major", b"0" | b"1") => self.is_in_content = value == b"1",
            (b"major", _) => return Err(ArchiveRefusal::BadSparseMap),
            (b"offset" | b"numbytes" | b"map", _) => {
                value.split(|byte| *byte == b',').try_for_each(|number| self.push(parse_number(number)?))?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Reads a map in the old GNU format: from the header, and from the blocks that follow it.
    pub(super) fn read_gnu(block: &[u8; 512], input: &mut impl Read) -> io::Result<Self> {
        let header = Header::from_byte_slice(block).as_gnu().ok_or_else(damaged)?;
        let mut map = Self { file_bytes: header.real_size().map_err(|_| damaged())?, ..Self::default() };
        map.push_ranges(&header.sparse)?;
        let mut has_more = header.is_extended();
        while has_more {
            let mut next = GnuExtSparseHeader::new();
            input.read_exact(next.as_mut_bytes())?;
            // Blocks without ranges would not count towards any limit.
            if next.sparse()[0].is_empty() {
                return Err(damaged());
            }
            map.push_ranges(next.sparse())?;
            has_more = next.is_extended();
        }
        Ok(map)
    }

    /// Reads the map from the start of the member's content, if it is there. It has one number in
    /// each line, begins with the number of ranges, and fills whole blocks.
    pub(super) fn read_from_content(&mut self, mut content: impl BufRead) -> io::Result<()> {
        if !self.is_in_content {
            return Ok(());
        }
        let (mut line, mut length) = (Vec::new(), 0);
        let mut number = || -> io::Result<u64> {
            line.clear();
            length += content.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
            line.strip_suffix(b"\n").and_then(|digits| parse_number(digits).ok()).ok_or_else(damaged)
        };
        for _ in 0..number()?.saturating_mul(2) {
            self.push(number()?).map_err(io::Error::other)?;
        }
        content.read_exact(&mut [0; 512][..length.next_multiple_of(512) - length])
    }

    /// Checks the map against the number of data bytes in the archive. Returns the size of the file
    /// and its extents.
    pub(super) fn extents(self, stored_bytes: u64) -> Result<(u64, VecDeque<Extent>), ArchiveRefusal> {
        if self.file_bytes > FILE_BYTES_MAX {
            return Err(ArchiveRefusal::OutOfRange);
        }
        let (ranges, rest) = self.numbers.as_chunks::<2>();
        let (mut extents, mut end) = (VecDeque::new(), 0);
        for &[offset, data_bytes] in ranges {
            if offset < end || offset.saturating_add(data_bytes) > self.file_bytes {
                return Err(ArchiveRefusal::BadSparseMap);
            }
            extents.push_back(Extent { hole_bytes: offset - end, data_bytes });
            end = offset + data_bytes;
        }
        if !rest.is_empty() || extents.iter().map(|extent| extent.data_bytes).sum::<u64>() != stored_bytes {
            return Err(ArchiveRefusal::BadSparseMap);
        }
        extents.push_back(Extent { hole_bytes: self.file_bytes - end, data_bytes: 0 });
        Ok((self.file_bytes, extents))
    }

    fn push_ranges(&mut self, ranges: &[GnuSparseHeader]) -> io::Result<()> {
        for number in ranges.iter().filter(|range| !range.is_empty()).flat_map(|range| [range.offset(), range.length()])
        {
            self.push(number.map_err(|_| damaged())?).map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn push(&mut self, number: u64) -> Result<(), ArchiveRefusal> {
        if self.numbers.len() >= 2 * RANGES_MAX {
            return Err(ArchiveRefusal::BadSparseMap);
        }
        self.numbers.push(number);
        Ok(())
    }
}

fn damaged() -> io::Error {
    io::Error::other(ArchiveRefusal::BadSparseMap)
}

//! Reads log files in both formats of the runtime, and returns the compact records that frames contain.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use skep_proto::model::history::MS_NS;
use skep_runtime::logs::codec::{self, HEADER, LINE_MAX, TRAILER};
use skep_runtime::logs::json;

/// A frame holds the records of so many bytes of a log file. The longest record of JSON fits.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;

/// A record of [`codec`], without a copy of its text.
pub(crate) struct LineRecord<'a> {
    pub time_ns: u64,
    pub stderr: bool,
    pub is_partial: bool,
    pub text: &'a [u8],
}

/// Returns the records up to the first one that is incomplete or damaged.
pub(crate) fn records(mut bytes: &[u8]) -> impl Iterator<Item = LineRecord<'_>> {
    std::iter::from_fn(move || {
        let (length, rest) = bytes.split_first_chunk::<4>()?;
        let (time, rest) = rest.split_first_chunk::<8>()?;
        let (flags, rest) = rest.split_first()?;
        let (text, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        let time = u64::from_le_bytes(*time);
        // A power loss can leave zeros, which would pass as empty lines.
        bytes = rest.strip_prefix(length).filter(|_| time != 0 && text.len() <= LINE_MAX)?;
        let time_ns = if flags & 4 == 0 { time.saturating_mul(MS_NS) } else { time };
        Some(LineRecord { time_ns, stderr: flags & 1 != 0, is_partial: flags & 2 != 0, text })
    })
}

/// The records of a part of a log file.
#[derive(Default)]
pub(crate) struct LogChunk {
    pub records: Vec<u8>,
    /// Number of the file's bytes that they stand for. 0: no complete record follows.
    pub consumed: u64,
}

/// Reads the next records of a log file.
pub(crate) fn read_chunk(file: &File, is_json: bool, offset: u64) -> io::Result<LogChunk> {
    let left = usize::try_from(file.metadata()?.len().saturating_sub(offset)).unwrap_or(usize::MAX);
    let mut bytes = vec![0; left.min(CHUNK_BYTES)];
    let length = file.read_at(&mut bytes, offset)?;
    bytes.truncate(length);
    if !is_json {
        bytes.truncate(records(&bytes).map(|record| HEADER + record.text.len() + TRAILER).sum());
        return Ok(LogChunk { consumed: bytes.len() as u64, records: bytes });
    }
    // A line without an end that fills the chunk is damaged.
    let unended = if length == CHUNK_BYTES { length } else { 0 };
    let end = bytes.iter().rposition(|byte| *byte == b'\n').map_or(unended, |last| last + 1);
    let mut chunk = LogChunk { records: Vec::new(), consumed: end as u64 };
    for line in bytes[..end].split(|byte| *byte == b'\n').filter_map(json::decode) {
        // Replaced bytes can make a line longer than a record.
        let mut rest = &line.bytes[..];
        while let Some((part, later)) = rest.split_at_checked(LINE_MAX).filter(|(_, later)| !later.is_empty()) {
            codec::encode(&mut chunk.records, line.at_ns(), line.stream, part, true);
            rest = later;
        }
        codec::encode(&mut chunk.records, line.at_ns(), line.stream, rest, line.partial);
    }
    Ok(chunk)
}

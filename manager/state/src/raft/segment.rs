//! The format of a Raft log file: the file name, the header, and the rules for finding the valid
//! records.

use std::ops::Range;

use super::record::{RecordLookup, find_record, read_at};
use super::seal::KEY_LEN;

/// Size of a log file's header in bytes. The header contains the magic bytes, the sequence number,
/// the first ordinal, the salt, a checksum, and zeros.
pub(super) const HEADER_LEN: usize = 64;

const MAGIC: &[u8; 8] = b"skepwal1";

/// Header of a log file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    /// Sequence number of the file. Each new file gets the next number.
    pub(super) sequence: u64,
    /// Ordinal (record number) of the first record in this file. Any records in older files with
    /// the same or a higher ordinal were never acknowledged.
    pub(super) first: u64,
    /// Salt from which the file's key is derived.
    pub(super) salt: [u8; KEY_LEN],
}

impl SegmentHeader {
    /// Encodes the header.
    pub(super) fn encode(&self) -> [u8; HEADER_LEN] {
        let mut bytes = [0; HEADER_LEN];
        bytes[..8].copy_from_slice(MAGIC);
        bytes[8..16].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.first.to_le_bytes());
        bytes[24..56].copy_from_slice(&self.salt);
        let crc = crc32fast::hash(&bytes[..56]);
        bytes[56..60].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes a header. Returns `None` if it is invalid.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.first_chunk::<HEADER_LEN>()?;
        let number = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
        let salt = bytes[24..56].try_into().expect("32 bytes");
        let header = Self { sequence: number(8), first: number(16), salt };
        (header.encode() == *bytes).then_some(header)
    }
}

/// Returns the name of the log file with this sequence number. The names sort in numeric order.
pub(super) fn name(sequence: u64) -> String {
    format!("{sequence:020}.wal")
}

/// Returns the sequence number from the name of a log file. Returns `None` for any other file name.
pub(super) fn sequence_of(name: &str) -> Option<u64> {
    name.strip_suffix(".wal").filter(|digits| digits.len() == 20)?.parse().ok()
}

/// Valid records of a file, in order.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Scan {
    /// Ordinal of each record, and the range of its body in the file.
    pub(super) records: Vec<(u64, Range<usize>)>,
    /// Offset after the last valid record.
    pub(super) end: usize,
}

/// Real corruption in a log file, as opposed to an interrupted last write. Contains the offset of
/// the damage.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SegmentDamage {
    pub(super) offset: usize,
}

/// Finds the valid records of a file. `limit` is the number (ordinal) of the next file's first
/// record, or `None` for the last file.
///
/// In the last file, invalid data marks the end of the log. But if a valid record follows the
/// invalid data, the file is damaged. Any earlier file is damaged if one of its records is missing
/// or invalid.
pub(super) fn scan(bytes: &[u8], header: &SegmentHeader, limit: Option<u64>) -> Result<Scan, SegmentDamage> {
    let mut scan = Scan { records: Vec::new(), end: HEADER_LEN };
    let mut ordinal = header.first;
    while limit.is_none_or(|limit| ordinal < limit) {
        let RecordLookup::Record { body, next } = read_at(bytes, scan.end, ordinal) else { break };
        scan.records.push((ordinal, body));
        scan.end = next;
        ordinal += 1;
    }
    let is_complete = limit.map_or_else(|| find_record(bytes, scan.end).is_none(), |limit| ordinal == limit);
    if is_complete { Ok(scan) } else { Err(SegmentDamage { offset: scan.end }) }
}

/// Returns whether a log file has only zeros after its header. A crash during the creation of the
/// last log file can leave that file with an invalid header. The caller ignores such a file if the
/// rest of the file is all zeros.
pub(super) fn is_unused(bytes: &[u8]) -> bool {
    bytes.get(HEADER_LEN..).is_none_or(|rest| rest.iter().all(|&byte| byte == 0))
}

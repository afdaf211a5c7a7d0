//! The content and the file format of a record in the Raft log.
//!
//! In a file, a record consists of a header, the encrypted body, and zeros up to the next multiple
//! of eight bytes. One sync makes exactly one record durable, even if the record contains many
//! proposals. So a starting manager can distinguish an interrupted write from real damage:
//! - If a valid record follows the damaged one, the damaged record was already synced and
//!   acknowledged. So the file is really corrupt.
//! - If the damaged record is the last one, a crash interrupted its write. The record was never
//!   acknowledged.
//!
//! Each record's header has its own checksum. So the next valid record can be found after a damaged
//! one, even if the length in the damaged header is wrong.

use std::ops::Range;

use protobuf::Message;
use raft::eraftpb::{Entry, HardState};

/// Content of one record: the entries and the hard state that became durable together.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct LogRecord {
    /// The current term, this member's vote, and the commit index. Every record contains these
    /// values, so they are not lost when older files are deleted.
    pub(super) hard_state: HardState,
    /// New entries. If an earlier record has an entry with the same index, that entry and all
    /// entries after it are replaced.
    pub(super) entries: Vec<Entry>,
}

impl LogRecord {
    /// Returns the index of the last entry, or 0 if there are no entries.
    pub(super) fn last_index(&self) -> u64 {
        self.entries.last().map_or(0, |entry| entry.index)
    }

    /// Appends the encoded content to `bytes`.
    pub(super) fn encode_into(&self, bytes: &mut Vec<u8>) {
        write(bytes, &self.hard_state);
        self.entries.iter().for_each(|entry| write(bytes, entry));
    }

    /// Decodes the content. Returns `None` if the format is wrong.
    pub(super) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let hard_state = read(&mut bytes)?;
        let mut entries = Vec::new();
        while !bytes.is_empty() {
            entries.push(read(&mut bytes)?);
        }
        Some(Self { hard_state, entries })
    }
}

fn write(bytes: &mut Vec<u8>, message: &impl Message) {
    let len = message.compute_size();
    bytes.extend(len.to_le_bytes());
    message.write_to_vec(bytes).expect("writing to memory cannot fail and every field is set");
}

fn read<M: Message>(bytes: &mut &[u8]) -> Option<M> {
    let (len, rest) = bytes.split_first_chunk::<4>()?;
    let (message, rest) = rest.split_at_checked(usize::try_from(u32::from_le_bytes(*len)).ok()?)?;
    *bytes = rest;
    M::parse_from_bytes(message).ok()
}

/// Size of a record header in bytes. The header contains the body length, the body checksum, the
/// ordinal (record number), a checksum of these fields, and four zero bytes.
pub(super) const HEADER_LEN: usize = 24;

/// The offset of every record in a file is a multiple of this number.
const ALIGN: usize = 8;

/// Maximum size of a record's body in bytes. A header with a larger length is damaged.
pub(super) const BODY_LEN_MAX: usize = 64 << 20;

/// Result of reading a record at an offset.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RecordLookup {
    /// The expected record.
    Record {
        /// Range of the body in the file.
        body: Range<usize>,
        /// Offset of the next record.
        next: usize,
    },
    /// The expected record is missing. The offset points to zeros, other data, or the end of the
    /// file.
    Nothing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RecordHeader {
    len: usize,
    body_crc: u32,
    ordinal: u64,
}

impl RecordHeader {
    fn read(bytes: &[u8]) -> Option<Self> {
        let word = |at: usize| bytes.get(at..at + 4).map(|b| u32::from_le_bytes(b.try_into().expect("four bytes")));
        let ordinal = u64::from_le_bytes(bytes.get(8..16)?.try_into().expect("eight bytes"));
        let is_valid = word(16)? == crc32fast::hash(&bytes[..16]) && word(20)? == 0;
        let len = usize::try_from(word(0)?).ok().filter(|len| is_valid && (1..=BODY_LEN_MAX).contains(len))?;
        Some(Self { len, body_crc: word(4)?, ordinal })
    }
}

/// Encodes a record from its ordinal (record number) and its body.
pub(super) fn frame(ordinal: u64, body: &[u8]) -> Vec<u8> {
    let mut record = Vec::with_capacity(framed_len(body.len()));
    record.extend([0; HEADER_LEN]);
    record.extend(body);
    finish(ordinal, &mut record);
    record
}

/// Fills in the header and appends the zero padding. Before the call, `record` must contain
/// [`HEADER_LEN`] unused bytes followed by the body.
pub(super) fn finish(ordinal: u64, record: &mut Vec<u8>) {
    let (header, body) = record.split_at_mut(HEADER_LEN);
    let len = u32::try_from(body.len()).expect("a body is at most 64 MiB");
    header[..4].copy_from_slice(&len.to_le_bytes());
    header[4..8].copy_from_slice(&crc32fast::hash(body).to_le_bytes());
    header[8..16].copy_from_slice(&ordinal.to_le_bytes());
    let checksum = crc32fast::hash(&header[..16]);
    header[16..20].copy_from_slice(&checksum.to_le_bytes());
    header[20..].fill(0);
    let len = framed_len(body.len());
    record.resize(len, 0);
}

/// Returns the total size of a record with a body of `body` bytes.
pub(super) fn framed_len(body: usize) -> usize {
    (HEADER_LEN + body).next_multiple_of(ALIGN)
}

/// Reads the body length and the ordinal from a header. Returns `None` if the header is invalid.
pub(super) fn read_len_and_ordinal(header: &[u8]) -> Option<(usize, u64)> {
    RecordHeader::read(header).map(|header| (header.len, header.ordinal))
}

/// Reads the record at an offset. The record must have the given ordinal.
pub(super) fn read_at(bytes: &[u8], offset: usize, ordinal: u64) -> RecordLookup {
    match valid_record_at(bytes, offset) {
        Some((header, body)) if header.ordinal == ordinal => {
            let next = offset + framed_len(header.len);
            RecordLookup::Record { body, next }
        }
        _ => RecordLookup::Nothing,
    }
}

/// Returns the offset of the first valid record at or after `offset`. Skips all other data.
pub(super) fn find_record(bytes: &[u8], offset: usize) -> Option<usize> {
    let from = offset.next_multiple_of(ALIGN);
    (from..bytes.len()).step_by(ALIGN).find(|&at| valid_record_at(bytes, at).is_some())
}

fn valid_record_at(bytes: &[u8], offset: usize) -> Option<(RecordHeader, Range<usize>)> {
    let header = RecordHeader::read(bytes.get(offset..)?)?;
    let start = offset + HEADER_LEN;
    let body = bytes.get(start..start + header.len)?;
    (crc32fast::hash(body) == header.body_crc).then_some((header, start..start + header.len))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn log_record_is_unchanged_after_encoding_and_decoding() {
        let hard_state = HardState { term: 3, vote: 1, commit: 9, ..Default::default() };
        let entry = |index| Entry { index, term: 3, data: vec![7; 100].into(), ..Default::default() };
        let saved = LogRecord { hard_state, entries: vec![entry(10), entry(11)] };
        let mut bytes = Vec::new();
        saved.encode_into(&mut bytes);
        assert_eq!(LogRecord::decode(&bytes), Some(saved));
        assert_eq!(LogRecord::decode(&bytes[..bytes.len() - 1]), None);
        assert_eq!(LogRecord::decode(&[]), None);
    }

    #[test]
    fn valid_log_record_is_found_after_invalid_data() {
        let mut bytes = vec![0xa5; 101];
        bytes.resize(104, 0);
        bytes.extend(frame(7, b"body"));
        assert_eq!(find_record(&bytes, 0), Some(104));
        assert_eq!(find_record(&bytes, 105), None);
        assert_eq!(read_at(&bytes, 104, 7), RecordLookup::Record { body: 128..132, next: 136 });
        assert_eq!(read_at(&bytes, 104, 8), RecordLookup::Nothing);
    }

    proptest! {
        #[test]
        fn any_flipped_bit_is_detected(
            body in proptest::collection::vec(any::<u8>(), 1..200),
            bit: prop::sample::Index,
        ) {
            let mut bytes = frame(3, &body);
            let bit = bit.index((HEADER_LEN + body.len()) * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(read_at(&bytes, 0, 3), RecordLookup::Nothing);
        }
    }
}

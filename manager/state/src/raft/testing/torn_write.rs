//! Simulates the end of a log file after a power failure. Uses the real file format in memory.

use super::disk::TornWrite;
use crate::raft::record::{LogRecord, frame};
use crate::raft::seal::{DataKey, FileKey, KEY_LEN};
use crate::raft::segment::{HEADER_LEN, SegmentHeader, scan};

/// Size of a simulated disk sector in bytes. After a crash, any sector of an unsynced write can be
/// missing. Real sectors are larger, but the records here are small.
const SECTOR_BYTES: usize = 64;

/// Number of zero bytes that follow the last record in the file.
const ZEROS: usize = 256;

/// Simulates a crash during the write of the last record in `records`. Returns the records that the
/// member finds when it starts again.
pub(super) fn read_after_crash(records: &[LogRecord], torn_write: TornWrite) -> Vec<LogRecord> {
    let (mut bytes, offsets, key) = write_file(records);
    let last = offsets.last().copied().unwrap_or(bytes.len());
    damage(&mut bytes[last..], torn_write);
    bytes.resize(bytes.len() + ZEROS, 0);
    read(&bytes, &key)
}

/// Flips a bit in a record that is not the last one. Returns the records that a starting member
/// then finds, or `None` if the member refuses the file.
pub(super) fn read_after_bit_flip(records: &[LogRecord], bit: u64) -> Option<Vec<LogRecord>> {
    let (mut bytes, offsets, key) = write_file(records);
    let last = offsets.last().copied().filter(|last| *last > HEADER_LEN)?;
    damage(&mut bytes[HEADER_LEN..last], TornWrite::BitFlipped(bit));
    bytes.resize(bytes.len() + ZEROS, 0);
    let header = SegmentHeader::decode(&bytes).expect("the header is undamaged");
    scan(&bytes, &header, None).is_ok().then(|| read(&bytes, &key))
}

/// Writes these records into a log file in memory. Returns the file's content, the offset of each
/// record, and the file's key.
fn write_file(records: &[LogRecord]) -> (Vec<u8>, Vec<usize>, FileKey) {
    let header = SegmentHeader { sequence: 3, first: 7, salt: [5; KEY_LEN] };
    let key = DataKey::new(&[9; KEY_LEN]).file_key(&header.salt);
    let (mut bytes, mut offsets) = (header.encode().to_vec(), Vec::new());
    for (ordinal, record) in (header.first..).zip(records) {
        offsets.push(bytes.len());
        bytes.extend(framed(&key, ordinal, record));
    }
    (bytes, offsets, key)
}

fn framed(key: &FileKey, ordinal: u64, record: &LogRecord) -> Vec<u8> {
    let mut body = Vec::new();
    record.encode_into(&mut body);
    key.seal(ordinal, &mut body);
    frame(ordinal, &body)
}

fn damage(record: &mut [u8], torn_write: TornWrite) {
    match torn_write {
        TornWrite::All => {}
        TornWrite::Nothing => record.fill(0),
        TornWrite::Sectors(which) => {
            let missing =
                record.chunks_mut(SECTOR_BYTES).enumerate().filter(|(place, _)| (which >> (place % 64)) & 1 == 0);
            missing.for_each(|(_, piece)| piece.fill(0));
        }
        TornWrite::BitFlipped(bit) => {
            let bit = usize::try_from(bit).unwrap_or(0) % (record.len() * 8);
            record[bit / 8] ^= 1 << (bit % 8);
        }
    }
}

fn read(bytes: &[u8], key: &FileKey) -> Vec<LogRecord> {
    let header = SegmentHeader::decode(bytes).expect("the header was synced before the crash");
    let found = scan(bytes, &header, None).expect("only the last record can be torn");
    let open = |(ordinal, body): (u64, std::ops::Range<usize>)| {
        let mut body = bytes[body].to_vec();
        let plain = key.open(ordinal, &mut body).expect("the checksum is correct");
        LogRecord::decode(plain).expect("a member wrote the record")
    };
    found.records.into_iter().map(open).collect()
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{Entry, HardState};

    use super::*;

    #[test]
    fn partly_written_last_record_does_not_affect_earlier_records() {
        let record = |index| LogRecord {
            hard_state: HardState { term: 2, vote: 1, commit: index, ..HardState::default() },
            entries: vec![Entry { index, term: 2, data: vec![7; 200].into(), ..Entry::default() }],
        };
        let records = [record(4), record(5), record(6)];
        assert_eq!(read_after_crash(&records, TornWrite::All), records);
        assert_eq!(read_after_crash(&records, TornWrite::Nothing), records[..2]);
        for number in 0..2_000 {
            assert_eq!(read_after_crash(&records, TornWrite::Sectors(number)).get(..2), records.get(..2), "{number}");
            assert_eq!(
                read_after_crash(&records, TornWrite::BitFlipped(number)).get(..2),
                records.get(..2),
                "{number}"
            );
        }
        assert_eq!(read_after_crash(&records, TornWrite::Sectors(u64::MAX)), records);
        assert_eq!(read_after_crash(&records, TornWrite::Sectors(0b1101)), records[..2]);
        assert_eq!(read_after_crash(&records, TornWrite::BitFlipped(40)), records[..2]);
    }

    #[test]
    fn flipped_bit_before_the_last_record_is_detected() {
        let record = |index| LogRecord {
            hard_state: HardState { term: 2, vote: 1, commit: index, ..HardState::default() },
            entries: vec![Entry { index, term: 2, data: vec![7; 20].into(), ..Entry::default() }],
        };
        let records = [record(4), record(5), record(6)];
        let read: Vec<_> = (0..3_000).map(|bit| read_after_bit_flip(&records, bit)).collect();
        assert!(read.iter().flatten().all(|read| *read == records), "only flipped padding stays undetected");
        assert!(read.iter().filter(|read| read.is_none()).count() > 2_500);
    }
}

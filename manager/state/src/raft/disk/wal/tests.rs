//! Tests of the write-ahead log with damaged files.

use std::assert_matches;
use std::fs;
use std::path::{Path, PathBuf};

use raft::eraftpb::{Entry, HardState};

use super::super::{RaftDir, StartMode};
use super::*;

fn record(index: u64) -> LogRecord {
    let hard_state = HardState { term: 1, vote: 1, commit: index - 1, ..HardState::default() };
    let data = vec![u8::try_from(index).unwrap(); 20].into();
    LogRecord { hard_state, entries: vec![Entry { index, term: 1, data, ..Entry::default() }] }
}

/// Creates a log with this number of records in its first file. Then stops without any cleanup, as
/// in a crash.
fn write_log(path: &Path, records: u64) -> PathBuf {
    let dir = RaftDir::open(path, StartMode::Create, None).unwrap();
    let mut wal = Wal::begin(&dir, RecoveredLog::read(&dir, false).unwrap()).unwrap();
    (1..=records).for_each(|index| wal.append(&dir, &record(index)).unwrap());
    wal.active.path.clone()
}

fn read_log(path: &Path) -> Result<Vec<LogRecord>, RaftError> {
    let dir = RaftDir::open(path, StartMode::Create, None).unwrap();
    RecoveredLog::read(&dir, false).map(|recovered| recovered.records)
}

fn expected(records: u64) -> Vec<LogRecord> {
    (1..=records).map(record).collect()
}

/// Returns the offset of each record, and the offset at which the last record ends.
fn record_offsets(file: &Path) -> Vec<usize> {
    let bytes = fs::read(file).unwrap();
    let header = SegmentHeader::decode(&bytes).unwrap();
    let scan = segment::scan(&bytes, &header, None).unwrap();
    let starts = scan.records.iter().map(|(_, body)| body.start - record::HEADER_LEN);
    starts.chain([scan.end]).collect()
}

#[test]
fn raft_log_is_complete_after_many_restarts() {
    let temp = tempfile::tempdir().unwrap();
    for round in 0..5u64 {
        let dir = RaftDir::open(temp.path(), StartMode::Create, None).unwrap();
        let recovered = RecoveredLog::read(&dir, false).unwrap();
        assert_eq!(recovered.records, expected(round * 3));
        let mut wal = Wal::begin(&dir, recovered).unwrap();
        (1..=3).for_each(|step| wal.append(&dir, &record(round * 3 + step)).unwrap());
        assert_eq!(wal.files(), usize::try_from(round).unwrap() + 1);
    }
}

#[test]
fn truncated_last_record_of_the_raft_log_is_ignored() {
    let temp = tempfile::tempdir().unwrap();
    let file = write_log(temp.path(), 3);
    let (bytes, bounds) = (fs::read(&file).unwrap(), record_offsets(&file));
    let (start, end) = (bounds[2], bounds[3]);
    for cut in start..end {
        for zeros in [0, 4096] {
            let mut torn = bytes[..cut].to_vec();
            torn.resize(cut + zeros, 0);
            fs::write(&file, &torn).unwrap();
            let found = read_log(temp.path()).unwrap();
            // A record is padded with up to seven zeros. It is valid even if the padding is
            // missing.
            assert!(found == expected(2) || (found == expected(3) && cut + 8 > end), "cut at {cut}, {zeros} zeros");
        }
    }
}

#[test]
fn damage_in_the_middle_of_the_raft_log_is_detected() {
    let temp = tempfile::tempdir().unwrap();
    let file = write_log(temp.path(), 3);
    let (mut bytes, bounds) = (fs::read(&file).unwrap(), record_offsets(&file));
    bytes.truncate(bounds[3] + 512);
    let body_end = |record: usize| {
        let scan = segment::scan(&bytes, &SegmentHeader::decode(&bytes).unwrap(), None).unwrap();
        scan.records[record].1.end
    };
    for bit in 0..body_end(2) * 8 {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        fs::write(&file, &flipped).unwrap();
        let at = bit / 8;
        match read_log(temp.path()) {
            Ok(found) if at >= bounds[2] => assert_eq!(found, expected(2), "bit {bit}"),
            Ok(found) => {
                let padding = (0..2).any(|record| (body_end(record)..bounds[record + 1]).contains(&at));
                assert!(padding && found == expected(3), "bit {bit} was not detected");
            }
            Err(RaftError::Damaged { path, offset }) => {
                let start = if at < HEADER_LEN { 0 } else { bounds.iter().rev().copied().find(|&b| b <= at).unwrap() };
                assert_eq!((path, offset), (file.clone(), start), "bit {bit}");
                assert!(at < bounds[2], "bit {bit} of the last record must not cause an error");
            }
            Err(error) => panic!("bit {bit}: {error}"),
        }
    }
    assert_eq!(fs::read_dir(temp.path().join("wal")).unwrap().count(), 2, "only the log file and the reserve exist");
}

#[test]
fn damage_in_an_older_log_file_causes_an_error() {
    let temp = tempfile::tempdir().unwrap();
    let file = write_log(temp.path(), 2);
    let second = start_again(temp.path());
    let bytes = fs::read(&file).unwrap();
    let last = bytes.len() - 20;
    let mut flipped = bytes.clone();
    flipped[last] ^= 1;
    fs::write(&file, &flipped).unwrap();
    assert!(
        matches!(read_log(temp.path()), Err(RaftError::Damaged { .. })),
        "the last record of the first file was valid before"
    );
    fs::write(&file, &bytes).unwrap();
    fs::remove_file(&file).unwrap();
    assert!(matches!(read_log(temp.path()), Err(RaftError::Missing { .. })), "the first file is gone");
    drop(second);
}

/// Opens the log again, which creates a new file, but appends no record. Returns the path of the
/// new file.
fn start_again(path: &Path) -> PathBuf {
    let dir = RaftDir::open(path, StartMode::Create, None).unwrap();
    Wal::begin(&dir, RecoveredLog::read(&dir, false).unwrap()).unwrap().active.path
}

#[test]
fn missing_log_file_causes_an_error() {
    let temp = tempfile::tempdir().unwrap();
    let first = write_log(temp.path(), 1);
    let second = start_again(temp.path());
    start_again(temp.path());
    fs::remove_file(&second).unwrap();
    let Err(RaftError::Missing { path }) = read_log(temp.path()) else { panic!("the missing file was not detected") };
    assert_eq!(path, second);
    drop(first);
}

#[test]
fn unfinished_last_log_file_is_ignored() {
    let temp = tempfile::tempdir().unwrap();
    write_log(temp.path(), 2);
    for (len, byte, passes) in [(0, 0, true), (10, 0xff, true), (4096, 0, true), (4096, 0xff, false)] {
        let path = temp.path().join("wal").join(segment::name(1));
        fs::write(&path, vec![byte; len]).unwrap();
        assert_eq!(read_log(temp.path()).is_ok(), passes, "{len} bytes of {byte}");
    }
}

#[test]
fn log_record_is_ignored_if_writing_it_failed() {
    let temp = tempfile::tempdir().unwrap();
    let dir = RaftDir::open(temp.path(), StartMode::Create, None).unwrap();
    let mut wal = Wal::begin(&dir, RecoveredLog::read(&dir, false).unwrap()).unwrap();
    wal.append(&dir, &record(1)).unwrap();
    // Write the record, but act as if its sync had failed.
    let before = wal.next_ordinal;
    wal.append(&dir, &record(9)).unwrap();
    wal.next_ordinal = before;
    wal.start_new_file(&dir).unwrap();
    wal.append(&dir, &record(2)).unwrap();
    drop((wal, dir));
    assert_eq!(read_log(temp.path()).unwrap(), expected(2));
}

#[test]
fn missing_or_wrong_data_key_causes_an_error() {
    let temp = tempfile::tempdir().unwrap();
    let file = write_log(temp.path(), 2);
    let key = temp.path().join("key");
    let mut bytes = fs::read(&key).unwrap();
    fs::remove_file(&key).unwrap();
    assert_matches!(RaftDir::open(temp.path(), StartMode::Create, None), Err(RaftError::Key { .. }));
    bytes[0] ^= 1;
    fs::write(&key, &bytes).unwrap();
    assert_matches!(read_log(temp.path()), Err(RaftError::Key { .. }));
    assert!(!fs::read(&file).unwrap().windows(20).any(|window| window == [1; 20]), "entries are encrypted");
}

#[test]
fn compaction_keeps_files_with_entries_after_the_snapshot() {
    let temp = tempfile::tempdir().unwrap();
    let dir = RaftDir::open(temp.path(), StartMode::Create, None).unwrap();
    let mut wal = Wal::begin(&dir, RecoveredLog::read(&dir, false).unwrap()).unwrap();
    for index in 1..=4 {
        wal.append(&dir, &record(index)).unwrap();
        wal.start_new_file(&dir).unwrap();
    }
    wal.compact(&dir, 2).unwrap();
    assert_eq!(wal.files(), 3);
    drop((wal, dir));
    let dir = RaftDir::open(temp.path(), StartMode::Create, None).unwrap();
    assert_eq!(RecoveredLog::read(&dir, true).unwrap().records, [record(3), record(4)]);
    assert!(
        matches!(RecoveredLog::read(&dir, false), Err(RaftError::Missing { .. })),
        "the log is incomplete without the snapshot"
    );
}

#[test]
fn raft_directory_is_locked_while_open() {
    let temp = tempfile::tempdir().unwrap();
    let _locked = RaftDir::open(temp.path(), StartMode::Create, None).unwrap();
    assert_matches!(RaftDir::open(temp.path(), StartMode::Create, None), Err(RaftError::Locked { .. }));
}

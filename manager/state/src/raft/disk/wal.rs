//! Files of the write-ahead log. The manager reads these files when it starts. Then it appends
//! records, and syncs after each record.
#![expect(clippy::disallowed_methods, reason = "driver: owns the log's files")]

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::super::error::RaftError;
use super::super::record::{self, BODY_LEN_MAX, LogRecord, framed_len};
use super::super::seal::{FileKey, TAG_LEN};
use super::super::segment::{self, HEADER_LEN, Scan, SegmentHeader};
use super::reserve::{RESERVE_BYTES, Reserve};
use super::{RaftDir, list, random, sync_dir};

/// Size in bytes after which the log continues in a new file. The size is a trade-off. Small files
/// can be deleted soon after a snapshot. But each new file costs two syncs, so a file should hold
/// thousands of records.
const SEGMENT_BYTES: u64 = 16 << 20;

/// Number of zero bytes that are preallocated after the last record. A new record overwrites these
/// zeros, so the file size stays the same. A sync then need not write the file size, which halves
/// the number of bytes written to disk. A preallocation takes one millisecond, and happens about
/// once per thousand records.
const ZEROED_AHEAD_BYTES: u64 = 1 << 20;

/// Maximum size in bytes of a record buffer that is kept for the next record. Larger records are
/// rare, so their buffers are freed.
const BUFFER_KEPT_MAX: usize = 1 << 20;

/// A log file to which no more records are appended.
#[derive(Debug)]
struct ClosedSegment {
    path: PathBuf,
    last_index: u64,
    /// Whether the file uses an older data key than new files.
    has_old_key: bool,
}

/// The log file to which records are appended.
#[derive(Debug)]
struct ActiveSegment {
    file: File,
    path: PathBuf,
    key: FileKey,
    sequence: u64,
    /// Offset after the last record.
    end: u64,
    /// Offset at which the preallocated zeros end.
    zeroed: u64,
    last_index: u64,
    /// Whether the file uses an older data key than new files.
    has_old_key: bool,
}

/// The write-ahead log.
#[derive(Debug)]
pub(in super::super) struct Wal {
    closed: Vec<ClosedSegment>,
    active: ActiveSegment,
    /// Sequence number (ordinal) of the next record.
    next_ordinal: u64,
    /// Reusable buffer in which records are encoded. Allocating a new buffer for each record would
    /// take longer than encrypting the record.
    buffer: Vec<u8>,
    reserve: Reserve,
}

/// A log file that was read when the manager started.
#[derive(Debug)]
struct RecoveredSegment {
    path: PathBuf,
    header: SegmentHeader,
    bytes: Vec<u8>,
    scan: Scan,
}

/// The log that was read when the manager started. Nothing on disk has changed yet.
#[derive(Debug)]
pub(in super::super) struct RecoveredLog {
    files: Vec<RecoveredSegment>,
    closed: Vec<ClosedSegment>,
    next_ordinal: u64,
    /// Content of all records, in order.
    pub(in super::super) records: Vec<LogRecord>,
}

impl RecoveredLog {
    /// Reads and checks all log files. If there is no snapshot, the log must start with its very
    /// first record.
    pub(in super::super) fn read(dir: &RaftDir, has_snapshot: bool) -> Result<Self, RaftError> {
        let files = read_segments(&dir.wal())?;
        if let Some(first) = files.first().filter(|first| first.header.first != 0 && !has_snapshot) {
            let before = first.header.sequence.saturating_sub(1);
            return Err(RaftError::Missing { path: dir.wal().join(segment::name(before)) });
        }
        let mut recovered = Self { files: Vec::new(), closed: Vec::new(), next_ordinal: 0, records: Vec::new() };
        for file in files {
            recovered.add(dir, file)?;
        }
        Ok(recovered)
    }

    fn add(&mut self, dir: &RaftDir, mut file: RecoveredSegment) -> Result<(), RaftError> {
        let (records, has_old_key) = decrypt_records(dir, &file)?;
        let last_index = records.iter().map(LogRecord::last_index).max().unwrap_or(0);
        self.closed.push(ClosedSegment { path: file.path.clone(), last_index, has_old_key });
        self.next_ordinal = file.header.first + records.len() as u64;
        self.records.extend(records);
        file.bytes = Vec::new();
        self.files.push(file);
        Ok(())
    }
}

impl Wal {
    /// Continues the recovered log in a new file.
    pub(in super::super) fn begin(dir: &RaftDir, recovered: RecoveredLog) -> Result<Self, RaftError> {
        if let Some(last) = recovered.files.last() {
            truncate(last)?;
        }
        let sequence = recovered.files.last().map_or(0, |file| file.header.sequence + 1);
        let mut reserve = Reserve::open(&dir.wal());
        let active = ActiveSegment::create(dir, sequence, recovered.next_ordinal, &mut reserve)?;
        Ok(Self { closed: recovered.closed, active, next_ordinal: recovered.next_ordinal, buffer: Vec::new(), reserve })
    }

    /// Returns whether the disk is full and the log has used its reserved space. The caller may
    /// then append only changes that free disk space.
    pub(in super::super) fn lacks_reserve(&self) -> bool {
        !self.reserve.is_kept()
    }

    /// Tries to reserve disk space for the log again. Returns whether there is a reserve now.
    pub(in super::super) fn refill_reserve(&mut self) -> bool {
        self.reserve.refill()
    }

    /// Makes one record durable. After an error, the content of the file is unknown. Call
    /// [`Wal::start_new_file`] before the next record.
    ///
    /// If the disk is full, a small record is written to the reserved space, so that removals still
    /// succeed. A large record fails, because it would use too much of that space.
    pub(in super::super) fn append(&mut self, dir: &RaftDir, content: &LogRecord) -> Result<(), RaftError> {
        let is_small = || content.entries.iter().map(|entry| entry.data.len() as u64).sum::<u64>() <= RESERVE_BYTES / 4;
        match self.write_record(dir, content) {
            Err(RaftError::File(error)) if is_full(&error.source) && self.reserve.is_kept() && is_small() => {
                self.start_new_file(dir)?;
                self.write_record(dir, content)
            }
            written => written,
        }
    }

    fn write_record(&mut self, dir: &RaftDir, content: &LogRecord) -> Result<(), RaftError> {
        let mut record = std::mem::take(&mut self.buffer);
        record.clear();
        record.extend([0; record::HEADER_LEN]);
        content.encode_into(&mut record);
        let body = record.len() - record::HEADER_LEN + TAG_LEN;
        assert!(body <= BODY_LEN_MAX, "a batch is much smaller than the largest record");
        if self.active.end > HEADER_LEN as u64 && self.active.end + framed_len(body) as u64 > SEGMENT_BYTES {
            self.start_new_file(dir)?;
        }
        self.active.key.seal_from(record::HEADER_LEN, self.next_ordinal, &mut record);
        record::finish(self.next_ordinal, &mut record);
        self.active.write(&record)?;
        self.active.last_index = self.active.last_index.max(content.last_index());
        self.next_ordinal += 1;
        if record.capacity() <= BUFFER_KEPT_MAX {
            self.buffer = record;
        }
        Ok(())
    }

    /// Continues the log in a new file. The new file's header stores the ordinal (sequence number)
    /// of the next record. During recovery, this ordinal shows where the old file's valid records
    /// end. So any data that a failed write left in the old file is ignored.
    pub(in super::super) fn start_new_file(&mut self, dir: &RaftDir) -> Result<(), RaftError> {
        let active = ActiveSegment::create(dir, self.active.sequence + 1, self.next_ordinal, &mut self.reserve)?;
        let before = std::mem::replace(&mut self.active, active);
        self.closed.push(ClosedSegment {
            path: before.path,
            last_index: before.last_index,
            has_old_key: before.has_old_key,
        });
        Ok(())
    }

    /// Continues the log in a new file with a new data key.
    pub(in super::super) fn start_file_with_new_key(&mut self, dir: &RaftDir) -> Result<(), RaftError> {
        self.active.has_old_key = true;
        self.closed.iter_mut().for_each(|file| file.has_old_key = true);
        self.start_new_file(dir)
    }

    /// Returns whether any file uses an old data key.
    pub(in super::super) fn has_old_key(&self) -> bool {
        self.active.has_old_key || self.closed.iter().any(|file| file.has_old_key)
    }

    /// Returns the number of log files.
    pub(in super::super) fn files(&self) -> usize {
        self.closed.len() + 1
    }

    /// Deletes the oldest log files if a durable snapshot contains all their entries. The caller
    /// must first append a record that is newer than the snapshot. That record repeats this
    /// member's Raft term and vote, which might otherwise exist only in the deleted files. The
    /// oldest file is deleted first, so a crash leaves no gap in the log. If a deletion fails, the
    /// next call retries it.
    pub(in super::super) fn compact(&mut self, dir: &RaftDir, snapshot_index: u64) -> Result<(), RaftError> {
        let covered = self.closed.iter().take_while(|file| file.last_index <= snapshot_index).count();
        for _ in 0..covered {
            dir.delete(&self.closed[0].path)?;
            self.closed.remove(0);
        }
        if covered > 0 { dir.sync(&dir.wal()) } else { Ok(()) }
    }
}

impl ActiveSegment {
    /// Creates a new log file. If the disk is full, reuses the preallocated reserve file.
    fn create(dir: &RaftDir, sequence: u64, first: u64, reserve: &mut Reserve) -> Result<Self, RaftError> {
        let path = dir.wal().join(segment::name(sequence));
        let header = SegmentHeader { sequence, first, salt: random() };
        let (file, zeroed) = match create_file(&path, &header) {
            Err(error) if is_full(&error) && reserve.is_kept() => {
                let file = reserve.use_as(&path);
                let file = file.and_then(|file| file.write_all_at(&header.encode(), 0).map(|()| file));
                let file = file.and_then(|file| file.sync_all().map(|()| file));
                (file.map_err(RaftError::file("write", &path))?, RESERVE_BYTES)
            }
            created => (created.map_err(RaftError::file("create", &path))?, ZEROED_AHEAD_BYTES),
        };
        sync_dir(&dir.wal())?;
        let key = dir.keys().file_key(&header.salt);
        Ok(Self { file, path, key, sequence, end: HEADER_LEN as u64, zeroed, last_index: 0, has_old_key: false })
    }

    fn write(&mut self, record: &[u8]) -> Result<(), RaftError> {
        let end = self.end + record.len() as u64;
        self.write_zeros(end)?;
        self.file.write_all_at(record, self.end).map_err(RaftError::file("write", &self.path))?;
        self.file.sync_data().map_err(RaftError::file("sync", &self.path))?;
        self.end = end;
        Ok(())
    }

    /// Preallocates more zeros if the next record would not fit. `end` is the offset at which that
    /// record will end.
    fn write_zeros(&mut self, end: u64) -> Result<(), RaftError> {
        if end <= self.zeroed {
            return Ok(());
        }
        let zeroed = end.next_multiple_of(ZEROED_AHEAD_BYTES);
        let zeros = vec![0; usize::try_from(zeroed - end).expect("at most a megabyte")];
        self.file.write_all_at(&zeros, end).map_err(RaftError::file("write", &self.path))?;
        self.zeroed = zeroed;
        Ok(())
    }
}

/// Creates a log file that contains only its header and preallocated zeros.
fn create_file(path: &Path, header: &SegmentHeader) -> io::Result<File> {
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    let mut bytes = vec![0; usize::try_from(ZEROED_AHEAD_BYTES).expect("a megabyte fits an address")];
    bytes[..HEADER_LEN].copy_from_slice(&header.encode());
    file.write_all_at(&bytes, 0)?;
    file.sync_all()?;
    Ok(file)
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Reads and checks all log files. Ignores the last file if its creation was interrupted, because a
/// new file will replace it.
fn read_segments(dir: &Path) -> Result<Vec<RecoveredSegment>, RaftError> {
    let sequences: Vec<u64> = list(dir)?.iter().filter_map(|name| segment::sequence_of(name)).collect();
    let mut files: Vec<RecoveredSegment> = Vec::new();
    let mut limit = None;
    // Read the files in reverse order, because each file's header tells where the previous file
    // ends.
    for (place, &sequence) in sequences.iter().enumerate().rev() {
        if sequences.get(place + 1).is_some_and(|&after| after != sequence + 1) {
            return Err(RaftError::Missing { path: dir.join(segment::name(sequence + 1)) });
        }
        let path = dir.join(segment::name(sequence));
        let bytes = fs::read(&path).map_err(RaftError::file("read", &path))?;
        let header = SegmentHeader::decode(&bytes).filter(|header| header.sequence == sequence);
        let Some(header) = header else {
            if place + 1 == sequences.len() && segment::is_unused(&bytes) {
                continue;
            }
            return Err(RaftError::Damaged { path, offset: 0 });
        };
        let scan = segment::scan(&bytes, &header, limit)
            .map_err(|damage| RaftError::Damaged { path: path.clone(), offset: damage.offset })?;
        limit = Some(header.first);
        files.push(RecoveredSegment { path, header, bytes, scan });
    }
    files.reverse();
    Ok(files)
}

/// Decrypts the records of a file. Also returns whether the records use an old data key (`false` if
/// the file has no records).
fn decrypt_records(dir: &RaftDir, file: &RecoveredSegment) -> Result<(Vec<LogRecord>, bool), RaftError> {
    let Some((ordinal, body)) = file.scan.records.first() else { return Ok((Vec::new(), false)) };
    let opens = |key: &FileKey| key.open(*ordinal, &mut file.bytes[body.clone()].to_vec()).is_some();
    let candidates = dir.keys().candidates(&file.header.salt);
    let place = candidates.iter().position(opens).ok_or_else(|| dir.wrong_key())?;
    let key = &candidates[place];
    let read = |(ordinal, body): &(u64, std::ops::Range<usize>)| {
        let mut bytes = file.bytes[body.clone()].to_vec();
        // The checksum was correct, so the record is undamaged. If the decryption fails, the only
        // possible reason is a wrong key.
        let plain = key.open(*ordinal, &mut bytes).ok_or_else(|| dir.wrong_key())?;
        LogRecord::decode(plain).ok_or_else(|| RaftError::Damaged { path: file.path.clone(), offset: body.start })
    };
    let records: Result<_, _> = file.scan.records.iter().map(read).collect();
    Ok((records?, place > 0))
}

/// Truncates the last file, to remove the preallocated zeros and any interrupted write. Nothing is
/// appended to this file any more, so the zeros would only waste disk space.
fn truncate(last: &RecoveredSegment) -> Result<(), RaftError> {
    let file = OpenOptions::new().write(true).open(&last.path).map_err(RaftError::file("open", &last.path))?;
    file.set_len(last.scan.end as u64).and_then(|()| file.sync_all()).map_err(RaftError::file("truncate", &last.path))
}

#[cfg(test)]
mod tests;

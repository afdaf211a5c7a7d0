//! Writes and reads log files.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::codec::{self, Decoded, FileLimits, LINE_MAX};
use super::{LogLine, LogQuery, Stream};

/// Appends records to the log of one container. The shim of the container uses this writer.
#[derive(Debug)]
pub struct LogWriter {
    dir: PathBuf,
    limits: FileLimits,
    /// Number of the current file. It is 0 until the first write, because file numbers start at 1.
    number: u64,
    file: Option<File>,
    size: u64,
}

impl LogWriter {
    /// Opens the log in `dir`, which must exist. The directory is first read at the first write, so
    /// that it does not delay the start of the container.
    #[must_use]
    pub fn open(dir: &Path, limits: FileLimits) -> Self {
        Self { dir: dir.to_owned(), limits, number: 0, file: None, size: 0 }
    }

    /// Finds the place for the first record. The writer normally appends to the newest file.
    /// But after a power failure, for example, that file can end with an incomplete record. The
    /// writer then starts a new file, because readers cannot read past an incomplete record.
    fn find_end(&mut self) {
        let number = file_numbers(&self.dir).last().copied().unwrap_or(1);
        let file = File::open(self.dir.join(codec::file_name(number))).ok();
        (self.number, self.size) = match file.as_ref().map(complete_size) {
            None => (number, 0),
            Some(Some(size)) => (number, size),
            Some(None) => (number + 1, 0),
        };
    }

    /// Appends complete records with one write. If the write fails, removes the incomplete records,
    /// so that the file stays readable.
    ///
    /// # Errors
    /// If the write fails. The records are lost, but the next call can succeed.
    pub fn append(&mut self, records: &[u8]) -> io::Result<()> {
        if records.is_empty() {
            return Ok(());
        }
        if self.number == 0 {
            self.find_end();
        }
        if self.limits.is_file_full(self.size, records.len() as u64) {
            self.next_file();
        }
        let at = self.size;
        let file = self.file()?;
        match file.write_all_at(records, at) {
            Ok(()) => {
                self.size += records.len() as u64;
                Ok(())
            }
            Err(e) => {
                let _ = file.set_len(at);
                Err(e)
            }
        }
    }

    fn next_file(&mut self) {
        self.number += 1;
        self.file = None;
        self.size = 0;
        for old in file_numbers(&self.dir).into_iter().filter(|old| self.limits.is_expired(*old, self.number)) {
            let _ = fs::remove_file(self.dir.join(codec::file_name(old)));
        }
    }

    fn file(&mut self) -> io::Result<&File> {
        if self.file.is_none() {
            let path = self.dir.join(codec::file_name(self.number));
            self.file = Some(OpenOptions::new().create(true).append(false).write(true).truncate(false).open(path)?);
        }
        Ok(self.file.as_ref().expect("the file was just opened"))
    }
}

/// Returns the size of a log file. Returns `None` if the file does not end with a complete record.
fn complete_size(file: &File) -> Option<u64> {
    let size = file.metadata().ok()?.len();
    let mut end = vec![0; usize::try_from(size).unwrap_or(usize::MAX).min(CHUNK)];
    let at = size - end.len() as u64;
    file.read_exact_at(&mut end, at).ok()?;
    (end.is_empty() || codec::last_record(&end).is_some()).then_some(size)
}

/// Returns the numbers of the log files in `dir`, oldest first.
pub(crate) fn file_numbers(dir: &Path) -> Vec<u64> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut numbers: Vec<u64> = entries.filter_map(|e| codec::file_number(e.file_name().to_str()?)).collect();
    numbers.sort_unstable();
    numbers
}

/// Size of one read in bytes. One read can contain the longest record, or many short records.
const CHUNK: usize = 64 * 1024;
const _: () = assert!(CHUNK > LINE_MAX + codec::HEADER + codec::TRAILER);

/// Reads the log of one container. Several readers can read at the same time.
#[derive(Debug)]
pub struct LogReader {
    dir: PathBuf,
    query: LogQuery,
    number: u64,
    file: Option<File>,
    at: u64,
    /// The file number and offset where the reader stops, so that it ends even if the log keeps
    /// growing. `None` if the reader waits for new lines.
    until: Option<(u64, u64)>,
}

impl LogReader {
    /// Opens the log in `dir`. The reader begins with the first line that matches the query.
    /// Without `follow`, the reader stops at the current end of the log.
    #[must_use]
    pub fn open(dir: &Path, query: LogQuery) -> Self {
        let numbers = file_numbers(dir);
        let first = numbers.first().copied().unwrap_or(1);
        let end = log_end(dir, &numbers);
        let (number, at) = tail_start(dir, &numbers, &query, end).unwrap_or((first, 0));
        let until = (!query.follow).then_some(end);
        Self { dir: dir.to_owned(), query, number, file: None, at, until }
    }

    /// Reads the log until it finds lines that match the query, and returns these lines. Returns an
    /// empty list if there are no more lines at this time.
    pub fn next_lines(&mut self) -> Vec<LogLine> {
        while self.until.is_none_or(|until| (self.number, self.at) < until) {
            // Look for the next file before reading the current one, to avoid a race with the
            // writer. If the next file exists, the writer has finished the current file, so the
            // read misses no lines.
            let successor = file_numbers(&self.dir).into_iter().find(|n| *n > self.number);
            let (lines, used) = self.read_chunk();
            self.at += used as u64;
            let wanted: Vec<LogLine> = lines.into_iter().filter(|line| self.query.wants(line)).collect();
            match successor {
                _ if !wanted.is_empty() => return wanted,
                _ if used > 0 => {}
                None => return Vec::new(),
                Some(next) => (self.number, self.file, self.at) = (next, None, 0),
            }
        }
        Vec::new()
    }

    /// Reads the next part of the log. Returns the lines in this part, and their total size in
    /// bytes.
    fn read_chunk(&mut self) -> (Vec<LogLine>, usize) {
        // The file may not exist yet, because the writer creates the file only when the first line
        // arrives.
        if self.file.is_none() {
            self.file = File::open(self.dir.join(codec::file_name(self.number))).ok();
        }
        let rest = self.until.filter(|(number, _)| *number == self.number).map(|(_, end)| end - self.at);
        let rest = rest.and_then(|rest| usize::try_from(rest).ok()).unwrap_or(CHUNK);
        let mut chunk = vec![0; rest.min(CHUNK)];
        let length = self.file.as_ref().and_then(|f| f.read_at(&mut chunk, self.at).ok()).unwrap_or(0);
        decode_all(&chunk[..length])
    }
}

/// Decodes the complete records at the start of `bytes`. Returns the lines, and the total size of
/// the records in bytes.
fn decode_all(bytes: &[u8]) -> (Vec<LogLine>, usize) {
    let (mut lines, mut used) = (Vec::new(), 0);
    while let Decoded::Record(line, total) = codec::decode(&bytes[used..]) {
        lines.push(line);
        used += total;
    }
    (lines, used)
}

/// Returns the current end of the log: file number and offset.
fn log_end(dir: &Path, numbers: &[u64]) -> (u64, u64) {
    let newest = numbers.last().copied().unwrap_or(1);
    (newest, fs::metadata(dir.join(codec::file_name(newest))).map_or(0, |m| m.len()))
}

/// Returns the file number and the offset at which the last `query.tail` lines begin. Returns
/// `None` if `query.tail` is `None` or the log is empty. Reads the files backwards. All pieces of a
/// long line count as one line.
fn tail_start(dir: &Path, numbers: &[u64], query: &LogQuery, newest: (u64, u64)) -> Option<(u64, u64)> {
    let (mut start, mut missing) = (None, query.tail?);
    // Whether the loop has already seen a record of stdout (index 0) or stderr (index 1). The loop
    // reads backwards, so it sees the last piece of a long line first and counts the line there.
    // The partial records that it sees next belong to the same line and do not count.
    let mut is_continued = [false; 2];
    for number in numbers.iter().rev() {
        let mut bytes = fs::read(dir.join(codec::file_name(*number))).unwrap_or_default();
        if *number == newest.0 {
            bytes.truncate(usize::try_from(newest.1).unwrap_or(usize::MAX));
        }
        let mut end = complete_length(&bytes);
        while let Some(at) = codec::last_record(&bytes[..end])
            && let Decoded::Record(line, _) = codec::decode(&bytes[at..])
        {
            let is_continued = &mut is_continued[usize::from(line.stream == Stream::Stderr)];
            let (is_wanted, is_piece) = (query.wants(&line), line.partial && *is_continued);
            if missing == 0 && !(is_wanted && is_piece) {
                break;
            }
            missing -= usize::from(is_wanted && !is_piece);
            *is_continued = true;
            end = at;
        }
        start = Some((*number, end as u64));
        if missing == 0 {
            break;
        }
    }
    start
}

/// Returns the size of all complete records in `bytes`. The last record in `bytes` can be
/// incomplete.
fn complete_length(bytes: &[u8]) -> usize {
    if codec::last_record(bytes).is_some() { bytes.len() } else { decode_all(bytes).1 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(text: &str, at_ms: u64, stream: Stream) -> Vec<u8> {
        let mut out = Vec::new();
        codec::encode(&mut out, at_ms * 1_000_000, stream, text.as_bytes(), false);
        out
    }

    fn texts(reader: &mut LogReader) -> Vec<String> {
        let mut all = Vec::new();
        loop {
            let lines = reader.next_lines();
            if lines.is_empty() {
                return all;
            }
            all.extend(lines.into_iter().map(|l| String::from_utf8(l.bytes).unwrap()));
        }
    }

    fn written(count: usize) -> (tempfile::TempDir, LogWriter) {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = LogWriter::open(dir.path(), FileLimits::default());
        for n in 0..count {
            let stream = if n % 2 == 0 { Stream::Stdout } else { Stream::Stderr };
            writer.append(&record(&n.to_string(), n as u64, stream)).unwrap();
        }
        (dir, writer)
    }

    #[test]
    fn tail_option_applies_after_the_other_filters() {
        let (dir, _writer) = written(10);
        let query = LogQuery { tail: Some(2), stderr: false, ..LogQuery::default() };
        assert_eq!(texts(&mut LogReader::open(dir.path(), query)), ["6", "8"]);
        let query = LogQuery { since_ms: 7, ..LogQuery::default() };
        assert_eq!(texts(&mut LogReader::open(dir.path(), query)), ["7", "8", "9"]);
        let query = LogQuery { tail: Some(2), until_ms: 4, ..LogQuery::default() };
        assert_eq!(texts(&mut LogReader::open(dir.path(), query)), ["3", "4"]);
        let none = LogQuery { tail: Some(0), ..LogQuery::default() };
        assert!(texts(&mut LogReader::open(dir.path(), none)).is_empty());
        let more = LogQuery { tail: Some(99), ..LogQuery::default() };
        assert_eq!(texts(&mut LogReader::open(dir.path(), more)).len(), 10);
    }

    #[test]
    fn tail_option_counts_a_split_line_once() {
        let (dir, mut writer) = written(2);
        let mut line = Vec::new();
        ["x", "y"].into_iter().for_each(|piece| codec::encode(&mut line, 9, Stream::Stdout, piece.as_bytes(), true));
        codec::encode(&mut line, 9, Stream::Stdout, b"z", false);
        writer.append(&line).unwrap();
        let last = |tail| texts(&mut LogReader::open(dir.path(), LogQuery { tail: Some(tail), ..LogQuery::default() }));
        assert_eq!(
            (last(1), last(2)),
            (vec!["x".into(), "y".into(), "z".into()], ["1", "x", "y", "z"].map(str::to_owned).to_vec())
        );
        assert!(last(0).is_empty());
    }

    #[test]
    fn log_reader_continues_in_the_next_log_file() {
        let (dir, mut writer) = written(1);
        let mut reader = LogReader::open(dir.path(), LogQuery { follow: true, ..LogQuery::default() });
        assert_eq!(texts(&mut reader), ["0"]);
        let mut expected = Vec::new();
        for n in 0..5 {
            writer.next_file();
            writer.append(&record(&format!("file {n}"), 1, Stream::Stdout)).unwrap();
            expected.push(format!("file {n}"));
            assert_eq!(texts(&mut reader), [format!("file {n}")]);
        }
        assert_eq!(file_numbers(dir.path()), [4, 5, 6]);
        assert_eq!(texts(&mut LogReader::open(dir.path(), LogQuery::default())), &expected[2..]);
    }

    #[test]
    fn log_reader_does_not_follow_by_default() {
        let (dir, mut writer) = written(2);
        let mut reader = LogReader::open(dir.path(), LogQuery::default());
        writer.append(&record("later", 9, Stream::Stdout)).unwrap();
        writer.next_file();
        writer.append(&record("much later", 10, Stream::Stdout)).unwrap();
        assert_eq!(texts(&mut reader), ["0", "1"]);
    }

    #[test]
    fn tail_option_can_include_lines_of_the_previous_file() {
        let (dir, mut writer) = written(3);
        writer.next_file();
        writer.append(&record("last", 9, Stream::Stdout)).unwrap();
        let query = LogQuery { tail: Some(2), ..LogQuery::default() };
        assert_eq!(texts(&mut LogReader::open(dir.path(), query)), ["2", "last"]);
    }

    #[test]
    fn incomplete_last_record_of_a_log_file_is_ignored() {
        let (dir, _writer) = written(3);
        let path = dir.path().join(codec::file_name(1));
        let mut bytes = fs::read(&path).unwrap();
        bytes.extend_from_slice(&record("torn", 9, Stream::Stdout)[..15]);
        fs::write(&path, bytes).unwrap();
        let query = LogQuery { tail: Some(1), ..LogQuery::default() };
        assert_eq!(texts(&mut LogReader::open(dir.path(), query)), ["2"]);
        assert_eq!(texts(&mut LogReader::open(dir.path(), LogQuery::default())), ["0", "1", "2"]);
    }

    #[test]
    fn writer_starts_a_new_file_after_an_incomplete_record() {
        let (dir, _writer) = written(2);
        let path = dir.path().join(codec::file_name(1));
        let mut bytes = fs::read(&path).unwrap();
        bytes.extend_from_slice(&record("torn", 9, Stream::Stdout)[..15]);
        fs::write(&path, bytes).unwrap();
        LogWriter::open(dir.path(), FileLimits::default()).append(&record("again", 9, Stream::Stdout)).unwrap();
        assert_eq!(texts(&mut LogReader::open(dir.path(), LogQuery::default())), ["0", "1", "again"]);
    }

    #[test]
    fn writer_continues_the_log_after_a_restart() {
        let (dir, writer) = written(2);
        drop(writer);
        LogWriter::open(dir.path(), FileLimits::default()).append(&record("again", 5, Stream::Stdout)).unwrap();
        assert_eq!(texts(&mut LogReader::open(dir.path(), LogQuery::default())), ["0", "1", "again"]);
    }
}

//! Writes the compact log files.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::codec::{self, FileLimits};
use super::reader::CHUNK;
pub use super::reader::LogReader;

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::{LogQuery, Stream};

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

    #[test]
    fn tail_option_does_not_load_the_whole_file() {
        let (dir, _writer) = written(0);
        // No machine has enough memory for this sparse file.
        let records: Vec<u8> = (0..10_000).flat_map(|n| record(&n.to_string(), 1, Stream::Stdout)).collect();
        File::create(dir.path().join(codec::file_name(1))).unwrap().write_all_at(&records, 1 << 40).unwrap();
        let query = LogQuery { tail: Some(9_000), ..LogQuery::default() };
        let expected: Vec<String> = (1_000..10_000).map(|n| n.to_string()).collect();
        assert_eq!(texts(&mut LogReader::open(dir.path(), query)), expected);
    }
}

//! Defines the format of log files: records, file names and sizes.
//!
//! A record has these little-endian fields: line length (4 bytes), Unix time (8 bytes), flags (1
//! byte), the line, and the line length again (4 bytes). The time is in nanoseconds, but the first
//! versions of Skep wrote milliseconds. So a flag in each record shows the time unit. Log files are
//! numbered, and the oldest files are removed.

use serde::{Deserialize, Serialize};

use super::line::{LogLine, Stream};

/// Maximum length of the line in one record, in bytes, as in Docker. A longer line is split into
/// several records. All these records except the last one are marked as partial.
pub const LINE_MAX: usize = 16 * 1024;

/// Size of the fields before the line, in bytes.
pub const HEADER: usize = 13;
/// Size of the field after the line, in bytes.
pub const TRAILER: usize = 4;

const FLAG_STDERR: u8 = 1;
const FLAG_PARTIAL: u8 = 2;
/// Flag that marks a record whose time is in nanoseconds. Records without it use milliseconds.
const FLAG_NANOSECONDS: u8 = 4;

/// Nanoseconds in one millisecond.
const NS_PER_MS: u64 = 1_000_000;

/// The result of decoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decoded {
    /// A complete record, and its size in bytes.
    Record(LogLine, usize),
    /// The record is incomplete.
    Short,
    /// The bytes are not a record.
    Damaged,
}

/// Appends a record to `out`.
///
/// # Panics
/// If `bytes` is longer than [`LINE_MAX`].
pub fn encode(out: &mut Vec<u8>, at_ns: u64, stream: Stream, bytes: &[u8], partial: bool) {
    let length = u32::try_from(bytes.len()).expect("a record has at most LINE_MAX bytes").to_le_bytes();
    let stderr = if stream == Stream::Stderr { FLAG_STDERR } else { 0 };
    out.extend_from_slice(&length);
    out.extend_from_slice(&at_ns.to_le_bytes());
    out.push(FLAG_NANOSECONDS | stderr | if partial { FLAG_PARTIAL } else { 0 });
    out.extend_from_slice(bytes);
    out.extend_from_slice(&length);
}

/// Decodes the record at the start of `bytes`.
///
/// # Panics
/// Never, because the lengths are checked first.
#[must_use]
pub fn decode(bytes: &[u8]) -> Decoded {
    let Some(head) = bytes.get(..HEADER) else { return Decoded::Short };
    let length = u32::from_le_bytes(head[..4].try_into().expect("four bytes")) as usize;
    let flags = head[12];
    if length > LINE_MAX || flags & !(FLAG_STDERR | FLAG_PARTIAL | FLAG_NANOSECONDS) != 0 {
        return Decoded::Damaged;
    }
    let total = HEADER + length + TRAILER;
    let Some(record) = bytes.get(..total) else { return Decoded::Short };
    if record[..4] != record[total - TRAILER..] {
        return Decoded::Damaged;
    }
    let at = u64::from_le_bytes(head[4..12].try_into().expect("eight bytes"));
    let (at_ms, rest_ns) = if flags & FLAG_NANOSECONDS == 0 { (at, 0) } else { (at / NS_PER_MS, at % NS_PER_MS) };
    let stream = if flags & FLAG_STDERR == 0 { Stream::Stdout } else { Stream::Stderr };
    let line = LogLine {
        at_ms,
        rest_ns: u32::try_from(rest_ns).expect("the rest is less than a million"),
        stream,
        bytes: record[HEADER..HEADER + length].to_vec(),
        partial: flags & FLAG_PARTIAL != 0,
    };
    Decoded::Record(line, total)
}

/// Returns the position of the last record in `bytes`. Returns `None` if `bytes` does not end with
/// a complete record.
#[must_use]
pub(crate) fn last_record(bytes: &[u8]) -> Option<usize> {
    let trailer = bytes.len().checked_sub(TRAILER)?;
    let length = u32::from_le_bytes(bytes[trailer..].try_into().ok()?) as usize;
    let start = trailer.checked_sub(length.checked_add(HEADER)?)?;
    matches!(decode(&bytes[start..]), Decoded::Record(_, total) if start + total == bytes.len()).then_some(start)
}

/// Splits an output stream into lines. Buffers at most [`LINE_MAX`] bytes.
#[derive(Debug)]
pub struct LineSplitter {
    stream: Stream,
    held: Vec<u8>,
}

impl LineSplitter {
    /// Creates a splitter with an empty buffer.
    #[must_use]
    pub fn new(stream: Stream) -> Self {
        Self { stream, held: Vec::new() }
    }

    /// Adds bytes of the stream. Appends the records of complete lines to `out`.
    pub fn push(&mut self, mut bytes: &[u8], at_ns: u64, out: &mut Vec<u8>) {
        while let Some(end) = bytes.iter().position(|b| *b == b'\n') {
            self.hold(&bytes[..end], at_ns, out);
            let line = std::mem::take(&mut self.held);
            encode(out, at_ns, self.stream, &line, false);
            bytes = &bytes[end + 1..];
        }
        self.hold(bytes, at_ns, out);
    }

    /// Buffers bytes that contain no newline. If the buffer is full, appends the buffer to `out` as
    /// a partial record.
    fn hold(&mut self, mut bytes: &[u8], at_ns: u64, out: &mut Vec<u8>) {
        while self.held.len() + bytes.len() > LINE_MAX {
            let (fits, rest) = bytes.split_at(LINE_MAX - self.held.len());
            self.held.extend_from_slice(fits);
            // Keep a UTF-8 character in one record, because JSON cannot store its halves.
            let cut = match std::str::from_utf8(&self.held) {
                Err(error) if error.error_len().is_none() => error.valid_up_to(),
                _ => LINE_MAX,
            };
            encode(out, at_ns, self.stream, &self.held[..cut], true);
            self.held.drain(..cut);
            bytes = rest;
        }
        self.held.extend_from_slice(bytes);
    }

    /// Ends the stream. Appends the buffered bytes to `out` as a partial record, because they have
    /// no newline.
    pub fn finish(&mut self, at_ns: u64, out: &mut Vec<u8>) {
        if !self.held.is_empty() {
            let line = std::mem::take(&mut self.held);
            encode(out, at_ns, self.stream, &line, true);
        }
    }
}

/// Limits for the log files of one container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileLimits {
    /// Maximum size of a file in bytes. When a file is full, the writer begins a new file.
    pub file_bytes: u64,
    /// Number of files that are kept. Older files are removed. 0 has the same effect as 1.
    pub files: u64,
}

/// Default size of a log file in bytes. Every editor can open a file of 10 MiB.
pub(crate) const FILE_MAX: u64 = 10 * 1024 * 1024;

/// Default number of log files for one container. With this limit, the logs of 1,000 containers
/// need at most 30 GB.
pub(crate) const FILES_MAX: u64 = 3;

impl Default for FileLimits {
    fn default() -> Self {
        Self { file_bytes: FILE_MAX, files: FILES_MAX }
    }
}

impl FileLimits {
    /// Returns whether the new bytes (`adding`) would make a log file exceed its size limit. An
    /// empty file accepts any number of bytes.
    #[must_use]
    pub(crate) fn is_file_full(&self, size: u64, adding: u64) -> bool {
        size > 0 && size.saturating_add(adding) > self.file_bytes
    }

    /// Returns whether log file `number` is too old to keep when the writer starts log file
    /// `newest`.
    #[must_use]
    pub fn is_expired(&self, number: u64, newest: u64) -> bool {
        number.saturating_add(self.files.max(1)) <= newest
    }
}

/// Converts the number of a log file to its file name.
#[must_use]
pub fn file_name(number: u64) -> String {
    format!("{number:08}.log")
}

/// Parses the number from a log file name. Returns `None` for other file names.
#[must_use]
pub fn file_number(name: &str) -> Option<u64> {
    name.strip_suffix(".log")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn lines(mut bytes: &[u8]) -> Vec<LogLine> {
        let mut lines = Vec::new();
        while let Decoded::Record(line, total) = decode(bytes) {
            lines.push(line);
            bytes = &bytes[total..];
        }
        assert!(bytes.is_empty());
        lines
    }

    #[test]
    fn parts_of_a_line_are_joined() {
        let (mut splitter, mut out) = (LineSplitter::new(Stream::Stderr), Vec::new());
        splitter.push(b"one\ntw", 1, &mut out);
        splitter.push(b"o\n\nrest", 2, &mut out);
        splitter.finish(3, &mut out);
        let seen: Vec<(u64, &str, bool)> = lines(&out)
            .iter()
            .map(|l| (l.at_ns(), std::str::from_utf8(&l.bytes).unwrap().to_owned().leak() as &str, l.partial))
            .collect();
        assert_eq!(seen, [(1, "one", false), (2, "two", false), (2, "", false), (3, "rest", true)]);
    }

    #[test]
    fn long_line_is_split_into_partial_records() {
        let (mut splitter, mut out) = (LineSplitter::new(Stream::Stdout), Vec::new());
        splitter.push(&vec![b'x'; 2 * LINE_MAX + 5], 1, &mut out);
        splitter.push(b"\n", 2, &mut out);
        let seen: Vec<(usize, bool)> = lines(&out).iter().map(|l| (l.bytes.len(), l.partial)).collect();
        assert_eq!(seen, [(LINE_MAX, true), (LINE_MAX, true), (5, false)]);
    }

    #[test]
    fn long_line_is_split_between_characters() {
        let (mut splitter, mut out) = (LineSplitter::new(Stream::Stdout), Vec::new());
        let text = "€".repeat(LINE_MAX);
        splitter.push(format!("{text}\n").as_bytes(), 1, &mut out);
        let pieces = lines(&out).into_iter().map(|line| String::from_utf8(line.bytes).unwrap());
        assert_eq!(pieces.collect::<String>(), text);
    }

    #[test]
    fn line_of_the_maximum_length_is_one_record() {
        let (mut splitter, mut out) = (LineSplitter::new(Stream::Stdout), Vec::new());
        splitter.push(&vec![b'x'; LINE_MAX], 1, &mut out);
        splitter.push(b"\n", 1, &mut out);
        assert_eq!(lines(&out).iter().map(|l| (l.bytes.len(), l.partial)).collect::<Vec<_>>(), [(LINE_MAX, false)]);
    }

    #[test]
    fn decoder_detects_a_damaged_record() {
        let mut out = Vec::new();
        encode(&mut out, 1, Stream::Stdout, b"hello", false);
        assert_eq!(decode(&out[..out.len() - 1]), Decoded::Short);
        assert_eq!(last_record(&out), Some(0));
        assert_eq!(last_record(&out[..out.len() - 1]), None);
        assert_eq!(decode(&[0xff; 40]), Decoded::Damaged);
    }

    #[test]
    fn number_of_a_log_file_is_parsed_from_the_file_name() {
        assert_eq!(file_number(&file_name(7)), Some(7));
        assert_eq!(file_number("other"), None);
    }

    #[test]
    fn log_rotation_keeps_only_the_newest_files() {
        let kept = |files, newest| {
            let limits = FileLimits { files, ..FileLimits::default() };
            (1..=newest).filter(|number| !limits.is_expired(*number, newest)).collect::<Vec<u64>>()
        };
        assert_eq!((kept(3, 2), kept(3, 4)), (vec![1, 2], vec![2, 3, 4]));
        assert_eq!((kept(1, 4), kept(0, 4), kept(u64::MAX, 2)), (vec![4], vec![4], vec![1, 2]));
    }

    #[test]
    fn empty_log_file_accepts_records_of_any_size() {
        let limits = FileLimits::default();
        assert!(limits.is_file_full(FILE_MAX, 1));
        assert!(!limits.is_file_full(FILE_MAX - 1, 1));
        assert!(!limits.is_file_full(0, FILE_MAX + 1));
        assert!(!FileLimits { file_bytes: u64::MAX, files: 1 }.is_file_full(1, 1));
    }

    #[test]
    fn timestamps_in_the_old_log_format_are_read_as_milliseconds() {
        let mut record = Vec::new();
        encode(&mut record, 1_700_000_000_123_456_789, Stream::Stderr, b"x", false);
        let Decoded::Record(line, _) = decode(&record) else { panic!("this is a record") };
        assert_eq!((line.at_ms, line.at_ns()), (1_700_000_000_123, 1_700_000_000_123_456_789));
        record[4..12].copy_from_slice(&1_700_000_000_123_u64.to_le_bytes());
        record[12] = FLAG_STDERR;
        assert_eq!(decode(&record), Decoded::Record(LogLine { rest_ns: 0, ..line }, record.len()));
    }

    proptest! {
        #[test]
        fn line_splitter_loses_no_bytes(chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..300), 0..20)) {
            let (mut splitter, mut out) = (LineSplitter::new(Stream::Stdout), Vec::new());
            chunks.iter().for_each(|chunk| splitter.push(chunk, 7, &mut out));
            splitter.finish(7, &mut out);
            let mut back = Vec::new();
            for line in lines(&out) {
                back.extend_from_slice(&line.bytes);
                if !line.partial {
                    back.push(b'\n');
                }
            }
            prop_assert_eq!(back, chunks.concat());
        }

        #[test]
        fn log_decoder_does_not_panic_on_random_bytes(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let _ = decode(&bytes);
            let _ = last_record(&bytes);
        }
    }
}

//! Writes and decodes the files of Docker's log driver `json-file`, which log collectors read.
//!
//! Each line of a file is a JSON object with the fields `log`, `stream`, `attrs` and `time`. The
//! current file is `ID-json.log`. A rotation renames it to `ID-json.log.1`, and so on.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::codec::{self, Decoded, FileLimits, LINE_MAX};
use super::directory::{FilePosition, log_files};
use super::{JsonFile, LogLine, Stream};

/// End of the name of the current file.
pub(super) const SUFFIX: &str = "-json.log";

/// Maximum size of a line of a file in bytes. Readers skip longer lines.
pub(super) const RECORD_MAX: usize = 256 * 1024;

/// Maximum size of the field `attrs` in bytes. A container with larger attributes does not start.
pub(crate) const ATTRIBUTES_MAX: usize = 128 * 1024;

// A control character needs six bytes in JSON.
const _: () = assert!(RECORD_MAX > 7 * LINE_MAX + ATTRIBUTES_MAX);

/// Returns the name of the current file of a container.
#[must_use]
pub fn file_name(id: &str) -> String {
    format!("{id}{SUFFIX}")
}

#[derive(Serialize, Deserialize)]
struct JsonRecord<'a> {
    log: Cow<'a, str>,
    stream: Cow<'a, str>,
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    attrs: Option<&'a BTreeMap<String, String>>,
    time: String,
}

/// Appends the record of a line to `out`. Bytes that are not UTF-8 become U+FFFD, as in Docker.
fn encode(out: &mut Vec<u8>, mut line: LogLine, attributes: &BTreeMap<String, String>) {
    if !line.partial {
        line.bytes.push(b'\n');
    }
    let record = JsonRecord {
        log: String::from_utf8_lossy(&line.bytes),
        stream: if line.stream == Stream::Stderr { "stderr" } else { "stdout" }.into(),
        attrs: (!attributes.is_empty()).then_some(attributes),
        time: Timestamp::from_nanosecond(line.at_ns().into()).unwrap_or_default().to_string(),
    };
    serde_json::to_writer(&mut *out, &record).expect("a record has only text");
    out.push(b'\n');
}

/// Decodes one line of a file. Returns `None` if the line is damaged.
#[must_use]
pub fn decode(bytes: &[u8]) -> Option<LogLine> {
    let record: JsonRecord<'_> = serde_json::from_slice(bytes).ok()?;
    let at: Timestamp = record.time.parse().ok()?;
    let text = record.log.strip_suffix('\n');
    Some(LogLine {
        at_ms: at.as_millisecond().try_into().ok()?,
        rest_ns: at.subsec_nanosecond().unsigned_abs() % 1_000_000,
        stream: if record.stream == "stderr" { Stream::Stderr } else { Stream::Stdout },
        bytes: text.unwrap_or(&record.log).into(),
        partial: text.is_none(),
    })
}

/// Appends lines to the JSON log of one container. Operators may truncate or delete the file at any
/// time, so the writer checks the file before each write.
#[derive(Debug)]
pub(crate) struct JsonWriter {
    config: JsonFile,
    limits: FileLimits,
    file: Option<File>,
}

impl JsonWriter {
    /// Opens the log. Creates the file at once, so that collectors find it.
    pub(crate) fn open(config: JsonFile, limits: FileLimits) -> Self {
        Self { file: open_file(&config.path).ok(), config, limits }
    }

    /// Appends the lines in these records of [`codec`]. A file is full with the line that reaches
    /// its size limit.
    ///
    /// # Errors
    /// If a write fails. The remaining lines are lost, but the next call can succeed.
    pub(crate) fn append(&mut self, mut records: &[u8]) -> io::Result<()> {
        while !records.is_empty() {
            let (mut file, size) = self.file_with_room()?;
            let mut text = Vec::new();
            while text.is_empty() || size + (text.len() as u64) < self.limits.file_bytes {
                if records.is_empty() {
                    break;
                }
                let Decoded::Record(line, length) = codec::decode(records) else {
                    return Err(io::ErrorKind::InvalidData.into());
                };
                encode(&mut text, line, &self.config.attributes);
                records = &records[length..];
            }
            if let Err(error) = file.write_all(&text) {
                let _ = file.set_len(size);
                return Err(error);
            }
            self.file = Some(file);
        }
        Ok(())
    }

    /// Returns the current file and its size. Rotates the files if the current one is full.
    fn file_with_room(&mut self) -> io::Result<(File, u64)> {
        let file = self.file.take().map_or_else(|| open_file(&self.config.path), Ok)?;
        let found = file.metadata()?;
        if found.nlink() > 0 {
            if found.len() < self.limits.file_bytes {
                return Ok((file, found.len()));
            }
            self.rotate()?;
        }
        let file = open_file(&self.config.path)?;
        let size = file.metadata()?.len();
        Ok((file, size))
    }

    fn rotate(&self) -> io::Result<()> {
        let path = &self.config.path;
        for old in log_files(path.parent().unwrap_or(path)) {
            let FilePosition::Rotated(Reverse(age)) = old.position else { continue };
            let age = age.saturating_add(1);
            if age < self.limits.files {
                fs::rename(&old.path, rotated_path(path, age))?;
            } else {
                fs::remove_file(&old.path)?;
            }
        }
        Ok(())
    }
}

fn rotated_path(path: &Path, age: u64) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{age}"));
    name.into()
}

/// Opens or creates the current file. Ends a line that a power failure has left incomplete.
fn open_file(path: &Path) -> io::Result<File> {
    let mut file = OpenOptions::new().read(true).append(true).create(true).mode(0o640).open(path)?;
    let mut last = *b"\n";
    if let Some(at) = file.metadata()?.len().checked_sub(1) {
        file.read_at(&mut last, at)?;
    }
    if last != *b"\n" {
        file.write_all(b"\n")?;
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::LogQuery;
    use crate::logs::file::LogReader;

    fn open(dir: &Path, file_bytes: u64, files: u64) -> JsonWriter {
        let config = JsonFile { path: dir.join(file_name("c")), attributes: BTreeMap::new() };
        JsonWriter::open(config, FileLimits { file_bytes, files })
    }

    /// Writes one line for each number. A line with two digits has 63 bytes.
    fn write(writer: &mut JsonWriter, numbers: impl IntoIterator<Item = u32>) {
        let mut records = Vec::new();
        for number in numbers {
            codec::encode(&mut records, 0, Stream::Stdout, number.to_string().as_bytes(), false);
        }
        writer.append(&records).unwrap();
    }

    fn read(reader: &mut LogReader) -> Vec<u32> {
        let lines = std::iter::repeat_with(|| reader.next_lines()).take_while(|lines| !lines.is_empty()).flatten();
        lines.map(|line| String::from_utf8(line.bytes).unwrap().parse().unwrap()).collect()
    }

    fn last(dir: &Path, tail: Option<usize>) -> Vec<u32> {
        read(&mut LogReader::open(dir, LogQuery { tail, ..LogQuery::default() }))
    }

    #[test]
    fn json_record_has_the_format_of_docker() {
        let bytes = b"a \"b\"\x1b\xff".to_vec();
        let line =
            LogLine { at_ms: 1_700_000_000_123, rest_ns: 456_780, stream: Stream::Stderr, bytes, partial: false };
        let mut out = Vec::new();
        encode(&mut out, line.clone(), &BTreeMap::from([("tag".to_owned(), "web".to_owned())]));
        let expected = r#"{"log":"a \"b\"\u001b�\n","stream":"stderr","attrs":{"tag":"web"},"time":"2023-11-14T22:13:20.12345678Z"}"#;
        assert_eq!(String::from_utf8_lossy(&out), format!("{expected}\n"));
        assert_eq!(decode(&out), Some(LogLine { bytes: "a \"b\"\x1b\u{fffd}".into(), ..line.clone() }));
        let piece = LogLine { bytes: b"x".to_vec(), partial: true, ..line };
        out.clear();
        encode(&mut out, piece.clone(), &BTreeMap::new());
        assert!(out.starts_with(br#"{"log":"x","stream":"stderr","time":"#));
        assert_eq!(decode(&out), Some(piece));
    }

    #[test]
    fn json_files_rotate_like_in_docker() {
        for (files, expected) in [(1, vec![20]), (3, vec![16, 17, 18, 19, 20])] {
            let dir = tempfile::tempdir().unwrap();
            write(&mut open(dir.path(), 100, files), 10..=20);
            let names: Vec<PathBuf> = log_files(dir.path()).into_iter().map(|file| file.path).collect();
            let all = ["c-json.log.2", "c-json.log.1", "c-json.log"].map(|name| dir.path().join(name));
            assert_eq!(names, all[3 - usize::try_from(files).unwrap()..]);
            assert_eq!(last(dir.path(), None), expected);
        }
    }

    #[test]
    fn follower_gets_each_line_once_across_rotations() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = open(dir.path(), 100, 3);
        let mut reader = LogReader::open(dir.path(), LogQuery { follow: true, ..LogQuery::default() });
        for numbers in [10..11, 11..14, 14..20, 20..21] {
            write(&mut writer, numbers.clone());
            assert_eq!(read(&mut reader), Vec::from_iter(numbers));
        }
    }

    #[test]
    fn json_log_continues_after_its_file_was_truncated_or_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let (mut writer, path) = (open(dir.path(), 10_000, 1), dir.path().join(file_name("c")));
        let mut reader = LogReader::open(dir.path(), LogQuery { follow: true, ..LogQuery::default() });
        write(&mut writer, 10..13);
        assert_eq!(read(&mut reader), [10, 11, 12]);
        fs::write(&path, "").unwrap();
        write(&mut writer, [13]);
        assert_eq!((read(&mut reader), last(dir.path(), None)), (vec![13], vec![13]));
        fs::remove_file(&path).unwrap();
        write(&mut writer, [14]);
        assert_eq!((read(&mut reader), last(dir.path(), None)), (vec![14], vec![14]));
    }

    #[test]
    fn damaged_lines_of_a_json_file_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        write(&mut open(dir.path(), u64::MAX, 1), 0..10_000);
        let mut file = OpenOptions::new().append(true).open(dir.path().join(file_name("c"))).unwrap();
        file.write_all(&vec![0; 2 * RECORD_MAX + 5]).unwrap();
        assert_eq!(last(dir.path(), Some(1)), [9_999]);
        write(&mut open(dir.path(), u64::MAX, 1), [10_000]);
        assert_eq!(last(dir.path(), None), Vec::from_iter(0..=10_000));
        assert_eq!(last(dir.path(), Some(9_000)), Vec::from_iter(1_001..=10_000));
    }
}

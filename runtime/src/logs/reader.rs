//! Reads the log of a container, in both formats. A reader holds only a small part of one file in
//! memory.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::codec::{self, Decoded, LINE_MAX};
use super::directory::{FileFormat, ListedFile, log_files};
use super::{LogLine, LogQuery, Stream, json};

/// Size of one read in bytes. One read can contain the longest record, or many short records.
pub(super) const CHUNK: usize = 64 * 1024;
const _: () = assert!(CHUNK > LINE_MAX + codec::HEADER + codec::TRAILER);

/// Maximum number of attempts to open the files of a log while the writer rotates them. After that,
/// the reader uses the files that it has opened, and can miss some.
const OPEN_TRIES_MAX: usize = 100;

/// Reads the log of one container. Several readers can read at the same time.
#[derive(Debug)]
pub struct LogReader {
    dir: PathBuf,
    query: LogQuery,
    /// The file that is being read, and the newer files. They are open, because the writer can
    /// rename or remove them.
    files: VecDeque<OpenLogFile>,
    /// Offset in the first file.
    at: u64,
}

impl LogReader {
    /// Opens the log in `dir`. The reader begins with the first line that matches the query.
    /// Without `follow`, the reader stops at the current end of the log.
    #[must_use]
    pub fn open(dir: &Path, query: LogQuery) -> Self {
        let mut files = open_files(dir);
        let (index, at) = query.tail.map_or((0, 0), |count| tail_start(&files, &query, count));
        Self { dir: dir.to_owned(), query, files: files.split_off(index).into(), at }
    }

    /// Reads the log until it finds lines that match the query, and returns these lines. Returns an
    /// empty list if there are no more lines at this time.
    pub fn next_lines(&mut self) -> Vec<LogLine> {
        loop {
            match self.read_chunk() {
                Some(lines) if lines.is_empty() => {}
                Some(lines) => return lines,
                None if self.files.len() > 1 => {
                    self.files.pop_front();
                    self.at = 0;
                }
                // The writer has finished a file that has a successor. So the loop reads the
                // current file once more, and misses no lines.
                None if self.query.follow && self.open_newer_files() => {}
                None => return Vec::new(),
            }
        }
    }

    /// Returns the wanted lines in the next part of the first file, or `None` at its end.
    fn read_chunk(&mut self) -> Option<Vec<LogLine>> {
        let file = self.files.front_mut()?;
        if self.query.follow {
            file.size = file.file.metadata().ok()?.len();
            // An operator has truncated the file.
            if file.size < self.at {
                self.at = 0;
            }
        }
        let part = file.part_after(self.at)?;
        self.at = part.end;
        Some(part.lines.into_iter().map(|(_, line)| line).filter(|line| self.query.wants(line)).collect())
    }

    /// Opens the files that follow the last open one. Returns whether there are any.
    fn open_newer_files(&mut self) -> bool {
        let known = self.files.back().map(|file| file.inode);
        if log_files(&self.dir).last().and_then(inode) == known {
            return false;
        }
        let mut files = open_files(&self.dir);
        // If the known file is gone, all remaining files are newer.
        let newer = files.split_off(files.iter().position(|file| Some(file.inode) == known).map_or(0, |at| at + 1));
        let is_found = !newer.is_empty();
        self.files.extend(newer);
        is_found
    }
}

fn inode(listed: &ListedFile) -> Option<u64> {
    fs::metadata(&listed.path).ok().map(|found| found.ino())
}

/// Opens all files of a log, oldest first.
fn open_files(dir: &Path) -> Vec<OpenLogFile> {
    let mut files = Vec::new();
    for _ in 0..OPEN_TRIES_MAX {
        files = log_files(dir).iter().filter_map(OpenLogFile::open).collect();
        if log_files(dir).iter().filter_map(inode).eq(files.iter().map(|file| file.inode)) {
            break;
        }
    }
    files
}

/// Returns the index of the file and the offset at which the last `missing` lines begin. Reads the
/// files backwards. All pieces of a long line count as one line.
fn tail_start(files: &[OpenLogFile], query: &LogQuery, mut missing: usize) -> (usize, u64) {
    // Whether the loop has already seen a record of stdout (index 0) or stderr (index 1). The loop
    // reads backwards, so it sees the last piece of a long line first and counts the line there.
    // The partial records that it sees next belong to the same line and do not count.
    let mut is_continued = [false; 2];
    let mut start = (0, 0);
    for (index, file) in files.iter().enumerate().rev() {
        let mut end = file.complete_size();
        start = (index, end);
        while let Some(part) = file.part_before(end) {
            for (at, line) in part.lines.iter().rev() {
                let is_continued = &mut is_continued[usize::from(line.stream == Stream::Stderr)];
                let (is_wanted, is_piece) = (query.wants(line), line.partial && *is_continued);
                if missing == 0 && !(is_wanted && is_piece) {
                    return start;
                }
                missing -= usize::from(is_wanted && !is_piece);
                *is_continued = true;
                start = (index, *at);
            }
            end = part.start;
        }
    }
    start
}

#[derive(Debug)]
struct OpenLogFile {
    file: File,
    format: FileFormat,
    inode: u64,
    /// The reader ignores the bytes behind this offset.
    size: u64,
}

/// A range of a file that begins and ends between records.
struct FilePart {
    start: u64,
    end: u64,
    /// Each line with the offset of its record.
    lines: Vec<(u64, LogLine)>,
}

impl OpenLogFile {
    fn open(listed: &ListedFile) -> Option<Self> {
        let file = File::open(&listed.path).ok()?;
        let found = file.metadata().ok()?;
        Some(Self { file, format: listed.format, inode: found.ino(), size: found.len() })
    }

    /// Returns the size of one read, which can contain the longest record.
    fn chunk(&self) -> u64 {
        match self.format {
            FileFormat::Compact => CHUNK as u64,
            FileFormat::Json => json::RECORD_MAX as u64,
        }
    }

    fn bytes(&self, start: u64, end: u64) -> Vec<u8> {
        let mut bytes = vec![0; usize::try_from(end.saturating_sub(start)).unwrap_or(0)];
        let length = self.file.read_at(&mut bytes, start).unwrap_or(0);
        bytes.truncate(length);
        bytes
    }

    /// Decodes the complete records in `bytes`, which begin at the offset `start`.
    fn decode(&self, start: u64, mut bytes: &[u8]) -> FilePart {
        let mut part = FilePart { start, end: start, lines: Vec::new() };
        loop {
            let (line, length) = match self.format {
                FileFormat::Compact => match codec::decode(bytes) {
                    Decoded::Record(line, length) => (Some(line), length),
                    Decoded::Short | Decoded::Damaged => return part,
                },
                FileFormat::Json => match bytes.iter().position(|byte| *byte == b'\n') {
                    Some(at) => (json::decode(&bytes[..at]), at + 1),
                    None => return part,
                },
            };
            part.lines.extend(line.map(|line| (part.end, line)));
            part.end += length as u64;
            bytes = &bytes[length..];
        }
    }

    /// Returns the next records, or `None` if no complete record begins at `start`.
    fn part_after(&self, start: u64) -> Option<FilePart> {
        let bytes = self.bytes(start, self.size.min(start + self.chunk()));
        let mut part = self.decode(start, &bytes);
        // Skip a damaged line that is longer than any record.
        if self.format == FileFormat::Json && part.end == start && bytes.len() == json::RECORD_MAX {
            part.end += self.chunk();
        }
        (part.end > start).then_some(part)
    }

    /// Returns the previous records, or `None` if no complete record ends at `end`.
    fn part_before(&self, end: u64) -> Option<FilePart> {
        let from = end.saturating_sub(self.chunk());
        let bytes = self.bytes(from, end);
        let first = match self.format {
            FileFormat::Compact => {
                std::iter::successors(codec::last_record(&bytes), |at| codec::last_record(&bytes[..*at])).last()?
            }
            FileFormat::Json if from == 0 => 0,
            FileFormat::Json => bytes.split_last()?.1.iter().position(|byte| *byte == b'\n').map_or(0, |at| at + 1),
        };
        (first < bytes.len()).then(|| self.decode(from + first as u64, &bytes[first..]))
    }

    /// Returns the size of the file without an incomplete last record.
    fn complete_size(&self) -> u64 {
        match self.part_before(self.size) {
            Some(part) if part.end > part.start => part.end,
            // Only a read from the beginning finds the records before an incomplete one.
            _ => std::iter::successors(Some(0), |at| Some(self.part_after(*at)?.end)).last().unwrap_or(0),
        }
    }
}

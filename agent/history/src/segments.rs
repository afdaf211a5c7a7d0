//! The folders of the history, and their segments. A segment is a file of frames that only grows. Its time of
//! modification is the highest time in it, so that a question and the expiry need not open it.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use skep_proto::model::moment::millis;
use skep_proto::pb;

use crate::frame;

/// A segment is closed after this time, so that old lines can expire.
const OPEN_TIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// The longest name of a stack or service.
const NAME_BYTES_MAX: usize = 100;

/// The content of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SegmentKind {
    Lines,
    /// The last lines of ended tasks. They are apart, so that a flood of a later task cannot displace a crash.
    LastLines,
    Requests,
    /// The failures of tasks. They are apart, so that a crash loop cannot displace the releases.
    Failures,
    Diary,
}

impl SegmentKind {
    pub(crate) const ALL: [Self; 5] = [Self::Lines, Self::LastLines, Self::Requests, Self::Failures, Self::Diary];

    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Lines => "lines",
            Self::LastLines => "last",
            Self::Requests => "requests",
            Self::Failures => "failures",
            Self::Diary => "events",
        }
    }

    /// Returns the number of a segment of this kind.
    pub(crate) fn number_of(self, path: &Path) -> Option<u64> {
        path.file_name()?.to_str()?.strip_prefix(self.word())?.strip_prefix('-')?.parse().ok()
    }
}

/// The names under which the data of a service is stored. Both are empty for the node itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SeriesName {
    pub stack: String,
    pub service: String,
}

impl SeriesName {
    /// Returns the names. Any text can be the label of a stack, and one that is no name counts as none.
    pub(crate) fn new(stack: &str, service: &str) -> Self {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let checked =
            |name: &str| (name.len() <= NAME_BYTES_MAX && name.bytes().all(is_plain)).then(|| name.to_owned());
        Self { stack: checked(stack).unwrap_or_default(), service: checked(service).unwrap_or_else(|| "_".into()) }
    }

    pub(crate) fn of(source: &pb::LineSource) -> Self {
        Self::new(&source.stack, &source.service)
    }

    pub(crate) fn dir(&self, root: &Path) -> PathBuf {
        if self.service.is_empty() {
            return root.join("node");
        }
        root.join("services").join(format!("{}@{}", self.service, self.stack))
    }

    /// Returns the services that have a folder.
    pub(crate) fn stored(root: &Path) -> Vec<Self> {
        let name = |path: PathBuf| {
            let (service, stack) = path.file_name()?.to_str()?.split_once('@')?;
            Some(Self::new(stack, service))
        };
        entries(&root.join("services")).filter_map(name).collect()
    }
}

/// Returns the paths in a folder. A missing folder is empty.
pub(crate) fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Creates a folder that only root may enter.
pub(crate) fn create_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

pub(crate) fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, millis)
}

/// Returns the segments in a folder with their numbers, in the order in which they were begun.
pub(crate) fn segments(dir: &Path, kind: SegmentKind) -> Vec<(u64, PathBuf)> {
    let mut found: Vec<_> = entries(dir).filter_map(|path| Some((kind.number_of(&path)?, path))).collect();
    found.sort();
    found
}

/// Appends frames.
#[derive(Debug, Default)]
pub(crate) struct SegmentWriter {
    open: BTreeMap<(PathBuf, SegmentKind), OpenSegment>,
    /// The files and folders that have changed since the last sync.
    pub unsynced: Vec<PathBuf>,
}

#[derive(Debug)]
struct OpenSegment {
    path: PathBuf,
    bytes: u64,
    highest_ns: u64,
    begun: Instant,
}

impl SegmentWriter {
    /// Appends a frame to the open segment, or to a new one if that has `bytes_max`. Returns the size of the frame.
    pub(crate) fn append(
        &mut self,
        (dir, kind): (&Path, SegmentKind),
        header: &pb::FrameHeader,
        plain: &[u8],
        bytes_max: u64,
    ) -> io::Result<u64> {
        let bytes = frame::encode(header, plain)?;
        let key = (dir.to_owned(), kind);
        let open = self.open.remove(&key).filter(|it| it.bytes < bytes_max && it.begun.elapsed() < OPEN_TIME_MAX);
        let reopened = open.and_then(|it| Some((OpenOptions::new().append(true).open(&it.path).ok()?, it)));
        let (mut file, mut segment) = reopened.map_or_else(|| self.begin(dir, kind), Ok)?;
        let written = file.write_all(&bytes);
        match written {
            Ok(()) => segment.bytes += bytes.len() as u64,
            Err(_) => file.set_len(segment.bytes)?,
        }
        segment.highest_ns = segment.highest_ns.max(header.highest_ns);
        file.set_modified(UNIX_EPOCH + Duration::from_nanos(segment.highest_ns))?;
        if !self.unsynced.contains(&segment.path) {
            self.unsynced.push(segment.path.clone());
        }
        self.open.insert(key, segment);
        written.map(|()| bytes.len() as u64)
    }

    fn begin(&mut self, dir: &Path, kind: SegmentKind) -> io::Result<(File, OpenSegment)> {
        self.open.retain(|_, segment| segment.begun.elapsed() < OPEN_TIME_MAX);
        create_dir(dir)?;
        let number = segments(dir, kind).last().map_or(1, |(last, _)| last + 1);
        let path = dir.join(format!("{}-{number}", kind.word()));
        let file = OpenOptions::new().append(true).create_new(true).open(&path)?;
        self.unsynced.push(dir.to_owned());
        Ok((file, OpenSegment { path, bytes: 0, highest_ns: 0, begun: Instant::now() }))
    }
}

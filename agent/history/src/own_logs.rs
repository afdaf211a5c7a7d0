//! Reads and follows the log files of the existing tasks, and merges their lines by time.
//!
//! It reads the files of the runtime, and no frames. So neither a full budget nor an expiry hides the log of a task.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use skep_proto::model::history::{MS_NS, PAGE_BYTES};
use skep_proto::pb;
use skep_runtime::logs::codec::LINE_MAX;
use skep_runtime::logs::file::LogReader;
use skep_runtime::logs::{LogLine, LogQuery, Stream};

use crate::answer::SendAnswer;
use crate::node::{NodeHistory, now_ns};

/// The time between two looks for new lines.
const PAUSE: Duration = Duration::from_millis(50);

/// Without lines, the leader gets an empty message after this time.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// The files of one container in one folder.
struct OwnLog {
    reader: LogReader,
    source: pb::LineSource,
    /// Its position among the sources that were sent.
    number: Option<u32>,
    lines: VecDeque<LogLine>,
    /// The leader has the lines up to this time.
    read_until_ns: u64,
}

impl OwnLog {
    fn next_time(&mut self) -> Option<u64> {
        while self.lines.is_empty() {
            let lines = Some(self.reader.next_lines()).filter(|lines| !lines.is_empty())?;
            self.lines.extend(lines.into_iter().filter(|line| line.at_ns() > self.read_until_ns));
        }
        self.lines.front().map(LogLine::at_ns)
    }
}

/// The work on one question.
struct OwnLogScan<'a> {
    question: &'a pb::HistoryQuestion,
    logs: BTreeMap<PathBuf, OwnLog>,
    sources_sent: u32,
    /// The next message.
    page: pb::HistoryPage,
    out: SendAnswer<'a>,
}

impl NodeHistory {
    /// Answers a question about the logs of tasks. With `follow`, sends new lines as long as `goes_on` holds.
    ///
    /// # Errors
    /// If the reader has gone.
    pub fn read_own_logs(
        &self,
        question: &pb::HistoryQuestion,
        mut goes_on: impl FnMut() -> bool,
        out: SendAnswer<'_>,
    ) -> io::Result<()> {
        let mut options = question.options.unwrap_or_default();
        let mut scan = OwnLogScan { question, logs: BTreeMap::new(), sources_sent: 0, page: Default::default(), out };
        let mut sent: Option<Instant> = None;
        loop {
            let is_last = !options.follow || !goes_on();
            let began_ns = now_ns();
            let present = scan.open(self, options);
            // The tail concerns only the tasks that exist at first.
            options.tail = -1;
            let is_dry = scan.merge(if is_last { u64::MAX } else { began_ns })?;
            if is_last || scan.page != pb::HistoryPage::default() || sent.is_none_or(|at| at.elapsed() > SILENCE_MAX) {
                let caught_up_at = if options.follow && sent.is_none() { began_ns / MS_NS } else { 0 };
                let page = Some(std::mem::take(&mut scan.page));
                (scan.out)(pb::HistoryAnswer { page, is_last, caught_up_at, ..Default::default() })?;
                sent = Some(Instant::now());
            }
            if is_last {
                return Ok(());
            }
            if is_dry {
                scan.logs.retain(|dir, _| present.contains(dir));
                std::thread::sleep(PAUSE);
            }
        }
    }
}

impl OwnLogScan<'_> {
    /// Opens the selected logs that are new. Returns the folders of all selected logs that still exist.
    fn open(&mut self, history: &NodeHistory, options: pb::LogOptions) -> BTreeSet<PathBuf> {
        let pb::LogOptions { follow, stdout, stderr, .. } = options;
        let mut present = BTreeSet::new();
        for live in history.live_logs() {
            let source = &live.source;
            if !self.question.selects(&source.stack, |it| it.has_source(source)) {
                continue;
            }
            for dir in live.folders().into_iter().filter(|dir| dir.exists()) {
                self.logs.entry(dir.clone()).or_insert_with(|| {
                    if source.is_unlogged {
                        let reason = "has the log driver none, so its output is not stored";
                        self.page.warnings.push(format!("service {} {reason}", source.service));
                    }
                    let (read_until_ns, since_ms, tail) = match self.question.read_until_ns.get(&source.task) {
                        Some(time) => (*time, time / MS_NS, None),
                        None => (0, options.since, usize::try_from(options.tail).ok()),
                    };
                    let reader =
                        LogReader::open(&dir, LogQuery { tail, since_ms, until_ms: 0, follow, stdout, stderr });
                    OwnLog { reader, source: source.clone(), number: None, lines: VecDeque::new(), read_until_ns }
                });
                present.insert(dir);
            }
        }
        present
    }

    /// Adds the new lines to the page, and sends each full page. Returns false if it has stopped early, at a page that
    /// reaches beyond `until_ns`.
    fn merge(&mut self, until_ns: u64) -> io::Result<bool> {
        let mut logs: Vec<_> = self.logs.values_mut().collect();
        let heads = logs.iter_mut().enumerate().filter_map(|(place, log)| Some(Reverse((log.next_time()?, place))));
        let mut heads: BinaryHeap<_> = heads.collect();
        let mut bytes = 0;
        while let Some(Reverse((time_ns, place))) = heads.pop() {
            // Lines of the same time stay in one page, so a time tells exactly which lines the leader has.
            if bytes >= PAGE_BYTES && self.page.lines.last().is_some_and(|last| last.time_ns != time_ns) {
                if time_ns > until_ns {
                    return Ok(false);
                }
                (self.out)(pb::HistoryAnswer { page: Some(std::mem::take(&mut self.page)), ..Default::default() })?;
                bytes = 0;
            }
            let log = &mut *logs[place];
            let line = log.lines.pop_front().expect("a log in the heap has a line");
            let source = *log.number.get_or_insert_with(|| {
                self.page.sources.push(log.source.clone());
                self.sources_sent += 1;
                self.sources_sent - 1
            });
            bytes += line.bytes.len() + 20;
            // A long line is cut at most one character early. A shorter part is the end of its stream.
            let is_partial = line.partial && line.bytes.len() + size_of::<char>() > LINE_MAX;
            let stderr = line.stream == Stream::Stderr;
            self.page.lines.push(pb::PastLine {
                source,
                time_ns,
                stderr,
                data: line.bytes,
                is_context: false,
                is_partial,
            });
            heads.extend(log.next_time().map(|time| Reverse((time, place))));
        }
        Ok(true)
    }
}

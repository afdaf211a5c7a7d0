//! Searches the lines in frames and live files, and merges those of all tasks by their times.
//!
//! Each log has a cursor that holds the matches of one frame. A cursor reads its next frame only when that is the
//! oldest thing left, so the memory grows with the tasks that ran at the same time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::LazyLock;

use regex::bytes::{Regex, RegexBuilder};
use skep_proto::model::history::{CONTEXT_MAX, MS_NS, NewestLines};
use skep_proto::pb;

use crate::answer::{HistoryScan, ListedFrame};
use crate::live::LiveLog;
use crate::node::GapCause;
use crate::records::{LineRecord, read_chunk, records};
use crate::segments::{SegmentKind, SeriesName};

/// A longer line is passed in parts.
const LINE_BYTES_MAX: usize = 1 << 20;

/// A larger compiled pattern is refused.
const PATTERN_BYTES_MAX: usize = 2 << 20;

/// A tail first searches this time, and then eight times as much until it has enough lines.
const FIRST_WINDOW_NS: u64 = 1_000 * MS_NS;

/// Finds the colors and the last carriage return of a line, which a terminal does not show.
static UNSEEN: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\x1b\[[0-9;]*m|\r$").expect("the pattern is valid"));

#[derive(Clone)]
enum LogPiece {
    /// The frame, the number of its first record, and its highest time.
    Sealed(ListedFrame, u64, u64),
    /// The rest of a log file. `first` is known for the oldest file, and the others continue the count.
    Live { file: Rc<File>, is_json: bool, offset: u64, end: u64, first: Option<u64>, lowest_ns: u64 },
}

impl LogPiece {
    fn lowest_ns(&self) -> u64 {
        match self {
            Self::Sealed(frame, ..) => frame.lowest_ns,
            Self::Live { lowest_ns, .. } => *lowest_ns,
        }
    }
}

/// The selected parts of one container's log.
struct SelectedLog {
    source: pb::LineSource,
    range: RangeInclusive<u64>,
    sealed: Vec<LogPiece>,
    live: Vec<LogPiece>,
    /// Its position among the sources that were sent.
    number: Option<u32>,
}

struct LineFilter {
    pattern: Option<Regex>,
    before: usize,
    after: u32,
}

impl LineFilter {
    fn new(query: &pb::HistoryQuery) -> Result<Self, regex::Error> {
        let mut builder = RegexBuilder::new(&query.pattern);
        builder.case_insensitive(query.ignore_case).size_limit(PATTERN_BYTES_MAX);
        // This build knows the boundaries of words only in ASCII.
        let pattern = builder.build().or_else(|_| builder.unicode(false).build())?;
        let pattern = (!query.pattern.is_empty()).then_some(pattern);
        Ok(Self { pattern, before: query.before.min(CONTEXT_MAX) as usize, after: query.after.min(CONTEXT_MAX) })
    }

    /// Returns whether a line matches as it was written, or as a terminal shows it.
    fn matches(&self, text: &[u8]) -> bool {
        let has_unseen = || text.contains(&0x1b) || text.ends_with(b"\r");
        let is_match =
            |it: &Regex| it.is_match(text) || (has_unseen() && it.is_match(&UNSEEN.replace_all(text, &b""[..])));
        self.pattern.as_ref().is_none_or(is_match)
    }
}

#[derive(Default)]
struct LogCursor {
    pieces: VecDeque<LogPiece>,
    /// Records with lower numbers were read. A crash or a concurrent seal can repeat them.
    next_record: u64,
    live_record: u64,
    /// The beginnings of split lines, for stdout and stderr.
    held: [Option<(u64, Vec<u8>)>; 2],
    before: NewestLines,
    after: u32,
    ready: VecDeque<pb::PastLine>,
}

impl LogCursor {
    fn next_time(&self) -> Option<u64> {
        self.ready.front().map(|line| line.time_ns).or_else(|| self.pieces.front().map(LogPiece::lowest_ns))
    }

    /// Reads the next piece, and keeps its selected lines.
    fn advance(
        &mut self,
        scan: &mut HistoryScan<'_>,
        filter: &LineFilter,
        range: &RangeInclusive<u64>,
    ) -> io::Result<()> {
        let (bytes, first) = match self.pieces.pop_front() {
            None => return Ok(()),
            Some(LogPiece::Sealed(frame, first, _)) => (scan.read(&frame)?, first),
            Some(LogPiece::Live { file, is_json, offset, end, first, lowest_ns }) => {
                scan.grow(0)?;
                let chunk = read_chunk(&file, is_json, offset)?;
                let offset = offset + chunk.consumed;
                if chunk.consumed > 0 && offset < end {
                    let lowest_ns = records(&chunk.records).last().map_or(lowest_ns, |record| record.time_ns);
                    self.pieces.push_front(LogPiece::Live { file, is_json, offset, end, first: None, lowest_ns });
                }
                let first = first.unwrap_or(self.live_record);
                self.live_record = first + records(&chunk.records).count() as u64;
                (chunk.records, first)
            }
        };
        for (record, number) in records(&bytes).zip(first..) {
            if number >= self.next_record {
                self.next_record = number + 1;
                self.join(&record, filter, range);
            }
        }
        if self.pieces.is_empty() {
            for stderr in [false, true] {
                if let Some((time_ns, text)) = self.held[usize::from(stderr)].take() {
                    self.select(&LineRecord { time_ns, stderr, is_partial: false, text: &text }, filter, range);
                }
            }
            self.before = NewestLines::default();
        }
        Ok(())
    }

    fn join(&mut self, record: &LineRecord<'_>, filter: &LineFilter, range: &RangeInclusive<u64>) {
        let held = &mut self.held[usize::from(record.stderr)];
        if held.is_none() && !record.is_partial {
            return self.select(record, filter, range);
        }
        let mut text = held.take().unwrap_or_default().1;
        text.extend(record.text);
        if record.is_partial && text.len() < LINE_BYTES_MAX {
            *held = Some((record.time_ns, text));
        } else {
            self.select(&LineRecord { text: &text, ..*record }, filter, range);
        }
    }

    fn select(&mut self, record: &LineRecord<'_>, filter: &LineFilter, range: &RangeInclusive<u64>) {
        let LineRecord { time_ns, stderr, text, .. } = *record;
        let line = |is_context| pb::PastLine {
            source: 0,
            time_ns,
            stderr,
            data: text.to_vec(),
            is_context,
            is_partial: false,
        };
        if !range.contains(&time_ns) {
            return;
        }
        if filter.matches(text) {
            self.ready.extend(std::mem::take(&mut self.before).lines);
            self.ready.push_back(line(false));
            self.after = filter.after;
        } else if self.after > 0 {
            self.after -= 1;
            self.ready.push_back(line(true));
        } else if filter.before > 0 {
            self.before.push(line(true), filter.before);
        }
    }
}

/// Returns the times of which a question wants the lines of a task, if any.
fn range_for(
    question: &pb::HistoryQuestion,
    range: &RangeInclusive<u64>,
    source: &pb::LineSource,
) -> Option<RangeInclusive<u64>> {
    if !question.selects(&source.stack, |selector| selector.has_source(source)) {
        return None;
    }
    let Some(revision) = &question.revision else { return Some(range.clone()) };
    match revision.changed.iter().find(|changed| changed.service_id == source.service_id) {
        Some(changed) => (changed.first..=changed.last).contains(&source.spec_version).then(|| range.clone()),
        None => {
            let own =
                pb::HistoryQuery { since: revision.since, until: revision.until, ..Default::default() }.range_ns();
            Some(*own.start().max(range.start())..=*own.end().min(range.end()))
        }
    }
}

impl HistoryScan<'_> {
    /// Sends the selected lines, the oldest first.
    pub(crate) fn send_lines(&mut self) -> io::Result<()> {
        let filter = match LineFilter::new(&self.query) {
            Ok(filter) => filter,
            Err(error) => {
                let text = error.to_string();
                self.answer.refusal = text.lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned();
                return Ok(());
            }
        };
        let mut logs = self.select_logs()?;
        let tail = self.query.tail as usize;
        if tail == 0 {
            return self.merge(&mut logs, &filter, 0, |scan, logs, line| scan.send_line(logs, line));
        }
        let starts = || logs.iter().flat_map(|log| log.sealed.iter().chain(&log.live)).map(LogPiece::lowest_ns);
        let oldest = starts().min().unwrap_or(0).max(*self.query.range_ns().start());
        let newest = starts().max().unwrap_or(0).min(*self.query.range_ns().end());
        let mut window_ns = FIRST_WINDOW_NS;
        loop {
            let from_ns = Some(newest.saturating_sub(window_ns)).filter(|from| *from > oldest).unwrap_or(0);
            let mut kept = NewestLines::default();
            self.merge(&mut logs, &filter, from_ns, |_, _, line| {
                kept.push(line, tail);
                Ok(())
            })?;
            if kept.is_cut {
                self.warn(NewestLines::CUT.to_owned());
            }
            if from_ns == 0 || kept.lines.len() == tail || kept.is_cut {
                return kept.lines.into_iter().try_for_each(|line| self.send_line(&mut logs, line));
            }
            window_ns = window_ns.saturating_mul(8);
        }
    }

    /// Lists the pieces of the selected logs. It opens the live files first, so a concurrent seal loses no line.
    fn select_logs(&mut self) -> io::Result<Vec<SelectedLog>> {
        let (question, range) = (self.question, self.query.range_ns());
        let selected = |source: &pb::LineSource| {
            let range = range_for(question, &range, source)?;
            Some(SelectedLog { source: source.clone(), range, sealed: Vec::new(), live: Vec::new(), number: None })
        };
        let mut logs = BTreeMap::new();
        for live in self.history.live_logs() {
            if let Some(log) = selected(&live.source) {
                let pieces = self.live_pieces(&live, &log.range);
                logs.insert(live.run, Some(SelectedLog { live: pieces, ..log }));
            }
        }
        for series in self.series() {
            self.frames(&series, SegmentKind::Lines, &range, |header, frame| {
                let log = logs.entry(header.run).or_insert_with(|| header.source.as_ref().and_then(selected));
                if let Some(log) = log.as_mut().filter(|log| header.lowest_ns <= *log.range.end()) {
                    log.sealed.push(LogPiece::Sealed(frame, header.first, header.highest_ns));
                }
            })?;
        }
        let mut logs: Vec<_> = logs.into_values().flatten().collect();
        for log in &mut logs {
            log.sealed.sort_by_key(|it| if let LogPiece::Sealed(_, first, _) = it { *first } else { u64::MAX });
        }
        for (selector, place) in question.selectors.iter().zip(0..).filter(|(it, _)| !it.task_prefix.is_empty()) {
            self.answer.found.extend(logs.iter().any(|log| selector.has_source(&log.source)).then_some(place));
        }
        Ok(logs)
    }

    fn live_pieces(&mut self, log: &LiveLog, range: &RangeInclusive<u64>) -> Vec<LogPiece> {
        let state = log.state.lock();
        let files = log.link(&state).unwrap_or_else(|error| {
            self.warn(format!("the newest lines of {} are missing: {error}", log.source.service));
            log.files()
        });
        let mut pieces = Vec::new();
        let mut expected = state.file;
        for linked in files.iter().filter(|file| file.number >= state.file) {
            if linked.number > expected && linked.start_ns() >= *range.start() && self.history.is_on() {
                let cause = GapCause::Rotation.text();
                let gap = pb::FrameHeader {
                    lowest_ns: state.last_ns,
                    highest_ns: linked.start_ns(),
                    cause,
                    ..Default::default()
                };
                self.warn_of_gap(&SeriesName::of(&log.source), SegmentKind::Lines, &gap);
            }
            expected = linked.number + 1;
            let end = linked.metadata.len();
            let offset = linked.unread_from(&state);
            if let Some(file) = File::open(&linked.path).ok().filter(|_| offset < end) {
                let lowest_ns = if offset == 0 { linked.start_ns() } else { state.last_ns };
                let first = pieces.is_empty().then_some(state.records);
                pieces.push(LogPiece::Live {
                    file: file.into(),
                    is_json: linked.is_json,
                    offset,
                    end,
                    first,
                    lowest_ns,
                });
            }
        }
        pieces
    }

    /// Passes the selected lines from a time on to `found`. Their source is the position of their log.
    fn merge(
        &mut self,
        logs: &mut [SelectedLog],
        filter: &LineFilter,
        from_ns: u64,
        mut found: impl FnMut(&mut Self, &mut [SelectedLog], pb::PastLine) -> io::Result<()>,
    ) -> io::Result<()> {
        let range_of = |log: &SelectedLog| from_ns.max(*log.range.start())..=*log.range.end();
        let cursor_of = |log: &SelectedLog| {
            let start = *range_of(log).start();
            let sealed =
                log.sealed.iter().filter(|it| matches!(it, LogPiece::Sealed(_, _, highest) if *highest >= start));
            LogCursor { pieces: sealed.chain(&log.live).cloned().collect(), ..Default::default() }
        };
        let mut cursors: Vec<_> = logs.iter().map(cursor_of).collect();
        let mut heads: BinaryHeap<_> = cursors
            .iter()
            .zip(0_u32..)
            .filter_map(|(cursor, place)| Some(Reverse((cursor.next_time()?, place))))
            .collect();
        while let Some(Reverse((_, place))) = heads.pop() {
            let cursor = &mut cursors[place as usize];
            match cursor.ready.pop_front() {
                Some(line) => found(self, logs, pb::PastLine { source: place, ..line })?,
                None => cursor.advance(self, filter, &range_of(&logs[place as usize]))?,
            }
            match cursor.next_time() {
                Some(time) => heads.push(Reverse((time, place))),
                None => *cursor = LogCursor::default(),
            }
        }
        Ok(())
    }

    fn send_line(&mut self, logs: &mut [SelectedLog], line: pb::PastLine) -> io::Result<()> {
        let place = line.source as usize;
        let mut bytes = line.data.len() + 20;
        if logs[place].number.is_none() {
            logs[place].number = Some(self.sources_sent);
            self.sources_sent += 1;
            self.page().sources.push(logs[place].source.clone());
            bytes += 200;
        }
        self.page().lines.push(pb::PastLine { source: logs[place].number.unwrap_or(0), ..line });
        self.grow(bytes)
    }
}

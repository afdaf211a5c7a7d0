//! Answers one question of the leader: selects the services, lists their frames, and sends pages and warnings.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use skep_proto::model::history::{DAY_MS, MS_NS, PAGE_BYTES, time_text};
use skep_proto::pb::{self, HistoryTopic};

use crate::budget::EVICTED_FILE;
use crate::frame::{self, FrameBody};
use crate::node::{NodeHistory, now_ns, widen};
use crate::ring::RING_DAYS;
use crate::segments::{SegmentKind, SeriesName, segments, unix_ms};

/// Further questions are refused.
const SCANS_MAX: usize = 32;

/// A scan sends a page at least this often. So it ends soon after its reader, and lets others have a turn.
const SILENCE_MAX: Duration = Duration::from_millis(200);

/// Further warnings of one answer are dropped.
const WARNINGS_MAX: usize = 20;

/// Number of points in one message.
const POINTS_PER_SERIES: usize = 2_000;

/// Passes a message to the leader, and waits while it reads too slowly.
pub(crate) type SendAnswer<'a> = &'a mut dyn FnMut(pb::HistoryAnswer) -> io::Result<()>;

pub(crate) struct SegmentFile {
    pub series: SeriesName,
    kind: SegmentKind,
    path: PathBuf,
}

/// A frame that a question may need.
#[derive(Clone)]
pub(crate) struct ListedFrame {
    pub segment: Rc<SegmentFile>,
    pub lowest_ns: u64,
    body: FrameBody,
}

/// The work on one question.
pub(crate) struct HistoryScan<'a> {
    pub history: &'a NodeHistory,
    pub question: &'a pb::HistoryQuestion,
    pub query: pb::HistoryQuery,
    /// The next message.
    pub answer: pb::HistoryAnswer,
    pub sources_sent: u32,
    /// The services that have got one of the selected requests.
    pub served: BTreeSet<SeriesName>,
    out: SendAnswer<'a>,
    bytes: usize,
    sent: Instant,
    warned: BTreeSet<String>,
    lane: MutexGuard<'a, ()>,
}

impl NodeHistory {
    /// Sends the answer to a question about the past.
    ///
    /// # Errors
    /// If the reader has gone.
    pub fn answer(&self, question: &pb::HistoryQuestion, out: SendAnswer<'_>) -> io::Result<()> {
        let running = self.scans.fetch_add(1, Ordering::Relaxed);
        let lane = self.lanes.iter().find_map(Mutex::try_lock).unwrap_or_else(|| self.lanes[running % 2].lock());
        let mut scan = HistoryScan {
            history: self,
            question,
            query: question.query.clone().unwrap_or_default(),
            answer: pb::HistoryAnswer::default(),
            sources_sent: 0,
            served: BTreeSet::new(),
            out,
            bytes: 0,
            sent: Instant::now(),
            warned: BTreeSet::new(),
            lane,
        };
        let busy = || io::Error::other(format!("it already answers {SCANS_MAX} questions; try again later"));
        let result = if running < SCANS_MAX { scan.run() } else { Err(busy()) };
        scan.answer.failure = result.err().map(|error| error.to_string()).unwrap_or_default();
        scan.answer.is_last = true;
        let sent = scan.send();
        self.scans.fetch_sub(1, Ordering::Relaxed);
        sent
    }
}

impl HistoryScan<'_> {
    fn run(&mut self) -> io::Result<()> {
        let all = self.series();
        for (selector, place) in self.question.selectors.iter().zip(0..) {
            let names_series = selector.host.is_empty() && selector.task_prefix.is_empty();
            if names_series && all.iter().any(|it| selector.has_service(&it.stack, &it.service)) {
                self.answer.found.push(place);
            }
        }
        let is_named = !self.answer.found.is_empty() || (self.question.selectors.is_empty() && !all.is_empty());
        self.warn_of_bounds(is_named);
        match self.question.topic() {
            HistoryTopic::Lines => self.send_lines(),
            HistoryTopic::Requests => self.send_requests(),
            HistoryTopic::Samples => self.send_samples(all),
            HistoryTopic::Diary => self.send_diary(),
            HistoryTopic::Purge => all.iter().try_for_each(|series| {
                self.answer.purged_bytes += self.history.purge(series)?;
                self.grow(0)
            }),
            HistoryTopic::Unspecified | HistoryTopic::OwnLogs => {
                Err(io::Error::other("its version does not know the question; upgrade it"))
            }
        }
    }

    /// Warns of the node's settings and troubles. `is_named` tells whether it has one of the selected services.
    fn warn_of_bounds(&mut self, is_named: bool) {
        let has_segments = matches!(self.question.topic(), HistoryTopic::Lines | HistoryTopic::Requests);
        let days = if has_segments { self.history.days } else { RING_DAYS };
        // A range of exactly the kept days needs no warning.
        let oldest = (now_ns() / MS_NS).saturating_sub(u64::from(days) * DAY_MS + DAY_MS / 24);
        if self.history.is_on() && (1..oldest).contains(&self.query.since) {
            self.warn(format!("the history has only the last {days} days"));
        }
        // Requests can enter at a node that has no task of their service.
        let is_concerned = is_named || self.question.with_machine || self.question.topic() == HistoryTopic::Requests;
        if !self.history.is_on() && is_concerned {
            self.warn("it stores no history, because its daemon has --history-days 0".to_owned());
        }
        if has_segments && self.history.is_on() && self.history.budget.lock().is_disk_low {
            self.warn("it stores no further lines and requests, because less than 10% of its disk is free".to_owned());
        }
        let trouble = self.history.trouble.lock().clone();
        trouble.into_iter().for_each(|error| self.warn(format!("it fails to store its history: {error}")));
    }

    /// Returns the selected services of which this node has anything.
    pub(crate) fn series(&self) -> BTreeSet<SeriesName> {
        let mut all = BTreeSet::from_iter(self.history.live_logs().iter().map(|log| SeriesName::of(&log.source)));
        all.extend(self.history.minutes.lock().keys().cloned());
        all.extend(self.history.gaps.lock().keys().map(|(series, _)| series.clone()));
        // Data moves from the places above to the segments. In this order, a concurrent move hides no service.
        all.extend(SeriesName::stored(&self.history.root));
        let is_selected =
            |it: &SeriesName| self.question.selects(&it.stack, |own| own.has_service(&it.stack, &it.service));
        all.retain(|series| !series.service.is_empty() && is_selected(series));
        all
    }

    fn send_samples(&mut self, mut all: BTreeSet<SeriesName>) -> io::Result<()> {
        all.retain(|_| !self.query.only_machine);
        all.extend(self.question.with_machine.then(SeriesName::default));
        for series in all {
            for points in self.history.points(&series, self.question).chunks(POINTS_PER_SERIES) {
                let SeriesName { stack, service } = series.clone();
                let part = pb::SampleSeries { stack, service, step_ms: self.question.step_ms, points: points.to_vec() };
                let bytes = part.encoded_len();
                self.page().samples.push(part);
                self.grow(bytes)?;
            }
            self.grow(0)?;
        }
        Ok(())
    }

    /// Passes the frames with data in a range to `found`, in the order of their writing. Warns of all that is missing.
    pub(crate) fn frames(
        &mut self,
        series: &SeriesName,
        kind: SegmentKind,
        range: &RangeInclusive<u64>,
        mut found: impl FnMut(pb::FrameHeader, ListedFrame),
    ) -> io::Result<()> {
        let overlaps =
            |header: &pb::FrameHeader| header.highest_ns >= *range.start() && header.lowest_ns <= *range.end();
        let (dir, question) = (series.dir(&self.history.root), self.question);
        // A host or the id of a task selects all services, but only the losses of its own service matter.
        let names = |it: &pb::HistorySelector| {
            it.task_prefix.is_empty()
                && (it.host.is_empty() || !it.service.is_empty())
                && it.has_service(&series.stack, &series.service)
        };
        let mut matters =
            series.service.is_empty() || self.served.contains(series) || question.selects(&series.stack, names);
        let mut gap =
            self.history.gaps.lock().get(&(series.clone(), kind)).cloned().filter(overlaps).unwrap_or_default();
        let last = if kind == SegmentKind::Lines { segments(&dir, SegmentKind::LastLines) } else { Vec::new() };
        for (_, path) in segments(&dir, kind).into_iter().chain(last) {
            // Some filesystems keep only whole seconds.
            let highest_ms = path.metadata().and_then(|it| it.modified()).map_or(0, unix_ms) + 1_000;
            let Some(file) = (highest_ms >= range.start() / MS_NS).then(|| File::open(&path).ok()).flatten() else {
                continue;
            };
            let segment = Rc::new(SegmentFile { series: series.clone(), kind, path });
            let scanned = frame::scan(&file, |header, body| {
                let is_own = header.source.as_ref().is_none_or(|source| SeriesName::of(source) == *series);
                matters |= kind == SegmentKind::Lines
                    && header.source.iter().any(|source| question.selects(&source.stack, |it| it.has_source(source)));
                if overlaps(&header) && header.is_gap {
                    widen(&mut gap, &header);
                } else if overlaps(&header) && is_own {
                    let frame = ListedFrame { segment: Rc::clone(&segment), lowest_ns: header.lowest_ns, body };
                    found(header, frame);
                }
            });
            if matters && scanned.unwrap_or(true) {
                self.warn(format!(
                    "some {} are missing, because {} is damaged",
                    subject(series, kind),
                    segment.path.display()
                ));
            }
            self.grow(0)?;
        }
        if matters && gap.is_gap {
            self.warn_of_gap(series, kind, &gap);
        }
        let evicted_ms = dir.join(EVICTED_FILE).metadata().and_then(|it| it.modified()).map_or(0, unix_ms);
        if matters && evicted_ms > range.start() / MS_NS {
            let end = time_text(evicted_ms);
            self.warn(format!("{} before {end} were removed to make room; see --history-size", subject(series, kind)));
        }
        Ok(())
    }

    pub(crate) fn warn_of_gap(&mut self, series: &SeriesName, kind: SegmentKind, gap: &pb::FrameHeader) {
        let count = if gap.lost == 0 { "some".to_owned() } else { format!("at least {}", gap.lost) };
        let start =
            if gap.lowest_ns == 0 { String::new() } else { format!("after {} and ", time_text(gap.lowest_ns / MS_NS)) };
        let cause = if gap.cause.is_empty() { String::new() } else { format!(", because {}", gap.cause) };
        self.warn(format!(
            "{count} {} are missing {start}before {}{cause}",
            subject(series, kind),
            time_text(gap.highest_ns / MS_NS + 1_000)
        ));
    }

    /// Returns the content of a frame. It is empty if the frame is damaged, or was removed meanwhile.
    pub(crate) fn read(&mut self, frame: &ListedFrame) -> io::Result<Vec<u8>> {
        self.grow(0)?;
        let SegmentFile { series, kind, path } = &*frame.segment;
        Ok(File::open(path).ok().and_then(|file| frame.body.read(&file)).unwrap_or_else(|| {
            let start = time_text(frame.lowest_ns / MS_NS);
            let fault = if path.exists() { "is damaged" } else { "was just removed" };
            self.warn(format!(
                "some {} after {start} are missing, because {} {fault}",
                subject(series, *kind),
                path.display()
            ));
            Vec::new()
        }))
    }

    pub(crate) fn page(&mut self) -> &mut pb::HistoryPage {
        self.answer.page.get_or_insert_default()
    }

    pub(crate) fn warn(&mut self, text: String) {
        if self.warned.len() < WARNINGS_MAX && self.warned.insert(text.clone()) {
            self.page().warnings.push(text);
        }
    }

    /// Counts bytes that were added to the next message, and sends it if it is large or late.
    pub(crate) fn grow(&mut self, bytes: usize) -> io::Result<()> {
        self.bytes += bytes;
        if self.bytes >= PAGE_BYTES || (bytes == 0 && self.sent.elapsed() >= SILENCE_MAX) {
            self.send()
        } else {
            Ok(())
        }
    }

    fn send(&mut self) -> io::Result<()> {
        let message = std::mem::take(&mut self.answer);
        // A slow reader must not keep others from scanning.
        MutexGuard::unlocked_fair(&mut self.lane, || (self.out)(message))?;
        self.bytes = 0;
        self.sent = Instant::now();
        Ok(())
    }
}

fn subject(series: &SeriesName, kind: SegmentKind) -> String {
    format!("{} of {}", kind.word(), if series.service.is_empty() { "the diary" } else { &series.service })
}

//! Stores and finds the entries of a manager's diary. The body of their frames is a [`pb::HistoryAnswer`].

use std::cmp::Reverse;
use std::io;

use prost::Message;
use skep_proto::model::history::{MS_NS, time_text};
use skep_proto::pb::{self, DiaryKind};

use crate::answer::HistoryScan;
use crate::node::{NodeHistory, now_ns};
use crate::segments::{SegmentKind, SeriesName};

const ENTRIES_PER_FRAME: usize = 500;

/// An answer has at most so many failures, and so many other entries. It leaves out the older ones.
const ENTRIES_MAX: usize = 50_000;

impl NodeHistory {
    /// Appends entries to the diary.
    ///
    /// # Errors
    /// If they cannot be written.
    pub fn add_entries(&self, entries: &[pb::DiaryEntry]) -> io::Result<()> {
        let (failures, others): (Vec<_>, Vec<_>) =
            entries.iter().cloned().partition(|it| it.kind() == DiaryKind::Failure);
        for (kind, entries) in [(SegmentKind::Failures, failures), (SegmentKind::Diary, others)] {
            for entries in entries.chunks(ENTRIES_PER_FRAME) {
                let times = entries.iter().map(|entry| entry.at.saturating_mul(MS_NS));
                let lowest_ns = times.clone().min().unwrap_or(0);
                // An old release that still runs must expire by the time of its writing.
                let written_ns = if kind == SegmentKind::Diary { now_ns() } else { 0 };
                let header =
                    pb::FrameHeader { lowest_ns, highest_ns: times.fold(written_ns, u64::max), ..Default::default() };
                let body = pb::HistoryAnswer { entries: entries.to_vec(), ..Default::default() }.encode_to_vec();
                self.store(&SeriesName::default(), kind, &header, &body)?;
            }
        }
        Ok(())
    }
}

impl HistoryScan<'_> {
    /// Sends the failures in the range, and the other entries of all times, because they explain later ones.
    pub(crate) fn send_diary(&mut self) -> io::Result<()> {
        if self.question.kinds.contains(&DiaryKind::Failure.into()) {
            self.send_entries(SegmentKind::Failures, &self.query.range_ns())?;
        }
        self.send_entries(SegmentKind::Diary, &(0..=u64::MAX))
    }

    fn send_entries(&mut self, kind: SegmentKind, range: &std::ops::RangeInclusive<u64>) -> io::Result<()> {
        let mut frames = Vec::new();
        self.frames(&SeriesName::default(), kind, range, |header, frame| frames.push((header.highest_ns, frame)))?;
        frames.sort_by_key(|(highest_ns, _)| Reverse(*highest_ns));
        let mut count = 0;
        for (highest_ns, frame) in frames {
            if count >= ENTRIES_MAX {
                self.warn(format!(
                    "the {} before {} are left out; choose a shorter range",
                    kind.word(),
                    time_text(highest_ns / MS_NS)
                ));
                break;
            }
            for entry in pb::HistoryAnswer::decode(&self.read(&frame)?[..]).unwrap_or_default().entries {
                // The end of a problem has no stack if its service or volume is gone.
                let is_bare_end = entry.is_end && entry.stack.is_empty() && entry.service.is_empty();
                let concerns_all = is_bare_end || matches!(entry.kind(), DiaryKind::Outage | DiaryKind::OpenProblems);
                let is_selected = kind == SegmentKind::Diary
                    || self.question.selects(&entry.stack, |it| it.has_service(&entry.stack, &entry.service));
                if self.question.kinds.contains(&entry.kind)
                    && (concerns_all || self.question.permits(&entry.stack))
                    && is_selected
                {
                    let bytes = entry.encoded_len();
                    count += 1;
                    self.answer.entries.push(entry);
                    self.grow(bytes)?;
                }
            }
        }
        Ok(())
    }
}

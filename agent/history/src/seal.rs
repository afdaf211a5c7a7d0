//! Turns the linked log files into frames, and erases them.

use std::fs::{self, File};
use std::io;

use skep_proto::pb;
use skep_runtime::logs::{LineSplitter, Stream};

use crate::budget::EVICTED_FILE;
use crate::live::{LinkedFile, LiveLog};
use crate::node::{GapCause, NodeHistory, now_ns};
use crate::records::{CHUNK_BYTES, read_chunk, records};
use crate::segments::{SegmentKind, SeriesName, segments};

/// A running task's lines are sealed only beyond this size, so that at least a quarter of a frame is left at its end.
const UNSEALED_BYTES: u64 = CHUNK_BYTES as u64 * 5 / 4;

/// Returns the header for some records, and their number.
fn header_of(source: &pb::LineSource, run: u64, first: u64, bytes: &[u8]) -> (pb::FrameHeader, u64) {
    let source = Some(source.clone());
    let mut header = pb::FrameHeader { source, run, first, lowest_ns: u64::MAX, ..Default::default() };
    let mut count = 0;
    for record in records(bytes) {
        header.lowest_ns = header.lowest_ns.min(record.time_ns);
        header.highest_ns = header.highest_ns.max(record.time_ns);
        count += 1;
    }
    (header, count)
}

impl NodeHistory {
    /// Seals the logs that have enough new lines or have ended, and keeps the bounds. Call it every few seconds.
    pub fn maintain(&self) {
        let _alone = self.maintenance.lock();
        // The lines of a quiet task must not wait for its end, because the disk can be full by then.
        let bytes_min = if self.keep_bounds() { 1 } else { UNSEALED_BYTES };
        self.take_use();
        let mut result = Ok(());
        let mut changed = Vec::new();
        for log in self.live_logs() {
            let has_ended = log.has_ended();
            let sealed = self.seal(&log, has_ended, bytes_min);
            if has_ended || !matches!(sealed, Ok(false)) {
                changed.push((log, has_ended && sealed.is_ok()));
            }
            result = result.and(sealed.map(drop));
        }
        result = result.and(self.sync());
        for (log, is_done) in changed {
            result = result.and(self.settle(&log, is_done));
        }
        let trouble = result.err().map(|error| error.to_string());
        if std::mem::replace(&mut *self.trouble.lock(), trouble.clone()) != trouble
            && let Some(error) = trouble
        {
            tracing::warn!(%error, "the history cannot be stored");
        }
    }

    /// Stores the new lines of a log. Returns whether its position or its links need a change on the disk.
    fn seal(&self, log: &LiveLog, has_ended: bool, bytes_min: u64) -> io::Result<bool> {
        let (before, linked) = {
            let state = log.state.lock();
            ((state.file, state.offset), log.link(&state))
        };
        // A full disk takes no new link, but the old ones must still be released.
        let (files, linked) = linked.map_or_else(|error| (log.files(), Err(error)), |files| (files, Ok(())));
        for (place, file) in files.iter().enumerate().filter(|(_, file)| file.number >= before.0) {
            let is_closed = has_ended || place + 1 < files.len() || file.is_orphan();
            // The container of a crashed task stays, so the end that the hourly round finds may be the last one.
            let is_last = (has_ended || bytes_min == 1) && place + 1 == files.len();
            if !self.seal_file(log, file, (is_closed, is_last), bytes_min)? {
                break;
            }
        }
        linked?;
        let state = log.state.lock();
        Ok(before != (state.file, state.offset) || files.iter().any(LinkedFile::is_orphan))
    }

    /// Stores the lines of one file; of an open one, only while `bytes_min` are left. Returns whether the file is finished.
    fn seal_file(
        &self,
        log: &LiveLog,
        file: &LinkedFile,
        (is_closed, is_last): (bool, bool),
        bytes_min: u64,
    ) -> io::Result<bool> {
        let series = SeriesName::of(&log.source);
        let mut at = log.state.lock().clone();
        if at.file < file.number {
            self.note_gap((&series, SegmentKind::Lines), (at.last_ns, file.start_ns()), 0, GapCause::Rotation);
        }
        at.offset = file.unread_from(&at);
        at.file = file.number;
        log.state.lock().clone_from(&at);
        while is_closed || file.metadata.len().saturating_sub(at.offset) >= bytes_min {
            let chunk = read_chunk(&File::open(&file.path)?, file.is_json, at.offset)?;
            if chunk.consumed == 0 {
                if is_closed {
                    // No record can be found behind damage.
                    if at.offset < file.metadata.len() {
                        self.note_gap((&series, SegmentKind::Lines), (at.last_ns, file.end_ns()), 0, GapCause::Damage);
                    }
                    let mut state = log.state.lock();
                    state.file += 1;
                    state.offset = 0;
                }
                return Ok(is_closed);
            }
            let (header, count) = header_of(&log.source, log.run, at.records, &chunk.records);
            let is_end = is_last && file.metadata.len().saturating_sub(at.offset) < UNSEALED_BYTES;
            let kind = if is_end { SegmentKind::LastLines } else { SegmentKind::Lines };
            match if count == 0 { Ok(true) } else { self.store(&series, kind, &header, &chunk.records) } {
                Ok(true) => {}
                // The link alone must not keep a file on the disk.
                _ if file.is_orphan() => {
                    self.note_gap(
                        (&series, SegmentKind::Lines),
                        (header.lowest_ns, header.highest_ns),
                        count,
                        GapCause::Disk,
                    );
                }
                // Readers find these lines in the file, and a later round tries again.
                stored => return stored,
            }
            at.offset += chunk.consumed;
            at.records += count;
            at.last_ns = at.last_ns.max(header.highest_ns);
            log.state.lock().clone_from(&at);
        }
        Ok(false)
    }

    /// Stores the position of a log, and removes the links that are not needed. The frames must be synced.
    fn settle(&self, log: &LiveLog, is_done: bool) -> io::Result<()> {
        let state = log.state.lock();
        let files = log.files();
        if is_done && log.has_ended() && files.iter().all(|file| file.number < state.file) {
            self.logs.lock().remove(&log.dir.file_name().unwrap_or_default().display().to_string());
            return if log.dir.exists() { fs::remove_dir_all(&log.dir) } else { Ok(()) };
        }
        let saved = log.save(&state, true);
        let mut unused = files.iter().filter(|file| file.number < state.file && file.is_orphan());
        unused.try_for_each(|file| fs::remove_file(&file.path)).and(saved)
    }

    /// Stores the output of a command as the lines of a service of its own.
    pub fn add_output(&self, source: &pb::LineSource, text: &[u8]) {
        let (series, now) = (SeriesName::of(source), now_ns());
        let mut splitter = LineSplitter::new(Stream::Stdout);
        let mut bytes = Vec::new();
        splitter.push(&text[text.len().saturating_sub(CHUNK_BYTES)..], now, &mut bytes);
        splitter.finish(now, &mut bytes);
        let (header, count) = header_of(source, now, 0, &bytes);
        if count > 0 && !matches!(self.store(&series, SegmentKind::Lines, &header, &bytes), Ok(true)) {
            self.note_gap((&series, SegmentKind::Lines), (now, now), count, GapCause::Disk);
        }
    }

    /// Erases the lines and requests of a service, and returns the size of their segments.
    pub(crate) fn purge(&self, series: &SeriesName) -> io::Result<u64> {
        let _alone = self.maintenance.lock();
        // The positions pass all existing lines, so that the files of tasks cannot bring them back.
        for log in self.live_logs().iter().filter(|log| SeriesName::of(&log.source) == *series) {
            let mut state = log.state.lock();
            let Some(last) = log.link(&state)?.pop() else { continue };
            state.file = state.file.max(last.number + u64::from(last.is_orphan()));
            state.offset = 0;
            let file = File::open(&last.path)?;
            while let (true, step @ 1..) =
                (state.file == last.number, read_chunk(&file, last.is_json, state.offset)?.consumed)
            {
                state.offset += step;
            }
            state.last_ns = now_ns();
            drop(state);
            file.sync_data()?;
            self.settle(log, false)?;
        }
        self.gaps.lock().retain(|(other, _), _| other != series);
        let dir = series.dir(&self.root);
        let mut bytes = 0;
        for (_, path) in SegmentKind::ALL.into_iter().flat_map(|kind| segments(&dir, kind)) {
            bytes += path.metadata()?.len();
            fs::remove_file(path)?;
        }
        drop(fs::remove_file(dir.join(EVICTED_FILE)));
        self.budget.lock().forget_sizes();
        // A power loss must not undo a purge.
        for folder in [dir, self.root.join("live")].iter().filter_map(|path| File::open(path).ok()) {
            folder.sync_all()?;
        }
        Ok(bytes)
    }
}

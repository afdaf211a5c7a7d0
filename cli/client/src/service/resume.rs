//! Resumes `service logs` after the connection to the leader was lost. Decides which lines to
//! request again, and filters out duplicates. This file does no I/O.

use std::collections::BTreeMap;

use skep_proto::pb;

/// Overlap in milliseconds when the log is requested again after an interruption. The new request
/// starts this long before the newest printed line. The overlap catches lines that were delayed, or
/// that come from a node whose clock is behind.
const OVERLAP_MS: u64 = 10_000;

/// A source of lines: the id of a task, and whether the lines are from its standard error. Lines of
/// one source arrive in order.
type SourceKey = (Vec<u8>, bool);

/// Identifies the newest printed lines of a source, so that they are not printed twice.
#[derive(Clone, Copy, Debug, Default)]
struct Position {
    /// Time of the newest printed line, in Unix milliseconds.
    at: u64,
    /// Number of printed lines with exactly this timestamp.
    count: u32,
    /// Number of lines with this timestamp that have arrived a second time since the last
    /// interruption.
    repeated: u32,
}

/// Remembers which lines were printed.
#[derive(Debug)]
pub(super) struct PrintedLines {
    options: pb::LogOptions,
    /// Start time of the command, in Unix milliseconds. It is used to drop old lines that `--tail`
    /// should hide. Such lines can arrive after an interruption, because the new request does not
    /// use `--tail`. A line is dropped if it is older than the start time and no line of its task
    /// has been printed yet.
    started_at: u64,
    /// Whether all lines that existed at the start have arrived.
    is_caught_up: bool,
    newest: u64,
    positions: BTreeMap<SourceKey, Position>,
}

impl PrintedLines {
    /// Creates the initial state, in which no line has been printed.
    pub(super) fn new(options: pb::LogOptions, started_at: u64) -> Self {
        Self { options, started_at, is_caught_up: false, newest: 0, positions: BTreeMap::new() }
    }

    /// Returns the options for the request after an interruption.
    pub(super) fn resume(&mut self) -> pb::LogOptions {
        if self.newest == 0 {
            // `--tail` must not hide the lines that were written during the interruption.
            let only_new = self.options.tail == 0 || (self.options.tail > 0 && self.is_caught_up);
            let since = self.started_at.max(self.options.since);
            return if only_new { pb::LogOptions { tail: -1, since, ..self.options } } else { self.options };
        }
        self.positions.values_mut().for_each(|position| position.repeated = 0);
        let since = self.newest.saturating_sub(OVERLAP_MS).max(self.options.since);
        pb::LogOptions { tail: -1, since, ..self.options }
    }

    /// Records that all lines that existed at the start have arrived.
    pub(super) fn caught_up(&mut self) {
        self.is_caught_up = true;
    }

    /// Records a line that arrived before the first interruption.
    pub(super) fn record(&mut self, line: &pb::LogLine) {
        self.newest = self.newest.max(line.at);
        let position = self.positions.entry((line.task.clone(), line.stderr)).or_default();
        let count = if position.at == line.at { position.count + 1 } else { 1 };
        *position = Position { at: line.at, count, repeated: count };
    }

    /// Handles a line that arrived after an interruption. Returns true if the line has not been
    /// printed yet.
    pub(super) fn is_new(&mut self, line: &pb::LogLine) -> bool {
        let shown = match self.positions.get_mut(&(line.task.clone(), line.stderr)) {
            None => self.options.tail >= 0 && line.at < self.started_at,
            Some(position) if line.at < position.at => position.repeated < position.count,
            Some(position) if line.at == position.at && position.repeated < position.count => {
                position.repeated += 1;
                true
            }
            Some(_) => false,
        };
        if !shown {
            self.record(line);
        }
        !shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(task: u8, at: u64) -> pb::LogLine {
        pb::LogLine { task: vec![task], at, ..Default::default() }
    }

    fn shown(tail: i64, lines: &[pb::LogLine]) -> PrintedLines {
        let mut shown = PrintedLines::new(pb::LogOptions { follow: true, tail, ..Default::default() }, 50_000);
        lines.iter().for_each(|line| shown.record(line));
        shown
    }

    fn new(shown: &mut PrintedLines, lines: &[pb::LogLine]) -> Vec<bool> {
        lines.iter().map(|line| shown.is_new(line)).collect()
    }

    #[test]
    fn repeated_log_line_is_printed_once() {
        let mut shown = shown(-1, &[line(1, 60_000), line(1, 60_001), line(1, 60_001), line(2, 60_000)]);
        assert_eq!(shown.resume().since, 50_001);
        let again =
            [line(1, 60_000), line(1, 60_001), line(2, 60_000), line(1, 60_001), line(1, 60_001), line(2, 60_000)];
        assert_eq!(new(&mut shown, &again), [false, false, false, false, true, true]);
        shown.resume();
        let again = [line(1, 60_001), line(1, 60_001), line(1, 60_001), line(1, 60_002)];
        assert_eq!(new(&mut shown, &again), [false, false, false, true]);
    }

    #[test]
    fn tail_option_still_hides_old_lines_after_a_reconnect() {
        let lines = [line(1, 60_000)];
        let older = [line(2, 49_000), line(2, 55_000)];
        assert_eq!(new(&mut shown(3, &lines), &older), [false, true]);
        assert_eq!(new(&mut shown(-1, &lines), &older), [true, true], "all lines were requested");
    }

    #[test]
    fn log_request_is_retried_unchanged_if_no_line_has_arrived() {
        let mut shown = shown(3, &[]);
        assert_eq!(shown.resume(), shown.options);
    }

    #[test]
    fn log_lines_are_printed_after_a_node_clock_goes_back() {
        let mut shown = shown(-1, &[line(1, 60_000)]);
        shown.resume();
        assert_eq!(new(&mut shown, &[line(1, 60_000), line(1, 30_000)]), [false, true]);
    }

    #[test]
    fn tail_option_hides_no_line_that_was_written_during_an_interruption() {
        for tail in [0, 3] {
            let mut shown = shown(tail, &[]);
            shown.caught_up();
            let options = shown.resume();
            assert_eq!((options.tail, options.since), (-1, 50_000));
        }
    }
}

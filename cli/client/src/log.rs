//! Common code of the commands `logs` and `service logs`. It defines their flags, assembles lines
//! from pieces, and selects the last lines. This file does no I/O.

use std::collections::{BTreeMap, VecDeque};

use clap::Args;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use skep_proto::model::Moment;
use skep_proto::pb;

use super::error::usage;
use super::flags::since::since;
use super::output::Sink;

/// Maximum size of an incomplete line in memory, in bytes. A longer line is printed in several
/// parts.
const HELD_MAX: usize = 1 << 20;

/// Flags of a command that prints logs.
#[derive(Args, Clone, Debug)]
pub(crate) struct LogFlags {
    /// Follow log output
    #[arg(short, long)]
    follow: bool,
    /// Number of lines to show from the end of the logs
    #[arg(short = 'n', long, default_value = "all", allow_negative_numbers = true, value_name = "LINES")]
    tail: String,
    /// Show logs since a time (such as 2026-01-02T13:23:37 or yesterday) or relative to now (such
    /// as 42m or 1d); a time without a time zone is local
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show timestamps
    #[arg(short, long)]
    pub(crate) timestamps: bool,
}

impl LogFlags {
    /// Returns the log options for the request to the daemon.
    ///
    /// # Errors
    /// If the number of lines or the time is invalid.
    pub(crate) fn options(&self, now: Moment, zone: &TimeZone) -> anyhow::Result<pb::LogOptions> {
        let since = self.since.as_deref().map(|text| since(text, now, zone)).transpose()?;
        Ok(pb::LogOptions {
            follow: self.follow,
            tail: tail(&self.tail)?,
            since: since.map_or(0, |moment| moment.0),
            stdout: true,
            stderr: true,
        })
    }
}

/// Parses the value of `--tail`. Like in Docker, a negative number selects all lines.
fn tail(text: &str) -> anyhow::Result<i64> {
    match text {
        "all" => Ok(-1),
        number => number
            .parse()
            .map_err(|_| usage(format!("failed to use {text:?} as a number of lines: give a number or all"))),
    }
}

/// Assembles log lines from pieces. For each task and output stream, stores the incomplete line and
/// the time of its last piece.
#[derive(Debug, Default)]
pub(crate) struct LineAssembler {
    held: BTreeMap<(Vec<u8>, bool), (u64, Vec<u8>)>,
}

/// A line that was not complete when the log ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IncompleteLine {
    /// Id of the task that printed the line.
    pub(crate) task: Vec<u8>,
    /// Whether the task printed the line to standard error.
    pub(crate) stderr: bool,
    /// Time of the last piece of the line, in Unix milliseconds.
    pub(crate) at: u64,
    /// The bytes of the line.
    pub(crate) data: Vec<u8>,
}

impl LineAssembler {
    /// Adds a piece of a line. Returns the line if it is now complete, or if it has reached the
    /// maximum size.
    pub(crate) fn add(&mut self, piece: &pb::LogLine) -> Option<Vec<u8>> {
        let (at, held) = self.held.entry((piece.task.clone(), piece.stderr)).or_default();
        *at = piece.at;
        held.extend_from_slice(&piece.data);
        if piece.partial && held.len() < HELD_MAX {
            return None;
        }
        Some(std::mem::take(held))
    }

    /// Returns the lines that are still incomplete. Call this function after the last piece.
    pub(crate) fn rest(&mut self) -> impl Iterator<Item = IncompleteLine> + use<> {
        let held = std::mem::take(&mut self.held).into_iter().filter(|(_, (_, data))| !data.is_empty());
        held.map(|((task, stderr), (at, data))| IncompleteLine { task, stderr, at, data })
    }
}

/// Keeps the last lines of a container log, as requested with `--tail`. Lines that were written at
/// or after `new_from` are always kept.
#[derive(Debug)]
pub(crate) struct Tail<T> {
    most: usize,
    /// Time from which lines count as new. New lines are always kept, even beyond the line limit.
    new_from: u64,
    held: VecDeque<(u64, T)>,
}

impl<T> Tail<T> {
    /// Creates an empty buffer. The parameter `most` is the number of lines to keep. Lines written
    /// at or after the time `new_from` are kept even beyond this limit.
    pub(crate) fn new(most: usize, new_from: u64) -> Self {
        Self { most, new_from, held: VecDeque::new() }
    }

    /// Adds a line. If the line limit is exceeded, drops the oldest line. Lines written at or after
    /// `new_from` are never dropped.
    pub(crate) fn push(&mut self, at: u64, line: T) {
        self.held.push_back((at, line));
        while self.held.len() > self.most && self.held.front().is_some_and(|(at, _)| *at < self.new_from) {
            self.held.pop_front();
        }
    }

    /// Returns the lines, oldest first.
    pub(crate) fn into_lines(self) -> impl Iterator<Item = T> {
        self.held.into_iter().map(|(_, line)| line)
    }
}

/// Returns standard error if `stderr` is true, and standard output otherwise.
pub(crate) fn sink(stderr: bool) -> Sink {
    if stderr { Sink::Err } else { Sink::Out }
}

/// Formats a log line for output: time, prefix, original bytes, line break.
pub(crate) fn formatted_line(stamp: Option<u64>, prefix: &str, data: &[u8]) -> Vec<u8> {
    let stamp = stamp.map(|at| stamp_text(at) + " ").unwrap_or_default();
    [stamp.as_bytes(), prefix.as_bytes(), data, b"\n"].concat()
}

/// Formats a timestamp with nine decimal places, as Docker does. The fixed width keeps the lines
/// aligned.
fn stamp_text(ms: u64) -> String {
    let whole = i64::try_from(ms / 1000).ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
    let whole = whole.unwrap_or_default().strftime("%Y-%m-%dT%H:%M:%S").to_string();
    format!("{whole}.{:03}000000Z", ms % 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn piece(data: &str, stderr: bool, partial: bool) -> pb::LogLine {
        pb::LogLine { data: data.to_owned().into(), stderr, partial, ..Default::default() }
    }

    #[test]
    fn partial_log_lines_of_stdout_and_stderr_are_not_mixed() {
        let mut lines = LineAssembler::default();
        assert_eq!(lines.add(&piece("a", false, true)), None);
        assert_eq!(lines.add(&piece("err", true, false)), Some(b"err".to_vec()));
        assert_eq!(lines.add(&piece("b", false, false)), Some(b"ab".to_vec()));
        assert_eq!(lines.add(&piece("prompt", false, true)), None);
        assert_eq!(lines.rest().map(|line| line.data).collect::<Vec<_>>(), [b"prompt".to_vec()]);
    }

    #[test]
    fn tail_option_does_not_drop_new_log_lines() {
        let kept = |new_from| {
            let mut tail = Tail::new(2, new_from);
            (1..=5).for_each(|at| tail.push(at, at));
            tail.into_lines().collect::<Vec<u64>>()
        };
        assert_eq!(kept(u64::MAX), [4, 5]);
        assert_eq!(kept(3), [3, 4, 5]);
    }

    #[test]
    fn very_long_log_line_is_printed_in_parts() {
        let mut lines = LineAssembler::default();
        let long = "x".repeat(HELD_MAX);
        assert_eq!(lines.add(&piece(&long, false, true)).map(|line| line.len()), Some(HELD_MAX));
        assert_eq!(lines.rest().count(), 0);
    }

    #[test]
    fn log_time_has_nine_decimal_places() {
        let line = formatted_line(Some(1_795_455_852_330), "p | ", b"tick");
        assert_eq!(String::from_utf8(line).unwrap(), "2026-11-23T17:44:12.330000000Z p | tick\n");
        assert_eq!(formatted_line(None, "", b""), b"\n");
    }

    #[test]
    fn tail_flag_accepts_a_number_or_the_word_all() {
        assert_eq!((tail("all").unwrap(), tail("10").unwrap(), tail("0").unwrap()), (-1, 10, 0));
        assert!(tail("some").is_err());
    }
}

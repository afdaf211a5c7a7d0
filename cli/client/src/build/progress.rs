//! Turns the events of a build into lines. Each line begins with the number of its step, because
//! stages run in parallel. This file does no I/O.

use std::collections::{HashMap, VecDeque};
use std::sync::LazyLock;

use bollard_buildkit_proto::google::protobuf::Timestamp;
use bollard_buildkit_proto::moby::buildkit::v1::{StatusResponse, Vertex};
use regex::Regex;
use skep_wire::build::{CANCELLED, PUSHED};

use crate::format::units::decimal_size;

/// Number of lines that a quiet build keeps of each step, to show them if the step fails.
const KEPT_LINES_MAX: usize = 50;
/// Maximum length of a line of output. A longer line is split.
const LINE_BYTES_MAX: usize = 64 << 10;
/// Minimum time between two lines about a running transfer.
const TRANSFER_INTERVAL_S: i64 = 3;

/// The codes with which programs set colors and move the cursor.
static TERMINAL_CODES: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\x1b\[[0-?]*[ -/]*[@-~]").expect("the pattern is valid"));

/// The steps of a build, by their digests.
pub(super) struct BuildProgress {
    title: String,
    is_quiet: bool,
    steps: HashMap<String, StepLines>,
    /// The digest of the manifest that the build has pushed.
    pub(super) pushed: Option<String>,
}

struct StepLines {
    prefix: String,
    /// The lines that are not yet shown. The first one is the name of the step.
    waiting: VecDeque<String>,
    /// The output after the last line break.
    rest: Vec<u8>,
    transfer_shown_s: i64,
}

impl StepLines {
    fn add_output(&mut self, data: &[u8]) {
        for piece in data.split_inclusive(|byte| *byte == b'\n') {
            self.rest.extend_from_slice(piece);
            if piece.ends_with(b"\n") || self.rest.len() >= LINE_BYTES_MAX {
                self.end_line();
            }
        }
    }

    fn end_line(&mut self) {
        let line = String::from_utf8_lossy(&self.rest);
        // A progress bar overwrites its line, so only the last state counts.
        let line = line.trim_end().rsplit('\r').next().unwrap_or_default();
        self.waiting.push_back(if line.contains('\x1b') {
            TERMINAL_CODES.replace_all(line, "").into()
        } else {
            line.into()
        });
        self.rest.clear();
    }

    /// Returns the waiting lines. If they are hidden, keeps only the name and the last ones.
    fn take(&mut self, is_hidden: bool) -> String {
        if !is_hidden {
            return self.waiting.drain(..).map(|line| format!("{} {line}\n", self.prefix)).collect();
        }
        while self.waiting.len() > KEPT_LINES_MAX {
            self.waiting.remove(1);
        }
        String::new()
    }
}

impl BuildProgress {
    pub(super) fn new(title: &str, is_quiet: bool) -> Self {
        Self {
            title: if title.is_empty() { String::new() } else { format!("{title} ") },
            is_quiet,
            steps: HashMap::new(),
            pushed: None,
        }
    }

    /// Returns the text to print for an event.
    pub(super) fn lines(&mut self, event: StatusResponse) -> String {
        if !event.warnings.is_empty() {
            let shown = event.warnings.iter().filter(|_| !self.is_quiet);
            return shown
                .map(|it| format!("{}WARNING: {}\n", self.title, String::from_utf8_lossy(&it.short)))
                .collect();
        }
        let mut text: String = event.vertexes.into_iter().map(|vertex| self.step_lines(vertex)).collect();
        for log in event.logs {
            let Some(step) = self.steps.get_mut(&log.vertex) else { continue };
            step.add_output(&log.msg);
            text += &step.take(self.is_quiet);
        }
        for transfer in event.statuses {
            if let Some((_, digest)) = transfer.id.strip_prefix(PUSHED).and_then(|name| name.split_once('@')) {
                self.pushed = Some(digest.to_owned());
            }
            let Some(step) = self.steps.get_mut(&transfer.vertex) else { continue };
            let now_s = transfer.timestamp.unwrap_or_default().seconds;
            if transfer.completed.is_some() || now_s >= step.transfer_shown_s + TRANSFER_INTERVAL_S {
                let sizes = [transfer.current, transfer.total].into_iter().filter(|bytes| *bytes > 0);
                let sizes: Vec<_> = sizes.map(|bytes| format!(" {}", decimal_size(bytes.cast_unsigned()))).collect();
                step.waiting.push_back(transfer.id + &sizes.join(" of"));
                step.transfer_shown_s = now_s;
                text += &step.take(self.is_quiet);
            }
        }
        text
    }

    fn step_lines(&mut self, vertex: Vertex) -> String {
        let (prefix, started) =
            (format!("{}#{}", self.title, self.steps.len() + 1), vertex.started.unwrap_or_default());
        let new =
            StepLines { prefix, waiting: [vertex.name].into(), transfer_shown_s: started.seconds, rest: Vec::new() };
        let step = self.steps.entry(vertex.digest).or_insert(new);
        let Some(completed) = vertex.completed else { return step.take(self.is_quiet) };
        if !step.rest.is_empty() {
            step.end_line();
        }
        let seconds = |time: Timestamp| time.seconds as f64 + f64::from(time.nanos) / 1e9;
        let (outcome, has_failed) = match vertex.error.as_str() {
            "" if vertex.cached => ("CACHED".to_owned(), false),
            "" => (format!("DONE {:.1}s", seconds(completed) - seconds(started)), false),
            CANCELLED => ("CANCELED".to_owned(), false),
            _ => ("ERROR".to_owned(), true),
        };
        step.waiting.push_back(outcome);
        step.take(self.is_quiet && !has_failed)
    }
}

//! Creates the prefix of each line in the output of `service logs`. This file does no I/O.

use std::collections::BTreeMap;

use clap::Args;
use skep_common::terminal::escape_line;
use skep_proto::pb;

use crate::format::units::short_id;
use crate::json::id_text;

/// Options for the prefix of log lines.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(super) struct PrefixStyle {
    /// Do not neatly format logs
    #[arg(long)]
    pub(super) raw: bool,
    /// Do not include task ids in output
    #[arg(long)]
    pub(super) no_task_ids: bool,
    /// Do not truncate output
    #[arg(long)]
    pub(super) no_trunc: bool,
    /// Do not map ids to names in output
    #[arg(long)]
    pub(super) no_resolve: bool,
}

/// The prefixes of all known tasks.
#[derive(Debug)]
pub(super) struct Prefixes {
    style: PrefixStyle,
    /// Number of digits of the highest slot number. Lower numbers are padded, so that the lines are
    /// aligned.
    slot_width: usize,
    known: BTreeMap<Vec<u8>, String>,
}

impl Prefixes {
    /// Creates an empty set of prefixes.
    pub(super) fn new(style: PrefixStyle, slot_width: usize) -> Self {
        Self { style, slot_width, known: BTreeMap::new() }
    }

    /// Adds the prefix of a task.
    pub(super) fn add(&mut self, source: &pb::LogSource) {
        let prefix = self.prefix(source);
        self.known.insert(source.task.clone(), prefix);
    }

    /// Returns the prefix of a line. The prefix of an unknown task contains only ids.
    pub(super) fn for_line(&self, line: &pb::LogLine) -> String {
        self.for_task(&line.task).unwrap_or_else(|| {
            self.prefix(&pb::LogSource { task: line.task.clone(), node: line.node.clone(), ..Default::default() })
        })
    }

    /// Returns the prefix of a task, if the task is known.
    pub(super) fn for_task(&self, task: &[u8]) -> Option<String> {
        self.known.get(task).cloned()
    }

    /// Returns the prefix for the lines of a task.
    pub(super) fn prefix(&self, source: &pb::LogSource) -> String {
        if self.style.raw {
            return String::new();
        }
        let whole = id_text(&source.task);
        let id = if self.style.no_trunc { whole.as_str() } else { short_id(&whole) };
        let by_id = |name: &str| self.style.no_resolve || name.is_empty();
        let node = if by_id(&source.node_name) { id_text(&source.node) } else { source.node_name.clone() };
        let slot = if source.slot == 0 { id_text(&source.node) } else { source.slot.to_string() };
        let padding = " ".repeat(self.slot_width.saturating_sub(slot.len()));
        let task = match (source.service_name.as_str(), self.style.no_task_ids) {
            ("", _) => id.to_owned(),
            (service, true) => format!("{service}.{slot}"),
            (service, false) => format!("{service}.{slot}.{id}"),
        };
        escape_line(&format!("{task}@{node}{padding}    | "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source() -> pb::LogSource {
        let service_name = "web".to_owned();
        pb::LogSource { task: vec![0; 16], service_name, slot: 2, node: vec![0; 16], node_name: "one".into() }
    }

    fn prefix(style: PrefixStyle, slot_width: usize) -> String {
        let mut prefixes = Prefixes::new(style, slot_width);
        prefixes.add(&source());
        prefixes.for_line(&pb::LogLine { task: vec![0; 16], ..Default::default() })
    }

    #[test]
    fn log_prefix_looks_the_same_as_in_docker() {
        assert_eq!(prefix(PrefixStyle::default(), 1), "web.2.000000000000@one    | ");
        assert_eq!(prefix(PrefixStyle::default(), 3), "web.2.000000000000@one      | ");
        assert_eq!(prefix(PrefixStyle { no_task_ids: true, ..PrefixStyle::default() }, 0), "web.2@one    | ");
        assert_eq!(prefix(PrefixStyle { raw: true, ..PrefixStyle::default() }, 3), "");
        let whole = PrefixStyle { no_trunc: true, no_resolve: true, ..PrefixStyle::default() };
        assert_eq!(prefix(whole, 0), format!("web.2.{0}@{0}    | ", "0".repeat(25)));
    }

    #[test]
    fn log_prefix_of_an_unknown_task_contains_only_ids() {
        let prefixes = Prefixes::new(PrefixStyle::default(), 0);
        let line = pb::LogLine { task: vec![0; 16], node: vec![0; 16], ..Default::default() };
        assert_eq!(prefixes.for_line(&line), format!("000000000000@{}    | ", "0".repeat(25)));
    }
}

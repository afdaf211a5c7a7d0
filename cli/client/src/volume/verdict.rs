//! Prints the leader's verdict on moves and restores.

use std::collections::BTreeSet;

use anyhow::anyhow;
use skep_proto::pb::{self, HandoverState};

use crate::error::all;
use crate::output::{print, print_to_stderr};

/// The verdict in an entry.
pub(super) type LeaderVerdict<'a> = Option<&'a pb::HandoverVerdict>;

/// Returns whether the leader has yet to decide.
pub(super) fn is_waiting(verdict: LeaderVerdict<'_>) -> bool {
    verdict.is_some_and(|it| it.state() == HandoverState::Waiting)
}

/// Returns the end of a progress line, with the obstacle for which the leader waits.
pub(super) fn obstacle(verdict: LeaderVerdict<'_>) -> String {
    let found = verdict.filter(|it| it.state() == HandoverState::Waiting && !it.message.is_empty());
    found.map(|it| format!(" ({})", it.message)).unwrap_or_default()
}

/// Says that the data is in place, and that the command waits for these services.
pub(super) fn announce<'a>(services: impl Iterator<Item = &'a String>, is_quiet: bool) -> anyhow::Result<()> {
    let names = Vec::from_iter(services.map(String::as_str).collect::<BTreeSet<_>>());
    if is_quiet || names.is_empty() {
        return Ok(());
    }
    print(&format!("verify: waiting until the tasks of {} are stable\n", names.join(", ")))
}

/// Prints the warnings of the verdicts.
///
/// # Errors
/// If a verdict is a failure.
pub(super) fn conclude<'a>(verdicts: impl Iterator<Item = LeaderVerdict<'a>>) -> anyhow::Result<()> {
    let mut warnings = BTreeSet::new();
    let mut failures = BTreeSet::new();
    for verdict in verdicts.flatten() {
        if verdict.state() == HandoverState::Done {
            warnings.extend(verdict.warnings.iter().map(String::as_str));
        } else {
            failures.insert(verdict.message.as_str());
        }
    }
    let line = |text: &str| text.replace(char::is_control, " ");
    warnings.into_iter().try_for_each(|text| print_to_stderr(&format!("WARNING: {}", line(text))))?;
    all(failures.into_iter().map(|text| anyhow!(line(text))).collect())
}

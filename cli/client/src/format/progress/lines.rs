//! Creates the lines of the progress display from a snapshot of a service, and the bar of a
//! transfer.

use std::time::Duration;

use crate::format::units::{decimal_size, ellipsis};

/// Maximum number of tasks that get their own lines. If there are more tasks, the display shows
/// only the totals. With more lines, the header would scroll off the screen.
const MAX_SLOTS: usize = 20;

/// Maximum length of an error message, in characters. Errors from the managers are shorter, but
/// errors from the nodes can have any length.
const MAX_ERROR: usize = 400;

/// Number of characters between the brackets of a transfer's progress bar. With this width, a line
/// fits on a terminal with 80 columns.
const TRANSFER_BAR_WIDTH: u64 = 30;

/// States of a task from its creation until it runs, in order. Each state makes the progress bar
/// longer by one ninth.
const STAGES: [&str; 9] =
    ["new", "allocated", "pending", "assigned", "accepted", "preparing", "ready", "starting", "running"];

/// Width of the progress bar in characters, without the brackets and the `>`.
const BAR_WIDTH: usize = 50;

/// Prefix of the countdown line, which is shown while the command verifies that the tasks keep
/// running. The remaining seconds follow this prefix.
pub(super) const COUNTDOWN: &str = "verify: Waiting ";

/// Everything that the progress display shows at one moment.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ProgressSnapshot {
    /// Totals for the header, such as the number of running tasks.
    pub(crate) overall: Overall,
    /// The tasks in the order of their slots or nodes. A slot without a task has an empty state.
    pub(crate) slots: Vec<SlotLine>,
    /// Current phase of the wait.
    pub(crate) phase: WaitPhase,
}

/// The totals that the header shows.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Overall {
    /// A global service whose tasks do not exist yet.
    WaitingForTasks,
    /// A replicated service, or a global service whose tasks exist.
    Tasks {
        /// Number of running tasks of the new version.
        running: u64,
        /// Desired number of tasks.
        total: u64,
    },
    /// A job.
    Job {
        /// Number of completed tasks.
        completed: u64,
        /// Desired number of completed tasks.
        total: u64,
        /// Number of running tasks.
        active: u64,
        /// Maximum number of tasks that run at the same time.
        concurrent: u64,
    },
}

/// The current phase while a command waits for a service to converge.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum WaitPhase {
    /// Tasks are starting.
    Working,
    /// An update is being rolled back. Contains the reason for the rollback, which can be empty.
    RollingBack(String),
    /// All tasks are running, and the command is monitoring them. Contains the remaining time.
    Verifying(Duration),
    /// A task failed while the command was waiting, and its replacement is starting.
    TaskFailed,
    /// The service with this id or name has converged.
    Converged(String),
    /// The job is complete.
    JobComplete,
}

/// The line of a task in the progress display.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct SlotLine {
    /// Text at the beginning of the line: `1/3`, or the short id of a node. See [`slot_label`] and
    /// [`node_label`].
    pub(crate) label: String,
    /// State of the task.
    pub(crate) state: SlotState,
}

/// Text after the label of a task.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum SlotState {
    /// There is no task yet.
    Empty,
    /// Name of the task's state, in lower case.
    State(String),
    /// Reason why the task cannot run.
    Error(String),
}

/// Returns the label of a replicated task, such as ` 1/10`. The label is padded with spaces, so
/// that the colons of all lines are aligned.
pub(crate) fn slot_label(slot: u64, total: u64) -> String {
    let width = total.to_string().len();
    format!("{slot:width$}/{total}")
}

/// Returns the label of a global task: the first 12 characters of its node's id.
pub(crate) fn node_label(node_id: &str) -> String {
    node_id.chars().take(12).collect()
}

/// Returns the lines of a snapshot, without line breaks.
pub(crate) fn lines(snapshot: &ProgressSnapshot) -> Vec<String> {
    let mut lines = header(snapshot);
    if snapshot.slots.len() <= MAX_SLOTS {
        let back = matches!(snapshot.phase, WaitPhase::RollingBack(_));
        lines.extend(snapshot.slots.iter().map(|slot| slot_line(slot, back)));
    }
    lines.extend(footer(&snapshot.phase));
    lines
}

fn header(snapshot: &ProgressSnapshot) -> Vec<String> {
    let rolling_back = matches!(snapshot.phase, WaitPhase::RollingBack(_));
    match snapshot.overall {
        Overall::WaitingForTasks => vec!["overall progress: waiting for new tasks".to_owned()],
        Overall::Tasks { running, total } if rolling_back => {
            vec![format!("overall progress: rolling back update: {running} out of {total} tasks")]
        }
        Overall::Tasks { running, total } => vec![format!("overall progress: {running} out of {total} tasks")],
        Overall::Job { completed, total, active, concurrent } => vec![
            format!("job progress: {completed} out of {total} complete {}", bar(completed, total)),
            format!("active tasks: {active} out of {concurrent} tasks"),
        ],
    }
}

fn footer(phase: &WaitPhase) -> Option<String> {
    match phase {
        WaitPhase::Working => None,
        WaitPhase::RollingBack(reason) if reason.is_empty() => None,
        WaitPhase::RollingBack(reason) => Some(format!("rollback: {}", one_line(reason))),
        // Like Docker, rounds up, so that the countdown never shows 0 seconds.
        WaitPhase::Verifying(left) => {
            let seconds = left.as_secs().saturating_add(1);
            Some(format!("{COUNTDOWN}{seconds} seconds to verify that tasks are stable..."))
        }
        WaitPhase::TaskFailed => Some("verify: Detected task failure".to_owned()),
        WaitPhase::Converged(service) => Some(format!("verify: Service {service} converged")),
        WaitPhase::JobComplete => Some("job complete".to_owned()),
    }
}

/// Returns the display line of a task. During a rollback, the progress bar shrinks instead of
/// growing.
fn slot_line(slot: &SlotLine, rolling_back: bool) -> String {
    let label = &slot.label;
    match &slot.state {
        SlotState::Empty => format!("{label}:"),
        SlotState::Error(text) => format!("{label}: {}", cut(&one_line(text))),
        SlotState::State(name) => match stage(name) {
            Some(stage) => {
                let done = if rolling_back { 9 - stage } else { stage };
                format!("{label}: {name:<9} {}", bar(done, 9))
            }
            None => format!("{label}: {name}"),
        },
    }
}

/// Returns the position of a state in [`STAGES`], from 1 to 9. Returns `None` for a state after
/// `running`, such as `failed`.
fn stage(name: &str) -> Option<u64> {
    (1..).zip(STAGES).find(|(_, stage)| *stage == name).map(|(number, _)| number)
}

/// Returns a progress bar such as `[=====>     ]`, always with the same width.
/// Returns a progress bar. The bar must end its line.
pub(crate) fn bar(done: u64, total: u64) -> String {
    let share = u128::from(done.min(total)) * 100 / u128::from(total.max(1));
    let filled = usize::try_from(share / 2).unwrap_or(BAR_WIDTH).min(BAR_WIDTH);
    format!("[{}>{}]", "=".repeat(filled), " ".repeat(BAR_WIDTH - filled))
}

/// Returns whether `line` shows a task with a progress bar. Returns false for a job's header,
/// although it also has a bar.
pub(super) fn has_bar(line: &str) -> bool {
    let start = line.len().saturating_sub(BAR_WIDTH + 3);
    let bar = line.get(start..).and_then(|end| end.strip_prefix('[')).and_then(|end| end.strip_suffix(']'));
    !line.starts_with("job progress:") && bar.is_some_and(|bar| bar.chars().all(|letter| "=> ".contains(letter)))
}

fn one_line(text: &str) -> String {
    text.replace(['\n', '\r', '\t'], " ")
}

fn cut(text: &str) -> String {
    ellipsis(text, MAX_ERROR)
}

/// Returns a progress bar with the number of transferred bytes.
pub fn transfer_bar(done: u64, total: u64) -> String {
    let filled = usize::try_from(done.min(total).saturating_mul(TRANSFER_BAR_WIDTH) / total.max(1)).unwrap_or_default();
    let empty = usize::try_from(TRANSFER_BAR_WIDTH).unwrap_or_default().saturating_sub(filled);
    let sizes = format!("{}/{}", decimal_size(done), decimal_size(total));
    format!("[{}>{}] {sizes}", "=".repeat(filled), " ".repeat(empty))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(slot: u64, state: SlotState) -> SlotLine {
        SlotLine { label: slot_label(slot, 3), state }
    }

    fn state(name: &str) -> SlotState {
        SlotState::State(name.to_owned())
    }

    fn snapshot(phase: WaitPhase) -> ProgressSnapshot {
        let slots = vec![slot(1, state("running")), slot(2, state("preparing")), slot(3, SlotState::Empty)];
        ProgressSnapshot { overall: Overall::Tasks { running: 1, total: 3 }, slots, phase }
    }

    #[test]
    fn progress_lines_look_the_same_as_in_docker() {
        let wanted = [
            "overall progress: 1 out of 3 tasks",
            "1/3: running   [==================================================>]",
            "2/3: preparing [=================================>                 ]",
            "3/3:",
        ];
        assert_eq!(lines(&snapshot(WaitPhase::Working)), wanted);
    }

    #[test]
    fn progress_bar_advances_with_each_task_state() {
        let filled = |name| slot_line(&slot(1, state(name)), false).matches('=').count();
        assert_eq!(STAGES.map(filled), [5, 11, 16, 22, 27, 33, 38, 44, 50]);
        let back = |name| slot_line(&slot(1, state(name)), true).matches('=').count();
        assert_eq!(STAGES.map(back), [44, 38, 33, 27, 22, 16, 11, 5, 0]);
    }

    #[test]
    fn last_progress_line_shows_the_current_phase() {
        let cases = [
            (
                WaitPhase::Verifying(Duration::from_secs(4)),
                "verify: Waiting 5 seconds to verify that tasks are stable...",
            ),
            (WaitPhase::Verifying(Duration::ZERO), "verify: Waiting 1 seconds to verify that tasks are stable..."),
            (WaitPhase::TaskFailed, "verify: Detected task failure"),
            (WaitPhase::Converged("web".to_owned()), "verify: Service web converged"),
            (WaitPhase::RollingBack("update failed\nearly".to_owned()), "rollback: update failed early"),
            (WaitPhase::JobComplete, "job complete"),
        ];
        for (phase, last) in cases {
            assert_eq!(lines(&snapshot(phase)).last().map(String::as_str), Some(last));
        }
    }

    #[test]
    fn progress_header_shows_a_rollback_in_progress() {
        let header = &lines(&snapshot(WaitPhase::RollingBack(String::new())))[0];
        assert_eq!(header, "overall progress: rolling back update: 1 out of 3 tasks");
    }

    #[test]
    fn long_task_error_fits_on_one_line() {
        let why = "no suitable node (scheduling constraints not satisfied on 2 nodes): node-1 does not satisfy node.labels.zone==a";
        let line = |text: &str| slot_line(&slot(1, SlotState::Error(text.to_owned())), false);
        assert_eq!(line(&why.replace(' ', "\n")), format!("1/3: {why}"));
        assert_eq!(line(&"x".repeat(500)), format!("1/3: {}…", "x".repeat(399)));
    }

    #[test]
    fn completed_task_has_no_progress_bar() {
        assert_eq!(slot_line(&slot(2, state("complete")), false), "2/3: complete");
    }

    #[test]
    fn progress_shows_only_totals_if_there_are_more_than_twenty_tasks() {
        let many = |count| ProgressSnapshot {
            overall: Overall::Tasks { running: 0, total: count },
            slots: (1..=count).map(|index| slot(index, SlotState::Empty)).collect(),
            phase: WaitPhase::Working,
        };
        assert_eq!(lines(&many(20)).len(), 21);
        assert_eq!(lines(&many(21)), ["overall progress: 0 out of 21 tasks"]);
    }

    #[test]
    fn progress_header_depends_on_the_mode_of_the_service() {
        let overall = Overall::Job { completed: 1, total: 2, active: 1, concurrent: 1 };
        let job = ProgressSnapshot { overall, slots: Vec::new(), phase: WaitPhase::Working };
        let bar = "[=========================>                         ]";
        assert_eq!(
            lines(&job),
            [format!("job progress: 1 out of 2 complete {bar}"), "active tasks: 1 out of 1 tasks".into()]
        );
        let global =
            ProgressSnapshot { overall: Overall::WaitingForTasks, slots: Vec::new(), phase: WaitPhase::Working };
        assert_eq!(lines(&global), ["overall progress: waiting for new tasks"]);
    }

    #[test]
    fn slot_labels_are_aligned() {
        assert_eq!(slot_label(1, 10), " 1/10");
        assert_eq!(node_label("sozjy3nmfrieacm2pbgj41ek3"), "sozjy3nmfrie");
    }

    #[test]
    fn progress_bar_always_has_the_same_width() {
        for (done, total) in [(0, 0), (5, 0), (u64::MAX, 1), (u64::MAX, u64::MAX)] {
            assert_eq!(bar(done, total).len(), BAR_WIDTH + 3, "{done}/{total}");
        }
    }
}

//! Interprets the progress of tasks after a node's availability has changed. Decides what to
//! display, and explains why tasks have not moved or started. This file does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::pb;

use crate::json::id_text;

/// Maximum number of failure reasons in one message. Usually all remaining tasks have the same
/// reason, and a long list does not help.
const REASONS_MAX: usize = 3;

/// What the display says about services that are not finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MoveDetail {
    /// Nothing. A file keeps each line, and most steps take a moment.
    Results,
    /// Their present step.
    Steps,
}

/// Progress of the tasks that must leave a node or start on it.
#[derive(Debug, Default)]
pub(super) struct TaskMoves {
    /// The total that the progress display shows. It is the highest number of tasks that still had
    /// to move or start, over all progress reports so far.
    total: u32,
    /// The services that have had such a task.
    services: BTreeSet<String>,
    last: pb::NodeProgress,
}

impl TaskMoves {
    /// Stores the newest progress.
    pub(super) fn update(&mut self, progress: pb::NodeProgress) {
        self.total = self.total.max(open(&progress));
        self.services.extend(progress.moves.iter().map(|task| task.service_name.clone()));
        self.last = progress;
    }

    /// Returns whether all tasks have moved or started, or a drain cannot go on.
    pub(super) fn is_done(&self) -> bool {
        self.last.converged || (self.drains() && self.last.failed > 0)
    }

    /// Returns the lines for the display, or no lines if no task had to move or start.
    pub(super) fn lines(&self, detail: MoveDetail) -> Vec<String> {
        if self.total == 0 {
            return Vec::new();
        }
        let done = self.total - open(&self.last).min(self.total);
        let verb = if self.drains() { "moved" } else { "started" };
        let shows_steps = detail == MoveDetail::Steps || self.is_done();
        let overall = shows_steps.then(|| format!("overall progress: {done} out of {} tasks {verb}", self.total));
        let is_whole = self.last.moves.len() >= open(&self.last) as usize;
        let line = |name: &String| match self.last.moves.iter().find(|task| task.service_name == *name) {
            Some(task) => shows_steps.then(|| format!("{name}: {}", without_advice(&task.reason))),
            None => is_whole.then(|| format!("{name}: {}", if self.drains() { "has left the node" } else { "runs" })),
        };
        overall.into_iter().chain(self.services.iter().filter_map(line)).collect()
    }

    /// Returns a message if tasks that have waited for the node keep failing there, or if no other node gets the image of a task.
    pub(super) fn failure(&self, node: &str) -> Option<String> {
        let reasons = task_reasons(&self.last.moves).join("; ");
        let what = if self.drains() { "drain node" } else { "start the tasks of node" };
        (self.last.failed > 0).then(|| format!("{what} {node}: {reasons}; see `skep node ps {node}`"))
    }

    fn drains(&self) -> bool {
        self.last.availability == i32::from(pb::Availability::Drain)
    }

    /// Returns a one-sentence error message for tasks that have not moved or started in time.
    pub(super) fn timeout_message(&self, node: &str, waited: &str) -> String {
        let (what, done) = if self.drains() { ("drain node", "moved") } else { ("start the tasks of node", "started") };
        let left = open(&self.last);
        let parts: Vec<String> = [format!("{left} of {} tasks have not {done} yet", self.total)]
            .into_iter()
            .chain(task_reasons(&self.last.moves))
            .collect();
        format!(
            "failed to {what} {node} within {waited}: {}; skep continues in the background: see `skep node ps {node}`",
            parts.join("; ")
        )
    }

    /// Returns the warnings to print when the command ends. Warns if some moved tasks are not
    /// running. Also warns if the node is down, because its old tasks may still be running there.
    pub(super) fn warnings(&self, node: &str) -> Vec<String> {
        let (count, unconfirmed) = (self.last.unschedulable, self.last.unconfirmed);
        let reasons = task_reasons(&self.last.moves).join("\n  ");
        let stranded =
            (count > 0).then(|| format!("WARNING: {count} of the tasks of node {node} do not run: {reasons}"));
        let unconfirmed = (unconfirmed > 0).then(|| {
            format!(
                "WARNING: node {node} is down: {unconfirmed} of its tasks may still run there; they stop when the node returns"
            )
        });
        let left_files =
            self.last.left_files.iter().chain(&self.last.warnings).map(|sentence| format!("WARNING: {sentence}"));
        stranded.into_iter().chain(unconfirmed).chain(left_files).collect()
    }
}

/// Returns a wait for data without its cures. The node of a drain usually returns, so none of them fits.
fn without_advice(reason: &str) -> &str {
    reason.split_once("; ").map(|(fact, _)| fact).filter(|fact| fact.contains(", which has ")).unwrap_or(reason)
}

fn open(progress: &pb::NodeProgress) -> u32 {
    progress.remaining.max(progress.failed) + progress.starting + progress.unschedulable
}

/// Returns the name of a task in the format of `service ps`.
fn place(task: &pb::MoveProgress) -> String {
    let name = if task.service_name.is_empty() { id_text(&task.task) } else { task.service_name.clone() };
    if task.slot == 0 { name } else { format!("{name}.{}", task.slot) }
}

/// Returns the reasons why tasks have not moved. Tasks with the same reason are listed together.
fn task_reasons(moves: &[pb::MoveProgress]) -> Vec<String> {
    let mut by_reason: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for task in moves {
        by_reason.entry(without_advice(&task.reason)).or_default().push(place(task));
    }
    let mut reasons: Vec<(&str, Vec<String>)> = by_reason.into_iter().collect();
    // The most frequent reason comes first.
    reasons.sort_by_key(|(_, places)| std::cmp::Reverse(places.len()));
    let text = |(reason, places): (&str, Vec<String>)| match places.as_slice() {
        [first, rest @ ..] if !rest.is_empty() => format!("{first} and {} more: {reason}", rest.len()),
        other => format!("{}: {reason}", other.concat()),
    };
    let rest = reasons.split_off(REASONS_MAX.min(reasons.len()));
    let others: usize = rest.iter().map(|(_, places)| places.len()).sum();
    reasons.into_iter().map(text).chain((others > 0).then(|| format!("and {others} more"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(slot: u32, why: &str) -> pb::MoveProgress {
        pb::MoveProgress { service_name: "web".into(), slot, reason: why.into(), ..Default::default() }
    }

    fn drain(left: u32, moves: Vec<pb::MoveProgress>) -> pb::NodeProgress {
        pb::NodeProgress {
            availability: pb::Availability::Drain.into(),
            remaining: left,
            moves,
            converged: left == 0,
            ..Default::default()
        }
    }

    #[test]
    fn drain_progress_has_one_line_per_service() {
        let mut moves = TaskMoves::default();
        moves.update(drain(2, vec![task(1, "is being stopped"), task(3, "its replacement on m3 is preparing")]));
        let lines = moves.lines(MoveDetail::Steps);
        assert_eq!(lines[0], "overall progress: 0 out of 2 tasks moved");
        assert_eq!(lines[1..], ["web: is being stopped"]);
        moves.update(drain(0, Vec::new()));
        assert_eq!(
            moves.lines(MoveDetail::Steps),
            ["overall progress: 2 out of 2 tasks moved", "web: has left the node"]
        );
        assert!(moves.is_done());
    }

    #[test]
    fn file_gets_only_the_results_of_a_short_drain() {
        let db = || pb::MoveProgress { service_name: "db".into(), ..task(1, "waits for its turn") };
        let mut moves = TaskMoves::default();
        moves.update(drain(2, vec![task(1, "is being stopped"), db()]));
        assert!(moves.lines(MoveDetail::Results).is_empty());
        moves.update(drain(1, vec![db()]));
        assert_eq!(moves.lines(MoveDetail::Results), ["web: has left the node"]);
        moves.update(drain(0, Vec::new()));
        assert_eq!(moves.lines(MoveDetail::Results), moves.lines(MoveDetail::Steps));
    }

    #[test]
    fn drain_offers_no_cure_for_a_wait() {
        let mut moves = TaskMoves::default();
        let wait = task(1, "waits for node m2, which has volume v and is drained; make the node active");
        moves.update(pb::NodeProgress { unschedulable: 1, ..drain(0, vec![wait]) });
        assert_eq!(moves.lines(MoveDetail::Steps)[1], "web: waits for node m2, which has volume v and is drained");
        assert!(moves.warnings("m2")[0].ends_with("and is drained"));
    }

    #[test]
    fn drain_command_shows_no_progress_for_an_empty_node() {
        let mut moves = TaskMoves::default();
        moves.update(drain(0, Vec::new()));
        assert!(moves.lines(MoveDetail::Steps).is_empty() && moves.is_done());
    }

    #[test]
    fn timeout_message_says_why_tasks_have_not_moved() {
        let mut moves = TaskMoves::default();
        let held = "web must keep 2 of 2 tasks running, and only 2 run";
        moves.update(drain(3, vec![task(1, held), task(2, held), task(7, "is being stopped")]));
        let wanted = format!(
            "failed to drain node m2 within 5s: 3 of 3 tasks have not moved yet; web.1 and 1 more: {held}; web.7: is \
             being stopped; skep continues in the background: see `skep node ps m2`"
        );
        assert_eq!(moves.timeout_message("m2", "5s"), wanted);
    }

    #[test]
    fn drain_command_warns_about_tasks_that_no_other_node_can_run() {
        let mut moves = TaskMoves::default();
        let stranded =
            pb::NodeProgress { unschedulable: 1, ..drain(0, vec![task(1, "has stopped, and waits for a node: none")]) };
        moves.update(stranded);
        let text = "WARNING: 1 of the tasks of node m2 do not run: web.1: has stopped, and waits for a node: none";
        assert_eq!((moves.is_done(), moves.warnings("m2")), (true, vec![text.to_owned()]));
        assert!(TaskMoves::default().warnings("m2").is_empty());
    }

    #[test]
    fn drain_command_warns_about_tasks_on_a_node_that_is_down() {
        let mut moves = TaskMoves::default();
        moves.update(pb::NodeProgress { unconfirmed: 3, ..drain(0, Vec::new()) });
        let text = "WARNING: node m2 is down: 3 of its tasks may still run there; they stop when the node returns";
        assert_eq!((moves.is_done(), moves.warnings("m2")), (true, vec![text.to_owned()]));
    }
}

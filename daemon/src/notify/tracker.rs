//! Decides when a problem has begun and when it has ended. This file does no I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use skep_proto::pb::{NotifyState, ProblemChange, ProblemEvent, ProblemSeverity, SwarmProblem};

/// A failure is announced after this time. A restart of a task or a daemon is shorter.
const FAILURE_TIME: Duration = Duration::from_secs(15);

/// A problem that may pass is announced after this time. An ordinary deploy is shorter.
const WAIT_TIME: Duration = Duration::from_secs(300);

/// A problem has ended after it was absent for this time. So a crash loop is one problem.
const QUIET_TIME: Duration = Duration::from_secs(30);

/// Limits of the stored state. Further problems wait until there is room.
const OUTBOX_MAX: usize = 200;
const OPEN_MAX: usize = 1_000;

/// How bad a problem is. Each stage includes the earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ProblemStage {
    Present,
    Failure,
    Error,
}

/// The recent observations of one manager.
pub(crate) struct ProblemTracker {
    started: Instant,
    /// The first and the last time at which a problem was seen in a stage.
    seen: BTreeMap<(String, ProblemStage), (Instant, Instant)>,
}

impl ProblemTracker {
    pub(crate) fn new(started: Instant) -> Self {
        Self { started, seen: BTreeMap::new() }
    }

    /// Adds the events that follow from the current problems. `at` is `now` in Unix milliseconds.
    pub(crate) fn observe(&mut self, state: &mut NotifyState, found: &[SwarmProblem], now: Instant, at: u64) {
        for problem in found {
            let is_error = problem.severity() == ProblemSeverity::Error;
            let is_stuck = self.age(problem, ProblemStage::Present, now) >= WAIT_TIME;
            let has_failed = !problem.may_pass && self.age(problem, ProblemStage::Failure, now) >= FAILURE_TIME;
            let is_bad = !problem.may_pass && is_error && self.age(problem, ProblemStage::Error, now) >= FAILURE_TIME;
            let change = match state.open.iter().find(|open| open.id == problem.id) {
                None if (is_stuck || has_failed) && state.open.len() < OPEN_MAX => ProblemChange::Began,
                Some(open) if is_bad && open.severity() != ProblemSeverity::Error => ProblemChange::Worsened,
                _ => continue,
            };
            add_event(state, change, problem.clone(), at);
        }
        self.seen.retain(|_, (_, last)| now.duration_since(*last) < QUIET_TIME);
        // A new leader must first hear from the nodes.
        if now.duration_since(self.started) >= QUIET_TIME {
            let ended: Vec<_> = state.open.iter().filter(|open| !self.may_last(&open.id)).cloned().collect();
            ended.into_iter().for_each(|problem| add_event(state, ProblemChange::Ended, problem, at));
        }
    }

    /// Records a sighting, and returns the time since the first one.
    fn age(&mut self, problem: &SwarmProblem, stage: ProblemStage, now: Instant) -> Duration {
        let (first, last) = self.seen.entry((problem.id.clone(), stage)).or_insert((now, now));
        *last = now;
        now.duration_since(*first)
    }

    /// A problem such as `node/ID` hides `node/ID/health`, but does not end it.
    fn may_last(&self, id: &str) -> bool {
        let parent = id.rsplit_once('/').map_or(id, |(parent, _)| parent);
        [id, parent].into_iter().any(|id| self.seen.contains_key(&(id.to_owned(), ProblemStage::Present)))
    }
}

pub(super) fn add_event(state: &mut NotifyState, change: ProblemChange, problem: SwarmProblem, at: u64) {
    if state.outbox.len() >= OUTBOX_MAX {
        return;
    }
    state.open.retain(|open| open.id != problem.id);
    if matches!(change, ProblemChange::Began | ProblemChange::Worsened) {
        state.open.push(SwarmProblem { reason: String::new(), advice: String::new(), ..problem.clone() });
    }
    state.last_number += 1;
    state.outbox.push(ProblemEvent { number: state.last_number, at, change: change.into(), problem: Some(problem) });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the events of a story in which each letter lasts ten seconds: a warning, an error, a
    /// start, a full disk, nothing (`.`), or a new leader that sees nothing yet.
    fn events(story: &str) -> String {
        let start = Instant::now();
        let mut tracker = ProblemTracker::new(start);
        let mut state = NotifyState::default();
        for (step, letter) in (0_u64..).zip(story.chars()) {
            let now = start + Duration::from_secs(step * 10);
            if letter == 'L' {
                tracker = ProblemTracker::new(now);
            }
            let severity = if letter == 'w' { ProblemSeverity::Warning } else { ProblemSeverity::Error };
            let problem = SwarmProblem {
                id: if letter == 'd' { "node/a/health" } else { "node/a" }.to_owned(),
                severity: severity.into(),
                title: step.to_string(),
                may_pass: letter == 's',
                ..Default::default()
            };
            tracker.observe(&mut state, letter.is_lowercase().then_some(problem).as_slice(), now, step);
        }
        Vec::from_iter(state.outbox.iter().map(|event| format!("{:?} {}", event.change(), event.at))).join(", ")
    }

    #[test]
    fn lasting_problem_has_one_beginning_and_one_end() {
        let stuck = "s".repeat(40);
        for (story, expected) in [
            ("ee....ee....", ""),
            ("ssssssssse....", ""),
            (stuck.as_str(), "Began 30"),
            ("eeeeee.....", "Began 2, Ended 8"),
            ("e.e.ws.e..e", "Began 2"),
            ("eee...eee", "Began 2, Ended 5, Began 8"),
            ("wwweeewwweee", "Began 2, Worsened 5"),
            ("eeeL.eeeL....", "Began 2, Ended 11"),
            ("dddeeeeedddd", "Began 2, Began 5, Ended 10"),
        ] {
            assert_eq!(events(story), expected, "{story}");
        }
    }

    #[test]
    fn full_outbox_only_delays_problems() {
        let found =
            Vec::from_iter((0..OUTBOX_MAX + 7).map(|id| SwarmProblem { id: id.to_string(), ..Default::default() }));
        let start = Instant::now();
        let mut tracker = ProblemTracker::new(start);
        let mut state = NotifyState::default();
        let counts = [0, 1, 2, 3].map(|step| {
            tracker.observe(&mut state, &found, start + FAILURE_TIME * step, 0);
            std::mem::take(&mut state.outbox).len()
        });
        assert_eq!(counts, [0, OUTBOX_MAX, 7, 0]);
    }
}

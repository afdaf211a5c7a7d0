//! Finds the paths that visitors got before a release, and that only fail after it.
//!
//! A probe asks only for the path of a route, and a backend behind nginx has no second version at the edge.
//! So the access logs of some nodes are read before the change, and again when only new tasks run.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::{Moment, NodeId};
use skep_proto::pb;

use super::trial::{CheckOutcome, PATIENCE, plain_path};

/// A path fails only after so many failures in a row.
const FAILURES_MIN: u64 = 5;

/// A path that has failed before the change counts only after so many answers in a row. The log has no queries,
/// so a crawler and a visitor can share a path.
const ANSWERS_MIN: u64 = 20;

/// The first reading is tried so often while no node answers in time. Without it, no later request is evidence.
const FIRST_TRIES_MAX: u32 = 5;

/// The time from one reading to the next.
const READ_PAUSE: Duration = Duration::from_millis(500);

/// A reading of the access logs that must be done.
pub(super) struct LogOrder {
    pub(super) services: Vec<String>,
    /// The time of the last known record of each node. `None` for the first reading.
    pub(super) positions: Option<BTreeMap<NodeId, u64>>,
}

/// The failures of a path since its last answer.
#[derive(Default)]
struct FailureRun {
    since: Option<Moment>,
    last: Moment,
    /// In the first reading, this is the number of answers that the path still needs.
    count: u64,
    status: u32,
}

/// The requests of visitors during one release.
#[derive(Default)]
pub(super) struct VisitLog {
    /// The first reading has the requests before the change, and the second one those during it.
    readings: u32,
    tries: u32,
    is_reading: bool,
    next_at: Moment,
    positions: BTreeMap<NodeId, u64>,
    /// The paths that had answers before the change.
    paths: BTreeMap<String, FailureRun>,
}

impl VisitLog {
    /// Continues after a first reading that an earlier leader has stored.
    pub(super) fn restored(baseline: &pb::ReleaseBaseline) -> Self {
        let positions = baseline.log_positions.iter().filter_map(|(node, time)| Some((node.parse().ok()?, *time)));
        let paths = baseline.paths.iter().map(|path| (path.clone(), FailureRun::default()));
        Self { readings: 1, positions: positions.collect(), paths: paths.collect(), ..Self::default() }
    }

    /// Returns a baseline with only the result of the first reading.
    pub(super) fn baseline(&self) -> pb::ReleaseBaseline {
        pb::ReleaseBaseline {
            paths: self.paths.keys().cloned().collect(),
            log_positions: self.positions.iter().map(|(node, time)| (node.to_string(), *time)).collect(),
            ..Default::default()
        }
    }

    pub(super) fn has_baseline(&self) -> bool {
        self.readings > 0
    }

    /// Returns the next reading, if it is due and can show something.
    pub(super) fn order(&mut self, services: Vec<String>, now: Moment) -> Option<LogOrder> {
        if self.is_reading || now < self.next_at || (self.has_baseline() && self.paths.is_empty()) {
            return None;
        }
        if services.is_empty() {
            *self = Self { readings: 1, ..Self::default() };
            return None;
        }
        self.is_reading = true;
        Some(LogOrder { services, positions: self.has_baseline().then(|| self.positions.clone()) })
    }

    /// Takes the records of the nodes that have answered.
    pub(super) fn receive(&mut self, logs: Vec<(NodeId, Vec<pb::RequestRecord>)>, now: Moment) {
        self.tries += 1;
        // The nodes need time to connect to a new leader.
        let has_read = !logs.is_empty() || (!self.has_baseline() && self.tries >= FIRST_TRIES_MAX);
        let mut records = Vec::new();
        for (node, log) in logs {
            let position = self.positions.entry(node).or_default();
            *position = log.last().map_or(*position, |last| last.time_ns);
            // The edge's own responses, such as the page of a pause, say nothing about the code.
            records.extend(log.into_iter().filter(|record| !record.task.is_empty()));
        }
        records.sort_by_key(|record| record.time_ns);
        for record in records {
            self.add(plain_path(&format!("{} {}{}", record.method, record.host, record.path)), record.status, now);
        }
        if !self.has_baseline() {
            self.paths.retain(|_, run| run.count == 0);
        }
        self.next_at = if self.has_baseline() { now + READ_PAUSE } else { now };
        self.is_reading = false;
        self.readings += u32::from(has_read);
    }

    fn add(&mut self, path: String, status: u32, now: Moment) {
        let has_failed = status >= 500;
        if !self.has_baseline() {
            let run = self.paths.entry(path).or_default();
            run.count = if has_failed { ANSWERS_MIN } else { run.count.saturating_sub(1) };
        } else if let Some(run) = self.paths.get_mut(&path) {
            // During the change, an answer may be from an old task, and a failure may be passing.
            let is_after = self.readings > 1;
            if has_failed {
                let count = run.count + u64::from(is_after);
                *run = FailureRun { since: run.since.or(Some(now)), last: now, count, status };
            } else if is_after {
                *run = FailureRun::default();
            }
        }
    }

    /// Lets the time of all failures begin again.
    pub(super) fn excuse(&mut self, now: Moment) {
        for run in self.paths.values_mut().filter(|run| run.since.is_some()) {
            *run = FailureRun { since: Some(now), last: now, ..FailureRun::default() };
        }
    }

    /// Forgets the failures before a further change. A path that has had them stays in doubt.
    pub(super) fn begin_again(&mut self, now: Moment) {
        self.excuse(now);
        self.readings = self.readings.min(1);
    }

    /// Returns whether a path only fails, or may do so.
    pub(super) fn outcome(&self, now: Moment) -> CheckOutcome {
        let is_late = |run: &FailureRun| run.since.is_some_and(|since| now >= since + PATIENCE);
        let mut failed = Vec::from_iter(self.paths.iter().filter(|(_, run)| run.count >= FAILURES_MIN));
        if failed.iter().any(|(_, run)| is_late(run)) {
            failed.sort_by_key(|(_, run)| Reverse(run.count));
            let describe =
                |(path, run): (&String, &FailureRun)| format!("{path} got {} ({} times)", run.status, run.count);
            return CheckOutcome::Regressed(failed.into_iter().map(describe).collect());
        }
        let is_unread = self.readings < 2 && !self.paths.is_empty();
        let is_open = is_unread || self.paths.values().any(|run| run.since.is_some() && now < run.last + PATIENCE);
        if is_open { CheckOutcome::Open } else { CheckOutcome::Passed }
    }
}

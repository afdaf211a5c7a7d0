//! Knows which tasks of the new version have started.
//!
//! A program without a health check may listen long before it answers. Until its first answer, silence and the
//! statuses 502 and 503 are no evidence. An edge learns the task on another node only from its response, so a
//! request that hangs there names none. It is evidence once all new tasks have started.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::{Moment, NodeId};
use skep_proto::pb;

use crate::routes::probes::ProbedRoute;

/// After this time, a program counts as started even without an answer.
pub(super) const START_TIME_MAX: Duration = Duration::from_secs(60);

/// The time from a probe without an answer until the next one for the same task.
const PROBE_PAUSE: Duration = Duration::from_secs(1);

/// One step probes so many tasks of a route. The next step probes further ones.
const PROBES_MAX: usize = 16;

/// The first answers of the new version.
#[derive(Default)]
pub(super) struct TaskStarts {
    /// The first answer of any task.
    first: Option<Moment>,
    /// By the id of the task.
    answered: BTreeMap<String, Moment>,
    /// The time of the next probe for a task. `None` while one is under way.
    next_probes: BTreeMap<String, Option<Moment>>,
}

/// Returns whether only a program that has started gives this status. 0 and 499 stand for silence.
fn shows_start(status: u32) -> bool {
    !matches!(status, 0 | 499 | 502 | 503)
}

/// Returns whether the task in a record is not the one to judge: it has got the repeat, or may be a proxy.
fn hides_task(record: &pb::RequestRecord) -> bool {
    record.spec_version == 0 || record.first_status != 0
}

impl TaskStarts {
    /// Takes a request that has met the new version.
    pub(super) fn note_request(&mut self, record: &pb::RequestRecord, now: Moment) {
        let status = if record.first_status == 0 { record.status } else { record.first_status };
        if record.task.is_empty() || !shows_start(status) {
            return;
        }
        self.first.get_or_insert(now);
        if !hides_task(record) {
            self.answered.entry(record.task.clone()).or_insert(now);
        }
    }

    /// Takes the reply of a node to the probe of a task. `None` means that the node was silent.
    pub(super) fn note_probe(&mut self, task: &str, reply: Option<&pb::EdgeReply>, now: Moment) {
        self.next_probes.insert(task.to_owned(), Some(now + PROBE_PAUSE));
        if reply.and_then(|it| it.probe).is_some_and(|result| shows_start(result.status)) {
            self.first.get_or_insert(now);
            self.answered.entry(task.to_owned()).or_insert(now);
        }
    }

    /// Returns when the task of a request has started. `new_tasks` are the tasks that may have got it.
    pub(super) fn of(&self, record: &pb::RequestRecord, new_tasks: impl Iterator<Item = String>) -> Option<Moment> {
        if hides_task(record) {
            return self.first;
        }
        if !record.task.is_empty() {
            return self.answered.get(&record.task).copied();
        }
        let starts: Option<Vec<Moment>> = new_tasks.map(|task| self.answered.get(&task).copied()).collect();
        starts?.into_iter().max()
    }

    /// Returns the probes that are due for the tasks of a route that have not answered yet.
    pub(super) fn order(&mut self, route: &ProbedRoute<'_>, now: Moment) -> Vec<(NodeId, pb::TaskProbe)> {
        let mut probes = Vec::new();
        for (turn, task) in route.task_ids().enumerate() {
            let is_due = self.next_probes.get(&task).is_none_or(|next| next.is_some_and(|at| at <= now));
            if is_due && !self.answered.contains_key(&task) && probes.len() < PROBES_MAX {
                self.next_probes.insert(task, None);
                probes.push(route.probe(turn));
            }
        }
        probes
    }
}

//! The leader's notes on slow starts and on killed programs. Waiting commands show them, and the daemon
//! puts each kill into the timeline and posts it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use skep_proto::model::stack::stack_of;
use skep_proto::model::text::{REASON_BYTES_MAX, shorten};
use skep_proto::model::{Moment, NodeId, ServiceId, Slot, Task, TaskId, TaskSpec, TaskState};
use skep_proto::pb;

use super::state::State;

/// Maximum number of kills that are kept. The oldest one makes room.
const KILLS_MAX: usize = 256;

/// The notes on tasks. A kill outlives its task, which a removal deletes at once.
#[derive(Debug, Default)]
pub struct TaskNotes {
    slow_starts: BTreeMap<TaskId, pb::SlowStart>,
    kills: VecDeque<TaskKill>,
}

/// A task whose program has outlasted its grace period.
#[derive(Debug)]
pub struct TaskKill {
    pub service: ServiceId,
    pub stack: Option<String>,
    pub node: Option<NodeId>,
    at: Moment,
    /// The kill for the timeline.
    entry: pb::DiaryEntry,
}

impl super::LeaderState {
    /// Returns the programs that were killed at their stop after this time, oldest first.
    #[must_use]
    pub fn kills_after(&self, time: Moment) -> Vec<pb::DiaryEntry> {
        self.notes.kills.iter().filter(|it| it.at > time).map(|it| it.entry.clone()).collect()
    }
}

impl TaskNotes {
    /// Returns why the health check of a starting task fails, if its node has said so.
    pub fn check_failure(&self, task: TaskId) -> Option<&str> {
        self.slow_starts.get(&task).map(|it| it.check_failure.as_str()).filter(|text| !text.is_empty())
    }

    /// Returns the services with a started task for whose health check no dependent should wait any longer.
    pub fn overdue_services(&self, state: &State) -> BTreeSet<ServiceId> {
        let overdue = self.slow_starts.iter().filter(|(_, it)| it.is_overdue);
        overdue.filter_map(|(id, _)| state.task(*id)).filter(|task| task.is_live()).map(|task| task.service).collect()
    }

    /// Returns one sentence for each service with a selected kill since this time.
    pub fn kills(&self, since: Moment, selects: impl Fn(&TaskKill) -> bool) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let firsts = self.kills.iter().filter(|it| it.at >= since && selects(it) && seen.insert(it.service));
        firsts.map(|it| it.entry.text.clone()).collect()
    }

    /// Stores the report of a node on one of its starting tasks. Returns the service if the report is news.
    pub(super) fn note_slow_start(&mut self, state: &State, node: NodeId, report: &pb::SlowStart) -> Option<ServiceId> {
        let task = state.task(TaskId::from_bytes(&report.task).ok()?)?;
        if task.node != Some(node) || task.status.state >= TaskState::Running {
            return None;
        }
        let check_failure = shorten(&report.check_failure, REASON_BYTES_MAX);
        let check_failure = super::StackMasks::new(state).hide_for_task(task, &check_failure);
        let report = pb::SlowStart { task: Vec::new(), check_failure, ..*report };
        (self.slow_starts.insert(task.id, report.clone()) != Some(report)).then_some(task.service)
    }

    /// Follows the tasks whose stored status has changed, or that are gone.
    pub(super) fn follow(&mut self, state: &State, advanced: &[TaskId]) {
        for id in advanced {
            self.slow_starts.remove(id);
            let Some(kill) = state.task(*id).and_then(|task| kill_of(state, task)) else { continue };
            if self.kills.len() >= KILLS_MAX {
                self.kills.pop_front();
            }
            self.kills.push_back(kill);
        }
    }
}

fn kill_of(state: &State, task: &Task) -> Option<TaskKill> {
    let service = state.service(task.service).filter(|_| task.status.is_killed_at_stop())?;
    let own = &service.revision_of(task)?.task;
    // A user who allows less than a second wants the kill.
    if own.container.stop_grace.as_secs() == 0 {
        return None;
    }
    // The new spec may have followed the advice.
    let stop_of = |spec: &TaskSpec| (spec.container.init, spec.container.stop_grace);
    let is_mended = stop_of(own) != stop_of(&service.spec.task);
    let error = &*task.status.error;
    let reason =
        error.split_once(';').filter(|_| is_mended).map(|(fact, _)| format!("{fact}; it had the old settings"));
    let place = match task.slot {
        Slot::Replica(number) => number.to_string(),
        Slot::Node(node) => node.to_string(),
    };
    let (stack, at) = (stack_of(&service.spec.labels).map(str::to_owned), task.status.applied_at);
    let entry = pb::DiaryEntry {
        kind: pb::DiaryKind::Failure.into(),
        subject: task.id.to_string(),
        at: at.0,
        stack: stack.clone().unwrap_or_default(),
        service: service.spec.name.to_string(),
        service_id: service.id.to_string(),
        spec_version: task.spec_version,
        node: task.node.and_then(|id| state.node(id)).map(|it| it.description.hostname.clone()).unwrap_or_default(),
        text: format!("{}.{place} was {}", service.spec.name, reason.as_deref().unwrap_or(error)),
        ..Default::default()
    };
    Some(TaskKill { service: service.id, stack, node: task.node, at, entry })
}

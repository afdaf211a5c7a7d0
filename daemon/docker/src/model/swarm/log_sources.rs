//! Remembers the tasks whose log lines were sent to clients.
//!
//! When the `docker` command gets the first line of a task, it inspects the task to find its name.
//! If that fails, the command exits with an error. But a task that is being removed can write its
//! first line just before the managers delete it. So the API still describes such a task for a
//! short time.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use skep_api::json::id_text;
use skep_proto::pb;

/// How long a task is remembered after its first line, in nanoseconds.
const KEPT_NS: u64 = 60_000_000_000;

/// Maximum number of remembered tasks. Above this limit, the oldest one is forgotten.
const TASKS_MAX: usize = 4_096;

/// The remembered tasks with the times of their first lines, oldest first.
#[derive(Debug, Default)]
pub(crate) struct RecentLogSources(Mutex<VecDeque<(u64, RecentSource)>>);

#[derive(Debug)]
struct RecentSource {
    id: String,
    service_id: Vec<u8>,
    source: pb::LogSource,
}

impl RecentLogSources {
    /// Remembers a task. `now_ns` is in Unix nanoseconds.
    pub(crate) fn add(&self, service_id: Vec<u8>, source: pb::LogSource, now_ns: u64) {
        let mut sources = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        while sources.len() >= TASKS_MAX || sources.front().is_some_and(|(at, _)| at + KEPT_NS < now_ns) {
            sources.pop_front();
        }
        sources.push_back((now_ns, RecentSource { id: id_text(&source.task), service_id, source }));
    }

    /// Describes a remembered task that the managers have deleted. `id` must be the complete id.
    pub(crate) fn deleted_task(&self, id: &str, now_ns: u64) -> Option<pb::TaskEntry> {
        let sources = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (_, recent) = sources.iter().rfind(|(at, recent)| recent.id == id && now_ns <= at + KEPT_NS)?;
        let status =
            pb::TaskStatus { state: pb::TaskState::Shutdown.into(), message: "deleted".into(), ..Default::default() };
        let task = pb::Task {
            meta: Some(pb::Meta { id: recent.source.task.clone(), ..Default::default() }),
            service_id: recent.service_id.clone(),
            slot: recent.source.slot,
            node_id: recent.source.node.clone(),
            desired: pb::DesiredState::Remove.into(),
            status: Some(status),
            ..Default::default()
        };
        Some(pb::TaskEntry { task: Some(task), ..Default::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_and_age_of_remembered_tasks_are_limited() {
        let (sources, id) =
            (RecentLogSources::default(), |number: usize| u128::try_from(number).unwrap().to_be_bytes());
        let slot = |number, now| Some(sources.deleted_task(&id_text(&id(number)), now)?.task?.slot);
        for number in 1..=TASKS_MAX + 1 {
            sources.add(Vec::new(), pb::LogSource { task: id(number).into(), slot: 7, ..Default::default() }, 0);
        }
        assert_eq!([slot(1, 0), slot(2, KEPT_NS), slot(2, KEPT_NS + 1)], [None, Some(7), None]);
    }
}

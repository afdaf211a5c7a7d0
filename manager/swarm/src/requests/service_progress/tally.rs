//! Counts the replicas of all services at once, from the indexes of the state.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::model::{RestartCondition, Service, ServiceId, Task, TaskState};

use super::{JobCount, TaskCount, data, desired, task_progress, to_u32};
use skep_manager_state::store::{LeaderState, State};

/// A service with the numbers of its tasks.
#[derive(Clone, Debug)]
pub struct ServiceTally {
    /// The service.
    pub service: Arc<Service>,
    /// The same numbers as in `skep service ls`.
    pub replicas: TaskCount,
    /// Number of replicas that have succeeded, and that the restart policy does not start again.
    pub completed: u32,
    /// Number of tasks that wait for a node that has their data.
    pub waiting_for_data: u32,
}

/// Returns the numbers of all services that are not being removed.
#[must_use]
pub fn tally_services(state: &State) -> Vec<ServiceTally> {
    let (running, waiting) = (state.running_replicas(), waiting_for_data(state));
    let tally = |service: &Arc<Service>| {
        let [running, waiting_for_data] = [&running, &waiting].map(|all| all.get(&service.id).copied().unwrap_or(0));
        let replicas = match JobCount::of(state, service) {
            Some(job) => TaskCount { desired: job.desired, running: job.running },
            None => TaskCount { desired: desired(state, service), running },
        };
        // Only these few services need a look at their tasks.
        let can_end = !service.spec.mode.is_job() && service.spec.task.restart.condition != RestartCondition::Any;
        let may_be_done = can_end && running < replicas.desired && state.tasks_in(TaskState::Complete) > 0;
        let completed = if may_be_done { task_progress(state, &LeaderState::default(), service).done } else { 0 };
        ServiceTally { service: Arc::clone(service), replicas, completed, waiting_for_data }
    };
    state.services().filter(|service| !service.removing).map(tally).collect()
}

fn waiting_for_data(state: &State) -> BTreeMap<ServiceId, u32> {
    let mut counts = BTreeMap::new();
    for ((id, version), tasks) in state.unassigned() {
        let Some(service) = state.service(id) else { continue };
        let waits = |task: &&Task| data::wait_reason(state, service, task).is_some();
        let count =
            if service.revisions.get(&version).is_some_and(|revision| revision.task.data_mounts().next().is_some()) {
                tasks.filter(waits).count()
            } else {
                // No slot has data of its own, so the first task stands for all.
                tasks.len() * tasks.take(1).filter(waits).count()
            };
        *counts.entry(id).or_default() += to_u32(count);
    }
    counts
}

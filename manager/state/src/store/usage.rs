//! The autoscaler's measurement requests, and the agents' answers. Both are part of the leader
//! state.

use std::collections::BTreeMap;

use skep_proto::model::text::{NAME_BYTES_MAX, shorten};
use skep_proto::model::{NodeId, ServiceId, TaskId};
use skep_proto::pb;

use super::state::State;

/// The measurements of one round, by task.
pub type UsageAnswers = BTreeMap<TaskId, pb::TaskUsage>;

/// The current round of measurements.
#[derive(Debug, Default)]
pub struct UsageRound {
    number: u64,
    requests: BTreeMap<NodeId, pb::UsageRequest>,
    pub(super) answers: UsageAnswers,
    loads: BTreeMap<ServiceId, String>,
}

impl UsageRound {
    /// Returns the number of the round and the request for a node, if the node must measure tasks.
    #[must_use]
    pub fn request(&self, node: NodeId) -> Option<(u64, &pb::UsageRequest)> {
        self.requests.get(&node).map(|request| (self.number, request))
    }

    /// Returns a short description of the last measurement of an autoscaled service.
    #[must_use]
    pub fn load(&self, service: ServiceId) -> Option<&str> {
        self.loads.get(&service).map(String::as_str)
    }

    pub(super) fn begin(&mut self, requests: BTreeMap<NodeId, pb::UsageRequest>, loads: BTreeMap<ServiceId, String>) {
        (self.number, self.requests, self.loads) = (self.number + 1, requests, loads);
    }

    /// Stores the answer of a node. Ignores measurements of tasks that belong to other nodes, and
    /// answers from nodes that were not asked.
    pub(super) fn record(&mut self, state: &State, node: NodeId, report: pb::UsageReport) {
        if !self.requests.contains_key(&node) {
            return;
        }
        for usage in report.tasks {
            let task = TaskId::from_bytes(&usage.task).ok().and_then(|id| state.task(id));
            let Some(task) = task.filter(|task| task.node == Some(node)) else { continue };
            let metric_error = shorten(&usage.metric_error, NAME_BYTES_MAX).into_owned();
            self.answers.insert(task.id, pb::TaskUsage { task: Vec::new(), metric_error, ..usage });
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::model::Slot;

    use super::*;
    use crate::fixture::{World, node_id, replicated};

    #[test]
    fn node_cannot_report_the_load_of_another_node() {
        let mut world = World::new(2);
        let service = world.create(replicated(1));
        let task = world.task(service, Slot::Replica(1));
        world.place();
        let mut round = UsageRound::default();
        round.begin([1, 2].map(|node| (node_id(node), pb::UsageRequest::default())).into(), BTreeMap::new());
        for (node, stored) in [(2, 0), (1, 1)] {
            let tasks = vec![pb::TaskUsage { task: task.to_bytes(), ..Default::default() }];
            round.record(&world.state, node_id(node), pb::UsageReport { tasks });
            assert_eq!(round.answers.len(), stored);
        }
    }
}

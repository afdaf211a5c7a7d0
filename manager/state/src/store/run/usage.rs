//! Passes the autoscaler's measurement requests to the agent sessions, and the answers back to the
//! autoscaler.

use std::collections::BTreeMap;

use skep_proto::model::{Moment, NodeId, ServiceId};
use skep_proto::pb;

use super::super::ChangedObjects;
use super::super::usage::UsageAnswers;
use super::Store;

impl Store {
    /// Begins a round of resource usage measurements, and wakes the session of each node in
    /// `requests`. `loads` contains each service's load from the previous round, as text for users.
    pub fn request_usage(&self, requests: BTreeMap<NodeId, pb::UsageRequest>, loads: BTreeMap<ServiceId, String>) {
        let nodes = requests.keys().copied().collect();
        self.inner.leader_state.write().usage.begin(requests, loads);
        self.inner.nodes.wake_with_tasks(&nodes, &BTreeMap::new());
    }

    /// Stores the measurements of a node.
    pub fn record_usage(&self, node: NodeId, report: pb::UsageReport) {
        let state = self.read();
        self.inner.leader_state.write().usage.record(&state, node, report);
    }

    /// Stores the periodic report of a node about its services and its disk.
    pub fn record_load(&self, node: NodeId, report: &pb::LoadReport, now: Moment) {
        let state = self.read();
        self.inner.leader_state.write().load.record(&state, node, report, now);
    }

    /// Stores the report of a node about a task that is slow to become healthy.
    pub fn record_slow_start(&self, node: NodeId, report: &pb::SlowStart) {
        let state = self.read();
        let changed = self.inner.leader_state.write().notes.note_slow_start(&state, node, report);
        drop(state);
        self.publish(&ChangedObjects { services: changed.into_iter().collect(), ..ChangedObjects::default() });
    }

    /// Returns the measurements that have arrived since the last call.
    #[must_use]
    pub fn take_usage(&self) -> UsageAnswers {
        std::mem::take(&mut self.inner.leader_state.write().usage.answers)
    }
}

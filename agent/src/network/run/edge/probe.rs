//! Answers the questions with which the leader judges a release.

use std::time::Duration;

use skep_edge::{ProbeFailure, TaskProbe, UpstreamTask};
use skep_proto::pb;

use super::NodeNetworks;
use crate::network::edge_config::choose_port;

impl NodeNetworks {
    /// Asks a task of this node for a path. Returns `None` if the task does not run.
    pub(super) async fn probe_task(&self, probe: pb::TaskProbe) -> Option<pb::EdgeReply> {
        let task = self.inspect_routed_task(probe.task.parse().ok()?).await?;
        let port = probe.port?;
        let limit = Duration::from_millis(probe.limit_ms);
        let request =
            TaskProbe { host: probe.host, path: probe.path, is_https: probe.is_https, task_has_tls: port.https, limit };
        let (result, probe_path) = match task.address.zip(choose_port(port.number, &task.exposed).ok()) {
            Some(address) => {
                let task = UpstreamTask { id: probe.task, address: address.into(), h2c: port.h2c };
                request.follow(&task, &probe.route_path, &probe.other_paths).await
            }
            None => (Err(ProbeFailure::Unreachable), String::new()),
        };
        let failure = match result {
            Ok(_) => pb::ProbeFailure::None,
            Err(ProbeFailure::Unreachable) => pb::ProbeFailure::Unreachable,
            Err(ProbeFailure::Broken) => pb::ProbeFailure::Broken,
            Err(ProbeFailure::Silent) => pb::ProbeFailure::Silent,
        };
        let result = pb::ProbeResult { status: result.unwrap_or(0).into(), failure: failure.into() };
        Some(pb::EdgeReply { probe: Some(result), probe_path, ..Default::default() })
    }

    /// Returns whether a task of this node accepts TCP connections, if that is known.
    pub(super) async fn is_listening(&self, task: &str) -> Option<bool> {
        Some(!self.inspect_routed_task(task.parse().ok()?).await?.listening?.is_empty())
    }
}

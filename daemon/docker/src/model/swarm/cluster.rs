//! The swarm description in the response to `/info`.

use serde::Serialize;
use serde_json::Value;
use skep_api::json::cluster::cluster_info;

use crate::node::SwarmStatus;

/// The swarm in `/info`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Swarm {
    #[serde(rename = "NodeID")]
    node_id: String,
    node_addr: String,
    local_node_state: &'static str,
    control_available: bool,
    error: String,
    remote_managers: Option<Vec<RemoteManager>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    nodes: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    managers: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster: Option<Value>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct RemoteManager {
    #[serde(rename = "NodeID")]
    node_id: String,
    addr: String,
}

impl Swarm {
    pub(crate) fn new(status: SwarmStatus) -> Self {
        let managers: Vec<RemoteManager> = status
            .managers
            .into_iter()
            .map(|manager| RemoteManager { node_id: manager.node_id, addr: manager.address })
            .collect();
        // Set `ControlAvailable` only if `Cluster` is known too. The `docker` command crashes if
        // `ControlAvailable` is true and `Cluster` is missing.
        let cluster = status.cluster.filter(|_| status.is_manager).map(|cluster| cluster_info(&cluster));
        Self {
            node_id: status.node_id,
            node_addr: status.node_address,
            local_node_state: status.state.name(),
            control_available: cluster.is_some(),
            error: status.error,
            nodes: cluster.is_some().then_some(status.nodes),
            managers: cluster.is_some().then_some(managers.len()),
            remote_managers: Some(managers).filter(|managers| !managers.is_empty()),
            cluster,
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::pb;

    use super::*;
    use crate::node::{ManagerAddress, SwarmState};

    #[test]
    fn only_managers_return_cluster_information() {
        let manager = ManagerAddress { node_id: "n1".to_owned(), address: "10.0.0.1:2377".to_owned() };
        let mut status = SwarmStatus {
            state: SwarmState::Active,
            is_manager: true,
            managers: vec![manager],
            nodes: 2,
            cluster: Some(pb::Cluster { worker_token: "t".to_owned(), ..Default::default() }),
            ..SwarmStatus::default()
        };
        let value = |status: &SwarmStatus| serde_json::to_value(Swarm::new(status.clone())).unwrap();
        let shown = value(&status);
        assert_eq!(
            (&shown["ControlAvailable"], &shown["Nodes"], &shown["Managers"]),
            (&true.into(), &2.into(), &1.into())
        );
        assert_eq!(shown["Cluster"]["Spec"]["Raft"]["ElectionTick"], 10);
        assert_eq!(shown["Cluster"].get("JoinTokens"), None);
        status.is_manager = false;
        let shown = value(&status);
        assert_eq!((&shown["ControlAvailable"], shown.get("Cluster")), (&false.into(), None));
        let inactive = serde_json::to_string(&Swarm::new(SwarmStatus::default())).unwrap();
        assert_eq!(
            inactive,
            r#"{"NodeID":"","NodeAddr":"","LocalNodeState":"inactive","ControlAvailable":false,"Error":"","RemoteManagers":null}"#
        );
    }
}

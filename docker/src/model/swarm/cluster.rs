//! The swarm description in the responses to `/info` and `/swarm`.

use serde::Serialize;
use serde_json::{Value, json};
use skep_proto::model::moment::millis;
use skep_proto::model::{RaftTiming, SnapshotSettings};
use skep_proto::pb;

use super::parts::{nanos, with_meta};
use crate::node::SwarmStatus;

/// The default address pool for the subnets of overlay networks.
const ADDRESS_POOL_DEFAULT: &str = "10.0.0.0/8";
/// The default prefix length of these subnets.
const SUBNET_BITS_DEFAULT: u32 = 24;
/// The default UDP port of VXLAN.
const DATA_PATH_PORT_DEFAULT: u32 = 4789;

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

/// Returns the description of the cluster with its join tokens.
pub(crate) fn cluster_with_tokens(cluster: &pb::Cluster) -> Value {
    let mut shown = cluster_info(cluster);
    let [worker, manager] = [&cluster.worker_token, &cluster.manager_token]
        .map(|token| if token.is_empty() { "(hidden: needs the role admin)" } else { token.as_str() });
    shown["JoinTokens"] = json!({"Worker": worker, "Manager": manager});
    shown
}

/// Returns the description of the cluster without the join tokens.
fn cluster_info(cluster: &pb::Cluster) -> Value {
    let spec = cluster.spec.clone().unwrap_or_default();
    let or = |number: u32, default: u32| if number == 0 { default } else { number };
    let pools = if spec.address_pools.is_empty() { json!([ADDRESS_POOL_DEFAULT]) } else { json!(spec.address_pools) };
    let fields = json!({
        "Spec": cluster_spec(&spec),
        "TLSInfo": {"TrustRoot": cluster.root_certificate},
        "RootRotationInProgress": cluster.rotation.is_some(),
        "DefaultAddrPool": pools,
        "SubnetSize": or(spec.subnet_bits, SUBNET_BITS_DEFAULT),
        "DataPathPort": or(spec.data_path_port, DATA_PATH_PORT_DEFAULT),
    });
    with_meta(cluster.meta.as_ref(), fields)
}

fn cluster_spec(spec: &pb::ClusterSpec) -> Value {
    let mut authority = json!({"NodeCertExpiry": nanos(spec.certificate_life_ms)});
    if spec.force_rotate != 0 {
        authority["ForceRotate"] = spec.force_rotate.into();
    }
    let snapshots = SnapshotSettings::from_numbers(spec.snapshot_interval, spec.kept_entries);
    json!({
        "Name": "default",
        "Labels": {},
        "Orchestration": {"TaskHistoryRetentionLimit": spec.task_history_limit},
        "Raft": {
            "SnapshotInterval": snapshots.interval,
            "LogEntriesForSlowFollowers": snapshots.kept_entries,
            "ElectionTick": election_ticks(spec),
            "HeartbeatTick": 1,
        },
        "Dispatcher": {"HeartbeatPeriod": nanos(spec.heartbeat_ms)},
        "CAConfig": authority,
        "TaskDefaults": {},
        "DeniedOptions": (!spec.denied_options.is_empty()).then_some(&spec.denied_options),
        "EncryptionConfig": {"AutoLockManagers": spec.autolock},
    })
}

/// Returns the election timeout in ticks, Docker's unit for Raft timing. In Skep, one tick is the
/// leader's heartbeat interval.
pub(super) fn election_ticks(spec: &pb::ClusterSpec) -> u64 {
    let default = RaftTiming::default();
    let or = |ms: u64, default| if ms == 0 { millis(default) } else { ms };
    or(spec.raft_election_ms, default.election) / or(spec.raft_heartbeat_ms, default.heartbeat).max(1)
}

#[cfg(test)]
mod tests {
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

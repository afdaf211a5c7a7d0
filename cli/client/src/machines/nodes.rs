//! Reads the nodes of the swarm, and waits until one is healthy.

use std::time::Duration;

use anyhow::ensure;
use skep_proto::model::reboot::RebootMark;
use skep_proto::pb;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Status};

use super::login::Login;
use crate::connect::Daemon;
use crate::error::{message, timed_out};
use crate::format::units::go_duration;
use crate::host::SSH_LABEL;
use crate::json::id_text;
use crate::list::collect;
use crate::wait::retry_after_delay;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// What the managers know about a node.
#[derive(Clone, Default)]
pub(super) struct KnownNode {
    pub id: Vec<u8>,
    pub name: String,
    pub ip: String,
    /// The version of Skep that the node has last reported.
    pub version: String,
    /// The address for the traffic of containers.
    pub data_path_ip: String,
    pub ssh: Option<String>,
    /// The address for joins, if the node is a manager.
    pub manager: Option<String>,
    pub is_leader: bool,
    /// Whether the node is `Ready`, and a manager also `Reachable`.
    pub is_up: bool,
    /// The progress of `node reboot`.
    pub reboot: Option<RebootMark>,
}

impl From<pb::NodeEntry> for KnownNode {
    fn from(entry: pb::NodeEntry) -> Self {
        let node = entry.node.unwrap_or_default();
        let status = node.status.unwrap_or_default();
        let spec = node.spec.unwrap_or_default();
        let has_role = spec.role() != pb::NodeRole::Manager || (node.manager.is_some() && entry.reachable);
        let pb::NodeDescription { hostname, data_path_address, engine_version, .. } =
            node.description.unwrap_or_default();
        Self {
            id: node.meta.unwrap_or_default().id,
            name: hostname,
            version: engine_version,
            data_path_ip: if data_path_address.is_empty() { status.address.clone() } else { data_path_address },
            is_up: status.state() == pb::NodeState::Ready && has_role,
            ip: status.address,
            ssh: spec.labels.get(SSH_LABEL).cloned(),
            manager: node.manager.map(|manager| manager.address),
            is_leader: entry.leader,
            reboot: spec.try_into().ok().and_then(|spec| RebootMark::of(&spec)),
        }
    }
}

/// Returns all nodes: the workers, the other managers, and then the leader.
pub(super) async fn list(swarm: &Daemon) -> anyhow::Result<Vec<KnownNode>> {
    let entries = collect(swarm.control().list_nodes(pb::ListNodesRequest::default()).await?.into_inner()).await?;
    let mut nodes: Vec<KnownNode> = entries.into_iter().map(KnownNode::from).collect();
    nodes.sort_by_key(|node| (node.manager.is_some(), node.is_leader, node.name.clone()));
    Ok(nodes)
}

/// Checks that the node of a machine is up, and has its networks. This asks the machine itself: the stored state of
/// a node can be older than its restart, and the leader cannot ask a node of every version.
pub(super) async fn require_working(swarm: &Daemon, login: &Login) -> anyhow::Result<()> {
    let mut local = login.daemon().await?.local();
    let info = local.info(pb::InfoRequest {}).await?.into_inner();
    let entry = swarm.control().get_node(pb::RefRequest { r#ref: id_text(&info.node_id) }).await?.into_inner();
    ensure!(
        !info.awaits_session && KnownNode::from(entry).is_up,
        "reach the node: it is not ready; see `skep node ls`"
    );
    // The call fails if a firewall refuses the test packets, which only a node with networks sends.
    let lacks_networks = local.examine_network(pb::Empty {}).await.is_ok_and(|it| !it.get_ref().is_complete);
    ensure!(!lacks_networks, "use the node: it has not received its networks; see `skep network doctor --all`");
    Ok(())
}

/// Makes a call that is safe to repeat, and repeats it while the managers elect a leader.
pub(super) async fn despite_election<T, F>(call: impl Fn() -> F) -> anyhow::Result<Result<T, Status>>
where
    F: Future<Output = Result<T, Status>>,
{
    let mut tries = 0;
    loop {
        match call().await {
            Err(status) if status.code() == Code::Unavailable => retry_after_delay(&mut tries, status).await?,
            answer => return Ok(answer),
        }
    }
}

/// Repeats `attempt` until it succeeds. After `limit`, returns its last error.
pub(super) async fn until<T, F>(limit: Duration, attempt: impl Fn() -> F) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    let deadline = Instant::now() + limit;
    let mut why = "failed to get an answer".to_owned();
    while Instant::now() < deadline {
        match timeout_at(deadline, attempt()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => why = message(&error),
            Err(_) => break,
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(timed_out(format!("{why} (waited {})", go_duration(limit))))
}

//! Tests of a Raft group of complete managers on the loopback interface.

use std::assert_matches;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use skep_proto::model::{
    Availability, ClusterEpoch, ClusterSpec, NodeDescription, NodeId, NodeRole, NodeSpec, RaftTiming,
};
use skep_proto::pb;
use skep_proto::pb::ca_client::CaClient;

use super::client::{TIME_LIMIT, channel, signing_request};
use crate::{Manager, ManagerConfig, NewCluster};
use skep_manager_state::feature::NEWEST;
use skep_manager_state::raft::{RaftOptions, StartMode};
use skep_manager_state::store::{Change, ProposeError, Refusal, RetiredReason, Transaction};
use skep_manager_state::sys;
use skep_manager_swarm::ca::NodeIdentity;

/// A machine that runs a manager. The state directory and the configuration remain when the manager
/// stops.
pub(super) struct TestHost {
    pub(super) manager: Option<Manager>,
    pub(super) config: ManagerConfig,
    _dir: tempfile::TempDir,
}

impl TestHost {
    pub(super) fn new(manager: Manager, config: ManagerConfig, dir: tempfile::TempDir) -> Self {
        Self { manager: Some(manager), config, _dir: dir }
    }

    pub(super) fn manager(&self) -> &Manager {
        self.manager.as_ref().expect("it runs")
    }

    pub(super) async fn stop(&mut self) {
        self.manager.take().expect("it runs").shutdown().await;
    }

    pub(super) async fn start(&mut self) {
        self.manager = Some(Manager::open(self.config.clone()).await.unwrap());
    }
}

/// Returns an address with a free port that no other test gets. The port is below the kernel's
/// ephemeral port range, so it stays free even while its manager is stopped.
pub(super) fn free_address() -> SocketAddr {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let next = || {
        // Derive the first port from the process id, so that concurrent test processes use
        // different ports.
        let offset = (std::process::id() % 100 * 200 + NEXT.fetch_add(1, Ordering::Relaxed)) % 20_000;
        SocketAddr::from((Ipv4Addr::LOCALHOST, 10_000 + u16::try_from(offset).unwrap()))
    };
    // Check the port by connecting to it, not by listening on it. A child process of another test
    // could inherit a listening socket and keep the port busy.
    std::iter::repeat_with(next).find(|address| TcpStream::connect(address).is_err()).unwrap()
}

/// Creates a directory for a manager. Uses `/dev/shm` if it has enough free space. On a real disk,
/// the writes of other tests can slow the leader down and cause an election.
fn manager_dir() -> tempfile::TempDir {
    let has_room = rustix::fs::statvfs("/dev/shm").is_ok_and(|memory| memory.f_bavail * memory.f_frsize > 1 << 30);
    let dir = if has_room { tempfile::tempdir_in("/dev/shm") } else { tempfile::tempdir() };
    dir.unwrap()
}

pub(super) async fn new_cluster() -> TestHost {
    new_cluster_with(RaftTiming::default()).await
}

async fn new_cluster_with(raft: RaftTiming) -> TestHost {
    // These nodes send no heartbeats. With the default period, the leader would mark them as down
    // in the middle of a test.
    let spec = ClusterSpec { raft, heartbeat: Duration::from_secs(60), ..ClusterSpec::default() };
    let (dir, listen) = (manager_dir(), free_address());
    let new = NewCluster {
        state_dir: dir.path().join("raft"),
        listen,
        advertise: listen.to_string(),
        availability: Availability::Active,
        spec,
        description: NodeDescription::default(),
        lock: skep_proto::model::Autolock::default(),
        node_key: None,
        newest_level: NEWEST,
    };
    let (manager, identity) = Manager::create_cluster(new).await.unwrap();
    TestHost { manager: Some(manager), config: config(&dir, listen, identity, Vec::new()), _dir: dir }
}

fn config(dir: &tempfile::TempDir, listen: SocketAddr, identity: NodeIdentity, managers: Vec<String>) -> ManagerConfig {
    ManagerConfig {
        state_dir: dir.path().join("raft"),
        identity,
        listen,
        advertise: listen.to_string(),
        managers,
        node_key: None,
        newest_level: NEWEST,
        epoch: ClusterEpoch::default(),
    }
}

/// Creates a node that has the manager role, and returns the node's identity.
pub(super) async fn manager_certificate(host: &TestHost) -> NodeIdentity {
    let (csr, key) = signing_request();
    let cluster = host.manager().store().read().cluster().cloned().unwrap();
    let channel = channel(host.manager().address(), &cluster.root_certificate, None).await;
    let description = Some((&NodeDescription::default()).into());
    let message = pb::JoinRequest { token: cluster.manager_token.clone(), csr, description, ..Default::default() };
    let reply = CaClient::new(channel).join(message).await.unwrap().into_inner();
    let node = NodeId::from_bytes(&reply.node_id).unwrap();
    let (certificate, root) = (reply.certificate, cluster.root_certificate.clone());
    NodeIdentity { node, cluster: cluster.id, certificate, key, root }
}

pub(super) async fn join_host(host: &TestHost) -> TestHost {
    let (dir, listen, identity) = (manager_dir(), free_address(), manager_certificate(host).await);
    let config = config(&dir, listen, identity, vec![host.config.advertise.clone()]);
    let manager = Manager::join(config.clone(), &Default::default()).await.unwrap();
    TestHost { manager: Some(manager), config, _dir: dir }
}

/// Triggers a write by adding a label to the first node. Retries if the manager has changed that
/// node concurrently.
pub(super) async fn add_label(host: &TestHost, label: &str) -> Result<u64, ProposeError> {
    let store = host.manager().store();
    loop {
        let mut node = (**store.read().nodes().next().unwrap()).clone();
        node.spec.labels.insert(label.to_owned(), String::new());
        let change = Change::SetNodeSpec { node: node.id, if_version: node.meta.version, spec: node.spec };
        match store.propose(Transaction { changes: vec![change], at: sys::now() }).await {
            Err(ProposeError::Refused(Refusal::Stale { .. })) => {}
            written => return written,
        }
    }
}

pub(super) fn has_label(host: &TestHost, label: &str) -> bool {
    let state = host.manager().store().read();
    state.nodes().any(|node| node.spec.labels.contains_key(label))
}

pub(super) async fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let polling = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIME_LIMIT, polling).await.unwrap_or_else(|_| panic!("timed out while waiting for {what}"));
}

/// Waits for a leader, and returns its index in `hosts`.
pub(super) async fn leader(hosts: &[TestHost]) -> usize {
    let mut leader = None;
    wait_for("a leader", || {
        leader = hosts.iter().position(|host| host.manager.as_ref().is_some_and(Manager::leads));
        leader.is_some()
    })
    .await;
    leader.unwrap()
}

pub(super) async fn three_hosts() -> Vec<TestHost> {
    let first = new_cluster().await;
    let second = join_host(&first).await;
    let third = join_host(&first).await;
    let hosts = vec![first, second, third];
    // Manager 2 may not have learned yet that manager 3 has become a voter.
    let knows_all = |host: &TestHost| host.manager().group().voters().count() == 3;
    wait_for("all managers to know all voters", || hosts.iter().all(knows_all)).await;
    hosts
}

pub(super) async fn shut_down(hosts: Vec<TestHost>) {
    for host in hosts {
        if let Some(manager) = host.manager {
            manager.shutdown().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_of_three_elects_a_new_leader_after_a_failure() {
    let mut hosts = three_hosts().await;
    let first = leader(&hosts).await;
    add_label(&hosts[first], "one").await.unwrap();
    wait_for("all managers to have the write", || hosts.iter().all(|host| has_label(host, "one"))).await;
    assert_eq!(hosts[0].manager().summary().unwrap().managers, 3);
    hosts[first].stop().await;
    let second = leader(&hosts).await;
    wait_for("the loops of the new leader", || hosts[second].manager().leads()).await;
    add_label(&hosts[second], "two").await.unwrap();
    hosts[first].start().await;
    wait_for("the old leader to have the write", || has_label(&hosts[first], "two")).await;
    assert!(!hosts[first].manager().leads());
    assert_matches!(add_label(&hosts[first], "three").await, Err(ProposeError::NotLeader));
    shut_down(hosts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_that_leaves_is_removed_from_the_voters() {
    let mut hosts = three_hosts().await;
    let leaving = (leader(&hosts).await + 1) % 3;
    let former = hosts.remove(leaving);
    former.manager().leave(false).await.unwrap();
    shut_down(vec![former]).await;
    let now = leader(&hosts).await;
    assert_eq!(hosts[now].manager().summary().unwrap().managers, 2);
    let leaving = hosts.remove(now);
    leaving.manager().leave(false).await.unwrap();
    shut_down(vec![leaving]).await;
    let last = leader(&hosts).await;
    add_label(&hosts[last], "alone").await.unwrap();
    let error = hosts[last].manager().leave(false).await.unwrap_err().to_string();
    assert!(error.contains("quorum"), "{error}");
    shut_down(hosts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_with_an_unreachable_address_cannot_join() {
    let first = new_cluster().await;
    let (dir, listen, identity) = (manager_dir(), free_address(), manager_certificate(&first).await);
    let mut config = config(&dir, listen, identity, vec![first.config.advertise.clone()]);
    config.advertise = free_address().to_string();
    let error = Manager::join(config.clone(), &Default::default()).await.unwrap_err().to_string();
    assert!(error.contains("nobody answers at") && error.contains("--advertise-addr"), "{error}");
    assert_eq!(first.manager().group().members.len(), 1, "the group has no other member");
    config.identity = manager_certificate(&first).await;
    config.state_dir = dir.path().join("another");
    config.advertise = first.config.advertise.clone();
    let error = Manager::join(config, &Default::default()).await.unwrap_err().to_string();
    assert!(error.contains("another machine answers"), "{error}");
    assert_eq!(first.manager().summary().unwrap().managers, 1);
    add_label(&first, "alone").await.unwrap();
    shut_down(vec![first]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_can_restart_with_another_address() {
    let mut hosts = three_hosts().await;
    let moving = (leader(&hosts).await + 1) % 3;
    hosts[moving].stop().await;
    let listen = free_address();
    hosts[moving].config.listen = listen;
    hosts[moving].config.advertise = listen.to_string();
    hosts[moving].start().await;
    let leading = leader(&hosts).await;
    let node = hosts[moving].config.identity.node;
    wait_for("the new address in the state", || {
        let state = hosts[leading].manager().store().read();
        state.node(node).and_then(|node| node.manager.as_ref()).is_some_and(|m| m.address == listen.to_string())
    })
    .await;
    add_label(&hosts[leading], "moved").await.unwrap();
    wait_for("the moved manager to have the write", || has_label(&hosts[moving], "moved")).await;
    shut_down(hosts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_with_a_lost_log_rejoins_with_a_new_raft_id() {
    let mut hosts = three_hosts().await;
    let leading = leader(&hosts).await;
    let (removed, other) = ((leading + 1) % 3, leading);
    hosts[removed].stop().await;
    std::fs::remove_dir_all(&hosts[removed].config.state_dir).unwrap();
    let error = Manager::open(hosts[removed].config.clone()).await.unwrap_err();
    assert!(error.is_empty(), "{error:?}");
    hosts[removed].config.managers = vec![hosts[other].config.advertise.clone()];
    hosts[removed].manager = Some(Manager::join(hosts[removed].config.clone(), &Default::default()).await.unwrap());
    wait_for("the removal of the old member", || {
        let leading = hosts.iter().find(|host| host.manager().leads());
        let group = leading.map(|host| host.manager().group()).unwrap_or_default();
        group.voters().count() == 3 && group.members.len() == 3
    })
    .await;
    shut_down(hosts).await;
}

/// Changes the role of a node as a user would, and waits until the change is complete.
async fn set_role(host: &TestHost, node: NodeId, role: NodeRole) {
    let store = host.manager().store();
    let current = store.read().node(node).cloned().unwrap();
    let spec = NodeSpec { role, ..current.spec.clone() };
    let change = Change::SetNodeSpec { node, if_version: current.meta.version, spec };
    store.propose(Transaction { changes: vec![change], at: sys::now() }).await.unwrap();
    wait_for("the role to change", || {
        let state = store.read();
        state.node(node).is_some_and(|node| node.role == role && node.manager.is_none())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_manager_notices_that_it_was_removed() {
    let mut hosts = three_hosts().await;
    let leading = leader(&hosts).await;
    let (removed, node) = ((leading + 1) % 3, hosts[(leading + 1) % 3].config.identity.node);
    hosts[removed].stop().await;
    set_role(&hosts[leading], node, NodeRole::Worker).await;
    set_role(&hosts[leading], node, NodeRole::Manager).await;
    hosts[removed].start().await;
    let retired = hosts[removed].manager().store().watch_retired();
    wait_for("the manager to learn of its removal", || *retired.borrow() == Some(RetiredReason::Removed)).await;
    assert!(
        hosts
            .iter()
            .enumerate()
            .all(|(host, _)| host == removed || hosts[host].manager().store().watch_retired().borrow().is_none())
    );
    hosts[removed].stop().await;
    std::fs::remove_dir_all(&hosts[removed].config.state_dir).unwrap();
    hosts[removed].config.managers = vec![hosts[leading].config.advertise.clone()];
    hosts[removed].manager = Some(Manager::join(hosts[removed].config.clone(), &Default::default()).await.unwrap());
    wait_for("three voters", || hosts[removed].manager().group().voters().count() == 3).await;
    shut_down(hosts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_manager_uses_the_raft_options_of_the_cluster() {
    let raft = RaftTiming { heartbeat: Duration::from_millis(40), election: Duration::from_millis(700) };
    let first = new_cluster_with(raft).await;
    let (dir, listen, identity) = (manager_dir(), free_address(), manager_certificate(&first).await);
    let config = config(&dir, listen, identity, vec![first.config.advertise.clone()]);
    let manager = Manager::start(StartMode::Join, &config, RaftOptions::default()).await.unwrap();
    manager.join_group().await.unwrap();
    wait_for("the manager to use the options of the cluster", || {
        manager.summary().is_some_and(|summary| summary.raft == raft.into())
    })
    .await;
    wait_for("the second voter", || manager.group().voters().count() == 2).await;
    add_label(&first, "there").await.unwrap();
    let host = TestHost::new(manager, config, dir);
    wait_for("the new manager to have the write", || has_label(&host, "there")).await;
    assert_eq!(host.manager().read_only(), None);
    shut_down(vec![first, host]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_manager_notices_that_it_was_removed() {
    let hosts = three_hosts().await;
    let leading = leader(&hosts).await;
    let removed = (leading + 1) % 3;
    set_role(&hosts[leading], hosts[removed].config.identity.node, NodeRole::Worker).await;
    let retired = hosts[removed].manager().store().watch_retired();
    wait_for("the manager to learn of its removal", || *retired.borrow() == Some(RetiredReason::Removed)).await;
    add_label(&hosts[leading], "without it").await.unwrap();
    shut_down(hosts).await;
}

//! Tests with large states and large numbers of objects. Such sizes have caused failures in other
//! orchestrators.

use std::time::Duration;

use skep_proto::model::{NodeState, TaskState};
use skep_proto::pb;
use skep_proto::pb::control_client::ControlClient;
use tokio::task::JoinSet;

use super::client::{NodeCredentials, World, channel, open_session, signing_request};
use super::group::{TestHost, add_label, has_label, join_host, leader, new_cluster, shut_down, three_hosts, wait_for};
use super::services::{replicated, run_agent};
use crate::Manager;
use crate::fixture::records::{self, node, service};
use skep_manager_state::store::{Change, Store, Transaction};
use skep_manager_state::sys;

const LONG_HEARTBEAT: Duration = Duration::from_secs(60);

/// Adds a worker to the cluster through this manager, and returns the worker's credentials.
async fn join_worker(manager: &Manager) -> NodeCredentials {
    let root = manager.store().read().cluster().unwrap().root_certificate.clone();
    let (csr, key) = signing_request();
    let join = pb::JoinRequest { token: manager.worker_token().unwrap(), csr, ..Default::default() };
    let mut ca = pb::ca_client::CaClient::new(channel(manager.address(), &root, None).await);
    let reply = ca.join(join).await.unwrap().into_inner();
    let id = skep_proto::model::NodeId::from_bytes(&reply.node_id).unwrap();
    NodeCredentials { id, certificate: reply.certificate, key }
}

/// Adds this number of workers to the cluster. The workers execute their tasks immediately.
async fn join_workers(manager: &Manager, count: usize) -> JoinSet<()> {
    let mut all = JoinSet::new();
    for _ in 0..count {
        let member = join_worker(manager).await;
        let root = manager.store().read().cluster().unwrap().root_certificate.clone();
        let agent = open_session(channel(manager.address(), &root, Some(&member)).await, &member).await;
        all.spawn(run_agent(agent));
        let store = manager.store().clone();
        wait_for("the worker to be ready", || {
            store.read().node(member.id).is_some_and(|node| node.status.state == NodeState::Ready)
        })
        .await;
    }
    all
}

fn running(store: &Store) -> usize {
    store.read().tasks().filter(|task| task.status.state == TaskState::Running).count()
}

async fn create(manager: &Manager, name: &str, replicas: u32) {
    let request = pb::CreateServiceRequest { spec: Some(Box::new(replicated(name, replicas))), ..Default::default() };
    ControlClient::new(manager.control()).create_service(request).await.unwrap();
}

/// In some orchestrators, new managers cannot join once the state exceeds 4 MB, because the state
/// no longer fits into one message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_can_join_a_cluster_with_a_very_large_state() {
    let first = new_cluster().await;
    for number in 0..32 {
        let mut big = node(1_000 + number);
        big.certificate = "x".repeat(512 << 10);
        let change = Change::PutNode(Box::new(big));
        let store = first.manager().store();
        store.propose(Transaction { changes: vec![change], at: sys::now() }).await.unwrap();
    }
    let mut second = join_host(&first).await;
    let nodes = |host: &TestHost| host.manager().store().read().nodes().count();
    assert_eq!((nodes(&first), nodes(&second)), (34, 34));
    add_label(&first, "after").await.unwrap();
    wait_for("the second manager to have the write", || has_label(&second, "after")).await;
    second.stop().await;
    second.start().await;
    assert_eq!(nodes(&second), 34, "the state must be on the disk");
    shut_down(vec![first, second]).await;
}

/// Guards against a bug of other orchestrators: a busy leader sends its heartbeats too late, so the
/// managers elect a new leader, which is soon just as busy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn creating_a_thousand_tasks_does_not_cause_an_election() {
    let hosts = three_hosts().await;
    let leading = leader(&hosts).await;
    let manager = hosts[leading].manager();
    let agents = join_workers(manager, 5).await;
    let term = manager.group().leadership.term;
    create(manager, "web", 1_000).await;
    wait_for("all tasks to run", || running(manager.store()) == 1_000).await;
    assert_eq!(manager.group().leadership.term, term, "there must be no election");
    assert!(manager.leads());
    drop(agents);
    shut_down(hosts).await;
}

/// Guards against a bug of other orchestrators: they check all services after every change, so
/// changes are slow in a cluster with a few hundred services.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_service_starts_quickly_among_five_thousand_services() {
    let world = World::new(LONG_HEARTBEAT).await;
    let member = world.join().await;
    let agent = world.open_session(&member).await;
    world.wait_for_node(member.id, NodeState::Ready).await;
    let mut agents = JoinSet::new();
    agents.spawn(run_agent(agent));
    for hundred in 0..50 {
        let create = |number| records::create(service(number, &format!("s{number}")));
        world.propose((hundred * 100..(hundred + 1) * 100).map(create).collect()).await;
    }
    wait_for("all services to run", || running(&world.store) == 5_000).await;
    let before = world.store.read().index();
    let mut control = ControlClient::new(world.connect(Some(&world.first_manager())).await);
    control
        .create_service(pb::CreateServiceRequest {
            spec: Some(Box::new(replicated("one-more", 1))),
            ..Default::default()
        })
        .await
        .unwrap();
    wait_for("the new service to run", || running(&world.store) == 5_001).await;
    let written = world.store.read().index() - before;
    assert!(written < 20, "the new service caused {written} log entries");
    drop(agents);
    world.server.close().await;
}

/// Guards against a bug of other orchestrators: a new leader overloads itself by writing one log
/// entry for each pending task.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_writes_no_raft_entries_for_pending_tasks() {
    let mut host = new_cluster().await;
    for number in 0..300 {
        let mut spec = replicated(&format!("s{number}"), 2);
        let nowhere =
            pb::Constraint { key: "node.hostname".into(), equal: true, value: "nowhere".into(), ..Default::default() };
        let placement = pb::Placement { constraints: vec![nowhere], ..Default::default() };
        spec.task.as_mut().unwrap().placement = Some(placement);
        let mut control = ControlClient::new(host.manager().control());
        control
            .create_service(pb::CreateServiceRequest { spec: Some(Box::new(spec)), ..Default::default() })
            .await
            .unwrap();
    }
    wait_for("all tasks to be created", || host.manager().store().read().task_count() == 600).await;
    host.stop().await;
    host.start().await;
    wait_for("the manager to lead", || host.manager().leads()).await;
    let before = host.manager().store().read().index();
    // The new leader checks the whole state before it creates new tasks.
    create(host.manager(), "new", 2).await;
    wait_for("the new tasks to be created", || host.manager().store().read().task_count() == 602).await;
    let written = host.manager().store().read().index() - before;
    assert!(written < 10, "the leader wrote {written} entries");
    shut_down(vec![host]).await;
}

/// Guards against a bug of other orchestrators: the first manager to start does not respond until
/// the other managers are running.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_manager_knows_the_raft_members_without_a_quorum() {
    let mut hosts = three_hosts().await;
    add_label(&hosts[leader(&hosts).await], "before").await.unwrap();
    for host in &mut hosts {
        host.stop().await;
    }
    hosts[1].start().await;
    let group = hosts[1].manager().group();
    assert_eq!(
        (group.voters().count(), group.leadership.leader),
        (3, None),
        "the manager knows its group and has no leader yet"
    );
    shut_down(hosts).await;
}

//! Tests a complete agent with a fake manager and simulated containers.
#![expect(clippy::unwrap_used, reason = "a test that cannot continue must fail")]
#![expect(clippy::disallowed_methods, reason = "driver: runs complete agents")]

mod fake;
mod join;

use std::assert_matches;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use fake::{HEARTBEAT_MS, Manager, Plain, Session, TIMEOUT, id, set};
use skep_agent::identity::Identity;
use skep_agent::order::Exited;
use skep_agent::sim::{SimConfig, SimExecutor};
use skep_agent::{Agent, AgentConfig};
use skep_proto::model::{ClusterEpoch, ClusterId, DesiredState, NodeId, NodeRole, TaskId, TaskState};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as FromAgent;
use skep_proto::pb::manager_message::Message as ToAgent;
use skep_proto::proof::{epoch_name, removed_name};

/// The trusted root certificate and its private key.
static ROOT: LazyLock<(rcgen::KeyPair, String)> = LazyLock::new(|| {
    let key = rcgen::KeyPair::generate().unwrap();
    let root = rcgen::CertificateParams::default().self_signed(&key).unwrap().pem();
    (key, root)
});

/// Creates a proof for the statement `name`, as a manager does. The proof is a certificate that is
/// signed with the root key.
fn proof_of(name: String) -> String {
    let root = rcgen::CertificateParams::default();
    let issuer = rcgen::Issuer::from_params(&root, &ROOT.0);
    let mut params = rcgen::CertificateParams::new([name]).unwrap();
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
    params.signed_by(&ROOT.0, &issuer).unwrap().pem()
}

fn config(dir: &Path, managers: &[&str]) -> AgentConfig {
    let identity = Identity {
        node: NodeId::new(9),
        cluster: ClusterId::new(1),
        role: NodeRole::Worker,
        certificate: String::new(),
        key: String::new(),
        root: ROOT.1.clone(),
    };
    AgentConfig {
        data_path_address: None,
        named: Vec::new(),
        data_dir: dir.to_owned(),
        vault: skep_agent::vault::Vault::at(dir),
        identity: Arc::new(identity),
        managers: managers.iter().map(ToString::to_string).collect(),
        address: String::new(),
        hostname: Some("here".into()),
        labels: [("a".to_owned(), "b".to_owned())].into(),
        version: "1".into(),
    }
}

async fn start(dir: &Path, manager: &Manager, executor: &Arc<SimExecutor>) -> Agent {
    Agent::start_with(config(dir, &[&manager.address]), Arc::clone(executor) as _, Arc::new(Plain), None).await.unwrap()
}

async fn wait_for(what: &str, condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, poll).await.unwrap_or_else(|_| panic!("timed out while waiting until {what}"));
}

/// Returns an agent with running tasks, and the agent's session.
async fn running(dir: &Path, manager: &mut Manager, executor: &Arc<SimExecutor>, tasks: &[TaskId]) -> (Agent, Session) {
    let agent = start(dir, manager, executor).await;
    let mut session = manager.session().await;
    session.welcome(&[]).await;
    session.send(set("hello", tasks, DesiredState::Running)).await;
    session.until(tasks.to_vec(), TaskState::Running).await;
    (agent, session)
}

fn ids(range: std::ops::Range<u128>) -> Vec<TaskId> {
    range.map(id).collect()
}

#[tokio::test]
async fn agent_creates_only_a_few_containers_at_the_same_time() {
    let (dir, mut manager) = (tempfile::tempdir().unwrap(), Manager::start().await);
    let slow = SimConfig { prepare: Duration::from_millis(20), ..SimConfig::default() };
    let executor = Arc::new(SimExecutor::new(slow));
    let tasks = ids(1..51);
    let (agent, session) = running(dir.path(), &mut manager, &executor, &tasks).await;
    assert_eq!((executor.running(), executor.counts().preparing_max), (tasks, 8));
    assert!(session.statuses.values().all(|s| s.pid > 0 && !s.container_id.is_empty()));
    agent.shutdown(false).await.unwrap();
}

/// The download of an image can take minutes. The download must not delay other tasks. Also, the
/// task that needs the image can be removed before the download has ended.
#[tokio::test]
async fn slow_image_download_does_not_delay_other_tasks() {
    let (dir, mut manager) = (tempfile::tempdir().unwrap(), Manager::start().await);
    let executor = Arc::default();
    let agent = start(dir.path(), &manager, &executor).await;
    let mut session = manager.session().await;
    session.welcome(&[]).await;
    session.send(set("endless", &ids(1..20), DesiredState::Running)).await;
    session.until(ids(1..20), TaskState::Preparing).await;
    session.send(set("hello", &ids(20..22), DesiredState::Running)).await;
    session.until(ids(20..22), TaskState::Running).await;
    let view = agent.view();
    wait_for("the unwanted tasks are gone", || view.borrow().tasks == 2).await;
    session.send(set("endless", &ids(30..31), DesiredState::Running)).await;
    session.until(ids(30..31), TaskState::Preparing).await;
    // Shutdown must cancel the download. If it waited for the download, this timeout would expire.
    tokio::time::timeout(Duration::from_secs(4), agent.shutdown(false)).await.unwrap().unwrap();
}

#[tokio::test]
async fn agent_describes_the_node_before_sending_heartbeats() {
    let (dir, mut manager) = (tempfile::tempdir().unwrap(), Manager::start().await);
    let agent = start(dir.path(), &manager, &Arc::default()).await;
    let mut session = manager.session().await;
    let description = session.welcome_with_heartbeat(&[], 200).await.description.unwrap();
    assert_eq!((description.hostname.as_str(), description.engine_labels["a"].as_str()), ("here", "b"));
    for _ in 0..3 {
        assert_matches!(session.receive().await, Some(FromAgent::Heartbeat(_)));
    }
    agent.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn agent_reports_a_readable_reason_for_a_failed_task() {
    let (dir, mut manager) = (tempfile::tempdir().unwrap(), Manager::start().await);
    let executor = Arc::default();
    let (agent, mut session) = running(dir.path(), &mut manager, &executor, &ids(1..3)).await;
    executor.exit(id(1), Exited { code: 3, ..Exited::default() });
    executor.exit(id(2), Exited::default());
    session.until([id(1)], TaskState::Failed).await;
    session.until([id(2)], TaskState::Complete).await;
    assert_eq!(session.statuses[&id(1)].error, "task: non-zero exit (3)");
    assert_eq!(session.statuses[&id(2)].exit_code, Some(0));
    drop(session);
    let mut session = manager.session().await;
    session.welcome(&[]).await;
    session.send(set("missing", &ids(5..6), DesiredState::Running)).await;
    session.until([id(5)], TaskState::Rejected).await;
    assert_eq!(session.statuses[&id(5)].error, "no such image: missing");
    agent.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn agent_resends_all_task_statuses_in_a_new_session() {
    let (dir, mut manager) = (tempfile::tempdir().unwrap(), Manager::start().await);
    let executor = Arc::default();
    let tasks = ids(1..4);
    let (agent, session) = running(dir.path(), &mut manager, &executor, &tasks).await;
    drop(session);
    let mut session = manager.session().await;
    session.welcome(&[]).await;
    session.until(tasks, TaskState::Running).await;
    assert_eq!(executor.counts().started, 3, "nothing was started again");
    agent.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn task_exit_is_reported_after_a_reconnect() {
    let (dir, mut manager) = (tempfile::tempdir().unwrap(), Manager::start().await);
    let executor = Arc::default();
    let (agent, session) = running(dir.path(), &mut manager, &executor, &ids(1..3)).await;
    let mut second = Manager::start().await;
    let addresses = [manager.address.clone(), second.address.clone()];
    session.send(ToAgent::EndSession(pb::EndSession::default())).await;
    let mut session = manager.session().await;
    session.welcome(&addresses).await;
    drop((session, manager));
    executor.exit(id(1), Exited { code: 9, ..Exited::default() });
    let mut session = second.session().await;
    session.welcome(&addresses).await;
    session.until([id(1)], TaskState::Failed).await;
    session.until([id(2)], TaskState::Running).await;
    agent.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn agent_remembers_the_leader_after_a_redirect() {
    let (dir, mut manager) = (tempfile::tempdir().unwrap(), Manager::start().await);
    let mut leader = Manager::start().await;
    let agent = start(dir.path(), &manager, &Arc::default()).await;
    let mut session = manager.session().await;
    session.receive().await;
    session
        .send(ToAgent::EndSession(pb::EndSession { leader: leader.address.clone(), ..pb::EndSession::default() }))
        .await;
    let mut session = leader.session().await;
    session.welcome(std::slice::from_ref(&leader.address)).await;
    let view = agent.view();
    wait_for("the leader is shown", || view.borrow().manager.as_ref() == Some(&leader.address)).await;
    agent.shutdown(false).await.unwrap();
    let nobody = config(dir.path(), &[]);
    let agent = Agent::start_with(nobody, Arc::<SimExecutor>::default() as _, Arc::new(Plain), None).await.unwrap();
    leader.session().await;
    drop(agent);
}

#[tokio::test]
async fn agent_connects_to_a_newly_added_manager() {
    let (dir, mut manager) = (tempfile::tempdir().unwrap(), Manager::start().await);
    let mut other = Manager::start().await;
    let executor: Arc<SimExecutor> = Arc::default();
    let (agent, session) = running(dir.path(), &mut manager, &executor, &ids(1..3)).await;
    let addresses = vec![manager.address.clone(), other.address.clone()];
    session.send(ToAgent::Managers(pb::Managers { addresses })).await;
    let view = agent.view();
    wait_for("the other manager is known", || view.borrow().managers.contains(&other.address)).await;
    drop((session, manager));
    let mut session = other.session().await;
    session.welcome(&[]).await;
    session.until(ids(1..3), TaskState::Running).await;
    agent.shutdown(false).await.unwrap();
    let nobody = config(dir.path(), &[]);
    let agent = Agent::start_with(nobody, Arc::clone(&executor) as _, Arc::new(Plain), None).await.unwrap();
    other.session().await;
    assert_eq!(executor.counts().started, 2, "tasks are not affected");
    drop(agent);
}

#[tokio::test]
async fn restarted_daemon_keeps_the_existing_containers() {
    let (dir, mut manager) = (tempfile::tempdir().unwrap(), Manager::start().await);
    let executor: Arc<SimExecutor> = Arc::default();
    let (agent, session) = running(dir.path(), &mut manager, &executor, &ids(1..4)).await;
    let pid = session.statuses[&id(1)].pid;
    agent.shutdown(false).await.unwrap();
    assert_eq!(executor.running(), ids(1..4), "containers outlive the daemon");
    executor.exit(id(2), Exited { code: 5, ..Exited::default() });
    let agent = start(dir.path(), &manager, &executor).await;
    let mut session = manager.session().await;
    session.welcome(&[]).await;
    session.until([id(1), id(3)], TaskState::Running).await;
    session.until([id(2)], TaskState::Failed).await;
    assert_eq!((session.statuses[&id(1)].pid, session.statuses[&id(2)].exit_code), (pid, Some(5)));
    assert_eq!(executor.counts().started, 3);
    agent.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn containers_of_unknown_tasks_are_removed_at_startup() {
    let (dir, mut manager) = (tempfile::tempdir().unwrap(), Manager::start().await);
    let executor: Arc<SimExecutor> = Arc::default();
    let (agent, session) = running(dir.path(), &mut manager, &executor, &ids(1..3)).await;
    agent.shutdown(false).await.unwrap();
    drop(session);
    std::fs::remove_file(dir.path().join("agent/tasks")).unwrap();
    let agent = start(dir.path(), &manager, &executor).await;
    wait_for("the unclaimed containers are gone", || executor.containers().is_empty()).await;
    agent.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn agent_removes_unassigned_tasks_after_a_reconnect() {
    let (dir, mut manager) = (tempfile::tempdir().unwrap(), Manager::start().await);
    let executor: Arc<SimExecutor> = Arc::default();
    let (agent, session) = running(dir.path(), &mut manager, &executor, &ids(1..4)).await;
    drop(session);
    let mut session = manager.session().await;
    session.welcome(&[]).await;
    session.send(set("hello", &ids(2..3), DesiredState::Running)).await;
    wait_for("two are gone", || executor.containers() == ids(2..3)).await;
    agent.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn agent_removes_its_containers_only_when_leaving_the_swarm() {
    let (dir, mut manager) = (tempfile::tempdir().unwrap(), Manager::start().await);
    let executor: Arc<SimExecutor> = Arc::default();
    for leaving in [false, true] {
        let (agent, mut session) = running(dir.path(), &mut manager, &executor, &ids(1..4)).await;
        let departure = tokio::spawn(async move {
            loop {
                if let Some(FromAgent::Goodbye(goodbye)) = session.receive().await {
                    return goodbye.leaving;
                }
            }
        });
        agent.shutdown(leaving).await.unwrap();
        assert_eq!(departure.await.unwrap(), leaving);
        assert_eq!(executor.containers().is_empty(), leaving);
    }
    assert!(!dir.path().join("agent").exists());
}

#[tokio::test]
async fn agent_ignores_an_unsigned_node_removal_message() {
    let (dir, mut manager) = (tempfile::tempdir().unwrap(), Manager::start().await);
    let executor: Arc<SimExecutor> = Arc::default();
    let (agent, session) = running(dir.path(), &mut manager, &executor, &ids(1..2)).await;
    // Act like a removed manager: it still has a certificate, but cannot sign a proof for this
    // message.
    session.send(ToAgent::EndSession(pb::EndSession { removed: true, ..pb::EndSession::default() })).await;
    let session = manager.session().await;
    let mut view = agent.view();
    assert!(!view.borrow().removed);
    let proof = proof_of(removed_name(ClusterId::new(1), NodeId::new(9)));
    session.send(ToAgent::EndSession(pb::EndSession { removed: true, proof, ..pb::EndSession::default() })).await;
    tokio::time::timeout(TIMEOUT, view.wait_for(|view| view.removed)).await.unwrap().unwrap();
    agent.leave().await.unwrap();
    assert!(executor.containers().is_empty());
}

#[tokio::test]
async fn agent_accepts_a_newer_epoch_only_with_a_valid_signature() {
    let (dir, mut manager) = (tempfile::tempdir().unwrap(), Manager::start().await);
    let agent = start(dir.path(), &manager, &Arc::default()).await;
    let mut view = agent.view();
    let proof = proof_of(epoch_name(ClusterId::new(1), ClusterEpoch(7)));
    for (epoch, proof, remembered) in [(1 << 62, "", 0), (1 << 62, proof.as_str(), 0), (7, proof.as_str(), 7)] {
        let mut session = manager.session().await;
        session.receive().await;
        let welcome =
            pb::Welcome { heartbeat_ms: HEARTBEAT_MS, epoch, proof: proof.to_owned(), ..pb::Welcome::default() };
        session.send(ToAgent::Welcome(welcome)).await;
        let served = |view: &skep_agent::AgentView| view.manager.is_some();
        let seen = tokio::time::timeout(TIMEOUT, view.wait_for(served)).await.unwrap().unwrap().epoch;
        assert_eq!(seen, ClusterEpoch(remembered), "{epoch}");
        drop(session);
        tokio::time::timeout(TIMEOUT, view.wait_for(|view| view.manager.is_none())).await.unwrap().unwrap();
    }
    agent.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn agent_renews_its_certificate_after_a_role_change() {
    let (dir, mut manager) = (tempfile::tempdir().unwrap(), Manager::start().await);
    let executor: Arc<SimExecutor> = Arc::default();
    let (agent, session) = running(dir.path(), &mut manager, &executor, &ids(1..3)).await;
    let mut view = agent.view();
    assert_eq!(view.borrow().role, None, "the manager has not sent a role yet");
    for role in [NodeRole::Manager, NodeRole::Worker] {
        *manager.role.lock() = role;
        session
            .send(ToAgent::CertificatePolicy(pb::CertificatePolicy {
                role: pb::NodeRole::from(role).into(),
                ..Default::default()
            }))
            .await;
        let renewed = |view: &skep_agent::AgentView| view.role == Some(role) && view.identity.role == role;
        let seen = tokio::time::timeout(TIMEOUT, view.wait_for(renewed)).await.unwrap().unwrap().clone();
        assert_eq!((seen.identity.node, seen.manager.as_ref()), (NodeId::new(9), Some(&manager.address)));
        assert_eq!(
            skep_agent::identity::disk::load(&skep_agent::vault::Vault::at(dir.path())).unwrap().unwrap().role,
            role
        );
    }
    assert_eq!(executor.counts().started, 2, "tasks are not affected");
    agent.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn agent_does_not_start_with_a_damaged_task_list() {
    let (dir, manager) = (tempfile::tempdir().unwrap(), Manager::start().await);
    std::fs::create_dir_all(dir.path().join("agent")).unwrap();
    std::fs::write(dir.path().join("agent/tasks"), b"garbage").unwrap();
    let executor: Arc<SimExecutor> = Arc::default();
    let result = Agent::start_with(config(dir.path(), &[&manager.address]), executor as _, Arc::new(Plain), None).await;
    assert!(result.unwrap_err().to_string().contains("move the file away"));
}

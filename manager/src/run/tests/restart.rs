//! Tests in which a manager with Raft is stopped and started again.

use std::assert_matches;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use skep_proto::model::{Availability, ClusterEpoch, ClusterSpec, NodeDescription};
use skep_proto::pb;
use skep_proto::pb::control_client::ControlClient;
use tonic::Code;

use super::services::replicated;
use crate::{Manager, ManagerConfig, ManagerError, NewCluster, NodeIdentity};
use skep_manager_state::feature::NEWEST;

const ANY_PORT: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 0);

fn new_cluster(state_dir: &Path, listen: SocketAddr) -> NewCluster {
    NewCluster {
        state_dir: state_dir.to_owned(),
        listen,
        advertise: "10.0.0.1:2377".into(),
        availability: Availability::Active,
        spec: ClusterSpec::default(),
        description: NodeDescription { hostname: "m1".into(), ..NodeDescription::default() },
        lock: skep_proto::model::Autolock::default(),
        node_key: None,
        newest_level: NEWEST,
    }
}

fn config(state_dir: &Path, advertise: &str, identity: NodeIdentity) -> ManagerConfig {
    let (state_dir, advertise) = (state_dir.to_owned(), advertise.to_owned());
    ManagerConfig {
        state_dir,
        identity,
        listen: ANY_PORT.into(),
        advertise,
        managers: Vec::new(),
        node_key: None,
        newest_level: NEWEST,
        epoch: ClusterEpoch::default(),
    }
}

async fn create(manager: &Manager, name: &str) -> Result<(), tonic::Status> {
    let request = pb::CreateServiceRequest { spec: Some(Box::new(replicated(name, 2))), ..Default::default() };
    ControlClient::new(manager.control()).create_service(request).await.map(|_| ())
}

#[tokio::test]
async fn acknowledged_changes_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (manager, identity) = Manager::create_cluster(new_cluster(dir.path(), ANY_PORT.into())).await.unwrap();
    create(&manager, "web").await.unwrap();
    let token = manager.worker_token();
    manager.shutdown().await;
    let manager = Manager::open(config(dir.path(), "10.0.0.2:2377", identity.clone())).await.unwrap();
    assert!(manager.leads());
    assert_eq!(manager.worker_token(), token);
    assert_eq!(create(&manager, "web").await.unwrap_err().code(), Code::AlreadyExists);
    let node = manager.store().read().node(identity.node).cloned().unwrap();
    assert_eq!(node.manager.as_ref().unwrap().address, "10.0.0.2:2377", "the manager must report its new address");
    let counts = manager.summary().unwrap();
    assert_eq!((counts.nodes, counts.managers), (1, 1));
    manager.shutdown().await;
}

#[tokio::test]
async fn new_cluster_does_not_overwrite_an_existing_state() {
    let dir = tempfile::tempdir().unwrap();
    let (manager, _) = Manager::create_cluster(new_cluster(dir.path(), ANY_PORT.into())).await.unwrap();
    manager.shutdown().await;
    let second_attempt = Manager::create_cluster(new_cluster(dir.path(), ANY_PORT.into())).await;
    assert_matches!(second_attempt, Err(ManagerError::NotEmpty));
}

#[tokio::test]
async fn cluster_creation_can_be_retried_after_a_port_conflict() {
    let port_in_use = std::net::TcpListener::bind(ANY_PORT).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let error = Manager::create_cluster(new_cluster(dir.path(), port_in_use.local_addr().unwrap())).await.unwrap_err();
    let text = skep_proto::chain::chain(&error).to_string();
    assert!(text.contains("listen on 127.0.0.1:") && text.contains("in use"), "{text}");
    assert!(text.contains("--listen-addr"), "{text}");
    let (manager, _) = Manager::create_cluster(new_cluster(dir.path(), ANY_PORT.into())).await.unwrap();
    manager.shutdown().await;
}

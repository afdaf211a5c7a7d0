//! A group of test managers in which only Raft is faked. The managers share one store, and the test
//! sets the leader. They forward calls to each other over TLS on the loopback interface.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use skep_proto::model::{
    Availability, ClusterSpec, ManagerStatus, Meta, Node, NodeDescription, NodeId, NodeRole, NodeSpec, NodeState,
    NodeStatus,
};
use skep_proto::pb;
use skep_proto::pb::ca_client::CaClient;
use tokio::sync::watch;
use tonic::transport::Channel;

use super::super::client::{NodeCredentials, channel, signing_request};
use crate::fixture::run::FakeConsensus;
use crate::run::{LocalApi, ManagerServer, ServerContext};
use skep_manager_state::net::{Dialer, client_config};
use skep_manager_state::store::{Change, Store, Transaction, testing};
use skep_manager_swarm::ca::certificate::Root;
use skep_manager_swarm::ca::{ClusterOptions, InitialCluster, NodeIdentity, Subject, sign_request};

/// The state that all managers of the group share.
pub(super) struct TestCluster {
    pub(super) store: Store,
    pub(super) root: String,
    first_manager: NodeIdentity,
}

/// Replaces Raft for one manager: the test sets the leader and the reachable members.
pub(super) struct FakeRaft {
    pub(super) id: u64,
    pub(super) leader: watch::Sender<Option<u64>>,
    pub(super) reachable: watch::Sender<BTreeSet<u64>>,
    consensus: Arc<FakeConsensus>,
}

impl FakeRaft {
    pub(super) fn new(id: u64, leader: Option<u64>) -> Self {
        let (leader_sender, reachable) = (watch::Sender::new(leader), watch::Sender::new(BTreeSet::from([id])));
        Self { id, leader: leader_sender, reachable, consensus: Arc::new(FakeConsensus::new(id, leader == Some(id))) }
    }

    /// Sets the current leader.
    pub(super) fn set_leader(&self, leader: Option<u64>) {
        self.consensus.set_leader(leader == Some(self.id));
        self.leader.send_replace(leader);
    }
}

impl TestCluster {
    pub(super) async fn new() -> Self {
        let options = ClusterOptions {
            spec: ClusterSpec { heartbeat: Duration::from_secs(60), ..ClusterSpec::default() },
            description: description("m1"),
            availability: Availability::Active,
            advertise: String::new(),
            lock: skep_proto::model::Autolock::default(),
            feature_level: skep_manager_state::feature::NEWEST,
        };
        let initial_cluster = InitialCluster::generate(&options).unwrap();
        let store = testing::start();
        store.propose(initial_cluster.transaction(1)).await.unwrap();
        let first_manager = initial_cluster.identity().clone();
        Self { store, root: first_manager.root.clone(), first_manager }
    }

    /// Returns the identity of manager `number`, and adds the manager to the state. Manager 1
    /// created the cluster, so it is already in the state.
    pub(super) async fn identity(&self, number: u64) -> NodeIdentity {
        if number == 1 {
            return self.first_manager.clone();
        }
        let node = NodeId::new(u128::from(number));
        let identity = self.sign_manager(node);
        let role = NodeRole::Manager;
        let new = Node {
            id: node,
            meta: Meta::default(),
            spec: NodeSpec {
                name: String::new(),
                labels: std::collections::BTreeMap::new(),
                availability: Availability::Active,
                role,
            },
            description: description(&format!("m{number}")),
            status: NodeStatus::new(NodeState::Unknown, "", ""),
            role,
            manager: None,
            certificate: identity.certificate.clone(),
            proven_key: None,
        };
        self.put_node(new).await;
        identity
    }

    /// Signs a manager's certificate. The node need not be in the state.
    pub(super) fn sign_manager(&self, node: NodeId) -> NodeIdentity {
        let cluster = self.store.read().cluster().cloned().unwrap();
        let (csr, key) = signing_request();
        let subject = Subject { node, role: NodeRole::Manager, cluster: cluster.id };
        let certificate = sign_request(&Root::of(&cluster), &csr, subject, skep_manager_state::sys::now()).unwrap();
        NodeIdentity { node, cluster: cluster.id, certificate, key, root: self.root.clone() }
    }

    /// Stores the address of a manager.
    pub(super) async fn set_address(&self, node: NodeId, raft_id: u64, address: SocketAddr) {
        let mut known = Node::clone(self.store.read().node(node).unwrap());
        known.manager = Some(ManagerStatus { raft_id, address: address.to_string() });
        self.put_node(known).await;
    }

    pub(super) async fn put_node(&self, node: Node) {
        let changes = vec![Change::PutNode(Box::new(node))];
        self.store.propose(Transaction { changes, at: skep_manager_state::sys::now() }).await.unwrap();
    }

    /// Adds a worker to the cluster through the manager at this address.
    pub(super) async fn join(&self, at: SocketAddr) -> NodeCredentials {
        let (csr, key) = signing_request();
        let token = self.store.read().cluster().unwrap().worker_token.clone();
        let request = pb::JoinRequest { token, csr, ..Default::default() };
        let reply = CaClient::new(channel(at, &self.root, None).await).join(request).await.unwrap().into_inner();
        NodeCredentials { id: NodeId::from_bytes(&reply.node_id).unwrap(), certificate: reply.certificate, key }
    }
}

pub(super) fn credentials(identity: &NodeIdentity) -> NodeCredentials {
    let NodeIdentity { node, certificate, key, .. } = identity.clone();
    NodeCredentials { id: node, certificate, key }
}

fn description(hostname: &str) -> NodeDescription {
    NodeDescription { hostname: hostname.into(), ..NodeDescription::default() }
}

/// A manager with all services, but without Raft.
pub(super) struct TestManager {
    pub(super) raft: FakeRaft,
    pub(super) server: ManagerServer,
    pub(super) identity: NodeIdentity,
}

/// A group of managers. Their Raft ids start at 1.
pub(super) struct TestGroup {
    pub(super) cluster: TestCluster,
    pub(super) managers: Vec<TestManager>,
}

impl TestGroup {
    /// Starts this number of managers. The first manager is the leader.
    pub(super) async fn new(count: u64) -> Self {
        let cluster = TestCluster::new().await;
        let mut managers = Vec::new();
        for id in 1..=count {
            let (identity, raft) = (cluster.identity(id).await, FakeRaft::new(id, Some(1)));
            let NodeIdentity { certificate, key, root, .. } = &identity;
            let dialer = Dialer::new(client_config(certificate, key, root).unwrap());
            let context = ServerContext {
                store: cluster.store.clone(),
                consensus: raft.consensus.clone(),
                raft: None,
                leadership: raft.consensus.leadership(),
                leader: raft.leader.subscribe(),
                reachable: raft.reachable.subscribe(),
                dialer,
            };
            let server = ManagerServer::open(context, (Ipv4Addr::LOCALHOST, 0).into(), &identity).await.unwrap();
            cluster.set_address(identity.node, id, server.address()).await;
            managers.push(TestManager { raft, server, identity });
        }
        Self { cluster, managers }
    }

    pub(super) fn manager(&self, id: u64) -> &TestManager {
        self.managers.iter().find(|manager| manager.raft.id == id).unwrap()
    }

    /// Tells all managers who the leader is.
    pub(super) fn set_leader(&self, leader: Option<u64>) {
        for manager in &self.managers {
            manager.raft.set_leader(leader);
        }
    }

    /// Returns the API on the local socket of this manager's daemon.
    pub(super) fn local(&self, id: u64) -> LocalApi {
        self.manager(id).server.control()
    }

    pub(super) async fn connect(&self, id: u64, credentials: Option<&NodeCredentials>) -> Channel {
        channel(self.manager(id).server.address(), &self.cluster.root, credentials).await
    }
}

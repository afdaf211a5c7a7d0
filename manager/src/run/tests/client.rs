//! Test helpers: a manager that has a store but no Raft, and nodes that connect to this manager
//! over TLS on the loopback interface.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rcgen::{CertificateParams, KeyPair};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use skep_proto::model::{Availability, ClusterSpec, Node, NodeDescription, NodeId, NodeRole, NodeState};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as FromAgent;
use skep_proto::pb::ca_client::CaClient;
use skep_proto::pb::dispatcher_client::DispatcherClient;
use skep_proto::pb::manager_message::Message as FromManager;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio_rustls::TlsConnector;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use crate::fixture::run::FakeConsensus;
use crate::run::{ManagerServer, ServerContext};
use skep_manager_state::net::{self, Dialer};
use skep_manager_state::store::{Change, Store, Transaction, testing};
use skep_manager_swarm::ca::certificate::{Root, sign_for_key};
use skep_manager_swarm::ca::{ClusterOptions, InitialCluster, NodeIdentity, Subject};

/// Time limit for each wait in the tests. The limit is sufficient on a busy machine.
pub(super) const TIME_LIMIT: Duration = Duration::from_secs(60);

pub(super) struct World {
    pub(super) store: Store,
    pub(super) server: ManagerServer,
    pub(super) first_manager: NodeIdentity,
    consensus: Arc<FakeConsensus>,
    leader: watch::Sender<Option<u64>>,
}

/// The credentials of a node that has joined.
#[derive(Clone, Debug)]
pub(super) struct NodeCredentials {
    pub(super) id: NodeId,
    pub(super) certificate: String,
    pub(super) key: String,
}

/// The agent's side of a session.
pub(super) struct Agent {
    pub(super) out: mpsc::Sender<pb::AgentMessage>,
    pub(super) inbound: Streaming<pb::ManagerMessage>,
}

impl World {
    /// Creates a cluster with one manager. Pass a short `heartbeat` interval if the test needs
    /// silent nodes to be detected quickly.
    pub(super) async fn new(heartbeat: Duration) -> Self {
        let options = ClusterOptions {
            spec: ClusterSpec { heartbeat, ..ClusterSpec::default() },
            description: NodeDescription { hostname: "m1".into(), ..NodeDescription::default() },
            availability: Availability::Active,
            advertise: "127.0.0.1:2377".into(),
            lock: skep_proto::model::Autolock::default(),
            feature_level: skep_manager_state::feature::NEWEST,
        };
        let initial_cluster = InitialCluster::generate(&options).unwrap();
        let store = testing::start();
        store.propose(initial_cluster.transaction(1)).await.unwrap();
        let (leader_sender, leader) = watch::channel(Some(1));
        let reachable = watch::Sender::new(std::collections::BTreeSet::from([1])).subscribe();
        let NodeIdentity { certificate, key, root, .. } = initial_cluster.identity();
        let dialer = Dialer::new(net::client_config(certificate, key, root).unwrap());
        let consensus = Arc::new(FakeConsensus::new(1, true));
        let leadership = consensus.leadership();
        let own_consensus = Arc::clone(&consensus);
        let context =
            ServerContext { store: store.clone(), consensus, raft: None, leadership, leader, reachable, dialer };
        let server =
            ManagerServer::open(context, (Ipv4Addr::LOCALHOST, 0).into(), initial_cluster.identity()).await.unwrap();
        Self {
            store,
            server,
            first_manager: initial_cluster.identity().clone(),
            consensus: own_consensus,
            leader: leader_sender,
        }
    }

    /// Makes this manager the leader if `is_leader` is true. Otherwise the group has no leader.
    pub(super) fn set_leader(&self, is_leader: bool) {
        self.leader.send_replace(is_leader.then_some(1));
        self.consensus.set_leader(is_leader);
    }

    pub(super) fn worker_token(&self) -> String {
        self.store.read().cluster().unwrap().worker_token.clone()
    }

    pub(super) fn manager_token(&self) -> String {
        self.store.read().cluster().unwrap().manager_token.clone()
    }

    /// Connects with the credentials of a node, or without a certificate.
    pub(super) async fn connect(&self, credentials: Option<&NodeCredentials>) -> Channel {
        channel(self.server.address(), &self.first_manager.root, credentials).await
    }

    pub(super) fn first_manager(&self) -> NodeCredentials {
        let NodeIdentity { node, certificate, key, .. } = self.first_manager.clone();
        NodeCredentials { id: node, certificate, key }
    }

    pub(super) async fn join(&self) -> NodeCredentials {
        self.join_with(self.worker_token()).await
    }

    pub(super) async fn join_with(&self, token: String) -> NodeCredentials {
        let (csr, key) = signing_request();
        let request = pb::JoinRequest { token, csr, ..Default::default() };
        let reply = CaClient::new(self.connect(None).await).join(request).await.unwrap().into_inner();
        let id = NodeId::from_bytes(&reply.node_id).unwrap();
        NodeCredentials { id, certificate: reply.certificate, key }
    }

    /// Opens a session, and waits for the leader's `Welcome` message.
    pub(super) async fn open_session(&self, credentials: &NodeCredentials) -> Agent {
        open_session(self.connect(Some(credentials)).await, credentials).await
    }

    /// Opens the stream of a session without sending a message.
    pub(super) async fn open_stream(&self, credentials: &NodeCredentials) -> Agent {
        open_stream(self.connect(Some(credentials)).await).await
    }

    pub(super) async fn propose(&self, changes: Vec<Change>) -> u64 {
        self.store.propose(Transaction { changes, at: skep_manager_state::sys::now() }).await.unwrap()
    }

    /// Returns credentials that have the same key but an expired certificate. The certificate was
    /// created 100 days ago and was valid for 90 days.
    pub(super) fn with_expired_certificate(&self, credentials: &NodeCredentials) -> NodeCredentials {
        let (cluster, role) = {
            let state = self.store.read();
            (state.cluster().cloned().unwrap(), state.node(credentials.id).map_or(NodeRole::Worker, |node| node.role))
        };
        let subject = Subject { node: credentials.id, role, cluster: cluster.id };
        let then = skep_manager_state::sys::now() - Duration::from_secs(100 * 24 * 3600);
        let certificate = sign_for_key(&Root::of(&cluster), &credentials.key, subject, then).unwrap();
        NodeCredentials { certificate, ..credentials.clone() }
    }

    /// Renews the certificate of a node, with a new key.
    pub(super) async fn renew(&self, credentials: &NodeCredentials) -> Result<NodeCredentials, tonic::Status> {
        let (csr, key) = signing_request();
        let reply =
            CaClient::new(self.connect(Some(credentials)).await).renew(pb::RenewRequest { csr }).await?.into_inner();
        Ok(NodeCredentials { id: credentials.id, certificate: reply.certificate, key })
    }

    /// Changes the role of a node in the state.
    pub(super) async fn set_role(&self, id: NodeId, role: NodeRole) {
        let mut node = Node::clone(self.store.read().node(id).unwrap());
        node.role = role;
        node.spec.role = role;
        self.propose(vec![Change::PutNode(Box::new(node))]).await;
    }

    pub(super) async fn wait_for(&self, what: &str, condition: impl FnMut(&Store) -> bool) {
        wait_for(&self.store, what, condition).await;
    }

    pub(super) async fn wait_for_node(&self, id: NodeId, expected: NodeState) {
        wait_for_node(&self.store, id, expected).await;
    }
}

/// Opens the stream of a session without sending a message.
pub(super) async fn open_stream(channel: Channel) -> Agent {
    let (out, stream) = mpsc::channel(16);
    let inbound = DispatcherClient::new(channel).session(ReceiverStream::new(stream)).await.unwrap().into_inner();
    Agent { out, inbound }
}

/// Opens a session and sends `Hello` immediately, like the real agent. Waits until the session is
/// accepted.
pub(super) async fn open_session_at_once(channel: Channel, hello: pb::Hello) -> Agent {
    let (out, stream) = mpsc::channel(16);
    out.try_send(pb::AgentMessage { message: Some(FromAgent::Hello(Box::new(hello))) }).unwrap();
    let inbound = DispatcherClient::new(channel).session(ReceiverStream::new(stream)).await.unwrap().into_inner();
    Agent { out, inbound }
}

/// Opens a session, and waits for the leader's `Welcome` message.
pub(super) async fn open_session(channel: Channel, credentials: &NodeCredentials) -> Agent {
    let open = async {
        loop {
            let mut agent = open_stream(channel.clone()).await;
            let hello = FromAgent::Hello(Box::new(hello(&credentials.id.to_string())));
            let _ = agent.out.send(pb::AgentMessage { message: Some(hello) }).await;
            if let Some(FromManager::Welcome(_)) = agent.receive().await {
                return agent;
            }
        }
    };
    tokio::time::timeout(TIME_LIMIT, open).await.expect("a welcome in time")
}

async fn wait_for(store: &Store, what: &str, mut condition: impl FnMut(&Store) -> bool) {
    let mut subscription = store.subscribe();
    let wait = async {
        while !condition(store) {
            subscription.changed().await;
        }
    };
    tokio::time::timeout(TIME_LIMIT, wait).await.unwrap_or_else(|_| panic!("timed out while waiting for {what}"));
}

/// Waits until the node has this state.
pub(super) async fn wait_for_node(store: &Store, id: NodeId, expected: NodeState) {
    let state = |store: &Store| store.read().node(id).map(|node| node.status.state);
    wait_for(store, "the state of a node", |store| state(store) == Some(expected)).await;
}

impl Agent {
    pub(super) async fn send(&self, message: FromAgent) {
        self.out.send(pb::AgentMessage { message: Some(message) }).await.unwrap();
    }

    /// Returns the next message, or `None` at the end of the stream.
    pub(super) async fn receive(&mut self) -> Option<FromManager> {
        let next = tokio::time::timeout(TIME_LIMIT, self.inbound.message()).await.expect("a message in time");
        next.unwrap().and_then(|message| message.message)
    }

    /// Returns the next message that contains assignments.
    pub(super) async fn assignments(&mut self) -> pb::Assignments {
        loop {
            if let FromManager::Assignments(assignments) = self.receive().await.expect("the session is open") {
                return assignments;
            }
        }
    }

    /// Returns the message that ends the session.
    pub(super) async fn receive_end(&mut self) -> pb::EndSession {
        loop {
            if let FromManager::EndSession(receive_end) = self.receive().await.expect("the session ends with a message")
            {
                return receive_end;
            }
        }
    }
}

pub(super) fn hello(hostname: &str) -> pb::Hello {
    let description = pb::NodeDescription {
        protocol: skep_manager_state::feature::NEWEST.0,
        hostname: hostname.to_owned(),
        platform: Some(pb::Platform { os: "linux".into(), architecture: "x86_64".into() }),
        resources: Some(pb::Resources { nano_cpus: 2_000_000_000, memory_bytes: 1 << 30, pids: 0 }),
        ..Default::default()
    };
    pb::Hello { description: Some(description), ..Default::default() }
}

/// Returns a certificate signing request and its key.
pub(super) fn signing_request() -> (String, String) {
    let key = KeyPair::generate().unwrap();
    let signing_request = CertificateParams::default().serialize_request(&key).unwrap();
    (signing_request.pem().unwrap(), key.serialize_pem())
}

pub(super) async fn channel(address: SocketAddr, root: &str, credentials: Option<&NodeCredentials>) -> Channel {
    let connector = TlsConnector::from(Arc::new(client_config(root, credentials)));
    let connect = tower::service_fn(move |_| {
        let connector = connector.clone();
        async move {
            let tcp = TcpStream::connect(address).await?;
            let name = ServerName::try_from(skep_manager_state::caller::MANAGER_OU).expect("a DNS name");
            Ok::<_, std::io::Error>(TokioIo::new(connector.connect(name, tcp).await?))
        }
    });
    Endpoint::from_static("http://manager").connect_with_connector(connect).await.unwrap()
}

fn client_config(root: &str, credentials: Option<&NodeCredentials>) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(root.as_bytes()).unwrap()).unwrap();
    let provider = skep_common::tls::provider();
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let builder = builder.with_root_certificates(roots);
    let mut config = match credentials {
        None => builder.with_no_client_auth(),
        Some(credentials) => {
            let chain =
                CertificateDer::pem_slice_iter(credentials.certificate.as_bytes()).map(Result::unwrap).collect();
            let key = PrivateKeyDer::from_pem_slice(credentials.key.as_bytes()).unwrap();
            builder.with_client_auth_cert(chain, key).unwrap()
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    config
}

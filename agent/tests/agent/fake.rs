//! A fake manager for tests. It uses real gRPC on the loopback interface.
#![expect(clippy::disallowed_methods, reason = "driver: serves the fake manager")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use skep_agent::client::{Connect, ConnectError};
use skep_agent::identity::{Identity, IdentityError};
use skep_proto::model::{
    ClusterId, ContainerSpec, DesiredState, NodeId, NodeRole, ServiceId, TaskId, TaskSpec, TaskState,
};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as FromAgent;
use skep_proto::pb::ca_server::{Ca, CaServer};
use skep_proto::pb::dispatcher_server::{Dispatcher, DispatcherServer};
use skep_proto::pb::manager_message::Message as ToAgent;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status, Streaming};

/// Maximum time that a test waits for an event.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// Heartbeat interval in the tests. The interval is long, because the fake manager answers
/// heartbeats only while the test is reading the agent's messages. With a short interval, the agent
/// would get no answer in time while the test does something else, and would close the session.
pub(crate) const HEARTBEAT_MS: u64 = 10_000;

type Outbound = mpsc::Sender<Result<pb::ManagerMessage, Status>>;

/// The manager's side of one session.
pub(crate) struct Session {
    inbound: Streaming<pb::AgentMessage>,
    outbound: Outbound,
    /// The newest reported status of each task.
    pub(crate) statuses: BTreeMap<TaskId, pb::TaskStatus>,
    /// Whether the manager acknowledges reports.
    pub(crate) acks: bool,
}

impl Session {
    pub(crate) async fn send(&self, message: ToAgent) {
        self.outbound.send(Ok(pb::ManagerMessage { message: Some(message) })).await.unwrap();
    }

    /// Returns the next message of the agent, or `None` if the agent has closed the stream.
    pub(crate) async fn receive(&mut self) -> Option<FromAgent> {
        let message = tokio::time::timeout(TIMEOUT, self.inbound.message()).await.expect("the agent sends nothing");
        let message = message.ok().flatten()?.message?;
        if let FromAgent::Heartbeat(_) = &message {
            // Ignore an error, because the agent may be shutting down.
            let _ = self
                .outbound
                .try_send(Ok(pb::ManagerMessage { message: Some(ToAgent::HeartbeatAck(pb::HeartbeatAck {})) }));
        }
        if let FromAgent::Report(report) = &message {
            for task in &report.tasks {
                let id = TaskId::from_bytes(&task.task).unwrap();
                self.statuses.insert(id, task.status.clone().unwrap());
            }
            if self.acks {
                // Ignore send errors: the agent may have closed the stream after its last report.
                let ack = ToAgent::Ack(pb::Ack { seq: report.seq, ..Default::default() });
                let _ = self.outbound.send(Ok(pb::ManagerMessage { message: Some(ack) })).await;
            }
        }
        Some(message)
    }

    /// Receives the hello message and answers with a welcome.
    pub(crate) async fn welcome(&mut self, managers: &[String]) -> pb::Hello {
        self.welcome_with_heartbeat(managers, HEARTBEAT_MS).await
    }

    /// Like [`Session::welcome`], but requests this heartbeat interval.
    pub(crate) async fn welcome_with_heartbeat(&mut self, managers: &[String], heartbeat_ms: u64) -> pb::Hello {
        let Some(FromAgent::Hello(hello)) = self.receive().await else { panic!("the hello message must come first") };
        let managers = managers.to_vec();
        let welcome = pb::Welcome { heartbeat_ms, managers, ..Default::default() };
        self.send(ToAgent::Welcome(welcome)).await;
        *hello
    }

    /// Receives messages until all `tasks` have been reported in `state`.
    pub(crate) async fn until(&mut self, tasks: impl IntoIterator<Item = TaskId>, state: TaskState) {
        for task in tasks {
            while self.state(task) != Some(state) {
                self.receive().await.expect("the agent has closed the stream");
            }
        }
    }

    pub(crate) fn state(&self, task: TaskId) -> Option<TaskState> {
        self.statuses.get(&task).map(|status| status.state().try_into().unwrap())
    }
}

/// The gRPC services of the fake manager.
#[derive(Clone)]
struct Fake {
    sessions: mpsc::Sender<Session>,
    role: Arc<Mutex<NodeRole>>,
}

/// Signs every certificate request. The certificate is for node 9 of cluster 1, and contains the
/// role that the test has set.
#[async_trait]
impl Ca for Fake {
    async fn get_root(&self, _: Request<pb::GetRootRequest>) -> Result<Response<pb::GetRootReply>, Status> {
        Err(Status::unimplemented("this test has no joins"))
    }

    async fn join(&self, _: Request<pb::JoinRequest>) -> Result<Response<pb::JoinReply>, Status> {
        Err(Status::unimplemented("this test has no joins"))
    }

    async fn withdraw(&self, _: Request<pb::WithdrawRequest>) -> Result<Response<pb::WithdrawReply>, Status> {
        Err(Status::unimplemented("this test has no joins"))
    }

    async fn renew(&self, request: Request<pb::RenewRequest>) -> Result<Response<pb::JoinReply>, Status> {
        let role = *self.role.lock();
        Ok(Response::new(crate::join::signed(&request.into_inner().csr, NodeId::new(9), ClusterId::new(1), role)))
    }
}

#[async_trait]
impl Dispatcher for Fake {
    type SessionStream = ReceiverStream<Result<pb::ManagerMessage, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<pb::AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (outbound, messages) = mpsc::channel(64);
        let session = Session { inbound: request.into_inner(), outbound, statuses: BTreeMap::new(), acks: true };
        self.sessions.send(session).await.map_err(|_| Status::unavailable("the test is over"))?;
        Ok(Response::new(ReceiverStream::new(messages)))
    }
}

/// A manager on the loopback interface.
pub(crate) struct Manager {
    pub(crate) address: String,
    sessions: mpsc::Receiver<Session>,
    /// Role in the certificates that the manager signs.
    pub(crate) role: Arc<Mutex<NodeRole>>,
    server: tokio::task::JoinHandle<()>,
}

impl Drop for Manager {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl Manager {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (sender, sessions) = mpsc::channel(8);
        let role = Arc::new(Mutex::new(NodeRole::Worker));
        let fake = Fake { sessions: sender, role: Arc::clone(&role) };
        let server = Server::builder()
            .add_service(DispatcherServer::new(fake.clone()))
            .add_service(CaServer::new(fake))
            .serve_with_incoming(TcpListenerStream::new(listener));
        let server = tokio::spawn(async move { server.await.unwrap() });
        Self { address, sessions, role, server }
    }

    /// Waits for the next session.
    pub(crate) async fn session(&mut self) -> Session {
        tokio::time::timeout(TIMEOUT, self.sessions.recv()).await.expect("no agent has connected").unwrap()
    }
}

/// Connects without TLS.
pub(crate) struct Plain;

#[async_trait]
impl Connect for Plain {
    async fn connect(&self, address: &str) -> Result<Channel, ConnectError> {
        Ok(Endpoint::from_shared(format!("http://{address}"))?.connect().await?)
    }

    async fn connect_to_renew(&self, address: &str) -> Result<Channel, ConnectError> {
        self.connect(address).await
    }

    fn renew(&self, _: &Identity) -> Result<(), IdentityError> {
        Ok(())
    }
}

pub(crate) fn id(bits: u128) -> TaskId {
    TaskId::new(bits)
}

/// Returns a complete set of assignments for tasks that all run `image`.
pub(crate) fn set(image: &str, tasks: &[TaskId], desired: DesiredState) -> ToAgent {
    let container = ContainerSpec { image: image.into(), ..ContainerSpec::default() };
    let spec = TaskSpec { container, ..TaskSpec::default() };
    let template = pb::TaskTemplate {
        service_id: ServiceId::new(1).to_bytes(),
        spec_version: 1,
        service_name: "web".into(),
        spec: Some((&spec).into()),
        ..pb::TaskTemplate::default()
    };
    let assignment = |task: &TaskId| pb::Assignment {
        task: task.to_bytes(),
        service_id: ServiceId::new(1).to_bytes(),
        spec_version: 1,
        slot: 1,
        desired: pb::DesiredState::from(desired).into(),
        generation: 1,
        named_after: Vec::new(),
    };
    ToAgent::Assignments(pb::Assignments {
        complete: true,
        complete_end: true,
        templates: vec![template],
        tasks: tasks.iter().map(assignment).collect(),
        ..pb::Assignments::default()
    })
}

//! Attackers that have the certificate of a node. Each attacker runs until it is stopped.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rustls::ClientConfig;
use skep_agent::client::{Connect, TlsConnect};
use skep_agent::identity::Identity;
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as ToManager;
use skep_proto::pb::dispatcher_client::DispatcherClient;
use skep_proto::pb::manager_message::Message as ToAgent;
use skep_proto::pb::membership_client::MembershipClient;
use skep_proto::pb::task_access_client::TaskAccessClient;
use skep_proto::tls;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Streaming};

use super::Target;
use super::wire::{END_HEADERS, HEADERS, RawClient, connect_as, frame, request};

/// Length of a string that just fits into a gRPC message.
const HUGE: usize = 4_000_000;

/// A session of the attacking worker.
struct Session {
    out: mpsc::Sender<pb::AgentMessage>,
    inbound: Streaming<pb::ManagerMessage>,
}

impl Session {
    /// Opens a session with the current leader.
    async fn open(target: &Target, connect: &TlsConnect, hostname: &str) -> Self {
        for manager in target.managers.iter().cycle() {
            let Ok(channel) = connect.connect(&manager.to_string()).await else { continue };
            let (out, messages) = mpsc::channel(4);
            let hello = pb::Hello { description: Some(description(hostname, "")), ..pb::Hello::default() };
            out.try_send(pb::AgentMessage { message: Some(ToManager::Hello(Box::new(hello))) }).unwrap();
            let opened = DispatcherClient::new(channel).session(ReceiverStream::new(messages)).await;
            let Ok(mut inbound) = opened.map(tonic::Response::into_inner) else { continue };
            if let Ok(Some(pb::ManagerMessage { message: Some(ToAgent::Welcome(_)) })) = inbound.message().await {
                return Self { out, inbound };
            }
        }
        unreachable!("the loop tries the managers without end");
    }

    async fn send(&self, message: ToManager) -> bool {
        self.out.send(pb::AgentMessage { message: Some(message) }).await.is_ok()
    }
}

fn description(hostname: &str, trouble: &str) -> pb::NodeDescription {
    let resources = Some(pb::Resources { nano_cpus: 64_000_000_000, memory_bytes: 64 << 30, pids: 0 });
    let (hostname, trouble) = (hostname.to_owned(), trouble.to_owned());
    pb::NodeDescription { hostname, resources, trouble, ..pb::NodeDescription::default() }
}

/// Sends a node description with huge strings, and reports a huge container id for each task.
pub(super) async fn huge_texts(target: Target, identity: &Identity) {
    let connect = TlsConnect::new(identity).unwrap();
    let huge = "x".repeat(HUGE);
    loop {
        let mut session = Session::open(&target, &connect, &huge).await;
        target.report_full_strength();
        loop {
            let heard = timeout(Duration::from_millis(500), session.inbound.message()).await;
            let tasks = match heard {
                Err(_) if session.send(ToManager::Heartbeat(pb::Heartbeat::default())).await => Vec::new(),
                Ok(Ok(Some(pb::ManagerMessage { message: Some(ToAgent::Assignments(assigned)) }))) => assigned.tasks,
                Ok(Ok(Some(_))) => Vec::new(),
                _ => break,
            };
            for (seq, task) in (1..).zip(tasks) {
                let state = pb::TaskState::Running.into();
                let status = pb::TaskStatus { state, container_id: huge.clone(), ..pb::TaskStatus::default() };
                let tasks = vec![pb::TaskReport { task: task.task, status: Some(status) }];
                session.send(ToManager::Report(pb::StatusReport { seq, tasks })).await;
            }
        }
    }
}

/// Sends every manager a forged, much higher cluster epoch, together with a false manager address
/// for that epoch.
pub(super) async fn absurd_epoch(target: Target, identity: &Identity) {
    let connect = TlsConnect::new(identity).unwrap();
    let request = pb::RaftProbeRequest {
        epoch: Some(1 << 62),
        managers: vec!["10.99.0.1:9".to_owned()],
        ..pb::RaftProbeRequest::default()
    };
    let mut answers = 0;
    for manager in target.managers.iter().cycle() {
        let Ok(channel) = connect.connect(&manager.to_string()).await else { continue };
        let answer = MembershipClient::new(channel).probe(request.clone()).await;
        answers += 1;
        if answers == target.managers.len() {
            target.report_full_strength();
        }
        assert!(answer.is_err(), "a manager accepted a message of a removed node");
    }
}

/// The call with which a node renews its own certificate.
const RENEW: &str = "/skep.v1.Ca/Renew";

/// Number of unfinished requests on each connection.
const UNFINISHED: usize = 1_000;

/// Maximum number of connections that [`unfinished_requests`] keeps open. This is enough to exceed
/// each manager's limit for partly read requests.
const CONNECTIONS: usize = 18;

/// Opens many requests but never sends their bodies. Also sends complete requests as probes. The
/// attack has reached full load when the probes time out on every manager.
pub(super) async fn unfinished_requests(target: Target, identity: &Identity) {
    let config = tls::client_config(&identity.certificate, &identity.key, &identity.root).unwrap();
    let (mut held, mut waiting) = (VecDeque::new(), 0);
    for manager in target.managers.iter().cycle() {
        let Ok(mut wire) = open_unfinished(*manager, Arc::clone(&config)).await else { continue };
        waiting += usize::from(timeout(Duration::from_millis(500), wire.call(RENEW, &[])).await.is_err());
        if waiting == 2 * target.managers.len() {
            target.report_full_strength();
        }
        held.push_back(wire);
        if held.len() > CONNECTIONS {
            held.pop_front();
        }
    }
}

async fn open_unfinished(manager: SocketAddr, config: Arc<ClientConfig>) -> io::Result<RawClient> {
    let mut wire = RawClient::begin(connect_as(manager, config).await?).await?;
    let headers = (0..UNFINISHED).flat_map(|_| frame(HEADERS, END_HEADERS, wire.stream(), &request(RENEW)));
    let headers: Vec<u8> = headers.collect();
    wire.send(&headers).await?;
    Ok(wire)
}

/// Sends new node descriptions as fast as possible.
pub(super) async fn changing_descriptions(target: Target, identity: &Identity) {
    let connect = TlsConnect::new(identity).unwrap();
    for round in 0.. {
        let Session { out, mut inbound } = Session::open(&target, &connect, "liar").await;
        target.report_full_strength();
        let listen = async { while let Ok(Some(_)) = inbound.message().await {} };
        let describe = async {
            for number in 0.. {
                let trouble = format!("{round} {number} {}", "x".repeat(2_000));
                let message = Some(ToManager::Description(Box::new(description("liar", &trouble))));
                if out.send(pb::AgentMessage { message }).await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            () = listen => {}
            () = describe => {}
        }
    }
}

/// Connects containers to the network `open` and disconnects them, with 16 parallel calls. The
/// attack has reached full load when the leader starts to rate-limit the calls.
pub(super) async fn changing_attachments(target: Target, identity: &Identity) {
    let connect = TlsConnect::new(identity).unwrap();
    for manager in target.managers.iter().cycle() {
        let Ok(channel) = connect.connect(&manager.to_string()).await else { continue };
        let mut client = TaskAccessClient::new(channel);
        // This call succeeds only on the leader.
        if client.set_attachment(attachment(0, "open", false)).await.is_ok() {
            // Calls for an unknown network need no disk write. So the attack reaches the rate limit
            // even if the disk is slow.
            let networks = ["open", "unknown"].into_iter().cycle();
            join_all((0..16).zip(networks).map(|(number, network)| toggle(&target, client.clone(), number, network)))
                .await;
        }
    }
}

async fn toggle(target: &Target, mut client: TaskAccessClient<Channel>, container: usize, network: &str) {
    for is_connected in [true, false].into_iter().cycle() {
        match client.set_attachment(attachment(container, network, is_connected)).await.map_err(|it| it.code()) {
            Err(Code::ResourceExhausted) => target.report_full_strength(),
            Ok(_) | Err(Code::NotFound) => {}
            Err(_) => return,
        }
    }
}

fn attachment(container: usize, network: &str, is_connected: bool) -> pb::AttachmentRequest {
    let container_id = format!("container-{container}");
    let names = is_connected.then(|| container_id.clone()).into_iter().collect();
    pb::AttachmentRequest { container_id, network: network.to_owned(), names, ..Default::default() }
}

//! Tests of how log lines travel from a node to a reader, and of the link that carries them.
#![expect(clippy::disallowed_methods, reason = "the nodes of the test run beside it")]

use std::convert::Infallible;
use std::time::Duration;

use skep_proto::model::history::MS_NS;
use skep_proto::model::{NodeState, TaskState};
use skep_proto::pb;
use skep_proto::pb::control_client::ControlClient;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::client::{NodeCredentials, TIME_LIMIT, World};
use super::services::{create, replicated, run_agent};
use skep_manager_state::store::Store;

const LONG_HEARTBEAT: Duration = Duration::from_secs(60);

/// A call of `ReadHistory` that a node has got.
pub(super) struct Asked {
    question: pb::HistoryQuestion,
    rest: Streaming<pb::HistoryQuestion>,
    pub(super) out: mpsc::Sender<Result<pb::HistoryAnswer, Status>>,
}

impl Asked {
    /// Sends a line of the first selected service for each time. Its text is that time.
    pub(super) async fn send(&self, times: &[u64], rest: pb::HistoryAnswer) {
        let service_id = self.question.selectors[0].service_id.clone();
        let source = pb::LineSource { service: "web".into(), service_id, task: task(), ..Default::default() };
        let line = |at: &u64| pb::PastLine { time_ns: at * MS_NS, data: at.to_string().into(), ..Default::default() };
        let page =
            pb::HistoryPage { sources: vec![source], lines: times.iter().map(line).collect(), ..Default::default() };
        self.out.send(Ok(pb::HistoryAnswer { page: Some(page), ..rest })).await.unwrap();
    }
}

fn task() -> String {
    skep_proto::model::TaskId::new(7).to_string()
}

pub(super) fn caught_up() -> pb::HistoryAnswer {
    pb::HistoryAnswer { caught_up_at: 3, ..Default::default() }
}

fn last() -> pb::HistoryAnswer {
    pb::HistoryAnswer { is_last: true, ..Default::default() }
}

/// Passes each call to the test, as a call of `ReadHistory`.
#[derive(Clone)]
struct FakeService(mpsc::Sender<Asked>);

impl tonic::server::NamedService for FakeService {
    const NAME: &str = pb::node_agent_server::SERVICE_NAME;
}

impl tower::Service<http::Request<tonic::body::Body>> for FakeService {
    type Response = http::Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = futures_util::future::BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> std::task::Poll<Result<(), Infallible>> {
        Ok(()).into()
    }

    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        let calls = self.0.clone();
        let read = tower::service_fn(move |request: Request<Streaming<pb::HistoryQuestion>>| {
            let calls = calls.clone();
            async move {
                let (mut rest, (out, answers)) = (request.into_inner(), mpsc::channel(1));
                drop(calls.send(Asked { question: rest.message().await?.unwrap(), rest, out }).await);
                Ok::<_, Status>(Response::new(ReceiverStream::new(answers)))
            }
        });
        Box::pin(async {
            Ok(tonic::server::Grpc::new(tonic_prost::ProstCodec::default()).streaming(read, request).await)
        })
    }
}

/// The link of a node. It ends when the value is dropped.
pub(super) struct FakeNode {
    calls: mpsc::Receiver<Asked>,
    _serving: AbortOnDropHandle<Infallible>,
}

impl FakeNode {
    pub(super) fn link(channel: Channel) -> Self {
        let (sender, calls) = mpsc::channel(8);
        let serving = skep_api::node_link::serve(channel, tonic::service::Routes::new(FakeService(sender)), || ());
        Self { calls, _serving: AbortOnDropHandle::new(tokio::spawn(serving)) }
    }

    pub(super) async fn asked(&mut self) -> Asked {
        timeout(TIME_LIMIT, self.calls.recv()).await.unwrap().unwrap()
    }
}

async fn read(world: &World, follow: bool) -> Streaming<pb::ServiceLogsReply> {
    let options = pb::LogOptions { follow, tail: 10, ..Default::default() };
    let request = pb::ServiceLogsRequest { refs: vec!["web".into()], options: Some(options) };
    let mut control = ControlClient::new(world.connect(Some(&world.first_manager())).await);
    control.service_logs(request).await.unwrap().into_inner()
}

/// Creates a cluster with the service `web`, which has one task on each of `N` nodes.
async fn running<const N: usize>() -> (World, [NodeCredentials; N]) {
    let (world, mut members, mut agents) = (World::new(LONG_HEARTBEAT).await, Vec::new(), Vec::new());
    for _ in 0..N {
        let member = world.join().await;
        agents.push(run_agent(world.open_session(&member).await));
        world.wait_for_node(member.id, NodeState::Ready).await;
        members.push(member);
    }
    create(&world, replicated("web", N.try_into().unwrap())).await;
    let running =
        |store: &Store| store.read().tasks().filter(|task| task.status.state == TaskState::Running).count() == N;
    tokio::select! {
        _ = futures_util::future::join_all(agents) => panic!("the sessions ended"),
        () = world.wait_for("running tasks", running) => {}
    }
    (world, members.try_into().unwrap_or_else(|_| unreachable!()))
}

async fn link(world: &World, member: &NodeCredentials) -> FakeNode {
    FakeNode::link(world.connect(Some(member)).await)
}

/// Returns the lines or the warning of the next reply that has news, with `|` for the marker and `end` for the end.
pub(super) async fn next(reader: &mut Streaming<pb::ServiceLogsReply>) -> String {
    loop {
        let Some(reply) = timeout(TIME_LIMIT, reader.message()).await.unwrap().unwrap() else { return "end".into() };
        let lines = Vec::from_iter(reply.lines.iter().map(|line| String::from_utf8_lossy(&line.data)));
        let text = lines.join(" ") + &reply.warning + if reply.caught_up { "|" } else { "" };
        if !text.is_empty() {
            return text;
        }
    }
}

#[tokio::test]
async fn reader_gets_the_selected_lines_with_the_node_of_their_certificate() {
    let (world, [member]) = running().await;
    let _session = world.open_session(&member).await;
    world.wait_for_node(member.id, NodeState::Ready).await;
    let (mut node, mut reader) = (link(&world, &member).await, read(&world, false).await);
    let asked = node.asked().await;
    let options = asked.question.options.unwrap();
    assert!(options.stdout && options.stderr && !options.follow);
    asked.send(&[1], Default::default()).await;
    let foreign = pb::LineSource { service: "web".into(), service_id: "other".into(), ..Default::default() };
    let lines =
        vec![pb::PastLine { source: 1, ..Default::default() }, pb::PastLine { source: 9, ..Default::default() }];
    let page = Some(pb::HistoryPage { sources: vec![foreign], lines, ..Default::default() });
    asked.out.send(Ok(pb::HistoryAnswer { page, ..last() })).await.unwrap();
    let reply = reader.message().await.unwrap().unwrap();
    assert_eq!(Vec::from_iter(reply.lines.iter().map(|it| (it.at, &it.node))), [(1, &member.id.to_bytes())]);
    assert_eq!(Vec::from_iter(reply.sources.iter().map(|it| &it.service_name)), ["web"]);
    assert_eq!(next(&mut reader).await, "end");
}

#[tokio::test]
async fn stalled_reader_blocks_neither_the_session_nor_other_answers_of_its_node() {
    let (world, [member]) = running().await;
    let channel = world.connect(Some(&member)).await;
    let (mut node, _stalled) = (FakeNode::link(channel.clone()), read(&world, true).await);
    let flood = node.asked().await;
    flood.send(&[], caught_up()).await;
    let lines = vec![pb::PastLine { data: vec![b'x'; 128 << 10], ..Default::default() }];
    let message =
        pb::HistoryAnswer { page: Some(pb::HistoryPage { lines, ..Default::default() }), ..Default::default() };
    // Send until all buffers are full. On a busy machine the loop may end earlier, which fails no test.
    while let Ok(sent) = timeout(Duration::from_millis(500), flood.out.send(Ok(message.clone()))).await {
        sent.unwrap();
    }
    let _session = super::client::open_session(channel, &member).await;
    let mut reader = read(&world, true).await;
    node.asked().await.send(&[1], caught_up()).await;
    assert_eq!(next(&mut reader).await, "1");
}

#[tokio::test]
async fn reader_is_warned_about_a_disconnected_node() {
    let (world, [_]) = running().await;
    let mut reader = read(&world, false).await;
    let warning = next(&mut reader).await;
    assert!(warning.starts_with("incomplete logs: ") && warning.contains("is not connected"), "{warning}");
    assert_eq!(next(&mut reader).await, "end");
}

#[tokio::test]
async fn followed_log_continues_behind_its_last_line_after_a_daemon_restart() {
    let (world, [member]) = running().await;
    // The node connects late, which needs no warning.
    let mut reader = read(&world, true).await;
    let mut node = link(&world, &member).await;
    let asked = node.asked().await;
    asked.send(&[4, 5], caught_up()).await;
    assert_eq!([next(&mut reader).await, next(&mut reader).await], ["4 5", "|"]);
    drop(node);
    let mut node = link(&world, &member).await;
    let asked = node.asked().await;
    let options = asked.question.options.unwrap();
    assert_eq!((options.tail, options.since, &asked.question.read_until_ns), (-1, 3, &[(task(), 5 * MS_NS)].into()));
    asked.send(&[6], caught_up()).await;
    assert_eq!(next(&mut reader).await, "6");
}

#[tokio::test]
async fn followed_log_warns_once_about_a_node_and_tells_of_its_return() {
    let (world, [member]) = running().await;
    let mut reader = read(&world, true).await;
    let mut node = link(&world, &member).await;
    for _ in 0..3 {
        node.asked().await.out.send(Err(Status::internal("broken"))).await.unwrap();
    }
    node.asked().await.send(&[1], caught_up()).await;
    for wanted in ["incomplete logs: ", "|", "answers again", "1"] {
        let text = next(&mut reader).await;
        assert!(text.contains(wanted), "{text}");
    }
}

#[tokio::test]
async fn call_to_the_node_ends_when_the_reader_disconnects() {
    let (world, [member]) = running().await;
    let (mut node, reader) = (link(&world, &member).await, read(&world, true).await);
    let asked = node.asked().await;
    drop(reader);
    timeout(TIME_LIMIT, asked.out.closed()).await.unwrap();
}

#[tokio::test]
async fn lines_of_two_nodes_are_sorted_by_time() {
    let (world, members) = running::<2>().await;
    let mut nodes = [link(&world, &members[0]).await, link(&world, &members[1]).await];
    let mut reader = read(&world, true).await;
    let asked = [nodes[0].asked().await, nodes[1].asked().await];
    asked[0].send(&[1, 4, 5], caught_up()).await;
    asked[1].send(&[2], Default::default()).await;
    asked[1].send(&[3, 6], caught_up()).await;
    assert_eq!([next(&mut reader).await, next(&mut reader).await], ["1 2 3 4 5 6", "|"]);
}

#[tokio::test]
async fn followed_log_ends_with_the_last_lines_of_a_removed_service() {
    let (world, [member]) = running().await;
    let (mut node, mut reader) = (link(&world, &member).await, read(&world, true).await);
    let mut asked = node.asked().await;
    asked.send(&[], caught_up()).await;
    let agent = world.open_session(&member).await;
    let removal = async {
        let mut control = ControlClient::new(world.connect(Some(&world.first_manager())).await);
        control.remove_service(pb::RefRequest { r#ref: "web".into() }).await.unwrap();
        assert_eq!(asked.rest.message().await.unwrap(), None);
    };
    tokio::select! {
        () = run_agent(agent) => panic!("the session ended"),
        done = timeout(TIME_LIMIT, removal) => done.unwrap(),
    }
    asked.send(&[9], last()).await;
    assert_eq!([next(&mut reader).await, next(&mut reader).await, next(&mut reader).await], ["|", "9", "end"]);
}

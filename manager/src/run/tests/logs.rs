//! Tests of how log lines travel from an agent to a reader.

use std::time::Duration;

use skep_proto::model::NodeState;
use skep_proto::pb;
use skep_proto::pb::control_client::ControlClient;
use skep_proto::pb::log_broker_client::LogBrokerClient;
use tonic::{Code, Streaming};

use super::client::{NodeCredentials, TIME_LIMIT, World};
use super::services::{create, replicated, run_agent};

const LONG_HEARTBEAT: Duration = Duration::from_secs(60);

async fn read(world: &World, follow: bool) -> Streaming<pb::ServiceLogsReply> {
    let options = pb::LogOptions { follow, tail: -1, ..Default::default() };
    let request = pb::ServiceLogsRequest { refs: vec!["web".into()], options: Some(options) };
    let mut control = ControlClient::new(world.connect(Some(&world.first_manager())).await);
    control.service_logs(request).await.unwrap().into_inner()
}

/// Creates a cluster with the service `web`, which has one task. Also returns the credentials of
/// the node that runs this task.
async fn running() -> (World, NodeCredentials) {
    let world = World::new(LONG_HEARTBEAT).await;
    let member = world.join().await;
    let agent = world.open_session(&member).await;
    world.wait_for_node(member.id, NodeState::Ready).await;
    create(&world, replicated("web", 1)).await;
    let running = |store: &crate::store::Store| {
        store.read().tasks().any(|task| task.status.state == skep_proto::model::TaskState::Running)
    };
    tokio::select! {
        () = run_agent(agent) => panic!("the session ended"),
        () = world.wait_for("a running task", running) => {}
    }
    (world, member)
}

/// Reads the next reply that contains lines or a warning.
async fn next(reader: &mut Streaming<pb::ServiceLogsReply>) -> pb::ServiceLogsReply {
    loop {
        let reply = tokio::time::timeout(TIME_LIMIT, reader.message()).await.unwrap().unwrap().unwrap();
        if !reply.lines.is_empty() || !reply.warning.is_empty() {
            return reply;
        }
    }
}

fn line(task: &[u8], text: &str) -> pb::LogLine {
    pb::LogLine { task: task.to_vec(), data: text.as_bytes().to_vec().into(), ..Default::default() }
}

#[tokio::test]
async fn log_reader_gets_each_line_with_its_service_name() {
    let (world, member) = running().await;
    let mut broker = LogBrokerClient::new(world.connect(Some(&member)).await);
    let mut listen = broker.listen(pb::ListenRequest {}).await.unwrap().into_inner();
    let mut reader = read(&world, false).await;
    let agent = async {
        let asked = listen.message().await.unwrap().unwrap();
        let options = asked.options.unwrap();
        assert!(options.stdout && options.stderr && !options.follow);
        let lines = vec![line(&asked.tasks[0], "hello")];
        let message = pb::PublishRequest { subscription: asked.id, lines, ..Default::default() };
        broker.publish(tokio_stream::iter([message])).await.unwrap();
    };
    let (first, ()) = tokio::join!(reader.message(), agent);
    let reply = first.unwrap().unwrap();
    assert_eq!(reply.lines[0].data.as_ref(), b"hello");
    assert_eq!(reply.lines[0].node, member.id.to_bytes(), "the node id must come from the certificate");
    assert_eq!(reply.sources[0].service_name, "web");
    assert!(reader.message().await.unwrap().is_none());
}

#[tokio::test]
async fn stalled_log_reader_does_not_block_agent_sessions() {
    let (world, member) = running().await;
    let channel = world.connect(Some(&member)).await;
    let mut broker = LogBrokerClient::new(channel.clone());
    let mut listen = broker.listen(pb::ListenRequest {}).await.unwrap().into_inner();
    let _reader = read(&world, false).await;
    let asked = listen.message().await.unwrap().unwrap();
    let lines = vec![line(&asked.tasks[0], &"x".repeat(128 << 10))];
    let message = pb::PublishRequest { subscription: asked.id, lines, ..Default::default() };
    let (out, messages) = tokio::sync::mpsc::channel(1);
    let agent = async {
        // Send until all buffers are full. On a busy machine the loop may time out earlier, but
        // that does not make the test fail.
        while let Ok(Ok(())) = tokio::time::timeout(Duration::from_millis(500), out.send(message.clone())).await {}
        super::client::open_session(channel, &member).await
    };
    tokio::select! {
        ended = broker.publish(tokio_stream::wrappers::ReceiverStream::new(messages)) => panic!("{ended:?}"),
        _session = agent => {}
    }
}

#[tokio::test]
async fn log_reader_is_warned_immediately_about_a_disconnected_node() {
    let (world, _) = running().await;
    let mut reader = read(&world, false).await;
    let reply = tokio::time::timeout(TIME_LIMIT, reader.message()).await.unwrap().unwrap().unwrap();
    assert!(reply.warning.contains("is not connected"), "{}", reply.warning);
    assert!(reader.message().await.unwrap().is_none());
}

#[tokio::test]
async fn node_can_publish_log_lines_only_for_its_own_subscriptions() {
    let (world, member) = running().await;
    let other = world.join().await;
    let mut broker = LogBrokerClient::new(world.connect(Some(&member)).await);
    let mut listen = broker.listen(pb::ListenRequest {}).await.unwrap().into_inner();
    let mut reader = read(&world, false).await;
    let (asked, _) = tokio::join!(listen.message(), async {
        tokio::time::timeout(Duration::from_millis(1), reader.message()).await
    });
    let asked = asked.unwrap().unwrap();
    let message = pb::PublishRequest { subscription: asked.id, lines: vec![line(&[9; 16], "x")], ..Default::default() };
    let mut other_broker = LogBrokerClient::new(world.connect(Some(&other)).await);
    let refused = other_broker.publish(tokio_stream::iter([message.clone()])).await.unwrap_err();
    assert_eq!(refused.code(), Code::NotFound, "the subscription belongs to another node: {refused}");
    let (refused, reply) = tokio::join!(broker.publish(tokio_stream::iter([message])), reader.message());
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    assert!(reply.unwrap().unwrap().warning.contains("disconnected"));
}

#[tokio::test]
async fn log_stream_continues_after_a_daemon_restart() {
    let (world, member) = running().await;
    let mut broker = LogBrokerClient::new(world.connect(Some(&member)).await);
    let mut listen = broker.listen(pb::ListenRequest {}).await.unwrap().into_inner();
    let mut reader = read(&world, true).await;
    let mut asked = Vec::new();
    for (at, text) in [(5, "before"), (6, "after")] {
        let part = listen.message().await.unwrap().unwrap();
        let lines = vec![pb::LogLine { at, ..line(&part.tasks[0], text) }];
        asked.push(part.options.unwrap().since);
        let message = pb::PublishRequest { subscription: part.id, lines, ..Default::default() };
        // The log stream of the node ends, but the task is still running.
        broker.publish(tokio_stream::iter([message])).await.unwrap();
        assert_eq!(next(&mut reader).await.lines[0].data.as_ref(), text.as_bytes());
        while !listen.message().await.unwrap().unwrap().close {}
    }
    assert_eq!(asked, [0, 5]);
}

#[tokio::test]
async fn log_subscription_ends_when_the_reader_disconnects() {
    let (world, member) = running().await;
    let mut broker = LogBrokerClient::new(world.connect(Some(&member)).await);
    let mut listen = broker.listen(pb::ListenRequest {}).await.unwrap().into_inner();
    let reader = read(&world, true).await;
    let asked = listen.message().await.unwrap().unwrap();
    drop(reader);
    let close = tokio::time::timeout(TIME_LIMIT, listen.message()).await.unwrap().unwrap().unwrap();
    assert!(close.close && close.id == asked.id);
    let late = pb::PublishRequest { subscription: asked.id, ..Default::default() };
    assert_eq!(broker.publish(tokio_stream::iter([late])).await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test]
async fn log_stream_includes_a_node_that_connects_late() {
    let (world, member) = running().await;
    let mut reader = read(&world, true).await;
    assert!(
        tokio::time::timeout(Duration::from_millis(200), reader.message()).await.is_err(),
        "the reader must get no early warning"
    );
    let mut broker = LogBrokerClient::new(world.connect(Some(&member)).await);
    let mut listen = broker.listen(pb::ListenRequest {}).await.unwrap().into_inner();
    let asked = tokio::time::timeout(TIME_LIMIT, listen.message()).await.unwrap().unwrap().unwrap();
    let lines = vec![line(&asked.tasks[0], "late")];
    let message = pb::PublishRequest { subscription: asked.id, lines, ..Default::default() };
    broker.publish(tokio_stream::iter([message])).await.unwrap();
    let reply = tokio::time::timeout(TIME_LIMIT, reader.message()).await.unwrap().unwrap().unwrap();
    assert_eq!((reply.lines[0].data.as_ref(), reply.warning.as_str()), (&b"late"[..], ""));
}

#[tokio::test]
async fn log_stream_warns_once_about_a_disconnected_node() {
    let (world, _) = running().await;
    let mut reader = read(&world, true).await;
    let reply = next(&mut reader).await;
    assert!(reply.warning.contains("is not connected"), "{}", reply.warning);
    assert!(
        tokio::time::timeout(Duration::from_secs(1), next(&mut reader)).await.is_err(),
        "there must be only one warning"
    );
}

/// Answers a log request as this node's agent. Sends one line for each timestamp in `times`, and
/// then a marker for the end of the existing lines.
async fn answer(world: &World, member: &NodeCredentials, times: &[u64]) {
    let mut broker = LogBrokerClient::new(world.connect(Some(member)).await);
    let mut listen = broker.listen(pb::ListenRequest {}).await.unwrap().into_inner();
    let asked = listen.message().await.unwrap().unwrap();
    let at = |at: &u64| pb::LogLine { at: *at, ..line(&asked.tasks[0], &at.to_string()) };
    let messages = times.iter().map(|time| pb::PublishRequest {
        subscription: asked.id.clone(),
        lines: vec![at(time)],
        ..Default::default()
    });
    let caught_up = pb::PublishRequest { subscription: asked.id.clone(), caught_up: true, ..Default::default() };
    let messages: Vec<_> = messages.chain([caught_up]).collect();
    broker.publish(tokio_stream::iter(messages)).await.unwrap();
}

#[tokio::test]
async fn log_lines_of_two_nodes_are_sorted_by_time() {
    let world = World::new(LONG_HEARTBEAT).await;
    let members = [world.join().await, world.join().await];
    let agents = [world.open_session(&members[0]).await, world.open_session(&members[1]).await];
    for member in &members {
        world.wait_for_node(member.id, NodeState::Ready).await;
    }
    create(&world, replicated("web", 2)).await;
    let running = |store: &crate::store::Store| {
        store.read().tasks().filter(|task| task.status.state == skep_proto::model::TaskState::Running).count() == 2
    };
    let [one, two] = agents;
    tokio::select! {
        _ = async { tokio::join!(run_agent(one), run_agent(two)) } => panic!("the sessions ended"),
        () = world.wait_for("two running tasks", running) => {}
    }
    let mut reader = read(&world, true).await;
    let texts = async {
        let mut texts = Vec::new();
        loop {
            let reply = reader.message().await.unwrap().unwrap();
            texts.extend(reply.lines.iter().map(|line| String::from_utf8_lossy(&line.data).into_owned()));
            if reply.caught_up {
                return texts;
            }
        }
    };
    let answers =
        async { tokio::join!(answer(&world, &members[0], &[1, 4, 5]), answer(&world, &members[1], &[2, 3, 6])) };
    let (texts, _) = tokio::time::timeout(TIME_LIMIT, async { tokio::join!(texts, answers) }).await.unwrap();
    assert_eq!(texts, ["1", "2", "3", "4", "5", "6"]);
}

#[tokio::test]
async fn log_stream_ends_when_the_service_is_removed() {
    let (world, member) = running().await;
    let mut reader = read(&world, true).await;
    let agent = world.open_session(&member).await;
    let removal = async {
        let mut control = ControlClient::new(world.connect(Some(&world.first_manager())).await);
        control.remove_service(pb::RefRequest { r#ref: "web".into() }).await.unwrap();
        while reader.message().await.unwrap().is_some() {}
    };
    tokio::select! {
        () = run_agent(agent) => panic!("the session ended"),
        done = tokio::time::timeout(TIME_LIMIT, removal) => done.unwrap(),
    }
}

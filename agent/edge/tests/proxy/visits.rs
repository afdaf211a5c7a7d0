//! The requests that wake a stack, or keep it awake.

use std::time::Duration;

use skep_edge::PING_PATH;

use crate::client::status;
use crate::node::TestNode;
use crate::program::TestProgram;
use crate::{soon, until};

async fn idle_time(node: &TestNode) -> Option<Duration> {
    node.edge.idle_times().await.unwrap().remove("web")
}

#[tokio::test]
async fn open_websocket_is_a_visit() {
    let (node, _program) = TestNode::with(|_| {}).await;
    let socket = node.websocket().await;
    assert_eq!(idle_time(&node).await, Some(Duration::ZERO));
    drop(socket);
    until(async || idle_time(&node).await > Some(Duration::ZERO)).await;
}

#[tokio::test]
async fn open_download_is_a_visit() {
    let program = TestProgram::manual("a");
    let node = TestNode::start(&[&program]).await;
    let mut client = node.begin("GET /", "").await;
    let _server = program.reply("HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n").await;
    assert_eq!(status(&mut client).await, 200);
    assert_eq!(idle_time(&node).await, Some(Duration::ZERO));
}

#[tokio::test]
async fn answer_of_the_edge_itself_is_no_visit() {
    let (node, _program) = TestNode::with(|config| {
        config.routes[0].redirect_from = vec!["old.test".into()];
        config.routes[0].allow = vec!["192.0.2.1".into()];
        let (token, key_authorization) = ("token".to_owned(), "proof".to_owned());
        config.challenges = vec![skep_edge::ChallengeAnswer::Http { token, key_authorization }];
    })
    .await;
    let challenge = "/.well-known/acme-challenge/token";
    for (target, expected) in [("old.test/", 301), (PING_PATH, 200), (challenge, 200), ("/", 403)] {
        assert_eq!(node.get(target, &[]).await.status(), expected, "{target}");
    }
    assert_eq!(idle_time(&node).await, None);
}

#[tokio::test]
async fn held_request_is_reported_by_its_edge_and_by_the_edges_that_it_asks() {
    let [mut front, back] = TestNode::two_hops(&[]).await;
    front.web().hold = Duration::from_secs(3600);
    front.apply().await;
    let _client = front.begin("GET /", "").await;
    for node in [&front, &back] {
        let keys = ["other", "web"].map(str::to_owned).into();
        assert_eq!(soon(node.edge.until_visited(keys)).await.as_deref(), Some("web"));
    }
}

#[tokio::test]
async fn request_that_gets_no_task_may_try_again() {
    let response = TestNode::start(&[]).await.get("/", &[]).await;
    assert_eq!(response.status(), 503);
    assert_eq!(response.headers()["retry-after"], "10");
    assert_eq!(response.body(), "503 Service Unavailable: the service has no ready task\n");
}

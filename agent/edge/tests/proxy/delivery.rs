//! Balancing, draining, holding, retries and stale configurations.

use std::collections::HashSet;
use std::time::Duration;

use rustix::process::{Signal, kill_process};
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use crate::client::{PostLoad, full, post, read_until, status};
use crate::node::{TestNode, new_address};
use crate::program::TestProgram;
use crate::{PATIENCE, soon};

const EMPTY_RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

/// Starts two nodes that know each other. The first has one task, and the second has two.
async fn three_tasks() -> ([TestNode; 2], [TestProgram; 3]) {
    let programs = ["a", "b", "c"].map(TestProgram::start);
    let mut nodes = [TestNode::new(&[&programs[0]]), TestNode::new(&[&programs[1], &programs[2]])];
    nodes[0].web().nodes = vec![(nodes[1].peer(), 2)];
    nodes[1].web().nodes = vec![(nodes[0].peer(), 1)];
    for node in &mut nodes {
        node.config.routes[0].sticky = true;
        node.apply().await;
    }
    (nodes, programs)
}

#[tokio::test]
async fn each_task_gets_the_same_share() {
    let (nodes, programs) = three_tasks().await;
    for node in nodes.iter().cycle().take(30) {
        node.get("/", &[]).await;
    }
    assert_eq!(programs.map(|program| program.count()), [10; 3]);
}

#[tokio::test]
async fn sticky_session_keeps_its_task_on_every_node_until_the_task_stops() {
    let (nodes, _programs) = three_tasks().await;
    let mut sessions = HashSet::new();
    for _ in 0..3 {
        let response = nodes[0].get("/", &[]).await;
        sessions.insert(["task", "set-cookie"].map(|name| response.headers()[name].to_str().unwrap().to_owned()));
    }
    assert_eq!(sessions.len(), 3);
    nodes[1].edge.drain_task("c").await;
    for [task, cookie] in &sessions {
        for node in nodes.iter().cycle().take(6) {
            let response = node.get("/", &[("cookie", "a=ä"), ("cookie", cookie)]).await;
            assert_eq!(response.headers()["task"] == task, task != "c");
            assert_eq!(response.headers().contains_key("set-cookie"), task == "c");
        }
    }
}

#[tokio::test]
async fn drain_waits_for_the_end_of_a_response_also_in_a_replaced_edge() {
    let program = TestProgram::manual("a");
    let [front, mut back] = TestNode::two_hops(&[&program]).await;
    let mut client = front.begin("GET /", "").await;
    let mut server = program.reply("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n").await;
    back.web().tasks.clear();
    back.upgrade(0).await;
    assert!(timeout(Duration::from_millis(1500), back.edge.drain_task("a")).await.is_err());
    server.write_all(b"end").await.unwrap();
    soon(back.edge.drain_task("a")).await;
    assert!(read_until(&mut client, "end").await.ends_with("end"));
}

/// Moves a single task between two nodes. The third node never gets a new configuration.
async fn update_under_load(updates: usize, stops_first: bool) {
    let mut old = TestProgram::start("0");
    let mut nodes = [TestNode::new(&[&old]), TestNode::new(&[]), TestNode::new(&[])];
    let peers = nodes.each_ref().map(TestNode::peer);
    for node in &mut nodes {
        node.config.peers = peers.into_iter().filter(|peer| *peer != node.peer()).collect();
        node.web().hold = PATIENCE;
        node.apply().await;
    }
    let mut load = PostLoad::start(&[&nodes[0], &nodes[2]]);
    let mut arrived = 0;
    for number in 1..=updates {
        let new = TestProgram::start(&number.to_string());
        if stops_first {
            soon(nodes[1 - number % 2].edge.drain_task(&old.task.id)).await;
        }
        nodes[number % 2].web().tasks = vec![new.task.clone()];
        nodes[number % 2].apply().await;
        soon(nodes[1 - number % 2].edge.drain_task(&old.task.id)).await;
        arrived += std::mem::replace(&mut old, new).count();
        load.progress().await;
    }
    assert_eq!(load.finish().await, arrived + old.count());
}

#[tokio::test]
async fn no_post_fails_or_arrives_twice_in_100_updates() {
    update_under_load(100, false).await;
}

#[tokio::test]
async fn requests_wait_while_a_single_replica_is_replaced() {
    update_under_load(10, true).await;
}

#[tokio::test]
async fn stale_edge_finds_a_node_that_it_has_never_known() {
    let program = TestProgram::start("a");
    let [informed, _new] = TestNode::two_hops(&[&program]).await;
    let mut stale = TestNode::new(&[]);
    stale.web().nodes = vec![(new_address(21444), 1)];
    stale.config.peers = vec![informed.peer()];
    stale.apply().await;
    assert_eq!(stale.send(post("/size", full(vec![0; 1_000_000]))).await.body(), "1000000");
}

#[tokio::test]
async fn held_request_gets_the_reason_in_the_end() {
    let mut program = TestProgram::manual("a");
    program.task.address = new_address(21000);
    let [mut front, back] = TestNode::two_hops(&[&program]).await;
    front.web().hold = Duration::from_millis(200);
    front.apply().await;
    assert_eq!(front.get("/", &[]).await.status(), 502);
    back.edge.drain_task("a").await;
    assert_eq!(front.get("/", &[]).await.status(), 503);
}

#[tokio::test]
async fn request_that_may_have_arrived_is_repeated_only_if_it_is_idempotent() {
    let program = TestProgram::manual("a");
    for node in &TestNode::two_hops(&[&program]).await {
        let mut client = node.begin("POST /", "").await;
        drop(program.accept().await);
        assert_eq!(status(&mut client).await, 502);
        let mut client = node.begin("PUT /", "Content-Length: 5\r\n\r\nabc").await;
        read_until(&mut program.accept().await, "\r\n").await;
        let mut server = program.accept().await;
        assert_eq!(read_until(&mut server, "\r\n").await, "abc\r\n");
        server.write_all(b"HTTP/1.0 204 OK\r\n\r\n").await.unwrap();
        assert_eq!(status(&mut client).await, 204);
    }
}

#[tokio::test]
async fn edge_closes_an_idle_connection_to_a_task() {
    let program = TestProgram::manual("a");
    let node = TestNode::start(&[&program]).await;
    let _client = node.begin("GET /", "").await;
    assert_eq!(read_until(&mut program.reply(EMPTY_RESPONSE).await, "\0").await, "");
}

#[tokio::test]
async fn silent_task_is_avoided() {
    let programs = [&TestProgram::start("a"), &TestProgram::manual("silent")];
    for entry in [0, 1] {
        let mut nodes = TestNode::two_hops(&programs).await;
        let node = &mut nodes[entry];
        node.config.routes[0].timeout = Some(Duration::from_secs(4));
        node.apply().await;
        let mut failures = 0;
        for _ in 0..10 {
            failures += usize::from(node.get("/", &[]).await.status() != 200);
        }
        assert_eq!(failures, 1);
    }
}

#[tokio::test]
async fn requests_leave_a_node_that_has_frozen() {
    let ([front, back], programs) = three_tasks().await;
    front.get("/", &[]).await;
    kill_process(back.proxy(), Signal::STOP).unwrap();
    let requests = [front.get("/", &[]), front.get("/", &[]), front.get("/", &[])];
    futures_util::future::join_all(requests).await;
    for _ in 0..6 {
        front.send(post("/", full("a"))).await;
    }
    assert_eq!(programs[0].count(), 9);
}

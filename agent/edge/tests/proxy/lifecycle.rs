//! Start, adoption, upgrade, crash and end of the processes.

use std::net::TcpListener;
use std::sync::Arc;

use rustix::process::{Signal, kill_process};
use skep_edge::{EDGE_WORD, Edge, EdgeError, check_port};

use crate::client::{PostLoad, collect, echoes, full, post, status};
use crate::node::{TestNode, command, new_address, process_status, route};
use crate::program::TestProgram;
use crate::until;

#[test]
fn edge_has_no_privileges() {
    if std::env::args().any(|argument| argument == EDGE_WORD) {
        let _ = skep_edge::main();
        return;
    }
    let node = tokio::runtime::Runtime::new().unwrap().block_on(TestNode::start(&[]));
    for process in [node.proxy(), node.processes("skep:edge-watch")[0]] {
        let found = ["Uid:", "Gid:", "CapPrm:", "NoNewPrivs:", "Seccomp:"].map(|field| process_status(process, field));
        assert_eq!(found, ["65534", "65534", "0000000000000000", "1", "2"]);
    }
}

#[tokio::test]
async fn taken_port_is_reported_and_bound_when_it_is_free() {
    let node = TestNode::new(&[]);
    let other = TcpListener::bind(node.http()).unwrap();
    assert_eq!(node.problems().await, [EdgeError::PortTaken { address: node.http() }]);
    node.http2().await;
    drop(other);
    until(async || node.problems().await.is_empty()).await;
    assert_eq!(node.get("/", &[]).await.status(), 503);
}

#[tokio::test]
async fn changed_port_is_freed() {
    let mut node = TestNode::start(&[]).await;
    let old = node.config.listen.insert(skep_edge::PortRole::Http, new_address(21081)).unwrap();
    node.apply().await;
    assert_eq!(node.get("/", &[]).await.status(), 503);
    until(async || check_port(old).is_ok()).await;
}

#[tokio::test]
async fn daemon_with_the_same_binary_adopts_the_edge() {
    let mut node = TestNode::start(&[]).await;
    let watchers = node.processes("skep:edge-watch");
    node.edge = Edge::new(node.dir.path(), command());
    node.apply().await;
    assert_eq!(node.processes("skep:edge-watch"), [watchers[0]]);
}

#[tokio::test]
async fn no_request_fails_in_upgrades_of_both_hops() {
    let program = TestProgram::start("a");
    let mut nodes = TestNode::two_hops(&[&program]).await;
    let mut load = PostLoad::start(&nodes.each_ref());
    for number in 0..20 {
        nodes[number % 2].upgrade(number / 2).await;
        load.progress().await;
    }
    assert_eq!(load.finish().await, program.count());
    until(async || nodes.iter().all(|node| node.processes("skep:edge").len() == 1)).await;
}

#[tokio::test]
async fn replaced_edge_gets_new_routes_and_ends_with_its_last_connection() {
    let (mut node, _program) = TestNode::with(|_| {}).await;
    let old = node.proxy();
    let mut socket = node.websocket().await;
    let mut client = node.http2().await;
    node.upgrade(0).await;
    node.config.routes.push(skep_edge::EdgeRoute { max_body: Some(0), ..route("shop.test", "/new") });
    node.apply().await;
    assert_eq!(collect(client.send_request(post("/new", full("a")))).await.status(), 413);
    until(async || client.is_closed()).await;
    assert!(echoes(&mut socket).await);
    drop(socket);
    until(async || node.processes("skep:edge-watch").len() == 1).await;
    assert_ne!(node.proxy(), old);
}

#[tokio::test]
async fn old_edge_stays_in_service_if_the_new_binary_fails() {
    let (mut node, _program) = TestNode::with(|_| {}).await;
    node.config.routes.push(route("new.test", ""));
    let broken = Edge::new(node.dir.path(), vec!["/bin/false".into()]);
    broken.apply(Arc::new(node.config.clone()), Arc::default()).await.unwrap_err();
    assert_eq!(node.get("new.test/", &[]).await.status(), 200);
}

#[tokio::test]
async fn crashed_proxy_returns_with_its_state_and_the_waiting_connections() {
    let programs = [&TestProgram::start("a"), &TestProgram::start("stopped")];
    let node = TestNode::start(&programs).await;
    node.edge.drain_task("stopped").await;
    for _ in 0..2 {
        let proxy = node.proxy();
        kill_process(proxy, Signal::KILL).unwrap();
        until(async || !node.processes("skep:edge").contains(&proxy)).await;
        for mut client in [node.begin("POST /", "").await, node.begin("POST /", "").await] {
            assert_eq!(status(&mut client).await, 200);
        }
    }
    assert_eq!((programs[1].count(), node.edge.counters().await.unwrap().unwrap().restarts), (0, 2));
}

#[tokio::test]
async fn frozen_proxy_is_replaced() {
    let node = TestNode::start(&[]).await;
    kill_process(node.proxy(), Signal::STOP).unwrap();
    until(async || node.edge.counters().await.is_ok_and(|it| it.unwrap().restarts == 1)).await;
}

#[tokio::test]
async fn daemon_replaces_a_proxy_without_its_watcher() {
    let (node, _program) = TestNode::with(|_| {}).await;
    let orphan = node.proxy();
    kill_process(node.processes("skep:edge-watch")[0], Signal::KILL).unwrap();
    until(async || {
        assert_eq!(node.get("/", &[]).await.status(), 200);
        node.apply().await;
        !node.processes("skep:edge").contains(&orphan)
    })
    .await;
}

#[tokio::test]
async fn stop_ends_the_processes_and_another_start_works() {
    let (node, _program) = TestNode::with(|_| {}).await;
    node.edge.stop().await;
    until(async || node.edge.counters().await == Ok(None) && check_port(node.http()).is_ok()).await;
    node.apply().await;
    assert_eq!(node.get("/", &[]).await.status(), 200);
}

#[tokio::test]
async fn edge_ends_when_it_is_killed_or_its_folder_is_removed() {
    let nodes = TestNode::two_hops(&[]).await;
    skep_edge::kill(nodes[0].dir.path());
    std::fs::remove_dir_all(nodes[1].dir.path().join("edge")).unwrap();
    until(async || nodes.iter().all(|it| it.processes("skep:edge").len() + it.processes("skep:edge-watch").len() == 0))
        .await;
}

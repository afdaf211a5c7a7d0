//! Malformed, oversized, slow and silent requests.

use std::assert_matches;
use std::time::Duration;

use futures_util::future::join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::AsyncWriteExt;

use crate::client::{collect, full, post, read_until, status, streamed};
use crate::node::TestNode;
use crate::program::TestProgram;

pub(crate) fn raise_open_files() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
}

#[tokio::test]
async fn ambiguous_or_oversized_request_reaches_no_task() {
    let (node, program) = TestNode::with(|_| {}).await;
    for (line, headers, expected) in [
        ("POST /", "Content-Length: 1\r\nContent-Length: 2\r\n", 400),
        ("POST /", "Transfer-Encoding: gzip, chunked\r\n", 400),
        ("GET /", "Host: other.test\r\n", 400),
        ("GET http://a@shop.test/", "", 400),
        ("OPTIONS *", "", 400),
        ("CONNECT shop.test:80", "", 405),
        ("GET /", &format!("Cookie: {}\r\n", "a".repeat(70_000)), 431),
        ("GET /", &"A: b\r\n".repeat(1000), 431),
    ] {
        assert_eq!(status(&mut node.begin(line, headers).await).await, expected, "{line} {headers:.50}");
    }
    assert_eq!(program.count(), 0);
}

#[tokio::test]
async fn large_cookies_pass_two_hops() {
    let program = TestProgram::start("a");
    let [front, _back] = TestNode::two_hops(&[&program]).await;
    assert_eq!(front.get("/", &[("cookie", &"{".repeat(60_000))]).await.status(), 200);
}

#[tokio::test]
async fn length_beside_chunks_is_dropped_and_ends_the_connection() {
    let (node, program) = TestNode::with(|_| {}).await;
    let rest = "Content-Length: 40\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\nGET / HTTP/1.1\r\nHost: shop.test\r\n";
    read_until(&mut node.begin("POST /", rest).await, "\0").await;
    assert_eq!((program.count(), &*program.header("content-length")), (1, ""));
}

#[tokio::test]
async fn tunnel_needs_both_a_request_for_it_and_the_status_101() {
    let (node, program) = TestNode::with(|_| {}).await;
    let mut client = node.begin("GET /", "Connection: upgrade\r\nUpgrade: websocket\r\n").await;
    assert_eq!(status(&mut client).await, 200);
    client.write_all(b"GET / HTTP/1.1\r\nHost: other.test\r\n\r\n").await.unwrap();
    assert_eq!(status(&mut client).await, 404);
    assert_eq!(node.get("/socket", &[("connection", "upgrade"), ("upgrade", "h2c")]).await.status(), 502);
    assert_eq!(program.header("upgrade"), "");
}

#[tokio::test]
async fn body_above_the_limit_is_refused_with_or_without_a_length() {
    let (node, _program) = TestNode::with(|it| it.routes[0].max_body = Some(3)).await;
    assert_eq!(node.send(post("/", full("abc"))).await.status(), 200);
    assert_eq!(status(&mut node.begin("POST /", "Content-Length: 4\r\nExpect: 100-continue\r\n").await).await, 413);
    let chunks = "Transfer-Encoding: chunked\r\n\r\n2\r\nab\r\n2\r\ncd\r\n0\r\n";
    assert_eq!(status(&mut node.begin("POST /", chunks).await).await, 413);
}

#[tokio::test]
async fn timeout_counts_silence_and_not_duration() {
    let (node, _program) = TestNode::with(|it| it.routes[0].timeout = Some(Duration::from_secs(4))).await;
    let (parts, body) = streamed();
    let trickle = async move {
        for _ in 0..50 {
            parts.send(Ok("a".into())).await.unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    assert_eq!(tokio::join!(node.send(post("/size", body)), trickle).0.body(), "50");
}

#[tokio::test]
async fn timeout_names_the_silent_side() {
    let program = TestProgram::manual("a");
    let mut node = TestNode::new(&[&program]);
    node.config.routes[0].timeout = Some(Duration::from_secs(4));
    node.apply().await;
    let mut stream = node.begin("GET /", "").await;
    let _server = program.reply("HTTP/1.1 200 OK\r\n\r\n").await;
    let mut upload = node.begin("POST /", "Content-Length: 1\r\n").await;
    assert_eq!(node.get("/", &[]).await.status(), 504);
    assert_eq!([status(&mut upload).await, status(&mut stream).await], [408, 200]);
    assert_eq!(read_until(&mut stream, "0").await, "");
}

#[tokio::test]
async fn silent_connections_are_closed_and_block_nobody() {
    raise_open_files();
    let (node, _program) = TestNode::with(|_| {}).await;
    let mut socket = node.websocket().await;
    let mut silent = Vec::new();
    for number in 0..10_000 {
        silent.push(node.write(if number % 10 == 0 { "GET / HTTP/1.1\r\nHo" } else { "" }).await);
    }
    assert_eq!(node.get("/", &[]).await.status(), 200);
    assert!(node.edge.counters().await.unwrap().unwrap().connections < 5000);
    assert_matches!(node.peak_memory_mib(), ..60);
    for stream in &mut silent {
        assert_eq!(read_until(stream, "\0").await, "");
    }
    assert!(crate::client::echoes(&mut socket).await);
}

#[tokio::test]
async fn clients_that_do_not_read_block_no_other_between_two_edges() {
    let program = TestProgram::start("a");
    let [front, _back] = TestNode::two_hops(&[&program]).await;
    let mut stalled = front.http2().await;
    let requests = (0..12).map(|_| stalled.send_request(post("/", full(vec![0; 1 << 20]))));
    let _unread = crate::soon(join_all(requests)).await;
    let response = collect(front.http2().await.send_request(post("/", full(vec![0; 1 << 20])))).await;
    assert_eq!(response.body().len(), 1 << 20);
}

//! Streams, uploads, gRPC and WebSockets, through one edge and through two.

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Body;
use tokio::io::AsyncWriteExt;

use crate::client::{collect, echoes, full, post, read_until, status, streamed};
use crate::limits::raise_open_files;
use crate::node::{TestNode, route};
use crate::program::TestProgram;
use crate::soon;

#[tokio::test]
async fn head_and_each_event_arrive_before_the_next_is_written() {
    let program = TestProgram::manual("a");
    for node in &TestNode::two_hops(&[&program]).await {
        for head in ["HTTP/1.0 200 OK\r\n\r\n", "HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n"] {
            let mut client = node.begin("GET /", "").await;
            let mut server = program.reply(head).await;
            assert_eq!(status(&mut client).await, 200);
            for event in ["one", "two"] {
                server.write_all(event.as_bytes()).await.unwrap();
                assert!(read_until(&mut client, event).await.ends_with(event));
            }
        }
    }
}

#[tokio::test]
async fn response_that_breaks_off_does_not_look_complete() {
    let program = TestProgram::manual("a");
    for node in &TestNode::two_hops(&[&program]).await {
        let mut client = node.begin("GET /", "").await;
        let server = program.reply("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\none\r\n").await;
        read_until(&mut client, "one\r\n").await;
        drop(server);
        assert_eq!(read_until(&mut client, "0").await, "");
    }
}

#[tokio::test]
async fn upload_that_breaks_off_does_not_look_complete() {
    let program = TestProgram::manual("a");
    for node in &TestNode::two_hops(&[&program]).await {
        for reason in [h2::Reason::CANCEL, h2::Reason::NO_ERROR] {
            let (mut client, connection) = h2::client::handshake(node.write("").await).await.unwrap();
            tokio::spawn(connection);
            let (_response, mut body) = client.send_request(post("/", full("")).map(drop), false).unwrap();
            body.send_data("one".into(), false).unwrap();
            let mut server = program.accept().await;
            read_until(&mut server, "one\r\n").await;
            body.send_reset(reason);
            assert_eq!(read_until(&mut server, "0").await, "", "{reason}");
        }
    }
}

#[tokio::test]
async fn large_upload_needs_little_memory() {
    let program = TestProgram::start("a");
    let nodes = TestNode::two_hops(&[&program]).await;
    let response = nodes[0].send(post("/size", full(vec![0; 100_000_000]))).await;
    assert_eq!(response.body(), "100000000");
    assert!(nodes.iter().all(|node| node.peak_memory_mib() < 40));
}

#[tokio::test]
async fn early_refusal_of_a_task_reaches_a_client_that_still_sends() {
    let program = TestProgram::manual("a");
    for node in TestNode::two_hops(&[&program]).await.iter().cycle().take(10) {
        let mut client = node.begin("POST /", "Content-Length: 20000000\r\n").await;
        let refuse = async { drop(program.reply("HTTP/1.1 413 Too Large\r\nContent-Length: 3\r\n\r\nbig").await) };
        let body = vec![0; 20_000_000];
        tokio::join!(soon(client.write_all(&body)), refuse).0.unwrap();
        assert_eq!(status(&mut client).await, 413);
        assert_eq!(read_until(&mut client, "big").await, "big");
    }
}

#[tokio::test]
async fn grpc_streams_trailers_and_errors_without_a_body_pass() {
    let mut program = TestProgram::start("a");
    program.task.h2c = true;
    for node in &TestNode::two_hops(&[&program]).await {
        let mut client = node.http2().await;
        let (parts, body) = streamed();
        let mut request = post("/grpc", body);
        request.headers_mut().insert("te", "trailers".parse().unwrap());
        let mut response = soon(client.send_request(request)).await.unwrap();
        for message in ["one", "two"] {
            parts.send(Ok(Bytes::from(message))).await.unwrap();
            assert_eq!(soon(response.frame()).await.unwrap().unwrap().into_data().unwrap(), message);
        }
        drop(parts);
        assert_eq!(soon(response.collect()).await.unwrap().trailers().unwrap()["grpc-status"], "0");
        assert_eq!(program.header("te"), "trailers");
        let error = soon(client.send_request(post("/grpc-error", full("")))).await.unwrap();
        assert!(error.headers()["grpc-status"] == "5" && error.is_end_stream());
    }
}

#[tokio::test]
async fn task_gets_more_streams_than_one_of_its_connections_permits() {
    let mut program = TestProgram::start("a");
    program.task.h2c = true;
    let node = TestNode::start(&[&program]).await;
    let mut open = Vec::new();
    // The program permits 200.
    for _ in 0..3 {
        let mut client = node.http2().await;
        for _ in 0..80 {
            let (parts, body) = streamed();
            open.push((parts, soon(client.send_request(post("/grpc", body))).await.unwrap(), client.clone()));
        }
    }
    assert!(open.iter().all(|(_, response, _)| response.status() == 200));
}

#[tokio::test]
async fn response_without_a_body_keeps_its_length() {
    let program = TestProgram::manual("a");
    for node in &TestNode::two_hops(&[&program]).await {
        for (line, code) in [("HEAD /", 200), ("GET /", 304), ("GET /", 204)] {
            let mut client = node.begin(line, "").await;
            program.reply(&format!("HTTP/1.1 {code} A\r\nConnection: close\r\nContent-Length: 7\r\n\r\n")).await;
            let head = read_until(&mut client, "\r\n\r\n").await;
            assert!(head.starts_with(&format!("HTTP/1.1 {code}")), "{head}");
            assert!(code != 200 || head.contains("Content-Length: 7"), "{head}");
        }
    }
}

#[tokio::test]
async fn split_cookies_arrive_as_one_header() {
    let (node, program) = TestNode::with(|_| {}).await;
    let request = http::Request::get("https://shop.test/").header("cookie", "a=1").header("cookie", "b=2");
    collect(node.http2().await.send_request(request.body(full("")).unwrap())).await;
    assert_eq!(program.header("cookie"), "a=1; b=2");
}

#[tokio::test]
async fn websockets_survive_changes_of_other_routes() {
    raise_open_files();
    let program = TestProgram::start("a");
    let mut nodes = TestNode::two_hops(&[&program]).await;
    let mut sockets = Vec::new();
    for number in 0..1000 {
        sockets.push(nodes[usize::from(number >= 20)].websocket().await);
    }
    for number in 0..100 {
        nodes[number % 2].config.routes.push(route(&format!("{number}.test"), ""));
        nodes[number % 2].apply().await;
    }
    for socket in &mut sockets {
        assert!(echoes(socket).await);
    }
}

#[tokio::test]
async fn websocket_does_not_delay_a_stop_and_ends_with_its_task() {
    let program = TestProgram::manual("a");
    let [front, back] = TestNode::two_hops(&[&program]).await;
    let (mut client, mut server) =
        tokio::join!(front.websocket(), program.reply("HTTP/1.1 101 A\r\nUpgrade: websocket\r\n\r\n"));
    soon(back.edge.drain_task("a")).await;
    server.write_all(b"bye").await.unwrap();
    drop(server);
    assert_eq!(read_until(&mut client, "\0").await, "bye");
}

#[tokio::test]
async fn new_request_between_edges_avoids_the_connection_of_a_large_download() {
    let program = TestProgram::manual("a");
    let [mut front, back] = TestNode::two_hops(&[&program]).await;
    // This relay counts the connections between the edges.
    let relay = tokio::net::TcpListener::bind(crate::node::new_address(0)).await.unwrap();
    front.web().nodes[0].0 = relay.local_addr().unwrap();
    front.apply().await;
    let (peer, (opened, count)) = (back.peer(), tokio::sync::watch::channel(0));
    tokio::spawn(async move {
        while let Ok((mut near, _)) = relay.accept().await {
            opened.send_modify(|count| *count += 1);
            let mut far = tokio::net::TcpStream::connect(peer).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
        }
    });
    let chunked = format!("Transfer-Encoding: chunked\r\n\r\n40000\r\n{}end", "x".repeat(200 << 10));
    let (small, large) = ("Content-Length: 9\r\n\r\nend", "Content-Length: 9999999\r\n\r\nend");
    let mut open = Vec::new();
    for (reply, connections) in [(small, 1), (large, 1), (small, 2), (&chunked, 2), (small, 3), (small, 3)] {
        let mut client = front.begin("GET /", "").await;
        let server = program.reply(&format!("HTTP/1.1 200 OK\r\n{reply}")).await;
        read_until(&mut client, "end").await;
        assert_eq!(*count.borrow(), connections);
        open.push((client, server));
    }
}

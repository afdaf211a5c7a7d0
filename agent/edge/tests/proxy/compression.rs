//! Compression of responses.

use std::io::{Read, Write};

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use skep_edge::CompressionScope;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::client::{collect, full};
use crate::node::{HOST, TestNode};
use crate::program::TestProgram;
use crate::soon;

const GZIP: (&str, &str) = ("accept-encoding", "br, gzip");

fn script() -> String {
    (0..20_000).map(|number| format!("let a{number};")).collect::<Vec<_>>().concat()
}

fn head(status: u16, lines: &str) -> String {
    format!("HTTP/1.1 {status} A\r\nConnection: close\r\nContent-Length: {}\r\n{lines}\r\n", script().len())
}

fn unpacked(body: &[u8]) -> String {
    let mut text = String::new();
    flate2::read::GzDecoder::new(body).read_to_string(&mut text).unwrap();
    text
}

async fn exchange(node: &TestNode, program: &TestProgram, headers: &[(&str, &str)], reply: &str) -> Response<Bytes> {
    tokio::join!(node.get("/", headers), program.reply(reply)).0
}

/// Returns a response of which the program has sent only the head.
async fn begun(node: &TestNode, program: &TestProgram) -> (Response<Incoming>, TcpStream) {
    let request = Request::get(format!("https://{HOST}/")).header(GZIP.0, GZIP.1).body(full("")).unwrap();
    let head = head(200, "Content-Type: text/css\r\n");
    let (response, stream) = tokio::join!(soon(node.http2().await.send_request(request)), program.reply(&head));
    (response.unwrap(), stream)
}

#[tokio::test]
async fn script_is_compressed_once_with_the_headers_that_caches_need() {
    let program = TestProgram::manual("a");
    let lines = "Content-Type: text/javascript\r\nETag: \"1\"\r\nVary: Origin\r\nAccept-Ranges: bytes\r\n";
    for node in &TestNode::two_hops(&[&program]).await {
        let response = exchange(node, &program, &[GZIP], &(head(200, lines) + &script())).await;
        let headers = response.headers();
        let values = ["content-encoding", "etag", "vary"].map(|name| headers[name].to_str().unwrap());
        assert_eq!(values, ["gzip", "W/\"1\"", "Origin, Accept-Encoding"]);
        assert_eq!([headers.get("content-length"), headers.get("accept-ranges")], [None, None]);
        assert!(unpacked(response.body()) == script() && response.body().len() < script().len() / 3);
    }
}

#[tokio::test]
async fn other_responses_keep_their_bytes() {
    let program = TestProgram::manual("a");
    let node = TestNode::start(&[&program]).await;
    for (asked, status, kind, varies) in [
        (&[][..], 200, "text/css", true),
        (&[GZIP, ("range", "bytes=0-")], 206, "text/css", false),
        (&[GZIP], 404, "text/css", false),
        (&[GZIP], 200, "text/html", false),
        (&[GZIP], 200, "text/;;\"", false),
    ] {
        let reply = head(status, &format!("Content-Type: {kind}\r\nETag: \"1\"\r\n")) + &script();
        let response = exchange(&node, &program, asked, &reply).await;
        assert!(*response.body() == script(), "{status} {kind}");
        assert_eq!(response.headers()["etag"], "\"1\"");
        assert_eq!(response.headers().contains_key("vary"), varies, "{status} {kind}");
    }
}

#[tokio::test]
async fn revalidation_gives_304_with_the_tag_that_the_client_has() {
    let program = TestProgram::manual("a");
    let node = TestNode::start(&[&program]).await;
    for tag in ["W/\"1\"", "\"1\""] {
        let reply = "HTTP/1.1 304 A\r\nConnection: close\r\nETag: \"1\"\r\n\r\n";
        let response = exchange(&node, &program, &[GZIP, ("if-none-match", tag)], reply).await;
        assert_eq!((response.status().as_u16(), response.headers()["etag"].to_str().unwrap()), (304, tag));
    }
}

#[tokio::test]
async fn events_arrive_at_once_although_the_route_compresses_all() {
    let program = TestProgram::manual("a");
    let mut node = TestNode::new(&[&program]);
    node.web_options().compress = CompressionScope::All;
    node.apply().await;
    let mut client = node.begin("GET /", "Accept-Encoding: gzip\r\n").await;
    let _stream = program.reply("HTTP/1.1 200 A\r\nContent-Type: text/event-stream\r\n\r\ndata: 1\n\n").await;
    assert!(crate::client::read_until(&mut client, "data: 1").await.ends_with("data: 1"));
}

#[tokio::test]
async fn part_of_a_body_arrives_at_once_and_a_broken_rest_is_an_error() {
    let program = TestProgram::manual("a");
    let node = TestNode::start(&[&program]).await;
    let (mut response, mut stream) = begun(&node, &program).await;
    stream.write_all(b"a{}").await.unwrap();
    let mut decoder = flate2::write::GzDecoder::new(Vec::new());
    while decoder.get_ref() != b"a{}" {
        decoder.write_all(&soon(response.frame()).await.unwrap().unwrap().into_data().unwrap()).unwrap();
        decoder.flush().unwrap();
    }
    drop(stream);
    assert!(soon(response.frame()).await.unwrap().is_err());
}

#[tokio::test]
async fn response_beyond_64_open_encoders_is_plain_until_one_ends() {
    let program = TestProgram::manual("a");
    let node = TestNode::start(&[&program]).await;
    // One after the other, because the edge closes a connection whose request is late.
    let mut open = Vec::new();
    for _ in 0..64 {
        open.push(begun(&node, &program).await);
    }
    assert!(open.iter().all(|(response, _)| response.headers().contains_key("content-encoding")));
    let reply = head(200, "Content-Type: text/css\r\n") + &script();
    assert!(*exchange(&node, &program, &[GZIP], &reply).await.body() == script());
    let finished = open.into_iter().map(async |(response, mut stream)| {
        let script = script();
        tokio::join!(collect(async { Ok(response) }), stream.write_all(script.as_bytes())).0
    });
    assert!(join_all(finished).await.iter().all(|response| unpacked(response.body()) == script()));
    assert_eq!(exchange(&node, &program, &[GZIP], &reply).await.headers()["content-encoding"], "gzip");
}

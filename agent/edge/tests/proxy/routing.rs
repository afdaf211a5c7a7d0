//! Hosts, paths, redirects, added headers, counters and the access log.

use skep_edge::{AccessQuery, EdgeRoute, PING_PATH};

use crate::client::{collect, full, post, status};
use crate::node::{HOST, TestNode, route};

#[tokio::test]
async fn exact_host_wins_over_a_wildcard_whatever_the_handshake_named() {
    let wildcard = EdgeRoute { upstream: "none".into(), ..route("*.test", "") };
    let (node, _program) = TestNode::with(|it| it.routes.insert(0, wildcard)).await;
    let mut client = node.http2().await;
    for (host, status) in [("SHOP.test.:443", 200), ("other.test", 503), ("a.b.test", 404), ("test", 404)] {
        let request = http::Request::get(format!("https://{host}/")).body(full("")).unwrap();
        assert_eq!(collect(client.send_request(request)).await.status(), status, "{host}");
    }
}

#[tokio::test]
async fn path_arrives_unchanged_except_for_a_stripped_prefix() {
    let (node, program) =
        TestNode::with(|it| it.routes.push(EdgeRoute { strip_path: true, ..route(HOST, "/api") })).await;
    for (sent, seen) in [("/apix//a%2Fb?c=%2e", "/apix//a%2Fb?c=%2e"), ("/api?a", "/?a"), ("/api/a%2Fb", "/a%2Fb")] {
        node.get(sent, &[]).await;
        assert_eq!(program.last().uri(), seen);
    }
    assert_eq!(program.header("x-forwarded-prefix"), "/api");
    assert_eq!(node.get("/api/%2e%2e/a", &[]).await.status(), 400);
}

#[tokio::test]
async fn plain_requests_and_other_names_are_redirected() {
    let secure = EdgeRoute { plain_http: false, redirect_from: vec!["www.test".into()], ..route(HOST, "") };
    let (node, _program) = TestNode::with(|it| it.routes = vec![secure]).await;
    // A client that names no port has come through port 80, which a router forwards.
    for (target, port) in [("/a?b", ""), ("shop.test:80/a?b", ""), ("www.test:21080/a?b", ":21443")] {
        let response = node.get(target, &[("x-forwarded-proto", "https")]).await;
        assert_eq!(response.status(), 301);
        assert_eq!(response.headers()["location"], format!("https://shop.test{port}/a?b"));
    }
    assert_eq!(node.get("/ä?ö", &[]).await.headers()["location"], "https://shop.test/ä?ö");
    assert_eq!(node.send(post("/", full("a"))).await.status(), 308);
    assert_eq!(collect(node.http2().await.send_request(post("/", full("a")))).await.body(), "a");
}

#[tokio::test]
async fn check_of_a_balancer_needs_no_host() {
    let node = TestNode::start(&[]).await;
    assert_eq!(status(&mut node.write(&format!("GET {PING_PATH} HTTP/1.0\r\n\r\n")).await).await, 200);
}

#[tokio::test]
async fn route_sets_and_removes_headers_of_responses() {
    let headers =
        [("X-Frame-Options".into(), "DENY".into()), ("Task".into(), String::new()), ("Team".into(), "Büro".into())];
    let (node, _program) = TestNode::with(|it| it.routes[0].headers = headers.into()).await;
    let response = node.get("/", &[]).await;
    assert_eq!(response.headers()["x-frame-options"], "DENY");
    assert_eq!(response.headers().get("task"), None);
    assert_eq!(response.headers()["team"], "Büro");
}

#[tokio::test]
async fn counters_survive_a_new_configuration() {
    let (mut node, _program) = TestNode::with(|_| {}).await;
    for target in ["/", "/", "/check", "other.test/"] {
        node.get(target, &[]).await;
    }
    node.web().tasks.clear();
    node.apply().await;
    node.get("/", &[]).await;
    let services = node.edge.counters().await.unwrap().unwrap().services;
    let web = &services["web"];
    assert_eq!((web.responses, web.failures, web.latency_buckets.iter().sum()), ([0, 2, 1, 0, 1], 1, 4));
    assert_eq!(services[""].responses, [0, 0, 0, 1, 0]);
}

#[tokio::test]
async fn access_log_selects_records_and_leaves_out_queries() {
    let (node, _program) = TestNode::with(|_| {}).await;
    node.send(post("/a?token=secret", full("abc"))).await;
    node.get("b.other.test/b", &[]).await;
    let all = node.log(2).await;
    assert_eq!((&*all[0].method, &*all[0].path, all[0].bytes, all[0].task.as_deref()), ("POST", "/a", 3, Some("a")));
    for query in [
        AccessQuery { after: Some(all[0].time), ..AccessQuery::default() },
        AccessQuery { tail: Some(1), ..AccessQuery::default() },
        AccessQuery { host: Some("*.other.test".into()), ..AccessQuery::default() },
        AccessQuery { services: Some(vec![String::new()]), ..AccessQuery::default() },
    ] {
        assert_eq!(node.records(query).await, all[1..]);
    }
}

#[tokio::test]
async fn text_of_a_client_stays_text() {
    let node = TestNode::start(&[]).await;
    let response = node.get(&format!("/\u{9b}2J\u{202e}{}", "ä".repeat(1000)), &[]).await;
    assert_eq!(response.body(), "503 Service Unavailable: the service has no ready task\n");
    assert_eq!(node.log(1).await[0].path, format!("/\\u009b2J\\u202e{}", "ä".repeat(124)));
}

#[tokio::test]
async fn routes_of_one_service_are_counted_apart_and_across_configurations() {
    let (mut node, _program) =
        TestNode::with(|it| it.routes.push(EdgeRoute { upstream: "none".into(), ..route(HOST, "/api") })).await;
    for path in ["/", "/api", "/"] {
        node.get(path, &[]).await;
        node.config.routes[0].sticky ^= true;
        node.apply().await;
    }
    let counts = node.edge.route_counts().await.unwrap();
    assert_eq!(["web", "none"].map(|key| (counts[key].requests, counts[key].server_errors)), [(2, 0), (1, 1)]);
}

//! Routes with two versions, and probes.

use std::time::Duration;

use skep_edge::{AccessQuery, ProbeFailure, RouteVersion, TaskProbe, Upstream, UpstreamTask};
use tokio::io::AsyncWriteExt;

use crate::PATIENCE;
use crate::client::{full, post, read_until};
use crate::node::{HOST, TestNode, new_address};
use crate::program::TestProgram;
use crate::quirks::own_tls;

/// The earlier version runs on the node that the clients call, and the newest one on another node.
struct TwoVersions {
    front: TestNode,
    back: TestNode,
    old: TestProgram,
    new: TestProgram,
}

impl TwoVersions {
    async fn start() -> Self {
        let [old, new] = ["old", "new"].map(TestProgram::start);
        let mut back = TestNode::new(&[&new]);
        let newest = back.web().clone();
        back.config.upstreams.insert("new".to_owned(), newest);
        back.apply().await;
        let mut front = TestNode::new(&[&old]);
        let earlier = front.web().clone();
        let newest = Upstream { nodes: vec![(back.peer(), 1)], hold: PATIENCE, ..Upstream::default() };
        front.config.upstreams.extend([("old".to_owned(), earlier), ("new".to_owned(), newest)]);
        front.web_options().versions = Some([("old", 1), ("new", 2)].map(|(name, number)| RouteVersion {
            upstream: name.to_owned(),
            number,
            share: 1,
            tasks: vec![name.to_owned()],
            ..RouteVersion::default()
        }));
        front.apply().await;
        Self { front, back, old, new }
    }

    async fn edit(&mut self, edit: impl FnOnce(&mut [RouteVersion; 2])) {
        edit(self.front.web_options().versions.as_mut().unwrap());
        self.front.apply().await;
    }

    /// Sends one request for each version. Returns who has answered, and how.
    async fn get_twice(&self, path: &str, headers: &[(&str, &str)]) -> String {
        let mut answers = Vec::new();
        for _ in 0..2 {
            let response = self.front.get(path, headers).await;
            let task = response.headers().get("task").map_or("edge", |it| it.to_str().unwrap());
            answers.push(format!("{task} {}", response.status().as_u16()));
        }
        answers.sort();
        answers.join(", ")
    }
}

#[tokio::test]
async fn only_a_missing_or_failed_page_is_repeated_once_on_the_other_version() {
    let site = TwoVersions::start().await;
    for (old, new, answers, arrivals) in [
        ("200", "200", "new 200, old 200", 2),
        ("404", "200", "new 200, new 200", 3),
        ("200", "404", "old 200, old 200", 3),
        ("200", "500", "old 200, old 200", 3),
        ("404", "503", "new 503, old 404", 4),
        ("200", "403", "new 403, old 200", 2),
        ("200", "401", "new 401, old 200", 2),
    ] {
        let before = site.old.count() + site.new.count();
        assert_eq!(site.get_twice("/", &[("old-status", old), ("new-status", new)]).await, answers);
        assert_eq!(site.old.count() + site.new.count() - before, arrivals, "{old} {new}");
    }
}

#[tokio::test]
async fn unjudged_route_repeats_a_missing_page_but_no_failure() {
    let mut site = TwoVersions::start().await;
    site.front.web_options().is_unjudged = true;
    site.front.apply().await;
    assert_eq!(site.get_twice("/", &[("new-status", "500")]).await, "new 500, old 200");
    assert_eq!(site.get_twice("/", &[("new-status", "404")]).await, "old 200, old 200");
}

#[tokio::test]
async fn both_versions_get_each_path_of_a_client_that_alternates() {
    let site = TwoVersions::start().await;
    let mut answers = Vec::new();
    for path in ["/", "/orders/1", "/", "/orders/2"] {
        answers.push(site.front.get(path, &[]).await.headers()["task"].clone());
    }
    assert!(answers[0] != answers[2] && answers[1] != answers[3], "{answers:?}");
}

#[tokio::test]
async fn script_that_gets_html_is_repeated() {
    let site = TwoVersions::start().await;
    for (path, answers) in [("/app-1.js", "old 200, old 200"), ("/orders", "new 200, old 200")] {
        assert_eq!(site.get_twice(path, &[("new-type", "text/html")]).await, answers);
    }
}

#[tokio::test]
async fn log_has_the_version_and_both_statuses_of_a_repeat() {
    let site = TwoVersions::start().await;
    site.get_twice("/", &[("new-status", "500")]).await;
    site.front.log(2).await;
    let log = site.front.edge.noted_log(AccessQuery::default()).await.unwrap();
    assert_eq!(Vec::from_iter(log.iter().map(|it| (it.version, it.repeat))), [(1, None), (2, Some([500, 200]))]);
}

#[tokio::test]
async fn task_that_still_starts_gets_no_post() {
    let site = TwoVersions::start().await;
    site.get_twice("/", &[("new-status", "503")]).await;
    let before = site.new.count();
    for _ in 0..4 {
        site.front.send(post("/notes", full(""))).await;
    }
    assert_eq!(site.new.count(), before);
}

#[tokio::test]
async fn failed_post_is_not_repeated() {
    let site = TwoVersions::start().await;
    for _ in 0..2 {
        let mut request = post("/notes?key=secret", full(""));
        request.headers_mut().insert("new-status", 500.into());
        site.front.send(request).await;
    }
    assert_eq!([site.old.count(), site.new.count()], [1, 1]);
}

#[tokio::test]
async fn version_without_a_share_gets_only_repeats() {
    let mut site = TwoVersions::start().await;
    site.edit(|[_, newest]| newest.share = 0).await;
    assert_eq!(site.get_twice("/", &[]).await, "old 200, old 200");
    assert_eq!(site.get_twice("/new.js", &[("old-status", "404")]).await, "new 200, new 200");
}

#[tokio::test]
async fn version_without_a_task_holds_no_request() {
    let site = TwoVersions::start().await;
    site.back.edge.drain_task("new").await;
    assert_eq!(site.get_twice("/", &[]).await, "old 200, old 200");
    assert_eq!(site.get_twice("/", &[("old-status", "404")]).await, "old 404, old 404");
}

#[tokio::test]
async fn each_version_gets_its_own_form_of_the_path() {
    let mut site = TwoVersions::start().await;
    site.front.config.routes[0].path = "/api".to_owned();
    site.edit(|[_, newest]| newest.stripped_prefix = "/api".to_owned()).await;
    site.get_twice("/api/notes?a=1", &[("new-status", "404")]).await;
    assert_eq!([site.old.last(), site.new.last()].map(|it| it.uri().to_string()), ["/api/notes?a=1", "/notes?a=1"]);
}

#[tokio::test]
async fn refused_client_reaches_neither_version() {
    let mut site = TwoVersions::start().await;
    site.front.config.routes[0].allow = vec!["192.0.2.1".to_owned()];
    site.front.apply().await;
    assert_eq!(site.get_twice("/", &[]).await, "edge 403, edge 403");
    assert_eq!(site.old.count() + site.new.count(), 0);
}

#[tokio::test]
async fn sticky_session_stays_with_its_version_after_a_repeat() {
    let mut site = TwoVersions::start().await;
    site.front.config.routes[0].sticky = true;
    site.front.apply().await;
    for _ in 0..2 {
        let first = site.front.get("/", &[]).await;
        let [task, cookie] = ["task", "set-cookie"].map(|name| first.headers()[name].to_str().unwrap());
        let cookie = ("cookie", cookie.split(';').next().unwrap());
        assert_eq!(site.get_twice("/", &[cookie]).await, format!("{task} 200, {task} 200"));
        let repeated = site.front.get("/", &[cookie, (&format!("{task}-status"), "404")]).await;
        assert_eq!((repeated.status().as_u16(), repeated.headers().get("set-cookie")), (200, None));
    }
}

fn probe(limit: Duration) -> TaskProbe {
    TaskProbe { host: HOST.to_owned(), path: "/api".to_owned(), is_https: true, task_has_tls: false, limit }
}

#[tokio::test]
async fn probe_looks_like_the_request_of_a_visitor() {
    let program = TestProgram::start("a");
    assert_eq!(probe(PATIENCE).send(&program.task).await, Ok(200));
    assert_eq!(program.last().uri(), "/api");
    assert_eq!(["host", "x-forwarded-proto"].map(|name| program.header(name)), [HOST, "https"]);
}

#[tokio::test]
async fn probe_follows_redirects_with_their_cookies() {
    const AGAIN: &str = "302 Found\r\nLocation: /api/login\r\nSet-Cookie: a=1";
    for (replies, expected) in [
        (vec![AGAIN, "404 Not Found"], (Ok(302), "")),
        (vec![AGAIN, "500 Error"], (Ok(500), "/api/login")),
        (vec![AGAIN; 11], (Ok(508), "")),
    ] {
        let program = TestProgram::manual("a");
        let serve = async {
            let mut last = String::new();
            for reply in &replies {
                let mut stream = program.connection().await;
                last = read_until(&mut stream, "\r\n\r\n").await;
                stream.write_all(format!("HTTP/1.1 {reply}\r\nContent-Length: 0\r\n\r\n").as_bytes()).await.unwrap();
            }
            last.to_lowercase()
        };
        let probe = probe(PATIENCE);
        let ((result, end), last) = tokio::join!(probe.follow(&program.task, "/api", &[]), serve);
        assert_eq!((result, end.as_str()), expected);
        assert!(last.starts_with("get /api/login ") && last.contains("cookie: a=1"), "{last}");
    }
}

#[tokio::test]
async fn probe_tells_a_wrong_port_from_a_wrong_protocol_and_from_silence() {
    let program = TestProgram::manual("a");
    let patient = probe(PATIENCE);
    let closed = UpstreamTask { address: new_address(21080), ..program.task.clone() };
    assert_eq!(patient.send(&closed).await, Err(ProbeFailure::Unreachable));
    let (result, _stream) = tokio::join!(patient.send(&program.task), program.reply("SSH-2.0\r\n\r\n"));
    assert_eq!(result, Err(ProbeFailure::Broken));
    assert_eq!(probe(Duration::from_millis(50)).send(&program.task).await, Err(ProbeFailure::Silent));
}

#[tokio::test]
async fn probe_recognizes_a_server_that_speaks_only_websocket() {
    let program = TestProgram::manual("a");
    let serve = async {
        drop(program.reply("").await);
        program.reply("HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n").await
    };
    let probe = probe(PATIENCE);
    assert_eq!(tokio::join!(probe.send(&program.task), serve).0, Ok(101));
}

#[tokio::test]
async fn probe_recognizes_a_grpc_server_that_resets_a_get() {
    let program = TestProgram::manual("a");
    let task = UpstreamTask { h2c: true, ..program.task.clone() };
    let serve = async {
        loop {
            let mut connection = h2::server::handshake(program.connection().await).await.unwrap();
            tokio::spawn(async move {
                while let Some(Ok((request, mut reply))) = connection.accept().await {
                    if request.method() == http::Method::POST {
                        reply.send_response(http::Response::new(()), true).unwrap();
                    }
                }
            });
        }
    };
    let probe = probe(PATIENCE);
    tokio::select! {
        result = probe.send(&task) => assert_eq!(result, Ok(200)),
        () = serve => {}
    }
}

#[tokio::test]
async fn probe_recognizes_a_port_for_tls_that_answers_plain_http_with_400() {
    let program = TestProgram::manual("a");
    let serve = async {
        let _plain = program.reply("HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n").await;
        let mut stream = own_tls().accept(program.connection().await).await.unwrap();
        read_until(&mut stream, "\r\n\r\n").await;
        stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n").await.unwrap();
        stream.flush().await.unwrap();
    };
    let probe = probe(PATIENCE);
    assert_eq!(tokio::join!(probe.send(&program.task), serve).0, Err(ProbeFailure::Broken));
}

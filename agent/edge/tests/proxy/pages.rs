//! The edge's own responses: pauses, pages for browsers, HEAD, and requests that the parser refuses.

use http::Request;
use skep_edge::{ChallengeAnswer, EdgePause, PING_PATH};

use crate::client::{collect, full, status};
use crate::node::{HOST, TestNode, route};
use crate::program::TestProgram;

const BROWSER: [(&str, &str); 1] = [("accept", "text/html,application/xhtml+xml,*/*;q=0.8")];

async fn paused(message: &str, page: &str) -> (TestNode, TestProgram) {
    TestNode::with_options(|config, options| {
        config.routes[0].headers.insert("Cache-Control".into(), "max-age=3600".into());
        config.routes.push(route("open.test", ""));
        options.pauses.push(EdgePause { hosts: vec![HOST.into()], message: message.into(), page: page.into() });
        config.challenges.push(ChallengeAnswer::Http { token: "a".into(), key_authorization: "proof".into() });
    })
    .await
}

#[tokio::test]
async fn message_of_a_pause_stays_text() {
    let (node, program) = paused("Back <b>soon</b> &amp; well", "").await;
    let page = node.get("/", &BROWSER).await;
    assert_eq!((page.status().as_u16(), program.count()), (503, 0));
    assert_eq!(page.headers()["cache-control"], "no-store");
    assert!(String::from_utf8_lossy(page.body()).contains("<p>Back &lt;b>soon&lt;/b> &amp;amp; well</p>"));
    assert_eq!(node.get("/", &[]).await.body(), "This site is down for maintenance. Back <b>soon</b> &amp; well\n");
}

#[tokio::test]
async fn own_page_of_a_pause_leaves_challenges_and_other_hosts_alone() {
    let (node, _program) = paused("", "<h1>Soon</h1>").await;
    assert_eq!(node.get("/a", &[]).await.body(), "<h1>Soon</h1>");
    assert_eq!(node.get("/.well-known/acme-challenge/a", &[]).await.body(), "proof");
    assert_eq!(node.get("open.test/", &[]).await.status(), 200);
}

#[tokio::test]
async fn request_in_a_pause_is_logged_but_not_counted() {
    let (node, _program) = paused("", "").await;
    node.get("/", &[]).await;
    assert_eq!(node.log(1).await[0].error.as_deref(), Some("the route is paused"));
    assert_eq!(node.edge.counters().await.unwrap().unwrap().services["web"].responses, [0; 5]);
}

#[tokio::test]
async fn browser_gets_a_page_for_502_and_503() {
    let program = TestProgram::manual("a");
    let node = TestNode::start(&[&program]).await;
    let request = Request::post("/").header("host", HOST).header(BROWSER[0].0, BROWSER[0].1).body(full("")).unwrap();
    let (broken, ()) = tokio::join!(node.send(request), async { drop(program.accept().await) });
    node.edge.drain_task("a").await;
    for (response, status) in [(broken, 502), (node.get("/", &BROWSER).await, 503)] {
        assert_eq!(response.status(), status);
        assert_eq!(response.headers()["content-type"], "text/html; charset=utf-8");
        assert!(String::from_utf8_lossy(response.body()).contains("<h1>This site is not available</h1>"));
    }
}

#[tokio::test]
async fn head_over_http2_gets_the_length_but_no_body() {
    let node = TestNode::start(&[]).await;
    let mut client = node.http2().await;
    for (path, length) in [(PING_PATH, "2"), ("/", "55")] {
        let response =
            collect(client.send_request(Request::head(format!("https://{HOST}{path}")).body(full("")).unwrap())).await;
        assert_eq!((response.headers()["content-length"].to_str().unwrap(), response.body().len()), (length, 0));
    }
}

#[tokio::test]
async fn request_that_the_parser_refuses_is_logged_with_advice() {
    let node = TestNode::start(&[]).await;
    assert_eq!(status(&mut node.begin("GET /?a=\"", "").await).await, 400);
    let log = node.log(1).await;
    assert_eq!(Vec::from_iter(log.iter().map(|it| (it.status, &*it.service, &*it.host))), [(400, "", "")]);
    assert!(log.iter().all(|it| it.error.as_ref().unwrap().contains("percent-encode")));
}

//! Balancers and CDNs in front of the edge.

use crate::client::{read_until, status};
use crate::node::TestNode;

const HEADER: &str = "PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n";
const REQUEST: &str = "GET / HTTP/1.1\r\nHost: shop.test\r\nX-Forwarded-For: ::2\r\nX-Forwarded-Proto: https\r\n\r\n";

#[tokio::test]
async fn sender_that_omits_the_proxy_header_gets_no_answer() {
    let (node, program) = TestNode::with_options(|_, it| it.proxy_senders = vec!["127.0.0.1".into()]).await;
    assert_eq!(read_until(&mut node.write(REQUEST).await, "\r\n").await, "");
    assert_eq!(status(&mut node.write(&[HEADER, REQUEST].concat()).await).await, 200);
    assert_eq!(["x-forwarded-for", "x-forwarded-proto"].map(|name| program.header(name)), ["192.0.2.1", "http"]);
}

#[tokio::test]
async fn trusted_sender_also_names_the_scheme() {
    let (node, program) = TestNode::with_options(|config, options| {
        options.proxy_senders = vec!["127.0.0.1".into()];
        config.trusted_proxies = vec!["127.0.0.1".into()];
        config.routes[0].plain_http = false;
    })
    .await;
    assert_eq!(status(&mut node.write(&[HEADER, REQUEST].concat()).await).await, 200);
    assert_eq!(program.header("x-forwarded-for"), "192.0.2.1");
}

#[tokio::test]
async fn other_edges_send_no_proxy_header() {
    let program = crate::program::TestProgram::start("a");
    let [front, mut back] = TestNode::two_hops(&[&program]).await;
    back.options.proxy_senders = vec!["0.0.0.0/0".into()];
    back.apply().await;
    assert_eq!(front.get("/", &[]).await.status(), 200);
}

#[tokio::test]
async fn visitor_cannot_choose_the_host_behind_a_proxy_that_is_believed_only_for_the_client() {
    let (mut node, program) = TestNode::with(|it| it.trusted_proxies = vec!["127.0.0.1".into()]).await;
    let sent = [
        ("x-forwarded-for", "192.0.2.1"),
        ("x-forwarded-proto", "https"),
        ("x-forwarded-host", "other.test"),
        ("x-forwarded-prefix", "/a"),
        ("forwarded", "host=other.test"),
    ];
    for (is_strict, expected) in [(false, ["other.test", "/a", "host=other.test"]), (true, ["shop.test", "", ""])] {
        node.options.only_client_headers = is_strict;
        node.apply().await;
        node.get("/", &sent).await;
        let seen = sent.map(|(name, _)| program.header(name));
        assert_eq!(seen[..2], ["192.0.2.1, 127.0.0.1", "https"]);
        assert_eq!(seen[2..], expected);
    }
}

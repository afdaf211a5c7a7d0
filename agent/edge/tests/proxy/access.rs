//! Forwarded headers, lists of addresses, basic auth and forward auth.

use std::assert_matches;

use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::future::join_all;
use skep_edge::{AccessRules, AuthService, EdgeError, SecretText};

use crate::client::status;
use crate::node::{TestNode, route};
use crate::program::TestProgram;

const CLAIMS: [&str; 6] = ["forwarded", "x_forwarded_for", "x-forwarded-prefix", "x_real_ip", "proxy", "skep-hop"];

#[tokio::test]
async fn client_can_neither_forge_nor_remove_forwarded_headers() {
    let program = TestProgram::start("a");
    let truths = ["x-forwarded-for", "x-real-ip", "x-forwarded-proto", "x-forwarded-host", "x-forwarded-port"];
    let forged = Vec::from_iter(CLAIMS.into_iter().chain(truths).map(|name| (name, "192.0.2.1")));
    for node in &TestNode::two_hops(&[&program]).await {
        for headers in [&forged[..], &[("connection", "host, x-forwarded-for, x-real-ip, x-forwarded-host")]] {
            assert_eq!(node.get("/", headers).await.headers().get("skep-hop"), None);
            assert_eq!(truths.map(|name| program.header(name)), ["127.0.0.1", "127.0.0.1", "http", "shop.test", "80"]);
            assert_eq!(CLAIMS.map(|name| program.header(name)).concat(), "");
            assert_eq!(program.header("host"), "shop.test");
        }
    }
}

#[tokio::test]
async fn trusted_proxy_names_the_client_and_the_scheme() {
    let (node, program) = TestNode::with(|config| {
        config.trusted_proxies = vec!["127.0.0.1".into(), "10.0.0.0/8".into()];
        config.routes[0].plain_http = false;
        config.routes[0].allow = vec!["192.0.2.0/24".into()];
    })
    .await;
    for (chain, status) in [("192.0.2.1, 203.0.113.1", 403), ("192.0.2.1, ä", 403), ("ä, 192.0.2.1, 10.0.0.1", 200)] {
        assert_eq!(node.get("/", &[("x-forwarded-for", chain), ("x-forwarded-proto", "https")]).await.status(), status);
    }
    assert_eq!(program.header("x-forwarded-for"), "192.0.2.1, 10.0.0.1, 127.0.0.1");
}

#[tokio::test]
async fn proxy_protocol_is_believed_only_from_a_trusted_proxy() {
    let (mut node, program) = TestNode::with(|it| it.proxy_protocol = true).await;
    let text =
        "PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\nGET / HTTP/1.1\r\nHost: shop.test\r\nX-Forwarded-For: ::2\r\n\r\n";
    assert_eq!(status(&mut node.write(text).await).await, 400);
    node.config.trusted_proxies = vec!["127.0.0.1".into()];
    node.apply().await;
    assert_eq!(node.get("/", &[]).await.status(), 200);
    assert_eq!(status(&mut node.write(text).await).await, 200);
    assert_eq!(program.header("x-forwarded-for"), "192.0.2.1");
}

async fn with_password(cost: u32) -> (TestNode, TestProgram) {
    let hash = bcrypt::hash_with_result("se:same", cost).unwrap().format_for_version(bcrypt::Version::TwoY);
    TestNode::with(|config| {
        config.routes[0].basic_auth = Some(SecretText(format!("#bob:{hash}\r\nada:{hash}\r\n")));
        config.routes.push(route("open.test", ""));
    })
    .await
}

fn basic(credentials: &str) -> String {
    format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(credentials))
}

async fn log_in(node: &TestNode, credentials: &str) -> u16 {
    status(&mut node.begin("GET /", &basic(credentials)).await).await
}

#[tokio::test]
async fn basic_auth_admits_only_current_passwords() {
    let (mut node, _program) = with_password(4).await;
    assert!(node.get("/", &[]).await.headers().contains_key("www-authenticate"));
    assert_eq!(join_all((0..50).map(|_| log_in(&node, "ada:se:same"))).await, [200; 50]);
    for wrong in ["ada:se", "eve:se:same", "#bob:se:same", "ada"] {
        assert_eq!(log_in(&node, wrong).await, 401);
    }
    node.config.routes[0].basic_auth = Some(SecretText(format!("ada:{}", bcrypt::hash("new", 4).unwrap())));
    node.apply().await;
    assert_eq!([log_in(&node, "ada:se:same").await, log_in(&node, "ada:new").await], [401, 200]);
}

#[tokio::test]
async fn password_reaches_the_program_unless_the_route_hides_it() {
    let (mut node, program) = with_password(4).await;
    for hide_password in [false, true] {
        node.web_options().hide_password = hide_password;
        node.apply().await;
        assert_eq!(log_in(&node, "ada:se:same").await, 200);
        assert_eq!(program.header("authorization").is_empty(), hide_password);
    }
}

#[tokio::test]
async fn only_a_preflight_passes_without_a_password_and_only_if_the_route_allows_it() {
    let (mut node, _program) = with_password(4).await;
    let cors = "Origin: https://app.test\r\nAccess-Control-Request-Method: PUT\r\n";
    assert_eq!(status(&mut node.begin("OPTIONS /", cors).await).await, 401);
    node.web_options().allow_preflight = true;
    node.apply().await;
    for (line, headers, expected) in [
        ("OPTIONS /", cors, 200),
        ("OPTIONS /", "Origin: https://app.test\r\n", 401),
        ("GET /", cors, 401),
        ("OPTIONS /", &format!("{cors}Transfer-Encoding: chunked\r\n"), 401),
    ] {
        assert_eq!(status(&mut node.begin(line, headers).await).await, expected, "{line} {headers}");
    }
}

#[tokio::test]
async fn flood_of_wrong_passwords_is_refused_while_others_are_served() {
    let (node, _program) = with_password(11).await;
    assert_eq!(log_in(&node, "ada:se:same").await, 200);
    let mut flood = join_all((0..100).map(async |it| node.begin("GET /", &basic(&format!("ada:{it}"))).await)).await;
    assert_eq!(log_in(&node, "ada:se:same").await, 200);
    assert_eq!(node.get("open.test/", &[]).await.status(), 200);
    let statuses = join_all(flood.iter_mut().map(status)).await;
    assert!(statuses.iter().filter(|status| **status == 429).count() > 50, "{statuses:?}");
}

#[tokio::test]
async fn route_with_invalid_access_rules_is_closed_and_reported() {
    let (mut node, _program) = TestNode::with(|it| it.routes.push(route("list.test", ""))).await;
    node.config.routes[0].basic_auth = Some(SecretText("ada:plain".into()));
    node.config.routes[1].allow = vec!["office".into()];
    assert_matches!(node.problems().await[..], [EdgeError::Route { .. }, EdgeError::Route { .. }]);
    assert_eq!(log_in(&node, "ada:plain").await, 503);
    assert_eq!(node.get("list.test/", &[]).await.status(), 503);
}

#[tokio::test]
async fn forward_auth_decides_and_names_the_user() {
    let gate = TestProgram::start("gate");
    let (node, program) = TestNode::with(|config| {
        config.upstreams.entry("auth".into()).or_default().tasks.push(gate.task.clone());
        config.routes[0].forward_auth =
            Some(AuthService { upstream: "auth".into(), host: "auth:9000".into(), path: "/check".into() });
    })
    .await;
    assert_eq!(node.get("/ä?b", &[]).await.headers()["location"], "/login");
    let asked = ["host", "x-forwarded-host", "x-forwarded-uri", "x-forwarded-method"].map(|name| gate.header(name));
    assert_eq!(asked, ["auth:9000", "shop.test", "/ä?b", "GET"]);
    let headers = [("cookie", "a"), ("remote-user", "root"), ("remote_groups", "admins")];
    assert_eq!(node.get("/", &headers).await.headers()["set-cookie"], "renewed");
    assert_eq!(["remote-user", "remote_groups"].map(|name| program.header(name)), ["ada", ""]);
    node.edge.drain_task("gate").await;
    assert_eq!(node.get("/", &headers).await.status(), 503);
    assert_eq!(program.count(), 1);
}

#[tokio::test]
async fn request_must_pass_the_earlier_rules_too() {
    let gate = TestProgram::start("gate");
    let (mut node, program) = with_password(4).await;
    node.config.routes[0].allow = vec!["127.0.0.0/8".into()];
    node.config.upstreams.entry("auth".into()).or_default().tasks.push(gate.task.clone());
    let allow = |network: &str| AccessRules { allow: vec![network.into()], ..AccessRules::default() };
    let user = |name: &str| AccessRules {
        basic_auth: Some(SecretText(format!("{name}:{}", bcrypt::hash("se:same", 4).unwrap()))),
        ..AccessRules::default()
    };
    let service = AuthService { upstream: "auth".into(), host: "auth".into(), path: "/check".into() };
    for (earlier, credentials, expected) in [
        (allow("127.0.0.1"), "ada:se:same", 200),
        (allow("192.0.2.1"), "ada:se:same", 403),
        (user("ada"), "ada:se:same", 200),
        (user("eve"), "ada:se:same", 401),
        (user("eve"), "eve:se:same", 401),
        (AccessRules { forward_auth: Some(service), ..AccessRules::default() }, "ada:se:same", 302),
    ] {
        node.web_options().earlier_rules = vec![earlier];
        node.apply().await;
        assert_eq!(log_in(&node, credentials).await, expected);
    }
    assert_eq!(program.count(), 2);
}

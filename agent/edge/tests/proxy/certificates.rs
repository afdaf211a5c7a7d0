//! The certificates of sites, the answers to challenges, and the TLS between edges.

use std::assert_matches;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::kx_group;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, HandshakeKind, NamedGroup};
use skep_common::tls::AnyCertificate;
use skep_edge::{ChallengeAnswer, EdgeError, PEER_NAME, PemIdentity, PortRole};
use tokio::io::AsyncWriteExt;

use crate::client::{collect, connect_tls, full, post, read_until, trusting};
use crate::node::{HOST, PEER, SITE, TestNode, identity};

#[tokio::test]
async fn handshake_gets_the_exact_certificate_or_the_wildcard_or_none() {
    let wildcard = identity("*.shop.test");
    let exact = identity("a.shop.test");
    let added = [("*.shop.test".into(), wildcard.clone()), ("a.shop.test".into(), exact.clone())];
    let (node, _program) = TestNode::with(|it| it.certificates.extend(added)).await;
    node.tls("a.shop.test", &exact).await.unwrap();
    node.tls("b.shop.test", &wildcard).await.unwrap();
    assert!(node.tls("other.test", &SITE).await.unwrap_err().to_string().contains("alert"));
}

#[tokio::test]
async fn browser_gets_a_post_quantum_exchange_without_a_second_round_trip() {
    let (node, _program) = TestNode::with(|_| {}).await;
    // Chrome, Firefox and Safari send shares for the first two groups.
    let kx_groups = vec![kx_group::X25519MLKEM768, kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    let provider = CryptoProvider { kx_groups, ..Arc::unwrap_or_clone(skep_common::tls::provider()) };
    let browser = ClientConfig::builder_with_provider(provider.into()).with_safe_default_protocol_versions().unwrap();
    let browser = browser.dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificate::WithItsKey));
    let stream = connect_tls(node.config.listen[&PortRole::Https], HOST, browser.with_no_client_auth()).await.unwrap();
    let session = stream.get_ref().1;
    assert_eq!(session.negotiated_key_exchange_group().map(|it| it.name()), Some(NamedGroup::X25519MLKEM768));
    assert_eq!(session.handshake_kind(), Some(HandshakeKind::Full));
}

#[tokio::test]
async fn new_certificate_cuts_no_connection() {
    let (mut node, _program) = TestNode::with(|_| {}).await;
    let mut client = node.http2().await;
    node.config.certificates.insert(HOST.into(), identity(HOST));
    node.apply().await;
    node.tls(HOST, &node.config.certificates[HOST]).await.unwrap();
    assert_eq!(collect(client.send_request(post("/", full("a")))).await.body(), "a");
}

#[tokio::test]
async fn certificate_with_another_key_is_reported_and_the_old_one_stays() {
    let mut node = TestNode::start(&[]).await;
    node.config.certificates.insert(HOST.into(), PemIdentity { key: PEER.key.clone(), ..identity(HOST) });
    assert_matches!(node.problems().await[..], [EdgeError::Certificate { .. }]);
    node.tls(HOST, &SITE).await.unwrap();
}

#[tokio::test]
async fn http_challenge_comes_before_redirects_and_access_rules() {
    let (node, _program) = TestNode::with(|config| {
        config.routes[0].plain_http = false;
        config.routes[0].allow = vec!["192.0.2.1".into()];
        config.challenges = vec![ChallengeAnswer::Http { token: "t".into(), key_authorization: "t.k".into() }];
    })
    .await;
    let path = "/.well-known/acme-challenge/t";
    assert_eq!(node.get(path, &[]).await.body(), "t.k");
    assert_eq!(collect(node.http2().await.send_request(post(path, full("")))).await.body(), "t.k");
    assert_eq!(node.get(&format!("{path}2"), &[]).await.status(), 403);
}

#[tokio::test]
async fn only_the_protocol_of_acme_gets_the_certificate_with_the_proof() {
    let challenge = ChallengeAnswer::TlsAlpn { host: HOST.into(), key_authorization: "t.k".into() };
    let (node, _program) = TestNode::with(|it| it.challenges.push(challenge)).await;
    let mut config = trusting(&SITE).with_no_client_auth();
    config.dangerous().set_certificate_verifier(Arc::new(AnyCertificate::Unchecked));
    config.alpn_protocols = vec![b"acme-tls/1".to_vec()];
    let (_, session) = connect_tls(node.config.listen[&PortRole::Https], HOST, config).await.unwrap().into_inner();
    let proof = ring::digest::digest(&ring::digest::SHA256, b"t.k");
    assert_eq!(session.alpn_protocol().unwrap(), b"acme-tls/1");
    assert!(session.peer_certificates().unwrap()[0].windows(32).any(|bytes| bytes == proof.as_ref()));
    node.tls(HOST, &SITE).await.unwrap();
}

#[tokio::test]
async fn balancer_needs_no_name_in_the_handshake() {
    let (node, _program) = TestNode::with(|_| {}).await;
    let mut config = trusting(&SITE).with_no_client_auth();
    config.dangerous().set_certificate_verifier(Arc::new(AnyCertificate::Unchecked));
    config.enable_sni = false;
    let mut stream = connect_tls(node.config.listen[&PortRole::Https], HOST, config).await.unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\nHost: shop.test\r\n\r\n").await.unwrap();
    assert_eq!(read_until(&mut stream, "\r\n").await, "HTTP/1.1 200 OK\r\n");
}

#[tokio::test]
async fn port_for_edges_needs_a_trusted_certificate_with_their_name() {
    let (node, program) = TestNode::with(|it| it.peer_tls.as_mut().unwrap().roots.push_str(&SITE.chain)).await;
    let presenting = |it: &PemIdentity| {
        let chain = vec![CertificateDer::from_pem_slice(it.chain.as_bytes()).unwrap()];
        trusting(&PEER)
            .with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(it.key.0.as_bytes()).unwrap())
            .unwrap()
    };
    let anonymous = trusting(&PEER).with_no_client_auth();
    let request = b"GET / HTTP/1.1\r\nHost: a\r\nSkep-Hop: {\"upstream\":\"web\",\"step\":\"Deliver\"}\r\n\r\n";
    for (config, delivered) in
        [(anonymous, 0), (presenting(&identity(PEER_NAME)), 0), (presenting(&SITE), 0), (presenting(&PEER), 1)]
    {
        let mut stream = connect_tls(node.peer(), PEER_NAME, config).await.unwrap();
        let _ = stream.write_all(request).await;
        read_until(&mut stream, "\r\n").await;
        assert_eq!(program.count(), delivered);
    }
}

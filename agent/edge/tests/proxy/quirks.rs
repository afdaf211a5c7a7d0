//! Programs that close connections silently, speak only HTTPS, or compare the names of headers exactly.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsAcceptor;

use crate::client::{full, post, read_until, status};
use crate::node::{TestNode, identity};
use crate::program::TestProgram;
use crate::{soon, until};

const EMPTY: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

/// Closes the first connection just after its response. Returns whether the next POST arrives on another
/// one, which the edge then closes itself.
async fn edge_notices_a_silent_close() -> bool {
    let program = TestProgram::manual("a");
    let node = TestNode::start(&[&program]).await;
    // The next request of the client is already in the edge when one is answered.
    let request = "POST / HTTP/1.1\r\nHost: shop.test\r\nContent-Length: 0\r\n\r\n";
    let mut client = node.write(&request.repeat(3)).await;
    let mut first = program.reply(EMPTY).await;
    assert_eq!(status(&mut client).await, 200);
    first.shutdown().await.unwrap();
    if soon(first.read(&mut [0])).await.unwrap() > 0 {
        return false;
    }
    let mut second = program.reply(EMPTY).await;
    status(&mut client).await == 200 && soon(second.read(&mut [0])).await.unwrap() == 0
}

#[tokio::test]
async fn connections_are_not_reused_for_a_program_that_closes_them_silently() {
    // On a busy machine, the close can come too early or too late for the edge to learn from it.
    until(edge_notices_a_silent_close).await;
}

/// Returns the TLS of a program that has its own certificate.
pub(crate) fn own_tls() -> TlsAcceptor {
    let own = identity("other.invalid");
    let chain = vec![CertificateDer::from_pem_slice(own.chain.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(own.key.0.as_bytes()).unwrap();
    TlsAcceptor::from(Arc::new(
        ServerConfig::builder_with_provider(skep_common::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap(),
    ))
}

#[tokio::test]
async fn program_with_its_own_certificate_is_called_with_https() {
    let tls = own_tls();
    let program = TestProgram::manual("a");
    let mut nodes = TestNode::two_hops(&[&program]).await;
    nodes[1].options.https.insert("web".into(), ["a".into()].into());
    nodes[1].apply().await;
    for node in &nodes {
        let serve = async {
            let mut stream = tls.accept(program.connection().await).await.unwrap();
            read_until(&mut stream, "\r\n\r\nmilk").await;
            // The end of the connection ends the body, without the notice of TLS.
            stream.write_all(b"HTTP/1.0 200 OK\r\n\r\nsold").await.unwrap();
            stream.flush().await.unwrap();
        };
        assert_eq!(tokio::join!(node.send(post("/", full("milk"))), serve).0.body(), "sold");
    }
}

#[tokio::test]
async fn headers_of_websocket_keep_their_spelling() {
    let program = TestProgram::manual("a");
    for node in &TestNode::two_hops(&[&program]).await {
        let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\n";
        let mut client = node.begin("GET /", &format!("{upgrade}Sec-WebSocket-Key: a\r\n")).await;
        let mut stream = program.connection().await;
        let request = read_until(&mut stream, "\r\n\r\n").await;
        assert!(request.contains("\nSec-WebSocket-Key: a\r") && request.contains("\nHost: "), "{request}");
        let reply = format!("HTTP/1.1 101 A\r\n{upgrade}Sec-WebSocket-Accept: b\r\n\r\n");
        stream.write_all(reply.as_bytes()).await.unwrap();
        assert!(read_until(&mut client, "\r\n\r\n").await.contains("\nSec-WebSocket-Accept: b\r"));
    }
}

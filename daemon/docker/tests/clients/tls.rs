//! Tests clients that connect over TCP with a certificate.

use std::path::Path;
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::Test;
use crate::support::TestEnv;

pub(crate) const TESTS: &[Test] =
    &[("client_needs_a_client_certificate_to_connect_over_tls", client_needs_a_client_certificate_to_connect_over_tls)];

/// Creates a CA and writes its certificate to `ca.pem`. Also writes a server certificate and a
/// client certificate that this CA has signed, and their keys.
fn write_certificates(dir: &Path) {
    let ca_key = KeyPair::generate().unwrap();
    let mut ca = CertificateParams::new(Vec::new()).unwrap();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    std::fs::write(dir.join("ca.pem"), ca.self_signed(&ca_key).unwrap().pem()).unwrap();
    let issuer = Issuer::new(ca, ca_key);
    let purposes = [("server", ExtendedKeyUsagePurpose::ServerAuth), ("client", ExtendedKeyUsagePurpose::ClientAuth)];
    for (name, purpose) in purposes {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        params.extended_key_usages = vec![purpose];
        std::fs::write(dir.join(format!("{name}.pem")), params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
        std::fs::write(dir.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }
}

fn acceptor(dir: &Path) -> TlsAcceptor {
    let provider = skep_common::tls::provider();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(dir.join("ca.pem")).unwrap()).unwrap();
    let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build().unwrap();
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let certificate = vec![CertificateDer::from_pem_file(dir.join("server.pem")).unwrap()];
    let key = PrivateKeyDer::from_pem_file(dir.join("server.key")).unwrap();
    let config = builder.with_client_cert_verifier(clients).with_single_cert(certificate, key).unwrap();
    TlsAcceptor::from(Arc::new(config))
}

fn client_needs_a_client_certificate_to_connect_over_tls(env: &TestEnv) {
    if !env.is_skep() {
        return println!("SKIP: this test serves the API itself");
    }
    write_certificates(env.path());
    let acceptor = acceptor(env.path());
    let address = env.serve(async move |api| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (api, acceptor) = (api.clone(), acceptor.clone());
                tokio::spawn(async move {
                    if let Ok(stream) = acceptor.accept(stream).await {
                        api.serve(stream).await;
                    }
                });
            }
        });
        address
    });
    let run = |certificate: &[&str]| {
        let mut command = env.command(&["--tlsverify", "--tlscacert", "ca.pem"]);
        command.env("DOCKER_HOST", format!("tcp://{address}")).args(certificate).args([
            "info",
            "--format",
            "{{.Name}}",
        ]);
        let output = command.output().unwrap();
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    assert_eq!(run(&["--tlscert", "client.pem", "--tlskey", "client.key"]), "test-machine");
    assert_ne!(
        run(&["--tlscert", "server.pem", "--tlskey", "server.key"]),
        "test-machine",
        "a server certificate is not accepted from a client"
    );
}

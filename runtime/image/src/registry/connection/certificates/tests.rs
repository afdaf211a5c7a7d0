//! Tests which certificates a connection accepts and presents.

use std::assert_matches;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::client::ResolvesClientCert;
use rustls::client::danger::ServerCertVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ALL_VERSIONS, CertificateError, ServerConfig, SignatureScheme, SupportedProtocolVersion};
use rustls_pki_types::{PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;
use crate::registry::tests::openssl::Certificates;

/// Creates a test CA. Returns the CA certificate as PEM, and a TLS server for `reg.io` whose
/// certificate this CA has signed.
fn authority_and_server() -> (String, TlsAcceptor) {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let root = params.self_signed(&key).unwrap().pem();
    let server_key = KeyPair::generate().unwrap();
    let server = CertificateParams::new(vec!["reg.io".to_owned()]).unwrap();
    let certificate = server.signed_by(&server_key, &Issuer::new(params, key)).unwrap();
    let builder = ServerConfig::builder_with_provider(skep_common::tls::provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let key = PrivateKeyDer::try_from(server_key.serialize_der()).unwrap();
    let config = builder.with_single_cert(vec![certificate.der().clone()], key).unwrap();
    (root, TlsAcceptor::from(Arc::new(config)))
}

/// Returns whether a TLS handshake with `acceptor` succeeds if the client uses the settings for
/// `server`.
async fn trusts(settings: &TlsSettings, acceptor: &TlsAcceptor, server: &str, is_insecure: bool) -> bool {
    let (near, far) = tokio::io::duplex(16 << 10);
    let connector = TlsConnector::from(settings.config(server, is_insecure).unwrap());
    let name = ServerName::try_from("reg.io").unwrap();
    tokio::join!(connector.connect(name, near), acceptor.accept(far)).0.is_ok()
}

#[tokio::test]
async fn root_certificate_is_trusted_only_for_its_own_registry() {
    let (root, acceptor) = authority_and_server();
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("reg.io:5000")).unwrap();
    fs::write(folder.path().join("reg.io:5000/ca.crt"), root).unwrap();
    let settings = TlsSettings::new(vec![folder.path().to_owned()], "other.io");
    assert!(trusts(&settings, &acceptor, "reg.io:5000", false).await);
    assert!(!trusts(&settings, &acceptor, "reg.io", false).await);
    assert!(trusts(&settings, &acceptor, "reg.io", true).await, "the operator accepts any certificate");
}

#[test]
fn unreadable_root_certificate_causes_an_error() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("reg.io")).unwrap();
    let text = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    fs::write(folder.path().join("reg.io/ca.crt"), text).unwrap();
    let settings = TlsSettings::new(vec![folder.path().to_owned()], "other.io");
    assert_matches!(settings.config("reg.io", false), Err(RegistryConnectError::Certificate { .. }));
    assert!(settings.config("other.io", false).is_ok());
}

fn acceptor(pair: Arc<CertifiedKey>, version: &'static SupportedProtocolVersion) -> TlsAcceptor {
    let builder = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER)).with_protocol_versions(&[version]);
    let builder = builder.unwrap().with_no_client_auth();
    TlsAcceptor::from(Arc::new(builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(pair)))))
}

/// Returns settings in which `reg.io` has the root certificate `root`.
fn trusting(made: &Certificates, root: &str) -> TlsSettings {
    fs::create_dir_all(made.path("reg.io")).unwrap();
    fs::copy(made.path(&format!("{root}.cert")), made.path("reg.io/ca.crt")).unwrap();
    TlsSettings::new(vec![made.path("")], "reg.io")
}

fn certificate(made: &Certificates, name: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_file(made.path(&format!("{name}.cert"))).unwrap()
}

const NAMED: &str = "-addext subjectAltName=DNS:reg.io";

#[tokio::test]
async fn certificates_from_openssl_are_accepted() {
    let made = Certificates::new();
    made.authority("alone", "P-256", NAMED);
    made.authority("p521", "P-521", NAMED);
    made.authority("p256", "P-256", "");
    made.authority("p384", "P-384", "");
    made.authority("marked", "P-256", &format!("{NAMED} -CA p521.cert -CAkey p521.key -sha256"));
    made.authority("long256", "P-256", &format!("{NAMED} -CA p256.cert -CAkey p256.key -sha512"));
    made.authority("long384", "P-256", &format!("{NAMED} -CA p384.cert -CAkey p384.key -sha512"));
    let table = [
        ("alone", "alone"),
        ("p521", "p521"),
        ("marked", "p521"),
        ("marked", "marked"),
        ("long256", "p256"),
        ("long384", "p384"),
    ];
    for (server, root) in table {
        for version in ALL_VERSIONS {
            let acceptor = acceptor(read_pair(&made.path(&format!("{server}.cert"))).unwrap(), version);
            assert!(trusts(&trusting(&made, root), &acceptor, "reg.io", false).await, "{server} {root} {version:?}");
            assert!(!trusts(&trusting(&made, "long256"), &acceptor, "reg.io", false).await || server == "long256");
        }
    }
}

#[test]
fn private_certificates_need_the_right_name_time_purpose_and_signature() {
    let (made, other) = (Certificates::new(), Certificates::new());
    made.authority("root", "P-521", NAMED);
    other.authority("root", "P-521", NAMED);
    made.authority("marked", "P-256", &format!("{NAMED} -CA root.cert -CAkey root.key"));
    made.authority("client", "P-256", &format!("{NAMED} -addext extendedKeyUsage=clientAuth"));
    made.authority("narrow", "P-256", "-addext nameConstraints=permitted;DNS:other.io");
    made.authority("outside", "P-256", &format!("{NAMED} -CA narrow.cert -CAkey narrow.key"));
    let verify = |server: &str, root: CertificateDer<'static>, name: &'static str, days: u64| {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs() + days * 86_400));
        let name = ServerName::try_from(name).unwrap();
        match ServerTrust::Roots(vec![root]).verify_server_cert(&certificate(&made, server), &[], &name, &[], now) {
            Ok(_) => "accepted".to_owned(),
            Err(error) => format!("{error:?}"),
        }
    };
    for (server, root, name, days, expected) in [
        ("root", "root", "reg.io", 1, "accepted"),
        ("marked", "root", "reg.io", 1, "accepted"),
        ("root", "root", "other.io", 1, "NotValidForName"),
        ("marked", "root", "other.io", 1, "NotValidForName"),
        ("root", "root", "reg.io", 31, "Expired"),
        ("marked", "root", "reg.io", 31, "Expired"),
        ("client", "client", "reg.io", 1, "InvalidPurpose"),
        ("outside", "narrow", "reg.io", 1, "NameConstraintViolation"),
    ] {
        let result = verify(server, certificate(&made, root), name, days);
        assert!(result.contains(expected), "{server} {root} {name} {days}: {result}");
    }
    for server in ["root", "marked"] {
        let result = verify(server, certificate(&other, "root"), "reg.io", 1);
        assert!(result.contains(&format!("{:?}", CertificateError::BadSignature)), "{server}: {result}");
    }
}

#[tokio::test]
async fn server_must_have_the_key_of_its_certificate() {
    for curve in ["P-256", "P-521"] {
        let made = Certificates::new();
        made.authority("real", curve, NAMED);
        made.authority("thief", curve, NAMED);
        let key = Arc::clone(&read_pair(&made.path("thief.cert")).unwrap().key);
        let stolen = Arc::new(CertifiedKey::new(vec![certificate(&made, "real")], key));
        for (version, is_insecure) in ALL_VERSIONS.iter().flat_map(|version| [(version, false), (version, true)]) {
            let acceptor = acceptor(Arc::clone(&stolen), version);
            assert!(!trusts(&trusting(&made, "real"), &acceptor, "reg.io", is_insecure).await, "{curve} {version:?}");
        }
    }
}

#[tokio::test]
async fn certificate_without_names_is_accepted_only_from_an_insecure_registry() {
    let made = Certificates::new();
    made.authority("root", "P-256", "");
    made.bare("old", "P-256", "root");
    for version in ALL_VERSIONS {
        let acceptor = acceptor(read_pair(&made.path("old.cert")).unwrap(), version);
        assert!(trusts(&trusting(&made, "root"), &acceptor, "reg.io", true).await, "{version:?}");
        assert!(!trusts(&trusting(&made, "root"), &acceptor, "reg.io", false).await, "{version:?}");
    }
}

#[tokio::test]
async fn root_certificate_of_a_registry_counts_for_its_token_service() {
    let (root, acceptor) = authority_and_server();
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("reg.io:5000")).unwrap();
    fs::write(folder.path().join("reg.io:5000/ca.crt"), root).unwrap();
    let settings = TlsSettings::new(vec![folder.path().to_owned()], "reg.io:5000");
    assert!(trusts(&settings, &acceptor, "reg.io:8443", false).await);
}

#[test]
fn client_presents_the_certificate_whose_issuer_the_server_names() {
    let made = Certificates::new();
    fs::create_dir(made.path("reg.io")).unwrap();
    for name in ["a", "b"] {
        made.authority(name, "P-256", "");
        made.bare(&format!("reg.io/{name}"), "P-256", name);
    }
    let settings = TlsSettings::new(vec![made.path("")], "reg.io");
    let own = settings.own_certificates("auth.io", false).unwrap();
    let chosen =
        |issuers: &[&[u8]]| own.resolve(issuers, &[SignatureScheme::ECDSA_NISTP256_SHA256]).unwrap().cert.clone();
    let second = certificate(&made, "b");
    let (_, second) = x509_parser::parse_x509_certificate(&second).unwrap();
    assert_eq!(chosen(&[second.subject().as_raw()]), [certificate(&made, "reg.io/b")]);
    assert_eq!(chosen(&[]), [certificate(&made, "reg.io/a")]);

    fs::rename(made.path("reg.io/a.key"), made.path("reg.io/b.key")).unwrap();
    let error = settings.own_certificates("reg.io", false).unwrap_err();
    assert!(matches!(&error, RegistryConnectError::Certificate { path, .. } if path.ends_with("b.cert")), "{error}");
}

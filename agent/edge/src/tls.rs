//! The certificates of sites, the mutual TLS between edges, and the TLS to tasks.

use std::collections::HashMap;
use std::error::Error;
use std::sync::{Arc, LazyLock};

use parking_lot::RwLock;
use ring::digest::{SHA256, digest};
use rustls::crypto::aws_lc_rs::{Ticketer, sign};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore, ServerConfig, ServerConnection};
use skep_common::tls::{AnyCertificate, KEY_KINDS, generate_key};

use crate::{ChallengeAnswer, EdgeConfig, EdgeError, PEER_NAME, PeerTls, PemIdentity};

/// The protocol with which a certificate authority asks for the answer to TLS-ALPN-01.
pub(crate) const ACME_PROTOCOL: &[u8] = b"acme-tls/1";

/// The certificate for handshakes without a name. Balancers send none, and check no certificate.
static UNNAMED: LazyLock<Option<Arc<CertifiedKey>>> = LazyLock::new(|| self_signed("unnamed.invalid", None).ok());

type TlsResult<T> = Result<T, Box<dyn Error>>;

fn unusable(host: &str, error: &dyn Error) -> EdgeError {
    EdgeError::Certificate { host: host.to_owned(), reason: error.to_string() }
}

/// The errors of the PEM parser are replaced, because they can quote a line of the key.
fn parse(identity: &PemIdentity) -> TlsResult<Arc<CertifiedKey>> {
    let key = PrivateKeyDer::from_pem_slice(identity.key.0.as_bytes())
        .map_err(|_| "it has no unencrypted private key in PEM format")?;
    let key = sign::any_supported_type(&key).map_err(|_| format!("its key is not {KEY_KINDS}"))?;
    let certified = CertifiedKey::new(parse_chain(&identity.chain)?, key);
    certified.keys_match().map_err(|_| "its first certificate is invalid or belongs to another key")?;
    Ok(Arc::new(certified))
}

fn parse_chain(text: &str) -> TlsResult<Vec<CertificateDer<'static>>> {
    let chain = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>();
    Ok(chain.ok().filter(|chain| !chain.is_empty()).ok_or("it has no certificate in PEM format")?)
}

/// Creates a certificate. With a key authorization, it is the answer to TLS-ALPN-01.
fn self_signed(host: &str, key_authorization: Option<&str>) -> TlsResult<Arc<CertifiedKey>> {
    let key = generate_key()?;
    let mut params = rcgen::CertificateParams::new([host.to_owned()])?;
    if let Some(text) = key_authorization {
        let proof = digest(&SHA256, text.as_bytes());
        params.custom_extensions.push(rcgen::CustomExtension::new_acme_identifier(proof.as_ref()));
    }
    let chain = vec![params.self_signed(&key)?.der().clone()];
    let key = sign::any_supported_type(&PrivateKeyDer::Pkcs8(key.serialize_der().into()))?;
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

/// Returns a host in lowercase and without a final dot.
pub(crate) fn canonical_host(host: &str) -> String {
    host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase()
}

/// Returns the entry of a canonical host, or else that of its wildcard.
pub(crate) fn find_host<'a, T>(hosts: &'a HashMap<String, T>, host: &str) -> Option<&'a T> {
    hosts.get(host).or_else(|| hosts.get(&wildcard_of(host)?))
}

pub(crate) fn wildcard_of(host: &str) -> Option<String> {
    host.split_once('.').map(|(_, parent)| ["*.", parent].concat())
}

/// Chooses the certificate for each handshake. So a new certificate cuts no connection.
#[derive(Debug, Default)]
pub(crate) struct SiteCertificates {
    /// Each key has its source, so that it is parsed only once.
    hosts: RwLock<HashMap<String, Arc<ParsedIdentity>>>,
    challenges: RwLock<HashMap<String, Arc<CertifiedKey>>>,
}

type ParsedIdentity = (PemIdentity, Arc<CertifiedKey>);

impl SiteCertificates {
    /// Replaces all certificates. A host keeps its certificate if the new one is unusable.
    pub(crate) fn configure(&self, config: &EdgeConfig, problems: &mut Vec<EdgeError>) {
        let mut hosts = HashMap::new();
        for (host, identity) in &config.certificates {
            let host = canonical_host(host);
            let mut entry = self.hosts.read().get(&host).cloned();
            if entry.as_ref().is_none_or(|known| known.0 != *identity) {
                match parse(identity) {
                    Ok(key) => entry = Some(Arc::new((identity.clone(), key))),
                    Err(error) => problems.push(unusable(&host, &*error)),
                }
            }
            hosts.extend(entry.map(|entry| (host, entry)));
        }
        *self.hosts.write() = hosts;
        let mut challenges = HashMap::new();
        for challenge in &config.challenges {
            let ChallengeAnswer::TlsAlpn { host, key_authorization } = challenge else { continue };
            match self_signed(host, Some(key_authorization)) {
                Ok(key) => drop(challenges.insert(canonical_host(host), key)),
                Err(error) => problems.push(unusable(host, &*error)),
            }
        }
        *self.challenges.write() = challenges;
    }

    pub(crate) fn server_config(self: Arc<Self>) -> Result<Arc<ServerConfig>, rustls::Error> {
        let mut config = ServerConfig::builder_with_provider(skep_common::tls::provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(self);
        config.alpn_protocols = [ACME_PROTOCOL, b"h2", b"http/1.1", b"http/1.0"].map(<[u8]>::to_vec).into();
        config.ignore_client_order = true;
        config.ticketer = Ticketer::new()?;
        Ok(Arc::new(config))
    }
}

impl ResolvesServerCert for SiteCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let Some(host) = hello.server_name().map(canonical_host) else { return UNNAMED.clone() };
        if hello.alpn().is_some_and(|mut protocols| protocols.any(|protocol| protocol == ACME_PROTOCOL)) {
            return self.challenges.read().get(&host).cloned();
        }
        find_host(&self.hosts.read(), &host).map(|entry| Arc::clone(&entry.1))
    }
}

/// Both sides of the TLS between edges.
#[derive(Clone)]
pub(crate) struct PeerKeys {
    pub(crate) server: Arc<ServerConfig>,
    pub(crate) client: Arc<ClientConfig>,
}

impl PeerKeys {
    pub(crate) fn new(source: &PeerTls) -> Result<Self, EdgeError> {
        Self::parse(source).map_err(|error| unusable("the traffic between nodes", &*error))
    }

    fn parse(source: &PeerTls) -> TlsResult<Self> {
        let mut roots = RootCertStore::empty();
        parse_chain(&source.roots)?.into_iter().try_for_each(|root| roots.add(root))?;
        let provider = skep_common::tls::provider();
        let identity = Arc::new(SingleCertAndKey::from(parse(&source.identity)?));
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots.clone()), Arc::clone(&provider));
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(verifier.build()?)
            .with_cert_resolver(identity.clone());
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots)
            .with_client_cert_resolver(identity);
        Ok(Self { server: Arc::new(server), client: Arc::new(client) })
    }
}

pub(crate) fn peer_name() -> ServerName<'static> {
    ServerName::try_from(PEER_NAME).expect("the constant is a DNS name")
}

/// Returns whether a verified client is an edge. The same roots may also sign other certificates.
pub(crate) fn is_peer(connection: &ServerConnection) -> bool {
    let leaf = connection.peer_certificates().and_then(|chain| ParsedCertificate::try_from(chain.first()?).ok());
    leaf.is_some_and(|leaf| rustls::client::verify_server_name(&leaf, &peer_name()).is_ok())
}

/// Returns the settings for tasks that speak only HTTPS. Such programs sign their own certificates,
/// and the connection does not leave the node.
pub(crate) fn task_config() -> Result<Arc<ClientConfig>, rustls::Error> {
    static CONFIG: LazyLock<Result<Arc<ClientConfig>, rustls::Error>> = LazyLock::new(|| {
        let builder =
            ClientConfig::builder_with_provider(skep_common::tls::provider()).with_safe_default_protocol_versions()?;
        Ok(Arc::new(
            builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(AnyCertificate::Unchecked))
                .with_no_client_auth(),
        ))
    });
    CONFIG.clone()
}

//! Decides which certificates a connection trusts. This is the only file in this crate that selects
//! the TLS crypto provider.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::connector::RegistryConnectError;

/// The TLS settings of one pull. Each pull reads the certificates again, so that a new certificate
/// file works without a restart.
#[derive(Debug, Default)]
pub(super) struct TlsSettings {
    folders: Vec<PathBuf>,
    /// The root certificates of this machine.
    machine_roots: OnceLock<RootCertStore>,
    configs: Mutex<BTreeMap<(String, bool), Arc<ClientConfig>>>,
}

impl TlsSettings {
    pub(super) fn new(folders: Vec<PathBuf>) -> Self {
        Self { folders, ..Self::default() }
    }

    /// Returns the configuration for a server (HOST or HOST:PORT). If `is_insecure` is true, any
    /// certificate is accepted.
    ///
    /// # Errors
    /// If a root certificate for this server cannot be read.
    pub(super) fn config(&self, server: &str, is_insecure: bool) -> Result<Arc<ClientConfig>, RegistryConnectError> {
        let key = (server.to_owned(), is_insecure);
        if let Some(config) = self.configs.lock().get(&key) {
            return Ok(Arc::clone(config));
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider));
        let builder = builder.with_safe_default_protocol_versions().expect("ring supports the default versions");
        let config = if is_insecure {
            let verifier = Arc::new(AnyCertificate { provider });
            builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth()
        } else {
            builder.with_root_certificates(self.roots(server)?).with_no_client_auth()
        };
        let config = Arc::new(config);
        self.configs.lock().insert(key, Arc::clone(&config));
        Ok(config)
    }

    /// Returns the root certificates for a server: the machine's root certificates, and the
    /// certificates that the operator has stored for this server.
    fn roots(&self, server: &str) -> Result<RootCertStore, RegistryConnectError> {
        let mut roots = self.machine_roots.get_or_init(machine_roots).clone();
        // The server name is untrusted, because it comes from an image name or a redirect. Ignore a
        // name with a slash, to prevent path traversal.
        for folder in self.folders.iter().filter(|_| !server.contains('/')).map(|folder| folder.join(server)) {
            for path in certificate_files(&folder) {
                add_file(&mut roots, &path).map_err(|source| RegistryConnectError::Certificate { path, source })?;
            }
        }
        Ok(roots)
    }
}

fn machine_roots() -> RootCertStore {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    if roots.is_empty() {
        tracing::warn!(
            errors = ?found.errors,
            "this machine has no root certificates, so it can verify no registry; install the package ca-certificates"
        );
    }
    roots
}

/// Returns the `*.crt` files in a folder. A missing folder is not an error, because most registries
/// have none.
fn certificate_files(folder: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    files.filter(|path| path.extension().is_some_and(|extension| extension == "crt")).collect()
}

fn add_file(roots: &mut RootCertStore, path: &Path) -> io::Result<()> {
    for certificate in CertificateDer::pem_file_iter(path).map_err(io::Error::other)? {
        roots.add(certificate.map_err(io::Error::other)?).map_err(io::Error::other)?;
    }
    Ok(())
}

/// Accepts every certificate, for registries that the operator has listed as insecure. The
/// signature of the handshake is still checked, because rustls requires this check.
#[derive(Debug)]
struct AnyCertificate {
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
    use rustls::ServerConfig;
    use rustls_pki_types::PrivateKeyDer;
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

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
        let builder = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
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
        let settings = TlsSettings::new(vec![folder.path().to_owned()]);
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
        let settings = TlsSettings::new(vec![folder.path().to_owned()]);
        assert!(matches!(settings.config("reg.io", false), Err(RegistryConnectError::Certificate { .. })));
        assert!(settings.config("other.io", false).is_ok());
    }
}

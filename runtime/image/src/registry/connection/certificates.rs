//! Reads the certificates in `certs.d`, and builds the TLS configuration of each connection.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use parking_lot::Mutex;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::algorithms::PROVIDER;
use super::client_certificates::{ClientCertificates, read_pair};
use super::connector::RegistryConnectError;
use super::verifier::ServerTrust;

/// The TLS settings of one pull. Each pull reads the certificates again, so that a new certificate
/// file works without a restart.
#[derive(Debug, Default)]
pub(super) struct TlsSettings {
    folders: Vec<PathBuf>,
    /// HOST or HOST:PORT of the registry. Its files also count for its token service and its blob
    /// store.
    registry: String,
    /// The root certificates of this machine.
    machine_roots: OnceLock<Vec<CertificateDer<'static>>>,
    pub(super) extra_roots: Vec<CertificateDer<'static>>,
    configs: Mutex<BTreeMap<(String, bool), Arc<ClientConfig>>>,
}

impl TlsSettings {
    pub(super) fn new(folders: Vec<PathBuf>, registry: &str) -> Self {
        Self { folders, registry: registry.to_owned(), ..Self::default() }
    }

    /// Returns the configuration for a server (HOST or HOST:PORT). If `is_insecure` is true, any
    /// certificate is accepted.
    ///
    /// # Errors
    /// If a certificate for this server cannot be read.
    pub(super) fn config(&self, server: &str, is_insecure: bool) -> Result<Arc<ClientConfig>, RegistryConnectError> {
        let key = (server.to_owned(), is_insecure);
        if let Some(config) = self.configs.lock().get(&key) {
            return Ok(Arc::clone(config));
        }
        let trust = if is_insecure { ServerTrust::Any } else { ServerTrust::Roots(self.roots(server)?) };
        let builder = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER));
        let builder = builder.with_safe_default_protocol_versions().expect("ring supports the default versions");
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(trust));
        let config = Arc::new(builder.with_client_cert_resolver(Arc::new(self.own_certificates(server, is_insecure)?)));
        self.configs.lock().insert(key, Arc::clone(&config));
        Ok(config)
    }

    /// Returns the root certificates for a server: the machine's root certificates, and the
    /// certificates that the operator has stored.
    fn roots(&self, server: &str) -> Result<Vec<CertificateDer<'static>>, RegistryConnectError> {
        let mut roots = self.machine_roots.get_or_init(machine_roots).clone();
        roots.extend_from_slice(&self.extra_roots);
        for path in self.files(server, "crt") {
            add_file(&mut roots, &path).map_err(|source| RegistryConnectError::Certificate { path, source })?;
        }
        Ok(roots)
    }

    /// Returns the client certificates for a server. A certificate without a key file is not one.
    fn own_certificates(&self, server: &str, is_insecure: bool) -> Result<ClientCertificates, RegistryConnectError> {
        let mut pairs = Vec::new();
        for path in self.files(server, "cert").into_iter().filter(|path| path.with_extension("key").exists()) {
            match read_pair(&path) {
                Ok(pair) => pairs.push(pair),
                // Docker does not read the files of an insecure registry, so they must not stop a pull.
                Err(error) if is_insecure => tracing::warn!(?path, %error, "a client certificate cannot be used"),
                Err(source) => return Err(RegistryConnectError::Certificate { path, source }),
            }
        }
        Ok(ClientCertificates(pairs))
    }

    /// Returns the files with this extension for a server, and then those for the registry. A
    /// missing folder is not an error, because most registries have none.
    fn files(&self, server: &str, extension: &str) -> Vec<PathBuf> {
        let mut names = vec![server, &self.registry];
        names.dedup();
        let mut files = Vec::new();
        // The server name is untrusted, because it comes from an image name or a redirect. Ignore a
        // name with a slash, to prevent path traversal.
        for name in names.into_iter().filter(|name| !name.contains('/')) {
            let entries = self.folders.iter().filter_map(|folder| fs::read_dir(folder.join(name)).ok());
            let mut found: Vec<PathBuf> = entries.flatten().flatten().map(|entry| entry.path()).collect();
            found.sort();
            files.extend(found.into_iter().filter(|path| path.extension().is_some_and(|it| it == extension)));
        }
        files
    }
}

fn machine_roots() -> Vec<CertificateDer<'static>> {
    let found = rustls_native_certs::load_native_certs();
    if found.certs.is_empty() {
        tracing::warn!(
            errors = ?found.errors,
            "this machine has no root certificates, so it can verify no registry; install the package ca-certificates"
        );
    }
    found.certs
}

fn add_file(roots: &mut Vec<CertificateDer<'static>>, path: &Path) -> io::Result<()> {
    for certificate in CertificateDer::pem_file_iter(path).map_err(io::Error::other)? {
        let certificate = certificate.map_err(io::Error::other)?;
        // Report a damaged certificate here, where the name of its file is known.
        RootCertStore::empty().add(certificate.clone()).map_err(io::Error::other)?;
        roots.push(certificate);
    }
    Ok(())
}

#[cfg(test)]
mod tests;

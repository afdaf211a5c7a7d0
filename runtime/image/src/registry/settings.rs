//! The operator's registry settings, including which registries may be used without encryption.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::uri::Authority;
use hyper_util::client::proxy::matcher::Matcher;
use ipnet::IpNet;
use rustls_pki_types::CertificateDer;

use super::url::is_server;

/// Name of Docker Hub in image names.
pub(super) const DOCKER_HUB: &str = "docker.io";
/// Hostname of the Docker Hub registry server.
const DOCKER_HUB_SERVER: &str = "registry-1.docker.io";

/// The folders of Docker and of Skep that contain root certificates for individual registries.
const CERTIFICATE_DIRS: [&str; 2] = ["/etc/docker/certs.d", "/etc/skep/certs.d"];

/// Maximum pause in a running transfer. After this time, the transfer continues on a new
/// connection. For the first byte of an answer, the client waits ten times as long.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Size in bytes of one upload part. A file is uploaded in parts if the registry or its proxy
/// refuses large requests. This size is well below the usual proxy limits, which are 100 MB or
/// more.
const PART_BYTES: u64 = 32 << 20;

/// The settings of an operator for registries.
#[derive(Clone, Debug)]
pub struct RegistrySettings {
    /// Docker Hub mirrors, in the order in which they are tried.
    mirrors: Vec<RegistryEndpoint>,
    /// Servers that may be unencrypted or have an invalid certificate, as HOST or HOST:PORT.
    insecure_hosts: Vec<String>,
    /// Networks in which all servers may be unencrypted or have an invalid certificate.
    insecure_networks: Vec<IpNet>,
    /// Folders with extra root certificates. Each registry has its own subfolder, named HOST or
    /// HOST:PORT. The `*.crt` files in a subfolder are trusted only for that registry, its token
    /// service and its blob store. Each `NAME.cert` with a `NAME.key` is a client certificate.
    pub certificate_dirs: Vec<PathBuf>,
    /// Maximum time to wait for the next data from a server. Tests use a shorter time.
    pub(super) read_timeout: Duration,
    /// Size in bytes of one upload part, see `PART_BYTES`. Tests use smaller parts.
    pub(super) part_bytes: u64,
    /// The proxies from `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.
    pub(super) proxies: Arc<Matcher>,
    /// Whether the scheme of a URL alone decides about encryption, as in a browser.
    pub(super) follows_scheme: bool,
    /// `None` admits all targets.
    pub(super) admitted: Option<super::AdmittedTargets>,
    /// Root certificates that count for every server.
    pub(super) extra_roots: Vec<CertificateDer<'static>>,
}

/// A setting that is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// The mirror is not a URL.
    #[error("use {0:?} as a registry mirror: write a URL such as https://mirror.example.com")]
    Mirror(String),
    /// The insecure registry is neither a host nor a network.
    #[error("use {0:?} as an insecure registry: write HOST, HOST:PORT or a network such as 10.0.0.0/8")]
    Insecure(String),
}

/// A server that has the images of a registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RegistryEndpoint {
    /// HOST or HOST:PORT.
    pub(super) server: String,
    /// Path before `/v2/`. Empty for the registry itself.
    pub(super) prefix: String,
    /// Whether this is the registry itself and not a mirror. Credentials are not sent to mirrors.
    pub(super) is_registry: bool,
}

impl Default for RegistrySettings {
    fn default() -> Self {
        let certificate_dirs = CERTIFICATE_DIRS.map(PathBuf::from).to_vec();
        Self {
            mirrors: Vec::new(),
            insecure_hosts: Vec::new(),
            insecure_networks: Vec::new(),
            certificate_dirs,
            read_timeout: READ_TIMEOUT,
            part_bytes: PART_BYTES,
            proxies: Arc::new(Matcher::from_env()),
            follows_scheme: false,
            admitted: None,
            extra_roots: Vec::new(),
        }
    }
}

impl RegistrySettings {
    /// Creates the settings. `mirrors` lists the mirror URLs. A mirror whose URL starts with
    /// `http://` is treated as insecure. `insecure` lists other insecure registries, each as HOST,
    /// HOST:PORT or a CIDR range.
    ///
    /// # Errors
    /// If a mirror or an insecure registry is malformed.
    pub fn new(mirrors: &[String], insecure: &[String]) -> Result<Self, SettingsError> {
        let mut settings = Self::default();
        for text in insecure {
            match (text.parse::<IpNet>(), server(text)) {
                (Ok(network), _) => settings.insecure_networks.push(network),
                (Err(_), Some(host)) => settings.insecure_hosts.push(host),
                (Err(_), None) => return Err(SettingsError::Insecure(text.clone())),
            }
        }
        for text in mirrors {
            let invalid = || SettingsError::Mirror(text.clone());
            let (scheme, rest) = text.split_once("://").ok_or_else(invalid)?;
            let (name, path) = rest.split_once('/').unwrap_or((rest, ""));
            let server = server(name).filter(|_| !path.contains(['?', '#'])).ok_or_else(invalid)?;
            match scheme {
                "https" => {}
                "http" => settings.insecure_hosts.push(server.clone()),
                _ => return Err(invalid()),
            }
            let path = path.trim_end_matches('/');
            let prefix = if path.is_empty() { String::new() } else { format!("/{path}") };
            settings.mirrors.push(RegistryEndpoint { server, prefix, is_registry: false });
        }
        Ok(settings)
    }

    /// Returns the settings for servers that are not registries.
    pub(super) fn for_web(admitted: Option<super::AdmittedTargets>) -> Self {
        Self { follows_scheme: true, admitted, ..Self::default() }
    }

    /// Replaces the maximum time to wait for the next data from a server.
    #[cfg(test)]
    pub(super) fn with_read_timeout(self, read_timeout: Duration) -> Self {
        Self { read_timeout, ..self }
    }

    /// Replaces the size of the parts in which a file is sent.
    #[cfg(test)]
    pub(super) fn with_part_bytes(self, part_bytes: u64) -> Self {
        Self { part_bytes, ..self }
    }

    /// Returns the servers that have the images of a registry, in the order in which they are
    /// tried.
    pub(super) fn endpoints(&self, registry: &str) -> Vec<RegistryEndpoint> {
        let mirrors = if registry == DOCKER_HUB { &self.mirrors[..] } else { &[] };
        mirrors.iter().cloned().chain([registry_endpoint(registry)]).collect()
    }

    /// Returns whether connections to a server may be unencrypted or have an invalid certificate.
    /// `server` is HOST or HOST:PORT, and `addresses` are the addresses of the next connection.
    ///
    /// A server counts as insecure if the operator has listed its name. It also counts as insecure
    /// if *every* address is a loopback address or in a listed network. One matching address is not
    /// enough, because a DNS server could then disable encryption by adding a loopback address to
    /// its answer.
    pub(super) fn is_insecure(&self, server: &str, addresses: &[IpAddr]) -> bool {
        let is_listed = |address: &IpAddr| {
            let address = address.to_canonical();
            address.is_loopback() || self.insecure_networks.iter().any(|network| network.contains(&address))
        };
        let is_named = self.insecure_hosts.iter().any(|host| host.eq_ignore_ascii_case(server));
        is_named || (!addresses.is_empty() && addresses.iter().all(is_listed))
    }
}

/// Returns the server of a registry.
pub(super) fn registry_endpoint(registry: &str) -> RegistryEndpoint {
    let server = if registry == DOCKER_HUB { DOCKER_HUB_SERVER } else { registry };
    RegistryEndpoint { server: server.to_owned(), prefix: String::new(), is_registry: true }
}

/// Returns the text if it has the form HOST or HOST:PORT.
fn server(text: &str) -> Option<String> {
    text.parse::<Authority>().ok().filter(is_server).map(|authority| authority.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(mirrors: &[&str], insecure: &[&str]) -> Result<RegistrySettings, SettingsError> {
        let owned = |texts: &[&str]| texts.iter().map(|&text| text.to_owned()).collect::<Vec<_>>();
        RegistrySettings::new(&owned(mirrors), &owned(insecure))
    }

    fn addresses(texts: &[&str]) -> Vec<IpAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    /// TLS is still required if a host name resolves to both a loopback address and a remote
    /// address (CVE-2026-92543).
    #[test]
    fn only_local_or_listed_registries_may_be_unencrypted() {
        let settings = settings(&[], &["reg.lan:5000", "10.0.0.0/8"]).unwrap();
        let table = [
            ("localhost:5000", &["127.0.0.1"][..], true),
            ("x.io", &["127.0.0.1", "::1"], true),
            ("x.io", &["::ffff:127.0.0.1"], true),
            ("x.io", &["127.0.0.1", "192.0.2.1"], false),
            ("x.io", &["127.0.0.1", "10.1.2.3"], true),
            ("x.io", &["192.0.2.1"], false),
            ("x.io", &[], false),
            ("reg.lan:5000", &["192.0.2.1"], true),
            ("REG.lan:5000", &[], true),
            ("reg.lan", &["192.0.2.1"], false),
            ("reg.lan:443", &["192.0.2.1"], false),
        ];
        for (server, resolved, insecure) in table {
            assert_eq!(settings.is_insecure(server, &addresses(resolved)), insecure, "{server} {resolved:?}");
        }
    }

    #[test]
    fn mirrors_are_used_only_for_docker_hub() {
        let settings = settings(&["https://m1.io/proxy/", "http://m2.io:80"], &[]).unwrap();
        let servers = |registry| settings.endpoints(registry).into_iter().map(|it| it.prefix + "@" + &it.server);
        assert_eq!(servers("docker.io").collect::<Vec<_>>(), ["/proxy@m1.io", "@m2.io:80", "@registry-1.docker.io"]);
        assert_eq!(servers("quay.io").collect::<Vec<_>>(), ["@quay.io"]);
        assert!(settings.is_insecure("m2.io:80", &[]) && !settings.is_insecure("m1.io", &[]));
        assert!(settings.endpoints("docker.io").iter().rev().skip(1).all(|mirror| !mirror.is_registry));
    }

    #[test]
    fn malformed_registry_settings_are_refused() {
        for mirror in ["m.io", "ftp://m.io", "https://", "https://u@m.io", "https://m.io/?a"] {
            assert_eq!(settings(&[mirror], &[]).unwrap_err(), SettingsError::Mirror(mirror.into()));
        }
        for insecure in ["", "http://reg.lan", "a b", "u@reg.lan"] {
            assert_eq!(settings(&[], &[insecure]).unwrap_err(), SettingsError::Insecure(insecure.into()));
        }
    }
}

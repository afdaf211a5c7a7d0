//! Serves the Docker Engine API on a unix socket, and on TCP if the operator wants it.

use std::fs;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use futures_util::future::BoxFuture;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use skep_docker::{DockerApi, NodeInfo, SwarmStatus};
use skep_proto::model::rights::USER_HEADER;
use skep_proto::model::{ApiToken, BearerToken};
use skep_proto::pb;
use skep_runtime::keeper::Keeper;
use tokio::net::{TcpListener, UnixListener};
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

use super::membership::Membership;
use super::socket::{delay_after_error, listen};
use crate::audit::AuditQueue;
use crate::data_dir::remove_file;
use crate::docker_link;
use crate::gate::Gate;
use crate::origin::Origin;
use crate::socket_group::admit_to_socket;

/// Maximum time for the TLS handshake of a client.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);

/// File name of the socket in the run directory. If the socket is elsewhere, this file is a link to it.
const SOCKET: &str = "docker.sock";

/// Options of the Docker API.
#[derive(Args, Clone, Debug)]
pub(crate) struct DockerOptions {
    /// Unix socket of the Docker API, or none (default: docker.sock in the run directory)
    #[arg(long, value_name = "PATH|none")]
    pub docker_socket: Option<PathBuf>,
    /// Also serve the Docker API over TCP, to clients with a certificate; each of them controls the
    /// machine
    #[arg(long, value_name = "tcp://IP:PORT", requires_all = ["tlsverify", "tlscacert", "tlscert", "tlskey"])]
    pub docker_host: Option<String>,
    /// Accept only clients with a certificate. This is required for --docker-host
    #[arg(long)]
    pub tlsverify: bool,
    /// Certificate authority of the clients
    #[arg(long, value_name = "FILE")]
    pub tlscacert: Option<PathBuf>,
    /// Certificate of this server
    #[arg(long, value_name = "FILE")]
    pub tlscert: Option<PathBuf>,
    /// Private key of this server
    #[arg(long, value_name = "FILE")]
    pub tlskey: Option<PathBuf>,
}

/// The listening sockets of the Docker API. Clients can already connect, but their requests wait
/// until [`DockerListeners::serve`] is called.
pub(crate) struct DockerListeners {
    unix: Option<UnixListener>,
    tcp: Option<(TcpListener, TlsAcceptor)>,
}

impl DockerOptions {
    /// Returns the path of the unix socket, or `None` if the socket is disabled.
    pub(crate) fn socket(&self, run_dir: &Path) -> Option<PathBuf> {
        match &self.docker_socket {
            None => Some(run_dir.join(SOCKET)),
            Some(path) if path.as_os_str() == "none" => None,
            Some(path) => Some(path.clone()),
        }
    }

    /// Opens the sockets. Uses the unix socket of the previous daemon if `keeper` has held it open.
    ///
    /// # Errors
    /// If an address or a certificate is invalid, or if a socket cannot be opened.
    pub(crate) async fn listen(
        &self,
        run_dir: &Path,
        keeper: &Keeper,
        group: Option<u32>,
    ) -> anyhow::Result<DockerListeners> {
        let (path, usual) = (self.socket(run_dir), run_dir.join(SOCKET));
        if usual.is_symlink() {
            remove_file(&usual)?;
        }
        let unix = path.as_ref().map(|path| listen_on_socket(path, run_dir, keeper)).transpose()?;
        match &path {
            Some(path) => {
                admit_to_socket(path, group)?;
                link_to(path, &usual)?;
                docker_link::provide(run_dir);
            }
            None => self.remove_files(run_dir)?,
        }
        keeper
            .hold_socket(path.as_deref().zip(unix.as_ref().map(AsFd::as_fd)))
            .context("keep the Docker socket open")?;
        let tcp = match &self.docker_host {
            Some(host) => Some((listen_on_tcp(host).await?, self.acceptor()?)),
            None => None,
        };
        Ok(DockerListeners { unix, tcp })
    }

    /// Removes the unix socket, and the links to it.
    pub(crate) fn remove_files(&self, run_dir: &Path) -> anyhow::Result<()> {
        docker_link::withdraw(run_dir);
        self.socket(run_dir).into_iter().chain([run_dir.join(SOCKET)]).try_for_each(|path| remove_file(&path))
    }

    fn acceptor(&self) -> anyhow::Result<TlsAcceptor> {
        let path = |file: &Option<PathBuf>, name| {
            file.clone().with_context(|| format!("serve the Docker API: {name} is missing"))
        };
        let (ca, certificate, key) =
            (path(&self.tlscacert, "--tlscacert")?, path(&self.tlscert, "--tlscert")?, path(&self.tlskey, "--tlskey")?);
        let mut roots = RootCertStore::empty();
        for root in certificates(&ca)? {
            roots.add(root).with_context(|| format!("use the certificate in {}", ca.display()))?;
        }
        let provider = skep_common::tls::provider();
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build();
        let clients = clients.with_context(|| format!("use the certificate authority in {}", ca.display()))?;
        let server_key =
            PrivateKeyDer::from_pem_file(&key).with_context(|| format!("read the key {}", key.display()))?;
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(clients)
            .with_single_cert(certificates(&certificate)?, server_key);
        let config = config.with_context(|| format!("use the certificate {} with the key", certificate.display()))?;
        Ok(TlsAcceptor::from(Arc::new(config)))
    }
}

fn certificates(path: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let found = read.with_context(|| format!("read the certificate {}", path.display()))?;
    if found.is_empty() {
        bail!("read the certificate {}: the file contains none", path.display());
    }
    Ok(found)
}

async fn listen_on_tcp(host: &str) -> anyhow::Result<TcpListener> {
    let address = host.strip_prefix("tcp://").and_then(|text| text.parse::<SocketAddr>().ok());
    let address = address.with_context(|| format!("serve the Docker API on {host:?}: write tcp://IP:PORT"))?;
    TcpListener::bind(address).await.with_context(|| format!("listen on {address}"))
}

/// Checks that a socket file can be replaced.
///
/// # Errors
/// If the file is not a socket, or if another program listens on it, for example the Docker daemon.
fn check_is_unused(path: &Path) -> anyhow::Result<()> {
    match fs::metadata(path) {
        // A bind mount of an earlier release may have created an empty directory.
        Ok(file) if file.is_dir() && path.ends_with(SOCKET) && fs::remove_dir(path).is_ok() => Ok(()),
        Ok(file) if !file.file_type().is_socket() => {
            bail!("listen on {}: this file is not a socket; use another --docker-socket", path.display())
        }
        Ok(_) if std::os::unix::net::UnixStream::connect(path).is_ok() => {
            bail!(
                "listen on {}: another program uses this socket; stop it, or use another --docker-socket",
                path.display()
            )
        }
        _ => Ok(()),
    }
}

/// Opens the unix socket. Each user with access to the socket can control the whole machine.
fn listen_on_socket(path: &Path, run_dir: &Path, keeper: &Keeper) -> anyhow::Result<UnixListener> {
    match keeper.held_socket(path) {
        Some(held) => UnixListener::from_std(held).with_context(|| format!("listen on {}", path.display())),
        // Outside the run directory, another daemon may be using the socket. Inside it, no check is
        // needed, because this daemon has locked the directory.
        None if path.starts_with(run_dir) => listen(path),
        None => check_is_unused(path).and_then(|()| listen(path)),
    }
}

/// Makes `link` lead to `socket`, unless both are the same file. So commands and mounts find the socket
/// wherever it is.
fn link_to(socket: &Path, link: &Path) -> anyhow::Result<()> {
    let socket = fs::canonicalize(socket).with_context(|| format!("find {}", socket.display()))?;
    if fs::canonicalize(link).is_ok_and(|found| found == socket) {
        return Ok(());
    }
    remove_file(link)?;
    symlink(&socket, link).with_context(|| format!("create the link {}", link.display()))
}

impl DockerListeners {
    /// Serves clients until the returned tasks are dropped.
    pub(crate) fn serve(self, api: &DockerApi) -> Vec<AbortOnDropHandle<()>> {
        let mut tasks = Vec::new();
        if let Some(listener) = self.unix {
            tasks.push(AbortOnDropHandle::new(tokio::spawn(serve_unix(listener, api.clone()))));
        }
        if let Some((listener, acceptor)) = self.tcp {
            tasks.push(AbortOnDropHandle::new(tokio::spawn(serve_tcp(listener, acceptor, api.clone()))));
        }
        tasks
    }
}

async fn serve_unix(listener: UnixListener, api: DockerApi) {
    loop {
        if let Ok((stream, _)) = delay_after_error(listener.accept().await).await {
            let api = api.clone();
            tokio::spawn(async move {
                let user = Origin::of_socket(&stream).metadata();
                api.serve_user(stream, user).await;
            });
        }
    }
}

async fn serve_tcp(listener: TcpListener, acceptor: TlsAcceptor, api: DockerApi) {
    loop {
        let Ok((stream, client)) = delay_after_error(listener.accept().await).await else { continue };
        let (api, acceptor) = (api.clone(), acceptor.clone());
        let user = Origin::of_address(client.ip()).metadata().with(USER_HEADER, "docker-host");
        tokio::spawn(async move {
            match tokio::time::timeout(HANDSHAKE_TIME_MAX, acceptor.accept(stream)).await {
                Ok(Ok(stream)) => api.serve_user(stream, user).await,
                Ok(Err(error)) => tracing::info!(%client, %error, "refused a client of the Docker API"),
                Err(_) => {}
            }
        });
    }
}

/// Tells the Docker API about the swarm of this node.
#[derive(Debug)]
pub(crate) struct SwarmInfo {
    pub membership: Arc<Membership>,
    pub gate: Gate,
    pub audit: AuditQueue,
}

impl NodeInfo for SwarmInfo {
    fn swarm(&self) -> SwarmStatus {
        self.membership.docker_status()
    }

    fn control_socket(&self) -> PathBuf {
        self.membership.config().run_dir.join("skep.sock")
    }

    fn used_networks(&self) -> Vec<pb::Object> {
        self.membership.config().tasks.networks.objects()
    }

    fn authenticate(&self, token: &BearerToken) -> Result<Arc<ApiToken>, tonic::Status> {
        self.gate.authenticate(token)
    }

    fn audit(&self, record: pb::AuditRecord) {
        self.audit.add(record);
    }

    fn snapshot_before_removal(&self, volume: pb::FoundVolume) -> BoxFuture<'_, Option<pb::SafetySnapshot>> {
        Box::pin(async move { self.membership.targets().await?.snapshot_before_removal(volume).await })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_socket_can_be_moved_or_disabled() {
        let options = |socket: Option<&str>| DockerOptions {
            docker_socket: socket.map(PathBuf::from),
            docker_host: None,
            tlsverify: false,
            tlscacert: None,
            tlscert: None,
            tlskey: None,
        };
        let of = |socket| options(socket).socket(Path::new("/run/skep"));
        assert_eq!(of(None), Some("/run/skep/docker.sock".into()));
        assert_eq!(of(Some("/var/run/docker.sock")), Some("/var/run/docker.sock".into()));
        assert_eq!(of(Some("none")), None);
    }

    #[test]
    fn socket_of_another_program_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (socket, text) = (dir.path().join("docker.sock"), dir.path().join("text"));
        check_is_unused(&socket).unwrap();
        let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        assert!(check_is_unused(&socket).unwrap_err().to_string().contains("another program uses this socket"));
        drop(listener);
        check_is_unused(&socket).unwrap();
        fs::remove_file(&socket).and_then(|()| fs::create_dir(&socket)).unwrap();
        check_is_unused(&socket).unwrap();
        fs::write(&text, "").unwrap();
        assert!(check_is_unused(&text).unwrap_err().to_string().contains("not a socket"));
    }
}

//! Connects to the daemon.

use std::io::ErrorKind;
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use skep_api::channel::{CallMetadata, DaemonChannel};
use skep_proto::model::id::SHORT_IDS_HEADER;
use skep_proto::pb;
use skep_proto::pb::authority_client::AuthorityClient;
use skep_proto::pb::backups_client::BackupsClient;
use skep_proto::pb::certificates_client::CertificatesClient;
use skep_proto::pb::cluster_images_client::ClusterImagesClient;
use skep_proto::pb::control_client::ControlClient;
use skep_proto::pb::local_client::LocalClient;
use skep_proto::pb::rights_client::RightsClient;
use skep_proto::pb::routes_client::RoutesClient;
use skep_proto::pb::secret_import_client::SecretImportClient;
use skep_proto::pb::tunnels_client::TunnelsClient;
use skep_proto::pb::volumes_client::VolumesClient;
use skep_proto::reason::Reason;
use tokio::net::UnixStream;
use tokio::time::sleep;
use tonic::Response;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use super::context::{ManagerChoice, learn, token};
use super::docker::DockerClient;
use super::error::{innermost, message, usage};
use super::host::DaemonHost;
use super::json::id_text;
use super::remote::dial_stdio::DaemonApi;
use super::remote::ssh::{self, Prompts};
use super::remote::tcp;

/// Default socket of the daemon.
pub(crate) const HOST_DEFAULT: &str = "unix:///run/skep/skep.sock";

/// The HTTP/2 window of the connection in bytes. Calls whose replies nobody reads, such as forwarded
/// connections, must not fill it.
const CONNECTION_WINDOW: u32 = 1 << 30;

/// Maximum number of attempts to apply a change. The client retries if another user has changed the
/// same object at the same time. If the last attempt fails too, the command reports an error.
pub(crate) const TRIES_MAX: u32 = 100;

/// A command that runs without end asks this often whether its daemon is still a manager.
const ROLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A connection to the daemon.
#[derive(Clone, Debug)]
pub struct Daemon {
    channel: DaemonChannel,
    /// The same connection, without the token.
    plain: Channel,
    docker: DockerClient,
    reconnection: Arc<Reconnection>,
}

impl Daemon {
    /// Connects to the daemon at the address `host`, or to another manager of its context.
    ///
    /// # Errors
    /// If `host` is not a valid address, or if no daemon answers there.
    pub async fn connect(host: &str) -> anyhow::Result<Self> {
        Self::beside(&docker_client(host)?).await
    }

    /// Connects to exactly this daemon, also if it belongs to a context.
    ///
    /// # Errors
    /// If no daemon answers.
    pub(crate) async fn connect_to(host: DaemonHost) -> anyhow::Result<Self> {
        Self::beside(&DockerClient::new(host)).await
    }

    /// Connects to the daemon of a client of the Docker API. A context chooses its manager anew.
    ///
    /// # Errors
    /// If no daemon answers.
    pub(crate) async fn beside(docker: &DockerClient) -> anyhow::Result<Self> {
        // The first connection is opened here, because tonic would hide the cause of a failure.
        let mut first = Some(docker.connect_grpc().await?);
        let (failure, socket) = Default::default();
        let reconnection = Arc::new(Reconnection { docker: docker.clone(), failure, socket });
        let again = Arc::clone(&reconnection);
        let connector = service_fn(move |_| {
            let (first, again) = (first.take(), Arc::clone(&again));
            async move {
                match first {
                    Some(stream) => Ok(again.adopt(stream)),
                    None => again.connect().await.map(|stream| again.adopt(stream)),
                }
            }
        });
        // tonic requires a well-formed address, but the connector ignores it.
        let endpoint = Endpoint::from_static("http://skep").initial_connection_window_size(CONNECTION_WINDOW);
        let channel = endpoint.connect_with_connector(connector).await;
        let channel = channel.map_err(|error| anyhow!(innermost(&error))).context("greet the skep daemon")?;
        Ok(Self {
            channel: metadata().on(channel.clone()),
            plain: channel,
            docker: docker.at_chosen_machine(),
            reconnection,
        })
    }

    /// Lets a command that runs without end learn of new managers, and leave one that is demoted. A demotion
    /// breaks no connection, so the context would not choose again.
    pub(crate) fn follow_managers(&self) {
        if self.docker.has_managers() {
            tokio::spawn(self.clone().watch_role());
        }
    }

    async fn watch_role(self) {
        let mut managers: Vec<String> = Vec::new();
        loop {
            sleep(ROLE_CHECK_INTERVAL).await;
            let answer = self.local().info(pb::InfoRequest {}).await.map(Response::into_inner);
            match answer {
                Ok(info) if !info.manager => self.reconnection.hang_up(),
                Ok(info) if info.managers != managers => {
                    managers = info.managers;
                    learn(&self).await;
                }
                Err(status) if Reason::of(&status) == Some(Reason::NotAManager) => self.reconnection.hang_up(),
                _ => {}
            }
        }
    }

    /// Returns the same connection with a further entry in the metadata of each call.
    pub(crate) fn with_metadata(&self, name: &'static str, value: &str) -> Self {
        Self { channel: metadata().with(name, value).on(self.plain.clone()), ..self.clone() }
    }

    /// Returns the same connection with the rights of the socket, for a daemon that must not get the token.
    pub(crate) fn without_token(self) -> Self {
        Self { channel: CallMetadata::default().on(self.plain.clone()), ..self }
    }

    /// Returns the same connection for a command that changes nothing, and so accepts any id prefix.
    pub(crate) fn for_reading(&self) -> Self {
        self.with_metadata(SHORT_IDS_HEADER, "true")
    }

    /// Returns the client of the Docker API of this daemon.
    pub fn docker(&self) -> &DockerClient {
        &self.docker
    }

    /// Returns a client for calls about the cluster.
    pub fn control(&self) -> ControlClient<DaemonChannel> {
        ControlClient::new(self.channel.clone())
    }

    /// Returns a client for calls about the cluster's root certificate.
    pub(crate) fn authority(&self) -> AuthorityClient<DaemonChannel> {
        AuthorityClient::new(self.channel.clone())
    }

    /// Returns the gRPC channel, which adds the token to each call.
    pub(crate) fn channel(&self) -> DaemonChannel {
        self.channel.clone()
    }

    /// Returns the channel without the token, and the value of `authorization` for its calls.
    pub(crate) fn parts(&self) -> (Channel, Option<String>) {
        (self.plain.clone(), token().map(|token| format!("Bearer {token}")))
    }

    /// Returns a client for tokens and the audit log.
    pub(crate) fn rights(&self) -> RightsClient<DaemonChannel> {
        RightsClient::new(self.channel())
    }

    /// Returns a client for the certificates of routes.
    pub(crate) fn certificates(&self) -> CertificatesClient<DaemonChannel> {
        CertificatesClient::new(self.channel())
    }

    /// Returns a client for routes and the settings of the edge.
    pub(crate) fn routes(&self) -> RoutesClient<DaemonChannel> {
        RoutesClient::new(self.channel()).max_decoding_message_size(usize::MAX)
    }

    /// Returns a client that opens tunnels to tasks.
    pub(crate) fn tunnels(&self) -> TunnelsClient<DaemonChannel> {
        TunnelsClient::new(self.channel.clone())
    }

    /// Returns a client for calls about the volumes of all nodes.
    pub(crate) fn volumes(&self) -> VolumesClient<DaemonChannel> {
        VolumesClient::new(self.channel.clone())
    }

    /// Returns a client for backup targets and snapshots.
    pub(crate) fn backups(&self) -> BackupsClient<DaemonChannel> {
        BackupsClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Returns a client for the images that the cluster stores.
    pub(crate) fn cluster_images(&self) -> ClusterImagesClient<DaemonChannel> {
        ClusterImagesClient::new(self.channel.clone())
    }

    /// Returns a client that creates secrets in the name of this node.
    pub fn secret_import(&self) -> SecretImportClient<DaemonChannel> {
        SecretImportClient::new(self.channel.clone())
    }

    /// Returns a client for calls about this machine.
    pub fn local(&self) -> LocalClient<DaemonChannel> {
        LocalClient::new(self.channel.clone())
    }
}

/// Replaces the broken connection of a channel. It never repeats a call.
#[derive(Debug)]
struct Reconnection {
    docker: DockerClient,
    /// The last failure, and the time until which it answers further attempts.
    failure: Mutex<Option<(Instant, String)>>,
    /// A second handle of the connection in use, if a context can choose another manager.
    socket: Mutex<Option<StdUnixStream>>,
}

impl Reconnection {
    fn adopt(&self, stream: UnixStream) -> TokioIo<UnixStream> {
        if self.docker.has_managers() {
            *self.socket.lock() = stream.as_fd().try_clone_to_owned().ok().map(StdUnixStream::from);
        }
        TokioIo::new(stream)
    }

    /// Breaks the connection, so that the next call chooses a manager again.
    fn hang_up(&self) {
        if let Some(socket) = self.socket.lock().take() {
            // It may have broken already.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    /// A failure stays valid for as long as it took. Otherwise, a command that retries a call would wait
    /// for a silent machine at each of its attempts.
    async fn connect(&self) -> anyhow::Result<UnixStream> {
        let start = Instant::now();
        if let Some((_, why)) = self.failure.lock().as_ref().filter(|(until, _)| start < *until) {
            bail!("{why}");
        }
        self.docker.connect_grpc().await.map_err(|error| {
            let why = message(&error).replace('\n', "; ");
            *self.failure.lock() = Some((Instant::now() + start.elapsed(), why.clone()));
            anyhow!(why)
        })
    }
}

/// Returns the metadata of each call: the token, if the command has one.
pub(crate) fn metadata() -> CallMetadata {
    token().map(|token| CallMetadata::default().with_token(token)).unwrap_or_default()
}

/// Returns a Docker API client for the daemon at the address `host`. Does not connect yet.
///
/// # Errors
/// If `host` is not a valid address.
pub(crate) fn docker_client(host: &str) -> anyhow::Result<DockerClient> {
    Ok(DockerClient::new(DaemonHost::parse(host)?).with_managers(ManagerChoice::of(host)))
}

/// Opens a connection to the main socket of a daemon.
///
/// # Errors
/// If no daemon answers.
pub(crate) async fn connect_main(host: &DaemonHost) -> anyhow::Result<UnixStream> {
    match host {
        DaemonHost::Local(path) => connect_unix(path, "the skep daemon", "is it running?").await,
        DaemonHost::Ssh(host) => ssh::connect(host, DaemonApi::Grpc, Prompts::Allowed).await,
        DaemonHost::Tcp(hosts) => tcp::connect(&hosts[0]).await,
    }
}

/// Connects to a socket of the daemon. The error names the socket as `what`, and asks `question` if
/// the daemon seems to be missing.
pub(crate) async fn connect_unix(path: &Path, what: &str, question: &str) -> anyhow::Result<UnixStream> {
    UnixStream::connect(path).await.map_err(|error| {
        let advice = match error.kind() {
            ErrorKind::PermissionDenied => {
                "use sudo or ssh+sudo://, or join the group of `skep daemon --group`".to_owned()
            }
            _ => format!("{question} (skep daemon, or skep up)"),
        };
        anyhow!("{error}").context(format!("reach {what} at {}; {advice}", path.display()))
    })
}

/// Replaces the keyword `self` with the node id of the connected daemon. Returns any other name or
/// id unchanged.
///
/// # Errors
/// If the argument is `self` and this machine is not part of a swarm.
pub(crate) async fn resolve_self(daemon: &Daemon, word: &str) -> anyhow::Result<String> {
    if word != "self" {
        return Ok(word.to_owned());
    }
    if daemon.docker.is_at_other_manager() {
        let host = daemon.docker.host();
        return Err(usage(format!(
            "failed to find the node self: the manager at {host} answers, and may not be the machine that you mean; \
             use the name of a node"
        )));
    }
    let own = daemon.local().info(pb::InfoRequest {}).await?.into_inner().node_id;
    if own.is_empty() {
        return Err(usage(
            "failed to find the node self: this machine is not part of a swarm; run `skep swarm init` or `skep swarm join`",
        ));
    }
    Ok(id_text(&own))
}

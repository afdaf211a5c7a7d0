//! Sends calls to the Docker API.

use std::sync::Arc;

use anyhow::{Context, anyhow};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::AUTHORIZATION;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;

use super::error::DockerError;
use super::lines::JsonLines;
use super::output::{ProgramStream, has_frames};
use super::request::ApiRequest;
use super::tunnel::TaskTunnel;
use crate::connect::{connect_main, connect_unix};
use crate::context::{ManagerChoice, token};
use crate::host::DaemonHost;
use crate::remote::dial_stdio::DaemonApi;
use crate::remote::ssh::{self, Prompts};

/// File name of the Docker API socket, which is in the same directory as the daemon's main socket.
const SOCKET: &str = "docker.sock";

/// Maximum size of a JSON document from the daemon, in bytes. A longer document is an error. For
/// comparison, a list of ten thousand containers has about 20 MB.
const DOCUMENT_BYTES_MAX: usize = 256 << 20;

/// A client of the Docker API. Each call opens its own connection.
#[derive(Clone, Debug)]
pub struct DockerClient {
    host: DaemonHost,
    /// If set, this chooses the machine of each connection, instead of `host`.
    managers: Option<Arc<ManagerChoice>>,
    /// If set, calls go through this tunnel to the node that runs a task, instead of to `host`.
    tunnel: Option<TaskTunnel>,
}

impl DockerClient {
    /// Creates a client for the daemon at `host`.
    pub(crate) fn new(host: DaemonHost) -> Self {
        Self { host, managers: None, tunnel: None }
    }

    /// Returns a client that uses one of these managers.
    pub(crate) fn with_managers(self, managers: Option<Arc<ManagerChoice>>) -> Self {
        Self { managers, ..self }
    }

    /// Returns a client whose [`Self::host`] is the manager that is in use now.
    pub(crate) fn at_chosen_machine(&self) -> Self {
        let chosen = self.managers.as_ref().and_then(|managers| managers.in_use());
        Self { host: chosen.unwrap_or_else(|| self.host.clone()), ..self.clone() }
    }

    /// Returns whether the client can choose among managers.
    pub(crate) fn has_managers(&self) -> bool {
        self.managers.is_some()
    }

    /// Lets a context choose its manager, unless it has done so.
    ///
    /// # Errors
    /// If no manager works.
    pub(crate) async fn choose_manager(&self) -> anyhow::Result<()> {
        let Some(managers) = &self.managers else { return Ok(()) };
        managers.machine().await.map(drop)
    }

    /// Returns whether the daemon that answers can be another one than the user means.
    pub(crate) fn is_at_other_manager(&self) -> bool {
        self.managers.as_ref().is_some_and(|managers| managers.is_at_other_manager())
    }

    /// Returns the managers among which the client chooses.
    pub(crate) fn managers(&self) -> Option<&ManagerChoice> {
        self.managers.as_deref()
    }

    /// Checks that the objects of the machine that answers are those that the user means.
    ///
    /// # Errors
    /// If a context has chosen another manager. `action` completes "failed to".
    pub(crate) fn require_own_machine(&self, action: &str) -> anyhow::Result<()> {
        let why = self.managers.as_ref().and_then(|managers| managers.substitution());
        why.map_or(Ok(()), |why| Err(anyhow!("{action}: {why}")))
    }

    /// Opens a connection to the gRPC API of the same daemon.
    ///
    /// # Errors
    /// If no daemon answers.
    pub(crate) async fn connect_grpc(&self) -> anyhow::Result<UnixStream> {
        match &self.managers {
            Some(managers) => managers.connect(DaemonApi::Grpc).await,
            None => connect_main(&self.host).await,
        }
    }

    /// Returns a client whose calls go through a tunnel.
    pub(crate) fn through(&self, tunnel: TaskTunnel) -> Self {
        Self { tunnel: Some(tunnel), ..self.clone() }
    }

    /// Returns the address of the daemon.
    pub(crate) fn host(&self) -> &DaemonHost {
        &self.host
    }

    /// Opens a connection to the Docker API.
    ///
    /// # Errors
    /// If no daemon answers.
    pub(crate) async fn connect(&self) -> anyhow::Result<UnixStream> {
        let main_socket = match (&self.tunnel, &self.managers, &self.host) {
            (Some(tunnel), ..) => return tunnel.connect().await,
            (None, Some(managers), _) => return managers.connect(DaemonApi::Docker).await,
            (None, None, DaemonHost::Ssh(host)) => {
                return ssh::connect(host, DaemonApi::Docker, Prompts::Allowed).await;
            }
            (None, None, DaemonHost::Tcp(_)) => return connect_main(&self.host).await,
            (None, None, DaemonHost::Local(path)) => path,
        };
        let socket = main_socket.with_file_name(SOCKET);
        match connect_unix(&socket, "the Docker API of the daemon", "is the daemon running?").await {
            // The main socket also serves this API.
            Err(error) => UnixStream::connect(main_socket).await.map_err(|_| error),
            connected => connected,
        }
    }

    /// Returns the value of `DOCKER_HOST` for this daemon, if it has a Docker socket.
    pub(crate) fn docker_host(&self) -> Option<String> {
        match &self.host {
            DaemonHost::Local(path) => {
                let socket = path.with_file_name(SOCKET);
                socket.exists().then(|| format!("unix://{}", socket.display()))
            }
            DaemonHost::Ssh(host) => (!host.uses_sudo).then(|| host.to_string()),
            DaemonHost::Tcp(_) => None,
        }
    }

    /// Sends a request and returns the response, without waiting for the whole response body.
    ///
    /// # Errors
    /// If no daemon answers, or if it returns an error.
    pub(crate) async fn send(&self, request: ApiRequest) -> anyhow::Result<Response<Incoming>> {
        let mut request = request.into_http().context("send the request: a name in it is not valid")?;
        // A tunnel ends on the node of a task, which must not learn the token.
        if let Some(token) = token().filter(|_| self.tunnel.is_none()) {
            request.headers_mut().insert(AUTHORIZATION, format!("Bearer {token}").try_into()?);
        }
        let stream = self.connect().await?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.context("greet the daemon")?;
        // This async task ends when the connection ends. Connection errors are reported to the
        // caller through the request.
        tokio::spawn(connection.with_upgrades());
        let answer =
            sender.send_request(request).await.context("get the daemon's answer; does the daemon still run?")?;
        let status = answer.status();
        if status.is_success() || [StatusCode::SWITCHING_PROTOCOLS, StatusCode::NOT_MODIFIED].contains(&status) {
            return Ok(answer);
        }
        Err(DockerError::new(status, &document(answer).await?).into())
    }

    /// Sends a request and waits until the response is complete. Discards the response body.
    ///
    /// # Errors
    /// Same as [`DockerClient::send`].
    pub async fn call(&self, request: ApiRequest) -> anyhow::Result<()> {
        document(self.send(request).await?).await.map(drop)
    }

    /// Sends a request and parses the response body as JSON.
    ///
    /// # Errors
    /// Same as [`DockerClient::send`], or if the document has an unexpected form.
    pub async fn json<T: DeserializeOwned>(&self, request: ApiRequest) -> anyhow::Result<T> {
        let document = document(self.send(request).await?).await?;
        serde_json::from_slice(&document).context("read the daemon's answer")
    }

    /// Sends a request whose response is a stream of JSON objects.
    ///
    /// # Errors
    /// Same as [`DockerClient::send`].
    pub async fn lines(&self, request: ApiRequest) -> anyhow::Result<JsonLines> {
        Ok(JsonLines::new(self.send(request).await?.into_body()))
    }

    /// Sends a call that upgrades the connection. The connection then becomes a raw stream to a
    /// program in a container.
    ///
    /// # Errors
    /// Same as [`DockerClient::send`].
    pub(crate) async fn attach(&self, request: ApiRequest) -> anyhow::Result<ProgramStream> {
        let answer = self.send(request.upgrade()).await?;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(anyhow!("the daemon did not open a stream")).context("attach to the container");
        }
        let has_frames = has_frames(answer.headers());
        let connection = hyper::upgrade::on(answer).await.context("attach to the container")?;
        Ok(ProgramStream { connection: TokioIo::new(connection), has_frames })
    }
}

/// Reads the whole response body.
pub(crate) async fn document(answer: Response<Incoming>) -> anyhow::Result<bytes::Bytes> {
    let body = Limited::new(answer.into_body(), DOCUMENT_BYTES_MAX).collect().await;
    Ok(body.map_err(|error| anyhow!(error)).context("read the daemon's answer")?.to_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_socket_is_next_to_the_main_socket() {
        let dir = tempfile::tempdir().unwrap();
        let client = DockerClient::new(DaemonHost::Local(dir.path().join("skep.sock")));
        assert_eq!(client.docker_host(), None);
        std::fs::write(dir.path().join("docker.sock"), "").unwrap();
        assert_eq!(client.docker_host(), Some(format!("unix://{}/docker.sock", dir.path().display())));
    }
}

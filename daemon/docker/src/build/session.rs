//! The calls with which the daemon gets files, secrets and logins from the client of a build.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bollard_buildkit_proto::moby::buildkit::secrets::v1::{GetSecretRequest, GetSecretResponse};
use bollard_buildkit_proto::moby::filesync::v1::{CredentialsRequest, CredentialsResponse};
use bollard_buildkit_proto::moby::sshforward::v1::CheckAgentRequest;
use bytes::Bytes;
use futures_util::StreamExt;
use skep_builder::{BuildClient, BuildLimits, ClientFolder, ClusterBase, ClusterSearch, FolderQuery};
use skep_image::oci::Platform;
use skep_image::registry::Credentials;
use skep_wire::build::FolderReceiver;
use skep_wire::build::session::{
    AGENT_KEY, CHECK_AGENT, FORWARD_AGENT, READ_FOLDER, READ_LOGIN, READ_SECRET, READ_UPLOAD,
};
use tokio::net::UnixStream;
use tokio::sync::{Mutex, mpsc};
use tonic::Code;

use super::rights::BuildRights;
use super::rpc::{RpcCaller, Transport, io_error};
use crate::call::ApiState;

/// Lets builds use a connection as the session `id`, until the client closes it.
pub(crate) async fn hold(api: &ApiState, id: &str, project: String, connection: Box<dyn Transport>) {
    let Some((mut caller, driver)) = RpcCaller::connect(connection).await else { return };
    caller.project = project;
    let _offered = api.build_sessions.offer(id, caller);
    api.stop.run_until_cancelled(driver).await;
}

/// The client of a build. Without a session, it has only the things that came with its request.
#[derive(Default)]
pub(super) struct SessionClient {
    pub(super) session: Option<RpcCaller>,
    pub(super) body: Mutex<Option<mpsc::Receiver<io::Result<Bytes>>>>,
    pub(super) logins: BTreeMap<String, Credentials>,
    pub(super) rights: Option<BuildRights>,
    pub(super) api: Option<Arc<ApiState>>,
    /// The stack for which the image is built, or an empty text.
    pub(super) stack: String,
    /// The names that the image gets.
    pub(super) tags: Vec<String>,
    /// The value of [`skep_wire::build::OWN_BASES`].
    pub(super) own_bases: Option<String>,
}

impl SessionClient {
    pub(super) fn session(&self) -> io::Result<&RpcCaller> {
        self.session.as_ref().ok_or_else(|| io::Error::other("the client has opened no session to transfer files"))
    }
}

#[async_trait]
impl BuildClient for SessionClient {
    fn project(&self) -> &str {
        self.session.as_ref().map_or("", |session| &session.project)
    }

    fn limits(&self) -> Option<&dyn BuildLimits> {
        Some(self.rights.as_ref()?)
    }

    async fn cluster_base(
        &self,
        name: &str,
        platform: Option<&Platform>,
        search: ClusterSearch,
    ) -> io::Result<ClusterBase> {
        super::cluster::find(self, name, platform, search).await
    }

    async fn open_folder(&self, query: FolderQuery) -> io::Result<Box<dyn ClientFolder>> {
        let metadata: [(&str, &[String]); 3] =
            [("dir-name", &[query.name]), ("exclude-patterns", &query.excludes), ("followpaths", &query.paths)];
        Ok(Box::new(FolderReceiver(self.session()?.call(READ_FOLDER, &metadata))))
    }

    async fn open_upload(&self, name: &str) -> io::Result<mpsc::Receiver<io::Result<Bytes>>> {
        if let Some(body) = self.body.lock().await.take() {
            return Ok(body);
        }
        let (host, path) = (["buildkit-session".to_owned()], [format!("/{name}")]);
        let mut chunks =
            self.session()?.call(READ_UPLOAD, &[("urlhost", &host), ("urlpath", &path)]).input.into_bytes();
        let (sender, receiver) = mpsc::channel(8);
        tokio::spawn(async move {
            while let Some(chunk) = chunks.next().await
                && sender.send(chunk.map_err(io_error)).await.is_ok()
            {}
        });
        Ok(receiver)
    }

    async fn secret(&self, id: &str) -> io::Result<Option<Vec<u8>>> {
        let Some(session) = &self.session else { return Ok(None) };
        match session.ask(READ_SECRET, &GetSecretRequest { id: id.to_owned(), ..Default::default() }).await {
            Ok(GetSecretResponse { data }) => Ok(Some(data)),
            Err(status) if matches!(status.code(), Code::NotFound | Code::Unimplemented) => Ok(None),
            Err(status) => Err(io_error(status)),
        }
    }

    async fn has_ssh_agent(&self, id: &str) -> bool {
        let Some(session) = &self.session else { return false };
        session.ask::<()>(CHECK_AGENT, &CheckAgentRequest { id: id.to_owned() }).await.is_ok()
    }

    async fn forward_ssh_agent(&self, id: &str, connection: UnixStream) -> io::Result<()> {
        let rpc = self.session()?.call(FORWARD_AGENT, &[(AGENT_KEY, &[id.to_owned()])]);
        rpc.bridge(Box::new(connection)).await.map_err(io_error)
    }

    async fn credentials(&self, registry: &str) -> Option<Credentials> {
        if let Some(login) = self.logins.get(registry) {
            return Some(login.clone());
        }
        if let Some(login) = self.rights.as_ref().and_then(|rights| rights.logins.get(registry)).cloned() {
            return Some(match login.identity_token.is_empty() {
                true => Credentials::Password { username: login.username, password: login.password },
                false => Credentials::IdentityToken(login.identity_token),
            });
        }
        let host = if registry == "docker.io" { "registry-1.docker.io" } else { registry }.to_owned();
        let CredentialsResponse { username, secret } =
            self.session.as_ref()?.ask(READ_LOGIN, &CredentialsRequest { host }).await.ok()?;
        if username.is_empty() {
            return (!secret.is_empty()).then_some(Credentials::IdentityToken(secret));
        }
        Some(Credentials::Password { username, password: secret })
    }
}

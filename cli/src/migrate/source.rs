//! Reads from Docker. [`DockerSource::get`] is the only function that sends a request, and its method
//! and its empty body are fixed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::Request;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper_util::rt::TokioIo;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use skep_api::json::without_nulls;
use skep_client::shared::{DockerError, usage};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::model::{DockerInfo, DockerMachine, DockerSwarm, DockerVolumes, text};

/// Time limit for one JSON document. After it, the command fails.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(120);

/// A Docker daemon that can only be read.
#[derive(Debug)]
pub(super) struct DockerSource {
    socket: PathBuf,
    /// The directory in `/proc` of the process that listens on the socket.
    pub(super) process: PathBuf,
    pub(super) info: DockerInfo,
}

impl DockerSource {
    /// Connects to the socket at the address `from`, and checks that it is not Skep's.
    pub(super) async fn connect(from: &str) -> anyhow::Result<Self> {
        let socket = PathBuf::from(from.strip_prefix("unix://").unwrap_or(from));
        if !socket.is_absolute() {
            return Err(usage(format!("failed to use {from:?} for --from: write unix:///PATH/TO/docker.sock")));
        }
        let pid = open(&socket).await?.peer_cred().ok().and_then(|peer| peer.pid()).unwrap_or_default();
        let mut docker = Self { socket, process: format!("/proc/{pid}").into(), info: DockerInfo::default() };
        if text(&docker.json::<Value>("/version").await?, "/Platform/Name") == "Skep" {
            bail!(
                "read Docker at {}: this socket is Skep's own; give the socket of dockerd with --from",
                docker.address()
            );
        }
        docker.info = docker.json("/info").await?;
        Ok(docker)
    }

    pub(super) fn address(&self) -> String {
        format!("unix://{}", self.socket.display())
    }

    /// Returns the path under which this program finds a file of dockerd, which may have its own mounts.
    pub(super) fn file(&self, path: &Path) -> PathBuf {
        let inside = self.process.join("root").join(path.strip_prefix("/").unwrap_or(path));
        if inside.symlink_metadata().is_ok() { inside } else { path.to_owned() }
    }

    /// Reads the swarm. Returns `None` if this Docker is not a manager.
    pub(super) async fn swarm(&self) -> anyhow::Result<Option<DockerSwarm>> {
        if !self.info.swarm.control_available {
            return Ok(None);
        }
        let mut swarm = DockerSwarm {
            info: self.info.clone(),
            nodes: self.json("/nodes").await?,
            services: self.json("/services").await?,
            tasks: self.json("/tasks").await?,
            networks: self.json("/networks").await?,
            configs: self.json("/configs").await?,
            secrets: self.json("/secrets").await?,
        };
        // The list lacks the ids under which services use the networks `host` and `bridge`.
        let targets: Vec<String> = swarm.services.iter().flat_map(|service| service.network_ids()).collect();
        for target in targets {
            if swarm.network(&target).is_none() {
                swarm.networks.push(self.json(&format!("/networks/{}", escaped(&target))).await?);
            }
        }
        swarm.sort();
        Ok(Some(swarm))
    }

    /// Reads the containers, images and volumes of this machine.
    pub(super) async fn machine(&self) -> anyhow::Result<DockerMachine> {
        let DockerVolumes { mut volumes } = self.json("/volumes").await?;
        volumes.sort_by(|left, right| left.name.cmp(&right.name));
        let (containers, images) = (self.json("/containers/json?all=1").await?, self.json("/images/json").await?);
        Ok(DockerMachine { containers, images, volumes })
    }

    /// Returns the output of `docker save`.
    pub(super) async fn image_archive(&self, name: &str) -> anyhow::Result<Incoming> {
        self.get(&format!("/images/get?names={}", escaped(name))).await.context("read the image from Docker")
    }

    /// Reads a JSON document. A field with the value `null` counts as missing.
    pub(super) async fn json<T: DeserializeOwned>(&self, target: &str) -> anyhow::Result<T> {
        let reading = async {
            let document: Value = serde_json::from_slice(&self.get(target).await?.collect().await?.to_bytes())?;
            let document = if document.is_null() { Value::Array(Vec::new()) } else { without_nulls(document) };
            anyhow::Ok(serde_json::from_value(document)?)
        };
        let read = timeout(ANSWER_TIME_MAX, reading).await.unwrap_or_else(|_| Err(anyhow!("it does not answer")));
        read.with_context(|| format!("read {target} from Docker at {}", self.address()))
    }

    /// Sends a GET request. Its path has no version, so that old and new releases of Docker accept it.
    async fn get(&self, target: &str) -> anyhow::Result<Incoming> {
        let request = Request::get(target).header(HOST, "docker").body(Empty::<Bytes>::new())?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(open(&self.socket).await?)).await?;
        tokio::spawn(connection);
        let (head, body) = sender.send_request(request).await?.into_parts();
        if !head.status.is_success() {
            bail!("{}", DockerError::new(head.status, &body.collect().await?.to_bytes()));
        }
        Ok(body)
    }
}

async fn open(socket: &Path) -> anyhow::Result<UnixStream> {
    let advice = "run the command as root while dockerd runs, or give its socket with --from";
    UnixStream::connect(socket)
        .await
        .map_err(|error| anyhow!("reach Docker at {}: {error}; {advice}", socket.display()))
}

/// Escapes a name for a URL.
pub(super) fn escaped(name: &str) -> String {
    utf8_percent_encode(name, NON_ALPHANUMERIC).to_string()
}

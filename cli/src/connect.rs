//! Connects to the unix socket of the daemon. The path comes from `-H`, `--host` or `SKEP_HOST`.

use std::error::Error;
use std::path::PathBuf;

use anyhow::{Context, anyhow, bail};
use hyper_util::rt::TokioIo;
use skep_proto::pb;
use skep_proto::pb::authority_client::AuthorityClient;
use skep_proto::pb::control_client::ControlClient;
use skep_proto::pb::local_client::LocalClient;
use skep_proto::pb::tunnels_client::TunnelsClient;
use skep_proto::pb::volumes_client::VolumesClient;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use super::docker::DockerClient;
use super::error::usage;
use super::json::id_text;

/// Default socket of the daemon.
pub(crate) const HOST_DEFAULT: &str = "unix:///run/skep/skep.sock";

/// Maximum number of attempts to apply a change. The client retries if another user has changed the
/// same object at the same time. If the last attempt fails too, the command reports an error.
pub(crate) const TRIES_MAX: u32 = 100;

/// A connection to the daemon.
#[derive(Clone, Debug)]
pub(crate) struct Daemon {
    channel: Channel,
    docker: DockerClient,
}

impl Daemon {
    /// Connects to the socket at the address `host`.
    ///
    /// # Errors
    /// If `host` is not the path of a unix socket, or if no daemon answers there.
    pub(crate) async fn connect(host: &str) -> anyhow::Result<Self> {
        let path = socket_path(host)?;
        let connector = service_fn({
            let path = path.clone();
            move |_| {
                let path = path.clone();
                async move { UnixStream::connect(path).await.map(TokioIo::new) }
            }
        });
        // tonic requires a well-formed address, but the connector ignores it and opens the unix
        // socket.
        let channel = Endpoint::from_static("http://skep").connect_with_connector(connector).await;
        // Only the innermost error contains the cause. The outer errors only repeat that the
        // connection failed.
        let channel = channel.map_err(|error| innermost(&error)).with_context(|| {
            format!("reach the skep daemon at {}; is it running? (skep daemon, or skep up)", path.display())
        })?;
        Ok(Self { channel, docker: DockerClient::beside(&path) })
    }

    /// Returns the client of the Docker API of this daemon.
    pub(crate) fn docker(&self) -> &DockerClient {
        &self.docker
    }

    /// Returns a client for calls about the cluster.
    pub(crate) fn control(&self) -> ControlClient<Channel> {
        ControlClient::new(self.channel.clone())
    }

    /// Returns a client for calls about the cluster's root certificate.
    pub(crate) fn authority(&self) -> AuthorityClient<Channel> {
        AuthorityClient::new(self.channel.clone())
    }

    /// Returns a client that opens tunnels to tasks.
    pub(crate) fn tunnels(&self) -> TunnelsClient<Channel> {
        TunnelsClient::new(self.channel.clone())
    }

    /// Returns a client for calls about the volumes of all nodes.
    pub(crate) fn volumes(&self) -> VolumesClient<Channel> {
        VolumesClient::new(self.channel.clone())
    }

    /// Returns a client for calls about this machine.
    pub(crate) fn local(&self) -> LocalClient<Channel> {
        LocalClient::new(self.channel.clone())
    }
}

fn innermost(error: &(dyn Error + 'static)) -> anyhow::Error {
    let mut cause = error;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    anyhow!("{cause}")
}

/// Returns a Docker API client for the daemon at the address `host`. Does not connect yet.
///
/// # Errors
/// If `host` is not the path of a unix socket.
pub(crate) fn docker_client(host: &str) -> anyhow::Result<DockerClient> {
    Ok(DockerClient::beside(&socket_path(host)?))
}

fn socket_path(host: &str) -> anyhow::Result<PathBuf> {
    let path = host.strip_prefix("unix://").unwrap_or(host);
    if !path.starts_with('/') {
        bail!("use {host:?} as the host: write it as unix:///PATH/TO/skep.sock");
    }
    Ok(PathBuf::from(path))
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
    let own = daemon.local().info(pb::InfoRequest {}).await?.into_inner().node_id;
    if own.is_empty() {
        return Err(usage(
            "failed to find the node self: this machine is not part of a swarm; run `skep swarm init` or `skep swarm join`",
        ));
    }
    Ok(id_text(&own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_option_must_be_an_absolute_path() {
        assert_eq!(socket_path(HOST_DEFAULT).unwrap(), PathBuf::from("/run/skep/skep.sock"));
        assert_eq!(socket_path("/x/y.sock").unwrap(), PathBuf::from("/x/y.sock"));
        for bad in ["", "skep.sock", "tcp://1.2.3.4:1"] {
            assert!(socket_path(bad).is_err(), "{bad}");
        }
    }
}

//! `skep port-forward`: passes the connections of a local port to a task.
//!
//! Each connection looks for its task and opens its own tunnel. So the command outlives tasks,
//! leaders and failed connections.

use std::io;
use std::net::Ipv4Addr;
use std::str::FromStr;

use anyhow::{Context, anyhow, bail};
use clap::Args;
use skep_proto::model::TaskId;
use skep_proto::pb;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy, split};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tonic::Code;

use super::task::missing_service;
use crate::connect::Daemon;
use crate::docker::ApiRequest;
use crate::docker::tunnel::TaskTunnel;
use crate::error::message;
use crate::output::{print, print_to_stderr};

/// Further connections wait. The limit leaves half of a token's tunnels to other commands.
const CONNECTIONS_MAX: usize = 32;

const PATH: &str = "/containers/{}/forward";

/// Flags of `port-forward`.
#[derive(Args, Clone, Debug)]
pub(crate) struct PortForwardFlags {
    /// Name of a service, or of one task, such as web.2
    #[arg(value_name = "SERVICE")]
    service: String,
    /// TCP port of the task, after the port on 127.0.0.1 (default: the same number; 0: any free one)
    #[arg(value_name = "[LOCAL:]PORT")]
    ports: ForwardedPort,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ForwardedPort {
    local: u16,
    remote: u16,
}

impl FromStr for ForwardedPort {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (local, remote) = text.split_once(':').unwrap_or((text, text));
        match (if local.is_empty() { Ok(0) } else { local.parse() }, remote.parse::<u16>()) {
            (Ok(local), Ok(remote @ 1..)) => Ok(Self { local, remote }),
            _ => Err("write a TCP port such as 5432, or a local port before it, such as 15432:5432"),
        }
    }
}

/// Forwards connections until the user ends the program.
///
/// # Errors
/// If the user cannot enter a task of the service, or if the local port cannot be opened.
pub(crate) async fn port_forward(daemon: &Daemon, flags: &PortForwardFlags) -> anyhow::Result<()> {
    let PortForwardFlags { service, ports: ForwardedPort { local, remote } } = flags;
    let tunnel = find_task(daemon, service).await?;
    let request = ApiRequest::get(PATH, &tunnel.container());
    daemon.docker().through(tunnel).call(request).await?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, *local)).await.map_err(|error| {
        anyhow!("listen on 127.0.0.1:{local}: {error}; choose another local port, or write 0:{remote} for any free one")
    })?;
    let address = listener.local_addr().context("read the local port")?;
    print(&format!("Forwarding {address} to port {remote} of {service}; press Ctrl-C to end.\n"))?;
    daemon.follow_managers();
    let mut connections = JoinSet::new();
    loop {
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        let client = match listener.accept().await {
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
            accepted => accepted.context("accept a connection")?.0,
        };
        connections.spawn(serve(daemon.clone(), flags.clone(), client));
    }
}

async fn find_task(daemon: &Daemon, name: &str) -> anyhow::Result<TaskTunnel> {
    let status = match daemon.tunnels().get_tunnel_target(pb::RefRequest { r#ref: name.to_owned() }).await {
        Ok(reply) => {
            let task = TaskId::from_bytes(&reply.into_inner().task)?;
            return Ok(TaskTunnel::new(daemon.tunnels(), task, "port-forward"));
        }
        Err(status) => status,
    };
    match status.code() {
        Code::OutOfRange if !name.contains('.') => {
            bail!("forward a port of service {name}: none of its tasks runs; see `skep service ps {name}`")
        }
        Code::NotFound => Err(missing_service(daemon, name)
            .await
            .unwrap_or_else(|| anyhow!("find {name:?}: there is no such service or task; see `skep service ls`"))),
        _ => Err(status.into()),
    }
}

async fn serve(daemon: Daemon, flags: PortForwardFlags, mut client: TcpStream) {
    let result = forward(&daemon, &flags, &mut client).await;
    if !matches!(result, Ok(true)) {
        // A reset tells the local program that its data is incomplete.
        let _ = client.set_zero_linger();
    }
    if let Err(error) = result {
        let _ = print_to_stderr(&format!("skep: {}", message(&error)));
    }
}

/// Returns false if one of the two programs has reset its connection. That is too common for a message.
async fn forward(daemon: &Daemon, flags: &PortForwardFlags, client: &mut TcpStream) -> anyhow::Result<bool> {
    let tunnel = find_task(daemon, &flags.service).await?;
    let _closing = tunnel.close_on_drop();
    let request = ApiRequest::post(PATH, &tunnel.container()).with("port", &flags.ports.remote.to_string());
    let opened = daemon.docker().through(tunnel.clone()).attach(request).await;
    let (from_task, mut to_task) = split(opened?.connection);
    let _ = client.set_nodelay(true);
    let (mut from_client, to_client) = client.split();
    let upload = async {
        copy(&mut from_client, &mut to_task).await?;
        to_task.shutdown().await
    };
    let is_complete = tokio::select! {
        biased;
        result = download(from_task, to_client) => result.is_ok(),
        Err(_) = upload => false,
    };
    tunnel.check().map(|()| is_complete)
}

/// Unpacks the frames of the node, and waits until the node has also passed on all data of the client.
async fn download(mut from_task: impl AsyncRead + Unpin, mut to_client: impl AsyncWrite + Unpin) -> io::Result<()> {
    while let length @ 1.. = from_task.read_u32().await? {
        copy(&mut (&mut from_task).take(length.into()), &mut to_client).await?;
    }
    to_client.shutdown().await?;
    copy(&mut from_task, &mut tokio::io::sink()).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn answer_is_complete_only_with_its_empty_frame() {
        let frames = b"\0\0\0\x02ab\0\0\0\x01c\0\0\0\0";
        let mut received = Vec::new();
        download(&frames[..], &mut received).await.unwrap();
        assert_eq!(received, b"abc");
        for length in 0..frames.len() {
            assert!(download(&frames[..length], Vec::new()).await.is_err(), "{length}");
        }
    }

    #[test]
    fn local_port_is_the_remote_one_unless_it_is_given() {
        let read = |text: &str| text.parse().ok().map(|ForwardedPort { local, remote }| (local, remote));
        for (text, expected) in [("80", (80, 80)), ("8080:80", (8080, 80)), ("0:80", (0, 80)), (":80", (0, 80))] {
            assert_eq!(read(text), Some(expected), "{text}");
        }
        for text in ["", "0", "80:", "80:0", "65536", "http", "53/udp", "127.0.0.1:80:80"] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}

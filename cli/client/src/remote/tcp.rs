//! Opens a connection to the address of a manager's API.

use std::time::Duration;

use anyhow::{Context, anyhow};
use rustix::net::sockopt;
use skep_api::proof;
use skep_proto::model::{BearerToken, RootDigest};
use tokio::net::{TcpStream, UnixStream};

use crate::context::token;
use crate::error::usage;
use crate::host::TcpHost;

/// Time after which the connection counts as failed if the server has not proved its identity.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(15);

/// Time between two probes of a silent server, so that a command notices a lost manager.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// Returns a connection on which the token may be sent.
///
/// # Errors
/// If there is no token, or if no manager of the token's swarm answers.
pub(crate) async fn connect(host: &TcpHost) -> anyhow::Result<UnixStream> {
    let advice = "set SKEP_TOKEN to a token from `skep token create`, or use a context";
    let token = token().ok_or_else(|| usage(format!("failed to use {host}: it needs a token; {advice}")))?;
    connect_to_swarm(host, token.digest, Some(token)).await
}

/// Returns a connection to a manager of the swarm whose CA has this digest.
///
/// # Errors
/// If no such manager answers.
pub(crate) async fn connect_to_swarm(
    host: &TcpHost,
    digest: RootDigest,
    token: Option<&BearerToken>,
) -> anyhow::Result<UnixStream> {
    let connecting = async {
        let tcp = TcpStream::connect((host.name.as_str(), host.port)).await;
        let tcp = tcp.map_err(|error| anyhow!("{error}; check the address, and that the daemon has --api-addr"))?;
        tcp.set_nodelay(true)?;
        sockopt::set_socket_keepalive(&tcp, true)?;
        sockopt::set_tcp_keepidle(&tcp, KEEPALIVE)?;
        sockopt::set_tcp_keepintvl(&tcp, KEEPALIVE)?;
        Ok(proof::connect_to_swarm(tcp, &host.name, digest, token).await?)
    };
    let late = |_| Err(anyhow!("no answer within {CONNECT_TIME_MAX:?}; check the address and the firewall"));
    let tls = tokio::time::timeout(CONNECT_TIME_MAX, connecting).await.unwrap_or_else(late);
    let mut tls = tls.with_context(|| format!("reach the swarm at {host}"))?;
    let (near, mut far) = UnixStream::pair().context("create a socket")?;
    tokio::spawn(async move { tokio::io::copy_bidirectional(&mut tls, &mut far).await });
    Ok(near)
}

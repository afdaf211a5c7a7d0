//! Forwards queries for unknown names to upstream servers.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::super::answer::{ErrorCode, QueryTransport, UDP_BYTES_MAX, error_answer, is_answer_to, is_server_failure};
use super::super::listed_servers;
use super::{DNS_ADDRESS, DNS_PORT, Upstreams};
use crate::in_namespace;

/// Maximum number of servers that are asked for one query, as in the C library. Further servers are
/// not used.
const SERVERS_MAX: usize = 3;

/// Time after which the next server is asked, too. It is short, so that the third server can still
/// answer before the client gives up (after 5 seconds by default).
const NEXT_SERVER_DELAY: Duration = Duration::from_secs(2);

/// Time that the servers have after the last one was asked.
const LAST_SERVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the first answer of a server that works. A slow server can still answer after the next
/// one was asked. If no server works, returns an answer that reports the failure.
pub(super) async fn forward(
    query: &[u8],
    transport: QueryTransport,
    upstreams: Upstreams,
    container: &Arc<OwnedFd>,
) -> Vec<u8> {
    let (mut servers, namespace) = match upstreams {
        Upstreams::Machine => (machine_servers().await, None),
        Upstreams::Servers(servers) => {
            // Skip the server's own address, because forwarding to it would cause an endless loop.
            let others = servers.into_iter().filter(|ip| *ip != DNS_ADDRESS);
            (others.map(|ip| SocketAddr::new(ip, DNS_PORT)).collect(), Some(container))
        }
        Upstreams::None => (Vec::new(), None),
    };
    servers.truncate(SERVERS_MAX);
    let mut asked = JoinSet::new();
    for (position, &server) in servers.iter().enumerate() {
        let (query, namespace) = (query.to_vec(), namespace.cloned());
        asked.spawn(async move { ask(&query, transport, server, namespace.as_ref()).await });
        let is_last = position + 1 == servers.len();
        let deadline = Instant::now() + if is_last { LAST_SERVER_TIMEOUT } else { NEXT_SERVER_DELAY };
        while let Ok(Some(result)) = timeout_at(deadline, asked.join_next()).await {
            match result {
                Ok(Ok(answer)) if !is_server_failure(&answer) => return answer,
                _ if is_last => {}
                _ => break,
            }
        }
    }
    error_answer(query, ErrorCode::ServerFailure)
}

/// Returns the name servers of the machine. `/etc/resolv.conf` is read again for each query,
/// because the file changes when the machine moves to another network.
async fn machine_servers() -> Vec<SocketAddr> {
    let text = tokio::fs::read_to_string("/etc/resolv.conf").await.unwrap_or_default();
    let servers: Vec<SocketAddr> = listed_servers(&text).collect();
    // Without configured servers, use localhost. This is the default in resolv.conf(5).
    if servers.is_empty() { vec![(Ipv4Addr::LOCALHOST, DNS_PORT).into()] } else { servers }
}

/// Asks one server. Each query has a new socket with a random port, so an answer is hard to forge.
async fn ask(
    query: &[u8],
    transport: QueryTransport,
    server: SocketAddr,
    namespace: Option<&Arc<OwnedFd>>,
) -> io::Result<Vec<u8>> {
    let socket = open_socket(transport, server, namespace).await?;
    if transport == QueryTransport::Tcp {
        let mut stream = TcpSocket::from_std_stream(socket.into()).connect(server).await?;
        write_message(&mut stream, query).await?;
        let answer = read_message(&mut stream).await?;
        return if is_answer_to(query, &answer) { Ok(answer) } else { Err(io::ErrorKind::InvalidData.into()) };
    }
    let socket = UdpSocket::from_std(socket.into())?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut answer = Vec::with_capacity(UDP_BYTES_MAX.into());
    while !is_answer_to(query, &answer) {
        answer.clear();
        socket.recv_buf(&mut answer).await?;
    }
    Ok(answer)
}

async fn open_socket(
    transport: QueryTransport,
    server: SocketAddr,
    namespace: Option<&Arc<OwnedFd>>,
) -> io::Result<OwnedFd> {
    let family = if server.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let kind = if transport == QueryTransport::Tcp { SocketType::STREAM } else { SocketType::DGRAM };
    let open = move || Ok(socket_with(family, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?);
    match namespace.cloned() {
        Some(namespace) => tokio::task::spawn_blocking(move || in_namespace(namespace.as_fd(), open)).await?,
        None => open(),
    }
}

/// Reads one length-prefixed message from a TCP connection.
pub(super) async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Writes one message to a TCP connection.
pub(super) async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await
}

//! Connects a client to a TCP port inside a container, for `skep port-forward`. Docker has no such call.
//!
//! The daemon connects from the container's network namespace. So the image needs no program for it,
//! and the port need not be reachable from outside.
//!
//! The client sends plain bytes. The answer consists of frames: a length in four bytes, and the data. An
//! empty frame is the program's EOF. So the client can tell a half-close from an end and from a reset.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use http::StatusCode;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use skep_engine::container::ContainerError;
use skep_runtime::ContainerId;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, split};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::{Answer, blocking};
use crate::call::{Call, ClientConnection, Reply};
use crate::error::HttpError;

/// A program whose queue of connections is full gets this time to accept one more.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);

/// Maximum size of a frame, with its length.
const FRAME_BYTES_MAX: usize = 32 << 10;

routes! {
    GET "/containers/{}/forward" => check,
    POST "/containers/{}/forward" => forward,
}

/// Tells a client that this node knows the call.
async fn check(_: Call) -> Answer {
    Ok(Reply::status(StatusCode::OK))
}

async fn forward(call: Call) -> Answer {
    let port = call.query.text("port").parse().ok().filter(|port: &u16| *port != 0);
    let port = port.ok_or_else(|| HttpError::invalid("the port must be a number from 1 to 65535"))?;
    let containers = &call.api.config.containers;
    let container = containers.get(&call.name)?;
    let id = ContainerId::new(container.id.as_str()).map_err(HttpError::internal)?;
    let namespace = containers.runtime().network_namespace(&id).map_err(ContainerError::Runtime)?;
    let program = connect(namespace, port).await.map_err(|error| {
        let reason = match error.kind() {
            io::ErrorKind::ConnectionRefused => "no program listens there".to_owned(),
            _ => error.to_string(),
        };
        HttpError::conflict(format!("failed to connect to port {port} of {}: {reason}", container.name))
    })?;
    let stop = call.api.stop.clone();
    Ok(call.hijack(false, move |client| async move {
        // After an error, both connections close. Their users notice that.
        drop(stop.run_until_cancelled(relay(client, program)).await);
    }))
}

/// Copies until both directions have ended, the program resets its connection, or the client is gone.
async fn relay(client: ClientConnection, mut program: TcpStream) -> io::Result<()> {
    let gone = client.closed()?;
    let ((mut from_client, mut to_client), (mut from_program, mut to_program)) = (split(client), program.split());
    let upload = async {
        // A program that takes no more data may still have sent an answer.
        drop(copy(&mut from_client, &mut to_program).await);
        drop(to_program.shutdown().await);
        io::Result::Ok(())
    };
    let download = async {
        let mut frame = vec![0; FRAME_BYTES_MAX];
        loop {
            let length = from_program.read(&mut frame[4..]).await?;
            frame[..4].copy_from_slice(&u32::try_from(length).map_err(io::Error::other)?.to_be_bytes());
            to_client.write_all(&frame[..4 + length]).await?;
            if length == 0 {
                return to_client.flush().await;
            }
        }
    };
    tokio::select! {
        result = async { tokio::try_join!(upload, download) } => result.map(drop),
        () = gone => Ok(()),
    }
}

/// Connects to the first address of the namespace at which a program listens.
async fn connect(namespace: OwnedFd, port: u16) -> io::Result<TcpStream> {
    // A thread of the pool must not change its namespace.
    let sockets = blocking(move || std::thread::spawn(move || sockets_in(&namespace)).join()).await;
    let sockets = sockets.map_err(|_| io::Error::other("the thread in the namespace panicked"))??;
    for (socket, address) in sockets {
        if let Ok(stream) = timeout(CONNECT_TIME_MAX, socket.connect(SocketAddr::new(address, port))).await? {
            stream.set_nodelay(true)?;
            return Ok(stream);
        }
    }
    Err(io::ErrorKind::ConnectionRefused.into())
}

/// Moves this thread into a namespace, and returns a socket for each of its addresses, loopback first.
fn sockets_in(namespace: &OwnedFd) -> io::Result<Vec<(TcpSocket, IpAddr)>> {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
    let mut addresses: Vec<IpAddr> = vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    for address in nix::ifaddrs::getifaddrs()?.filter_map(|interface| interface.address) {
        let ipv4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
        let ipv6 = address.as_sockaddr_in6().map(|it| it.ip()).filter(|it| !it.is_unicast_link_local());
        addresses.extend(ipv4.or(ipv6.map(IpAddr::V6)).filter(|it| !it.is_loopback()));
    }
    let mut sockets = Vec::new();
    for address in addresses {
        match address {
            IpAddr::V4(_) => sockets.push((TcpSocket::new_v4()?, address)),
            // The kernel may have no IPv6.
            IpAddr::V6(_) => sockets.extend(TcpSocket::new_v6().ok().map(|socket| (socket, address))),
        }
    }
    Ok(sockets)
}

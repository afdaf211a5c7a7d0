//! Refuses the clients of the API socket while no daemon runs. Otherwise they would wait in the
//! socket's backlog without any message.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const MESSAGE: &str = r#"{"message":"failed to reach the daemon; is the daemon running? (skep daemon, or skep up)"}"#;

/// Maximum number of open connections. Further connections are closed without an answer.
const CLIENTS_MAX: usize = 64;

/// A connection is closed after this time.
const CLIENT_TIME_MAX: Duration = Duration::from_secs(2);

/// Delay after a socket error, so that a persistent error does not cause a busy loop.
const ERROR_DELAY: Duration = Duration::from_millis(100);

/// Answers each client with the HTTP status 503. Returns only if the socket cannot be used.
pub(super) async fn refuse_clients(socket: &OwnedFd) -> io::Result<()> {
    let listener = UnixListener::from_std(socket.try_clone()?.into())?;
    let mut clients = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while clients.try_join_next().is_some() {}
        match accepted {
            Ok((stream, _)) if clients.len() < CLIENTS_MAX => {
                drop(clients.spawn(timeout(CLIENT_TIME_MAX, refuse(stream))))
            }
            Ok(_) => {}
            Err(_) => sleep(ERROR_DELAY).await,
        }
    }
}

async fn refuse(mut stream: UnixStream) -> io::Result<()> {
    // HTTP clients reject an answer that arrives before their request.
    let mut start = [0; 4];
    stream.read_exact(&mut start).await?;
    let (length, body) = (MESSAGE.len(), if start == *b"HEAD" { "" } else { MESSAGE });
    let headers = format!("Content-Type: application/json\r\nContent-Length: {length}\r\nConnection: close");
    stream.write_all(format!("HTTP/1.1 503 Service Unavailable\r\n{headers}\r\n\r\n{body}").as_bytes()).await?;
    stream.shutdown().await?;
    // Read the rest of the request, because closing with unread data would reset the connection.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
}

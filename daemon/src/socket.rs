//! Opens and serves the unix sockets of the daemon.

use std::convert::Infallible;
use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use nix::sys::socket::{MsgFlags, recv};
use tokio::io::Interest;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;

use crate::data_dir::remove_file;

/// Pause after the daemon failed to accept a connection.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Maximum length of a socket's path in bytes. *Source*: unix(7), `sun_path` without its zero byte.
const SOCKET_PATH_MAX: usize = 107;

/// Opens a unix socket that only root may use. Replaces an old socket file, which a crash may have
/// left behind. This is safe in the run directory: this daemon has locked the directory, so no
/// other daemon can be using the file.
pub(crate) fn listen(path: &Path) -> anyhow::Result<UnixListener> {
    if path.as_os_str().len() > SOCKET_PATH_MAX {
        bail!(
            "listen on {}: the path of a socket has at most {SOCKET_PATH_MAX} bytes; use a shorter --run-dir",
            path.display()
        );
    }
    remove_file(path)?;
    let listener = UnixListener::bind(path).with_context(|| format!("listen on {}", path.display()))?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))
        .with_context(|| format!("restrict access to {}", path.display()))?;
    Ok(listener)
}

/// Serves each client in a task, with at most `max` connections at once. Dropping the future ends them.
pub(crate) async fn serve_clients<F>(listener: UnixListener, max: usize, serve: impl Fn(UnixStream) -> F) -> Infallible
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < max => {
                if let Ok((stream, _)) = delay_after_error(accepted).await {
                    connections.spawn(serve(stream));
                }
            }
        }
    }
}

/// Waits for the first bytes of a client, and returns whether they begin an HTTP/2 connection. The
/// bytes stay in the stream.
pub(crate) async fn speaks_http2(stream: &UnixStream) -> bool {
    let mut start = [0; 3];
    let peek = || Ok(recv(stream.as_raw_fd(), &mut start, MsgFlags::MSG_PEEK)?);
    let length = stream.async_io(Interest::READABLE, peek).await.unwrap_or(0);
    b"PRI".starts_with(&start[..length])
}

/// Sleeps briefly if `accept` has failed, then returns the result unchanged. After an error such as
/// "too many open files", an immediate retry would fail too.
pub(crate) async fn delay_after_error<T>(accepted: std::io::Result<T>) -> std::io::Result<T> {
    if let Err(error) = &accepted {
        tracing::warn!(%error, "accept failed; trying again");
        tokio::time::sleep(ACCEPT_RETRY).await;
    }
    accepted
}

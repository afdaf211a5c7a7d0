//! Connects to the Docker API of another node through the managers. A tunnel gives access to the
//! container of one task.

use std::sync::{Arc, OnceLock};
use std::{env, fs};

use anyhow::{Context, anyhow};
use nix::unistd::getuid;
use skep_api::channel::DaemonChannel;
use skep_api::tunnel::{outgoing, relay};
use skep_proto::model::TaskId;
use skep_proto::pb;
use skep_proto::pb::tunnels_client::TunnelsClient;
use tokio::net::UnixStream;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::host_commands::is_client_only;

/// Opens connections to the container of one task.
#[derive(Clone, Debug)]
pub(crate) struct TaskTunnel {
    managers: TunnelsClient<DaemonChannel>,
    task: TaskId,
    /// Name of the command, such as `exec`. The managers log this name.
    purpose: &'static str,
    /// This flag is set if a connection ends before the node has sent all data.
    broken: Arc<OnceLock<()>>,
    closed: CancellationToken,
}

impl TaskTunnel {
    /// Creates the tunnel to a task. It connects only when it is used.
    pub(crate) fn new(managers: TunnelsClient<DaemonChannel>, task: TaskId, purpose: &'static str) -> Self {
        Self { managers, task, purpose, broken: Arc::default(), closed: CancellationToken::new() }
    }

    /// Returns a guard whose drop ends all connections, although the task may still send data.
    pub(crate) fn close_on_drop(&self) -> DropGuard {
        self.closed.clone().drop_guard()
    }

    /// Returns the container name to use in requests through the tunnel. This name is the task id.
    pub(crate) fn container(&self) -> String {
        self.task.to_string()
    }

    /// Opens a connection to the Docker API of the task's node.
    pub(super) async fn connect(&self) -> anyhow::Result<UnixStream> {
        let start = pb::TunnelStart { task: self.task.to_bytes(), user: user(), purpose: self.purpose.to_owned() };
        let (out, parts) = outgoing(pb::TunnelPart { start: Some(start), ..pb::TunnelPart::default() });
        let inbound = self.managers.clone().open_tunnel(parts).await?.into_inner();
        let (near, mut far) = UnixStream::pair().context("create a socket")?;
        let broken = Arc::clone(&self.broken);
        // If the relay fails, set `broken` before the socket closes. After EOF, a reader can then
        // check this flag to learn whether the connection broke.
        let relaying = async move { relay(&mut far, out, inbound).await.inspect_err(|_| *broken.get_or_init(|| ())) };
        tokio::spawn(self.closed.clone().run_until_cancelled_owned(relaying));
        Ok(near)
    }

    /// Checks that no connection has broken. This check is needed because the reader of a stream
    /// sees a broken connection as a normal EOF.
    ///
    /// # Errors
    /// If a connection has broken.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        let reason = "it broke, because the leader changed or the node went away; the output is incomplete";
        self.broken.get().map_or(Ok(()), |()| Err(anyhow!(reason)).context("keep the connection to the task"))
    }
}

/// Returns the name of the person who runs this program. The C library is not asked, because it would
/// load modules that crash a static binary.
fn user() -> String {
    let (uid, users) = (getuid().to_string(), fs::read("/etc/passwd").unwrap_or_default());
    let own = user_name(&String::from_utf8_lossy(&users), &uid).to_owned();
    // On macOS, the file has only the accounts of the system.
    let own = env::var("USER").ok().filter(|_| own == uid && is_client_only()).unwrap_or(own);
    env::var("SUDO_USER").map_or_else(|_| own.clone(), |person| format!("{person} as {own}"))
}

/// Looks up a user in the content of `/etc/passwd`. Returns `uid` for an unknown user.
fn user_name<'a>(users: &'a str, uid: &'a str) -> &'a str {
    let line = users.lines().find(|line| line.split(':').nth(2) == Some(uid));
    line.and_then(|line| line.split(':').next()).unwrap_or(uid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_without_a_line_in_the_password_file_is_named_by_its_number() {
        let users = "root:x:0:0::/root:/bin/sh\nann:x:1000:7::/home/ann:/bin/sh\n";
        assert_eq!(["0", "1000", "7"].map(|uid| user_name(users, uid)), ["root", "ann", "7"]);
    }
}

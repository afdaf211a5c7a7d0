//! Opens a connection to the daemon of another machine with the program `ssh`.

use std::io;
use std::os::fd::OwnedFd;
use std::process::{Output, Stdio};

use anyhow::{Context, anyhow};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::sync::Semaphore;

use super::dial_stdio::{DaemonApi, GREETING};
use super::sys::end_with_parent;
use crate::host::SshHost;

/// Limits the logins in progress; further ones wait. By default, `sshd` drops logins beyond ten.
static LOGINS: Semaphore = Semaphore::const_new(4);

/// Maximum output of the node's login scripts, in bytes. With more, the connection fails.
const NOISE_BYTES_MAX: usize = 1 << 20;

/// Exit code of a shell that has not found a program.
const NOT_FOUND: i32 = 127;

/// Returns a connection to one API of the daemon.
///
/// # Errors
/// If the login fails, if the node has no `skep`, or if its daemon does not answer.
pub(crate) async fn connect(host: &SshHost, api: DaemonApi) -> anyhow::Result<UnixStream> {
    let _login = LOGINS.acquire().await?;
    let (mut near, far) = UnixStream::pair().context("create a socket")?;
    let child = spawn(host, api, far).context("start ssh; is an OpenSSH client installed?")?;
    let ended = tokio::spawn(child.wait_with_output());
    let mut seen = Vec::new();
    while !seen.ends_with(GREETING) {
        let reason = match near.read_u8().await {
            Ok(byte) if seen.len() < NOISE_BYTES_MAX => {
                seen.push(byte);
                continue;
            }
            Ok(_) => "the login prints text without end".to_owned(),
            Err(_) => failure_with_advice(&ended.await??),
        };
        return Err(anyhow!(reason)).with_context(|| format!("reach the skep daemon at {host}"));
    }
    Ok(near)
}

fn spawn(host: &SshHost, api: DaemonApi, stream: UnixStream) -> io::Result<tokio::process::Child> {
    let stream = stream.into_std()?;
    stream.set_nonblocking(false)?;
    let remote = match api {
        DaemonApi::Docker => "system dial-stdio --api docker",
        DaemonApi::Grpc => "system dial-stdio --api grpc",
    };
    let mut command = Command::new("ssh");
    command.args(["-T", "-o", "ConnectTimeout=30"]).args(host.arguments(remote));
    command.stdin(OwnedFd::from(stream.try_clone()?)).stdout(OwnedFd::from(stream)).stderr(Stdio::piped());
    end_with_parent(&mut command);
    command.spawn()
}

/// Returns the reason why `ssh` has ended, as one line without control characters.
pub(crate) fn failure(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr);
    let last = text.lines().map(str::trim).rfind(|line| !line.is_empty());
    last.map_or_else(|| format!("ssh has ended with {}", output.status), |line| line.replace(char::is_control, " "))
}

fn failure_with_advice(output: &Output) -> String {
    let reason = failure(output);
    match output.status.code() {
        Some(NOT_FOUND) => format!("{reason}; install skep on this node, in a directory of its PATH"),
        _ => reason,
    }
}

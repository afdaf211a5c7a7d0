//! The command `system dial-stdio`, which connects standard input and output to the daemon.

use std::io::ErrorKind;
use std::os::fd::AsFd;

use anyhow::Context;
use clap::{Args, ValueEnum};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::io::{AsyncWriteExt, copy, stdin, stdout};

use crate::connect::{connect_main, docker_client};
use crate::exit::Exit;
use crate::host::DaemonHost;

/// The line that announces the connection. Text before it comes from the login scripts of the node.
pub(super) const GREETING: &[u8] = b"skep: connected\n";

/// The protocols of a daemon.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum DaemonApi {
    Docker,
    Grpc,
}

/// Flags of `system dial-stdio`.
#[derive(Args, Clone, Debug)]
pub(crate) struct DialFlags {
    /// Connect to this API, and announce the connection with a line
    #[arg(long, value_enum, hide = true)]
    api: Option<DaemonApi>,
}

/// Copies bytes in both directions until the daemon or the client closes the connection.
///
/// # Errors
/// If no daemon answers.
pub(crate) async fn run(host: &str, flags: &DialFlags) -> anyhow::Result<Exit> {
    let parsed = DaemonHost::parse(host)?;
    // Docker's client names the socket of the Docker API, which can have any name.
    let is_named = matches!(&parsed, DaemonHost::Local(path) if !path.ends_with("skep.sock"));
    let stream = match flags.api {
        Some(DaemonApi::Grpc) => connect_main(&parsed).await?,
        None if is_named => connect_main(&parsed).await?,
        _ => docker_client(host)?.connect().await?,
    };
    let ((mut from_daemon, mut to_daemon), mut output) = (stream.into_split(), stdout());
    // The end of the input only closes one direction, because a program may still write its output.
    tokio::spawn(async move { copy(&mut stdin(), &mut to_daemon).await });
    let relay = async {
        if flags.api.is_some() {
            output.write_all(GREETING).await?;
            output.flush().await?;
        }
        copy(&mut from_daemon, &mut output).await
    };
    let relayed = tokio::select! {
        relayed = relay => relayed,
        // A stream such as `events` can stay silent for ever, so no write would show that the client is gone.
        _ = tokio::task::spawn_blocking(wait_until_output_is_closed) => return Ok(Exit::Done),
    };
    match relayed {
        // One side has left before it has read everything.
        Err(error) if matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => {
            drop(output.flush().await);
        }
        result => _ = result.context("pass on the daemon's answer")?,
    }
    Ok(Exit::Done)
}

fn wait_until_output_is_closed() {
    let output = std::io::stdout();
    // Without requested events, `poll` reports only errors and the end of the connection.
    while poll(&mut [PollFd::new(output.as_fd(), PollFlags::empty())], PollTimeout::NONE) == Err(Errno::EINTR) {}
}

//! Finds or starts the SSH agent for a value of `--ssh`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, bail};

use crate::output::client_variable;

/// Adds keys to a new agent and prints its socket. Ends the agent when this process closes the pipe.
const KEY_SCRIPT: &str =
    r#"trap 'kill $SSH_AGENT_PID' EXIT; ssh-add -q -- "$@" </dev/null && echo "$SSH_AUTH_SOCK" && cat"#;

/// An SSH agent on this machine.
pub(super) struct SshAgent {
    pub(super) socket: PathBuf,
    _process: Option<Child>,
}

impl SshAgent {
    /// Returns the id and the agent for `ID`, `ID=SOCKET` or `ID=KEY,...`.
    pub(super) fn open(text: &str) -> anyhow::Result<(String, Self)> {
        let (id, paths) = text.split_once('=').unwrap_or((text, ""));
        let agent = if paths.is_empty() {
            let socket = client_variable("SSH_AUTH_SOCK").filter(|socket| !socket.is_empty());
            let missing =
                || format!("offer the SSH agent {id}: SSH_AUTH_SOCK is not set; start an agent, or write {id}=KEY");
            Self { socket: socket.with_context(missing)?.into(), _process: None }
        } else if fs::metadata(paths).is_ok_and(|file| file.file_type().is_socket()) {
            Self { socket: paths.into(), _process: None }
        } else {
            Self::start(paths).with_context(|| format!("offer the SSH keys {paths}"))?
        };
        Ok((id.to_owned(), agent))
    }

    fn start(keys: &str) -> anyhow::Result<Self> {
        let mut command = Command::new("ssh-agent");
        command.args(["--", "sh", "-c", KEY_SCRIPT, "sh"]).args(keys.split(','));
        let process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut process = process.context("start ssh-agent, which is part of OpenSSH")?;
        let Some(Ok(socket)) = process.stdout.take().and_then(|output| BufReader::new(output).lines().next()) else {
            bail!("ssh-add has refused them");
        };
        Ok(Self { socket: socket.into(), _process: Some(process) })
    }
}

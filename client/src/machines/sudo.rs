//! The ways in which a login becomes root, and the passwords of sudo.

use std::io::{self, IsTerminal};
use std::sync::{Mutex, PoisonError};

use anyhow::Context;

use super::login::{Login, quoted};
use crate::connect::Daemon;
use crate::host::{DaemonHost, SUDO_PATH, SUDO_WITH_PASSWORD, SudoPassword};
use crate::output::client_variable;
use crate::secret;

/// The variable with the password, for scripts.
pub(super) const VARIABLE: &str = "SKEP_SUDO_PASSWORD";

/// The passwords that sudo has accepted during this command, each with its machine.
static ACCEPTED: Mutex<Vec<(String, SudoPassword)>> = Mutex::new(Vec::new());

/// How a user becomes root.
pub(super) enum RootAccess {
    Direct,
    Sudo,
    Password(SudoPassword),
}

impl RootAccess {
    /// Returns the words that come before a command.
    pub(super) fn prefix(&self) -> &'static str {
        match self {
            Self::Direct => "",
            Self::Sudo => "sudo -n ",
            Self::Password(_) => SUDO_WITH_PASSWORD,
        }
    }

    /// Returns the password, if sudo needs one.
    pub(super) fn password(&self) -> Option<&SudoPassword> {
        if let Self::Password(password) = self { Some(password) } else { None }
    }

    /// Returns the text that comes before the input of a command.
    pub(super) fn first_input(&self) -> String {
        self.password().map(SudoPassword::line).unwrap_or_default()
    }
}

/// Returns the password to try before the user is asked: that of this machine, of the previous one,
/// or of the variable.
pub(super) fn known_password(machine: &str) -> Option<SudoPassword> {
    let accepted = ACCEPTED.lock().unwrap_or_else(PoisonError::into_inner);
    let found = accepted.iter().find(|(name, _)| name == machine).or(accepted.last());
    let given = || client_variable(VARIABLE).filter(|text| !text.is_empty()).map(|text| SudoPassword::new(&text));
    found.map(|(_, password)| password.clone()).or_else(given)
}

/// Keeps a password for the later logins of this command, and returns it.
pub(super) fn remember(machine: &str, password: SudoPassword) -> SudoPassword {
    ACCEPTED.lock().unwrap_or_else(PoisonError::into_inner).push((machine.to_owned(), password.clone()));
    password
}

/// Returns whether a person can type a password. The input of a script belongs to the script.
pub(super) fn can_ask() -> bool {
    io::stdin().is_terminal()
}

/// Asks for the password on the terminal.
pub(super) async fn ask(machine: &str, is_repeated: bool) -> anyhow::Result<SudoPassword> {
    let start = if is_repeated { "Try again. " } else { "" };
    Ok(SudoPassword::new(&secret::ask(&format!("{start}Password of sudo at {machine}: "), "password").await?))
}

/// Lets later commands reach the daemon, because they cannot ask for a password. Does nothing if they can.
pub(super) async fn allow_commands(login: &mut Login) -> anyhow::Result<()> {
    let DaemonHost::Ssh(mut ssh) = login.host.clone() else { return Ok(()) };
    if ssh.password.take().is_none() {
        return Ok(());
    }
    let host = DaemonHost::Ssh(ssh);
    if Daemon::connect_to(host.clone()).await.is_ok() {
        return Ok(());
    }
    let path = SUDO_PATH.replace(':', r"\:");
    let commands =
        ["grpc", "docker"].map(|api| quoted(&format!(r"/usr/bin/env PATH\={path} skep system dial-stdio --api {api}")));
    let file = login.run(&format!("allow_user {}", commands.join(" "))).await.context("write a rule for sudo")?;
    Daemon::connect_to(host).await.with_context(|| format!("use the rule in {file}"))?;
    login.warn(format!(
        "so that later commands work, {file} lets this user reach the daemon without a password, which gives the \
         rights of root; with a token, you can delete the file"
    ))
}

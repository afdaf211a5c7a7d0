//! The ways in which a login becomes root, and the passwords of sudo.

use std::io::{self, IsTerminal};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, ensure};
use skep_common::terminal::quote;

use super::login::Login;
use crate::connect::Daemon;
use crate::host::{DaemonHost, SUDO_PATH, SUDO_PATH_WITH_OPT, SUDO_WITH_PASSWORD, SudoPassword};
use crate::output::client_variable;
use crate::prune::agrees;
use crate::secret;

/// The variable with the password, for scripts.
pub(super) const VARIABLE: &str = "SKEP_SUDO_PASSWORD";

/// What the user must know before [`write_rule`].
pub(super) const RULE: &str =
    "a rule in /etc/sudoers.d lets your user reach the daemon without a password, which gives the rights of root";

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

/// Returns whether sudo keeps later commands from the daemon, because they cannot ask for a password.
pub(super) async fn needs_rule(login: &Login) -> bool {
    let DaemonHost::Ssh(mut ssh) = login.host.clone() else { return false };
    ssh.password.take().is_some() && Daemon::connect_to(DaemonHost::Ssh(ssh)).await.is_err()
}

/// Asks on the terminal whether these machines may get the rule. Without a terminal, the answer is no.
pub(super) async fn agrees_to_rule(machines: &str) -> anyhow::Result<bool> {
    let question = format!(
        "Later commands cannot ask for the password of sudo at {machines}.\nFor them, {RULE}.\nWrite this rule? [y/N] "
    );
    Ok(can_ask() && agrees(&question).await?)
}

/// Lets later commands reach the daemon. Does nothing if they can.
pub(super) async fn write_rule(login: &mut Login) -> anyhow::Result<()> {
    if !needs_rule(login).await {
        return Ok(());
    }
    let commands = [SUDO_PATH, SUDO_PATH_WITH_OPT].map(|path| {
        let start = format!(r"/usr/bin/env PATH\={} skep system dial-stdio", path.replace(':', r"\:"));
        format!("{start} --api grpc, {start} --api docker")
    });
    let call = format!("allow_user {}", quote(&commands.join(", ")));
    let file = login.run(&call).await.context("write a rule for sudo")?;
    ensure!(!needs_rule(login).await, "use the rule in {file}: sudo ignores it; check /etc/sudoers");
    login.say(format!("wrote the rule {file}"))
}

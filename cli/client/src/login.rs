//! The commands `login` and `logout`. They store the credentials in the same file as Docker, so
//! Skep and Docker share their logins.

use std::io::{self, IsTerminal};

use anyhow::Context;
use clap::Args;
use skep_proto::pb;
use skep_wire::registry::{CredentialError, CredentialStore, Credentials, registry_name};
use tokio::task::spawn_blocking;

use super::connect::Daemon;
use super::error::usage;
use super::output::{print, print_to_stderr, prompt};
use super::secret;
use crate::exit::Exit;

/// Flags of `login`.
#[derive(Args, Clone, Debug)]
pub(crate) struct LoginFlags {
    /// Username
    #[arg(short, long)]
    username: Option<String>,
    /// Password or personal access token
    #[arg(short, long, conflicts_with = "password_stdin")]
    password: Option<String>,
    /// Take the password from standard input
    #[arg(long, requires = "username")]
    password_stdin: bool,
    /// Registry (default: Docker Hub)
    #[arg(value_name = "SERVER", default_value = "", hide_default_value = true)]
    server: String,
}

/// Flags of `logout`.
#[derive(Args, Clone, Debug)]
pub(crate) struct LogoutFlags {
    /// Registry (default: Docker Hub)
    #[arg(value_name = "SERVER", default_value = "", hide_default_value = true)]
    server: String,
}

/// Verifies the credentials with the registry, and then stores them. The daemon does the
/// verification, because the daemon pulls the images and its network settings can differ from the
/// client's.
///
/// # Errors
/// If the registry refuses the credentials, or if they cannot be stored.
pub(crate) async fn login(daemon: &Daemon, flags: &LoginFlags) -> anyhow::Result<()> {
    let registry = registry_name(&flags.server)?;
    let store = CredentialStore::of_user()?;
    let username = match &flags.username {
        Some(username) => username.clone(),
        None => ask_username().await?,
    };
    let password = match &flags.password {
        Some(password) => {
            print_to_stderr("WARNING: Using --password via the CLI is insecure. Use --password-stdin.")?;
            password.clone()
        }
        None => secret::ask("Password: ", "password").await?.trim_end_matches(['\r', '\n']).to_owned(),
    };
    let credentials = Credentials::Password { username, password };
    let request =
        pb::CheckRegistryLoginRequest { registry: registry.clone(), credentials: Some(message(credentials.clone())) };
    daemon.local().check_registry_login(request).await?;
    if store.store(&registry, &credentials)? {
        let path = store.path().display();
        print_to_stderr(&format!(
            "WARNING: Your credentials are stored unencrypted in '{path}'. Configure a credential helper to avoid this."
        ))?;
    }
    print("Login Succeeded\n")
}

/// Removes the credentials for a registry. Needs no daemon.
///
/// # Errors
/// If the file with the credentials cannot be read or written.
pub(crate) fn logout(flags: &LogoutFlags) -> anyhow::Result<Exit> {
    let registry = registry_name(&flags.server)?;
    let was_stored = CredentialStore::of_user()?.erase(&registry)?;
    let text = if was_stored { "Removing login credentials for" } else { "Not logged in to" };
    print(&format!("{text} {registry}\n"))?;
    Ok(Exit::Done)
}

/// Like [`stored_credentials`], but only warns if a credential helper is missing or fails, because
/// the image may be public.
///
/// # Errors
/// If the file with the credentials cannot be read.
pub fn credentials_for(registry: &str) -> anyhow::Result<Option<pb::RegistryCredentials>> {
    stored_credentials(registry).or_else(|error| match error.downcast_ref() {
        Some(CredentialError::NoHelper { .. } | CredentialError::Helper { .. }) => {
            print_to_stderr(&format!("WARNING: no login is used for {registry}; failed to {error}"))?;
            Ok(None)
        }
        _ => Err(error),
    })
}

/// Returns the user's credentials for a registry, as a message for the daemon.
///
/// # Errors
/// If the file with the credentials cannot be read, or if a credential helper fails.
pub(crate) fn stored_credentials(registry: &str) -> anyhow::Result<Option<pb::RegistryCredentials>> {
    // If the user has no home directory, there are no stored credentials.
    let Ok(store) = CredentialStore::of_user() else { return Ok(None) };
    Ok(store.get(registry)?.map(message))
}

fn message(credentials: Credentials) -> pb::RegistryCredentials {
    match credentials {
        Credentials::Password { username, password } => {
            pb::RegistryCredentials { username, password, ..Default::default() }
        }
        Credentials::IdentityToken(identity_token) => pb::RegistryCredentials { identity_token, ..Default::default() },
    }
}

async fn ask_username() -> anyhow::Result<String> {
    if !io::stdin().is_terminal() {
        return Err(usage("failed to log in: standard input is no terminal; use --username and --password-stdin"));
    }
    prompt("Username: ")?;
    let read = spawn_blocking(|| {
        let mut line = String::new();
        io::stdin().read_line(&mut line).map(|_| line.trim().to_owned())
    });
    let username = read.await.map_err(io::Error::other).and_then(|line| line).context("read the user name")?;
    if username.is_empty() { Err(usage("failed to log in: the user name is empty")) } else { Ok(username) }
}
